"""Compare this queue with others on one PostgreSQL server: `python -m benchmarks.peers`.

Install benchmarks/peers/requirements.txt into a separate environment; Celery also needs
redis-server. Systems that aren't installed are skipped with a message. The systems take
turns at each measure, so that other load on the machine affects them equally. Compare
figures only within one run. The run fails if a job runs twice. The first of
--systems is the baseline of the ratios.

    real        jobs that update a row with Django's ORM, run by one worker of each system
                that supports Django, with Django's default settings (CONN_MAX_AGE 0)
    real, kept  the same with persistent connections (CONN_MAX_AGE None)
    one, many   dispatch rate of one process; this and the following use no-op jobs
    drain 1, 2  throughput of one worker, and of a worker with twice the processes
    pick-up     latency from the return of a dispatch to the start of its job

For limits and chains, see `python -m benchmarks.peers.limits`, and for jobs that wait for
a web service, `python -m benchmarks.peers.waiting`. Long jobs with steps are in
`python -m benchmarks.peers.long_jobs`.

Examples:

    python -m benchmarks.peers --only real --n 1000
    python -m benchmarks.peers --only real --systems leasequeue,celery,django_tasks_db
"""

import argparse
import json
import os
import platform
import re
import sys
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.harness.program import create_parser, run_program
from benchmarks.peers.comparison import add_systems_option, compare
from benchmarks.peers.system import SYSTEM_NAMES, load_system


def main() -> int:
    """Run the benchmark, print the table and return the exit code."""
    options = parse_args()
    rows = compare(measure, options)
    if options.json:
        options.json.write_text(json.dumps(rows, indent=1))
    return 0


def measure(db_settings, redis, names: list[str], options) -> list[dict[str, Any]]:
    """Run the selected measures on each system, print the table and return all results."""
    from benchmarks.peers.measures import MEASURES, SystemBenchmark
    from benchmarks.peers.report import format_table
    from benchmarks.peers.server import PostgresAdmin

    server = PostgresAdmin(db_settings)
    benches = [
        SystemBenchmark(name, load_system(name), server, redis) for name in names
    ]
    selected = [
        measure_name
        for measure_name in MEASURES
        if re.search(options.only, measure_name)
    ]
    rows = []
    for _, name, bench in product(range(options.turns), selected, benches):
        for config, figures in bench.run_measure(name, options.n):
            row = {"system": bench.name, "measure": name, "config": config}
            rows.append({**row, "load": os.getloadavg()[0], "figures": figures})
            summary = ", ".join(
                f"{value:,.2f} {unit}" for unit, value in figures.items()
            )
            progress = f"{bench.name} {name} {config}: {summary}"
            print(progress, file=sys.stderr, flush=True)
    title = f"PostgreSQL {server.version()}, Python {platform.python_version()}"
    print(f"{title}, n={options.n}, {options.turns} turns\n\n{format_table(rows)}")
    return rows


def parse_args() -> argparse.Namespace:
    parser = create_parser("peers", __doc__, turns=1, only="")
    add = parser.add_argument
    add_systems_option(parser, SYSTEM_NAMES)
    counts = (
        "jobs per measure (some use a multiple); under 300 may leave a process idle"
    )
    add("--n", type=int, default=2000, help=counts)
    add("--json", type=Path, help="write all individual results to this file")
    return parser.parse_args()


if __name__ == "__main__":
    run_program(main)
