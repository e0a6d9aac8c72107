"""Compare limits and chains with other queues: `python -m benchmarks.peers.limits`.

One worker of each system runs the backlogs of workloads.py on PostgreSQL,
with persistent connections. Each is measured again with PostgreSQL and Redis behind a
proxy that adds 1.5 ms to every round trip and counts them; the task's own INSERT is
left out. A cell is empty if the system can't do the same work. The run fails if a job
runs twice, exceeds its limit or overtakes its predecessor.

See `benchmarks.peers` for what to install.
"""

import argparse
import re
import statistics
import sys
from collections import defaultdict
from itertools import product

from benchmarks.harness.program import create_parser, run_program
from benchmarks.peers.comparison import add_systems_option, compare
from benchmarks.peers.measures import SystemBenchmark
from benchmarks.peers.report import format_versions
from benchmarks.peers.server import PostgresAdmin
from benchmarks.peers.system import load_system
from benchmarks.peers.workloads import PLACES, WORKLOADS, Figures

SYSTEM_NAMES = ("leasequeue", "procrastinate", "dbos", "celery")


def measure(db_settings, redis, names: list[str], options) -> None:
    """Run the selected workloads on each system in rotation, and print a table for each place."""
    server = PostgresAdmin(db_settings)
    benches = [SystemBenchmark(n, load_system(n), server, redis) for n in names]
    workloads = [name for name in WORKLOADS if re.search(options.only, name)]
    places = [options.place] if options.place else PLACES
    results = defaultdict(list)
    turns = range(options.turns)
    for _, place, name, bench in product(turns, places, workloads, benches):
        figures = bench.measure_workload(
            name, options.n, options.seconds, place == "far"
        )
        if figures:
            results[place, name, bench.name].append(figures)
            progress = f"{name}, {bench.name}, {place}: {format_cell(name, [figures])}"
            print(progress, file=sys.stderr, flush=True)
    print(f"PostgreSQL {server.version()}, {options.turns} turns")
    for place in places:
        print(f"\n| {PLACES[place]} | {' | '.join(names)} |")
        print("|---" * (len(names) + 1) + "|")
        for name in workloads:
            cells = [format_cell(name, results[place, name, n]) for n in names]
            print(f"| {name} | {' | '.join(cells)} |")
    print(f"\n{format_versions(names)}")


def format_cell(workload: str, turns: list[Figures]) -> str:
    """Return the median speed, and the round trips per job if they were counted."""
    if not turns:
        return ""
    medians = {
        unit: statistics.median(turn[unit] for turn in turns) for unit in turns[0]
    }
    rate = medians["jobs/s"]
    is_chain = WORKLOADS[workload].is_chain
    speed = f"{1000 / rate:.1f} ms" if is_chain else f"{rate:,.0f}/s"
    if "round trips" in medians:
        return f"{speed} ({medians['round trips']:.1f} round trips)"
    return speed


def parse_args() -> argparse.Namespace:
    parser = create_parser("peers.limits", __doc__, seconds=2, turns=1, only="")
    add = parser.add_argument
    add_systems_option(parser, SYSTEM_NAMES)
    add("--n", type=int, default=1000, help="jobs in a backlog, or a multiple (1000)")
    add("--place", choices=PLACES, help="only without, or only with, the proxy")
    return parser.parse_args()


if __name__ == "__main__":
    run_program(lambda: compare(measure, parse_args()))
