"""Measure each optimization that has its own code path: `python -m benchmarks.optimizations`.

Processes with and without the optimization take turns. The table shows the ratios of
their jobs per second.
"""

import json
import os
import statistics
import subprocess
import sys
from typing import NamedTuple
from unittest import mock

from benchmarks.harness.database import django_database
from benchmarks.harness.program import create_parser, run_program


class Optimization(NamedTuple):
    database: str
    #: The name of a measure of `benchmarks.speed`.
    measure: str
    #: The function that turns the optimization off if it does nothing; see apps.py.
    function: str
    prefetch: bool = True


OPTIMIZATIONS = {
    "prepared statements": Optimization(
        "postgres", "real jobs", "db.enable_prepared_statements", prefetch=False
    ),
    "JSON encoder": Optimization(
        "sqlite", "dispatch many", "tasks.values.serialization.try_dump_flat"
    ),
    "series insert": Optimization(
        "sqlite", "dispatch many", "managers.can_dispatch_as_series"
    ),
    # Without a series, there is no series insert either.
    "series validation and insert": Optimization(
        "sqlite", "dispatch many", "tasks.series._can_reuse_prepared_job"
    ),
}


def main() -> int:
    """Run the benchmark and print a table row for each optimization."""
    parser = create_parser("optimizations", __doc__, n=2000, turns=5)
    parser.add_argument("--only", choices=OPTIMIZATIONS, help="print only this row")
    options = parser.parse_args()
    if options.only:
        compare(options.only, options.n, options.turns)
        return 0
    print("| optimization | database | measure | with / without | lowest to highest |")
    print("|---|---|---|---|---|", flush=True)
    # Django is set up for one database, so each row needs its own process.
    command = [sys.executable, "-m", "benchmarks.optimizations", *sys.argv[1:]]
    for name in OPTIMIZATIONS:
        subprocess.run([*command, "--only", name], check=True)
    return 0


def compare(name: str, count: int, turns: int) -> None:
    """Measure one optimization in alternating order, and print its row."""
    database, measure_name, function, prefetch = OPTIMIZATIONS[name]
    settings = json.dumps({"PREFETCH": prefetch})
    with django_database(database, BENCHMARK_SETTINGS=settings) as db_settings:
        from benchmarks.speed.measures import SpeedBenchmark

        measure = SpeedBenchmark(db_settings, count).measures()[measure_name]
        ratios = []
        for turn in range(turns):
            rates = {}
            for disabled in ("", function) if turn % 2 else (function, ""):
                with mock.patch.dict(os.environ, BENCHMARK_WITHOUT=disabled):
                    rates[disabled] = measure().value
            ratios.append(rates[""] / rates[function])
    print(
        f"| {name} | {database} | {measure_name} | {statistics.median(ratios):.2f} "
        f"| {min(ratios):.2f} to {max(ratios):.2f} |"
    )


if __name__ == "__main__":
    run_program(main)
