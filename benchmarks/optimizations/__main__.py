"""Measure each optimization that has its own code path: `python -m benchmarks.optimizations`.

Processes with and without the optimization take turns. The table shows the median of each
cost, and of its ratio within a turn.
"""

import os
import subprocess
import sys
from statistics import median
from unittest import mock

from benchmarks.harness.program import create_parser, run_program
from benchmarks.optimizations.paths import OPTIMIZATIONS
from benchmarks.optimizations.workloads import Costs

COLUMNS = ["optimization", "database", "cost", "with", "without", "ratio", "range"]


def main() -> int:
    """Run the benchmark and print a table row for each cost of each optimization."""
    parser = create_parser("optimizations", __doc__, db=None, n=2000, turns=5)
    parser.add_argument("--only", choices=OPTIMIZATIONS, help="print only these rows")
    options = parser.parse_args()
    if options.only:
        compare(options.only, options.db, options.n, options.turns)
        return 0
    if options.db:
        parser.error("--db needs --only, since each optimization has its own database")
    print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|", flush=True)
    # Django is set up for one database, so each optimization needs its own process.
    command = [sys.executable, "-m", "benchmarks.optimizations", *sys.argv[1:]]
    for name in OPTIMIZATIONS:
        subprocess.run([*command, "--only", name], check=True)
    return 0


def compare(name: str, database: str | None, count: int, turns: int) -> None:
    """Measure one optimization in alternating order, and print its rows."""
    optimization = OPTIMIZATIONS[name]
    database = database or optimization.database
    samples: dict[bool, list[Costs]] = {True: [], False: []}
    with optimization.workload(database, count) as measure:
        for turn in range(turns):
            for is_enabled in (True, False) if turn % 2 else (False, True):
                disabled = "" if is_enabled else ",".join(optimization.switches)
                with mock.patch.dict(os.environ, BENCHMARK_WITHOUT=disabled):
                    samples[is_enabled].append(measure())
    for cost in samples[True][0]:
        on, off = ([costs[cost] for costs in samples[key]] for key in (True, False))
        ratios = [without / with_it for with_it, without in zip(on, off, strict=True)]
        print(
            f"| {name} | {database} | {cost} | {median(on):.4g} | {median(off):.4g} "
            f"| {median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |"
        )


if __name__ == "__main__":
    run_program(main)
