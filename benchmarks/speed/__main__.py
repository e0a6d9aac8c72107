"""Measure throughput and latency: `python -m benchmarks.speed --db postgres --n 2000`.

The measures run in rotation, so that other load on the machine affects them equally.
The fast ones use a multiple of --n jobs. Compare figures only within one run.
"""

import re
import sys
from statistics import median

from benchmarks.harness.database import django_database
from benchmarks.harness.program import create_parser, run_program


def main() -> None:
    """Run the benchmark and print the table."""
    parser = create_parser("speed", __doc__, db="postgres", n=2000, turns=3, only="")
    options = parser.parse_args()
    with django_database(options.db) as db_settings:
        measure(db_settings, options)


def measure(db_settings, options) -> None:
    """Run the selected measures in rotation and print their medians."""
    from benchmarks.harness.state import server_version
    from benchmarks.speed.measures import SpeedBenchmark

    measures = SpeedBenchmark(db_settings, options.n).measures()
    results = {name: [] for name in measures if re.search(options.only, name)}
    for _ in range(options.turns):
        for name, runs in results.items():
            runs.append(measures[name]())
            print(format_row(name, runs[-1:]), file=sys.stderr, flush=True)
    print(f"{options.db} {server_version()}, {options.n} jobs, {options.turns} turns\n")
    print("| measure | median | lowest to highest | details |\n|---|---|---|---|")
    for name, runs in results.items():
        print(format_row(name, runs))


def format_row(name: str, runs: list) -> str:
    """Return the table row for the Measurements of one measure."""
    values = [run.value for run in runs]
    details = ", ".join(
        f"{median(run.extra[key] for run in runs):,.2f} {key}" for key in runs[0].extra
    )
    spread = f"{min(values):,.0f} to {max(values):,.0f}"
    return f"| {name} | {median(values):,.1f} {runs[0].unit} | {spread} | {details} |"


if __name__ == "__main__":
    run_program(main)
