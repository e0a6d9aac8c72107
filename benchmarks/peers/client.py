"""Process that enqueues jobs: `python -m benchmarks.peers.client MEASURE COUNT`.

The PEER environment variable names the queue system. The process connects, warms up,
prints READY and waits for a line on stdin. Then it enqueues the jobs and prints the
elapsed seconds as JSON. For `pick_up` it prints the time at which each call returned
instead. MEASURE may also be the name of a workload, which isn't timed.
"""

import json
import os
import sys

from benchmarks.harness import dispatching
from benchmarks.peers.system import load_system
from benchmarks.peers.workloads import WORKLOADS


def main(measure: str, count: int) -> None:
    """Set up the system that PEER names, or enqueue `count` jobs in it."""
    system = load_system(os.environ["PEER"])
    client = system.client()
    if system.settings is not None:
        import django
        from django.core.management import call_command

        django.setup()
        if measure == "setup":
            call_command("migrate", run_syncdb=True, verbosity=0)
    if measure == "setup":
        getattr(client, "setup", lambda: None)()
        return
    client.open()
    run_measure(client, measure, count)
    getattr(client, "close", lambda: None)()


def run_measure(client, measure: str, count: int) -> None:
    """Warm up, wait for a line on stdin, enqueue the jobs and print the timing as JSON."""
    if measure in ("one", "pick_up"):
        dispatching.warm_up(client.enqueue_one)
    print("READY", flush=True)
    sys.stdin.readline()
    timing = None
    if measure in WORKLOADS:
        client.enqueue_workload(WORKLOADS[measure], count)
    elif measure == "pick_up":
        timing = dispatching.dispatch_at_intervals(client.enqueue_one, count)
    elif measure == "one":
        timing = dispatching.time_singly(client.enqueue_one, count)
    else:
        timing = dispatching.time_batches(client.enqueue_many, count)
    print(json.dumps(timing))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
