"""Measure throughput and latency: `python -m benchmarks.speed --db postgres --n 2000`.

The measures run in rotation, so that other load on the machine affects them equally.
Compare figures only within one run. The table is printed to standard output; --json
also writes all results to a file.
"""

import argparse
import os
import re
import sys
from collections import defaultdict
from pathlib import Path

from benchmarks.database import DATABASE_KINDS, environment, temporary_database
from benchmarks.options import create_parser
from tests.support.databases.server_programs import DISPLAY_NAMES, ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals


def main(arguments: list[str]) -> int:
    """Run the benchmark, print the table and return the exit code."""
    options = parse_args(arguments)
    stop_on_signals()
    try:
        with temporary_database(options.db) as db_settings:
            os.environ |= environment(db_settings)
            measure(db_settings, options)
    except (ServerMissing, ServerFailed) as error:
        sys.exit(str(error))
    return 0


def measure(db_settings, options) -> None:
    """Run the selected measures in rotation and print the results."""
    import django

    django.setup()
    from benchmarks.speed.measures import SpeedBenchmark
    from benchmarks.speed.report import as_json, format_table
    from benchmarks.speed.state import server_version

    selected = {
        name: run
        for name, run in SpeedBenchmark(db_settings, options.n, options.backlog)
        .measures()
        .items()
        if re.search(options.only, name)
    }
    results = defaultdict(list)
    for turn in range(options.turns):
        for name, run in selected.items():
            result = run()
            results[name].append(result)
            progress = (
                f"{turn + 1}/{options.turns} {name}: {result.value:,.1f} {result.unit}"
            )
            print(progress, file=sys.stderr, flush=True)
    title = f"{DISPLAY_NAMES.get(options.db, 'SQLite')} {server_version()}"
    print(
        f"{title}, {options.n} jobs, {options.turns} turns\n\n{format_table(results)}"
    )
    if options.json:
        options.json.write_text(as_json(title, results))


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("speed", __doc__)
    add = parser.add_argument
    add("--db", choices=DATABASE_KINDS, default="postgres", help="database (postgres)")
    add(
        "--n",
        type=int,
        default=2000,
        help="jobs per measure; some use a multiple (2000)",
    )
    add("--backlog", type=int, default=100_000, help="rows in a backlog (100000)")
    add("--turns", type=int, default=3, help="repetitions of each measure (3)")
    add("--only", default="", help="only measures whose name matches this regex")
    add("--json", type=Path, help="write all individual results to this file")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
