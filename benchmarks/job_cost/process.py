"""The process that measures the version of the package that is on its import path.

Each line of stdin has the arguments of one `measure()` as JSON, and is answered on stdout.
"""

import json
import sys

import django

from tests.support.databases.servers import stop_on_signals

if __name__ == "__main__":
    stop_on_signals()
    django.setup()
    from benchmarks.job_cost.measure import measure

    for line in sys.stdin:
        print(json.dumps(measure(*json.loads(line))), flush=True)
