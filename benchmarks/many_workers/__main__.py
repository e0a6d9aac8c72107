"""Measure many workers: `python -m benchmarks.many_workers --db postgres --against COMMIT`.

By default, 20 processes serve the queue that gets the jobs, and 4 serve another one.
Prints what they cost while idle, what each job of a steady trickle adds to that, how fast
a burst spreads, and the number of connections. The jobs send no queries of their own.

A process counts as woken if it sends a statement within 50 ms after a job became due.
The time to start includes the dispatch.

With --against, the workers of another commit or checkout are measured first. This
checkout creates the tables and dispatches the jobs for both.
"""

import argparse
import contextlib
import os
import re
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.database import DATABASE_KINDS, ROOT, environment, temporary_database
from benchmarks.options import create_parser
from benchmarks.versions import THIS_VERSION, copy_package
from tests.support.databases.server_programs import ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals


def main(arguments: list[str]) -> int:
    """Run the benchmark, print the table and return the exit code."""
    options = parse_args(arguments)
    stop_on_signals()
    with contextlib.ExitStack() as stack:
        try:
            db_settings = stack.enter_context(temporary_database(options.db))
        except (ServerMissing, ServerFailed) as error:
            sys.exit(str(error))
        os.environ |= environment(db_settings)
        versions = {THIS_VERSION: ROOT}
        if options.against:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            copy_package(options.against, directory)
            versions = {options.against: directory, **versions}
        rows = defaultdict(list)
        for version, path in versions.items():
            for name, figure in measure(path, db_settings, options):
                print(f"{version}, {name}: {figure}", file=sys.stderr, flush=True)
                rows[name].append(figure)
    print(f"| measure | {' | '.join(versions)} |\n|---|{'--:|' * len(versions)}")
    for name, figures in rows.items():
        print(f"| {name} | {' | '.join(figures)} |")
    return 0


def measure(
    version: Path, db_settings: dict[str, Any], options: argparse.Namespace
) -> Iterator[tuple[str, str]]:
    """Yield the name and the figure of each selected measure."""
    import django

    django.setup()
    from benchmarks.many_workers.measures import TRICKLES, run_fleet

    with run_fleet(version, db_settings, options) as fleet:
        yield from fleet.measure_idle()
        # The burst comes first, since a process that has run quick jobs would prefetch it.
        if re.search(options.only, "burst"):
            yield from fleet.measure_burst()
        for name, *arguments in TRICKLES:
            if re.search(options.only, name):
                yield from fleet.measure_trickle(name, *arguments)
        if re.search(options.only, "backlog"):
            yield from fleet.measure_busy()


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("many_workers", __doc__)
    add = parser.add_argument
    add("--db", choices=DATABASE_KINDS, default="postgres", help="database (postgres)")
    add("--against", help="a commit, or the directory of a checkout, to compare with")
    add("--workers", type=int, default=5, help="workers of the jobs' queue (5)")
    add("--others", type=int, default=1, help="workers of another queue (1)")
    add("--processes", type=int, default=4, help="processes of each worker (4)")
    add("--threads", type=int, help="threads of each process (the default of THREADS)")
    add("--seconds", type=float, default=4, help="duration of each measure (4)")
    settling = "seconds to wait after the start (3 on PostgreSQL, otherwise 12)"
    add("--settling", type=float, help=settling)
    only = (
        "besides idle, only what matches this regex: a trickle's name, burst, backlog"
    )
    add("--only", default="", help=only)
    options = parser.parse_args(arguments)
    if options.settling is None:
        # Without NOTIFY, a process polls more often during its first ten seconds.
        options.settling = 3 if options.db == "postgres" else 12
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
