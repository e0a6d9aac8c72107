"""Measure jobs with limits and chains: `python -m benchmarks.limit_speed --db postgres`.

One default worker runs jobs that each insert a row. Throughput is given as a share of
plain jobs in the same turn. On a server, each measure is repeated through a proxy that
adds 1.5 ms to every round trip and counts them; the task's own INSERT is left out. The
run fails if a job runs twice, exceeds its limit or overtakes its predecessor.

With --against, the workers of another commit or checkout take turns with this one's.
This checkout creates the tables and dispatches the jobs for both.
"""

import argparse
import contextlib
import os
import re
import statistics
import sys
import tempfile
from collections import defaultdict
from itertools import product
from pathlib import Path

from benchmarks.database import DATABASE_KINDS, ROOT, environment, temporary_database
from benchmarks.distance import distant_database
from benchmarks.limit_speed.workloads import PLACES, PLAIN, WORKLOADS, Figures
from benchmarks.options import create_parser
from benchmarks.versions import THIS_VERSION, copy_package
from tests.support.databases.server_programs import DISPLAY_NAMES, ServerMissing
from tests.support.databases.servers import ServerFailed, stop_on_signals

# Maps (measure, version, place) to the figures of each turn.
Results = dict[tuple[str, str, str], list[Figures]]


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
        places = {}
        if options.place != "far":
            places["near"] = (db_settings, [])
        if options.place != "near" and options.db != "sqlite":
            distant, proxy = stack.enter_context(distant_database(db_settings))
            places["far"] = (distant, [proxy])
        measure(versions, places, options)
    return 0


def measure(versions: dict[str, Path], places: dict[str, tuple], options) -> None:
    """Run the selected measures in rotation and print the results."""
    import django

    django.setup()
    from benchmarks.limit_speed.measures import MEASURES, Setup
    from benchmarks.speed.state import server_version

    names = [name for name in MEASURES if re.search(options.only, name)]
    if not names:
        sys.exit(f"--only matches none of these: {'; '.join(MEASURES)}.")
    needs_share = any(n in WORKLOADS and not WORKLOADS[n].is_chain for n in names)
    if needs_share and PLAIN not in names:
        names.insert(0, PLAIN)
    results: Results = defaultdict(list)
    for turn, place, name in product(range(options.turns), places, names):
        for version in reversed(versions) if turn % 2 else versions:
            setup = Setup(versions[version], *places[place], options.n, options.seconds)
            figures = MEASURES[name](setup)
            results[name, version, place].append(figures)
            summary = ", ".join(f"{n:,.1f} {unit}" for unit, n in figures.items())
            print(f"{name}, {version}, {place}: {summary}", file=sys.stderr, flush=True)
    title = f"{DISPLAY_NAMES.get(options.db, 'SQLite')} {server_version()}"
    print(f"{title}, {options.turns} turns\n")
    rows = [["measure", "version", *(PLACES[place] for place in places)]]
    if "far" in places:
        rows[0].append("round trips a job")
    for name, version in product(names, versions):
        rows.append([name, version])
        rows[-1] += [format_cell(results, name, version, place) for place in places]
        if "far" in places:
            trips = median(results[name, version, "far"], "round trips")
            rows[-1].append(f"{trips:.1f}")
    rows.insert(1, ["---"] * len(rows[0]))
    print("\n".join(f"| {' | '.join(row)} |" for row in rows))


def format_cell(results: Results, name: str, version: str, place: str) -> str:
    """Return a median in milliseconds, or in jobs per second with its share of plain jobs."""
    turns = results[name, version, place]
    if "ms" in turns[0]:
        return f"{median(turns, 'ms'):,.1f} ms"
    rate = f"{median(turns, 'jobs/s'):,.0f}/s"
    if name == PLAIN:
        return rate
    pairs = zip(turns, results[PLAIN, version, place], strict=True)
    share = statistics.median(own["jobs/s"] / plain["jobs/s"] for own, plain in pairs)
    return f"{share:.2f} ({rate})"


def median(turns: list[Figures], unit: str) -> float:
    """Return the median of one figure over the turns."""
    return statistics.median(figures[unit] for figures in turns)


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("limit_speed", __doc__)
    add = parser.add_argument
    add("--db", choices=DATABASE_KINDS, default="postgres", help="database (postgres)")
    add("--n", type=int, default=5000, help="jobs in a backlog (5000)")
    add("--seconds", type=float, default=2, help="time limit of each measure (2)")
    add("--turns", type=int, default=1, help="repetitions of each measure (1)")
    add("--only", default="", help="only measures whose name matches this regex")
    add("--place", choices=PLACES, help="only without, or only with, the proxy")
    add("--against", help="a commit, or the directory of a checkout, to compare with")
    options = parser.parse_args(arguments)
    if options.db == "sqlite" and options.place == "far":
        parser.error("SQLite has no server to put a proxy in front of.")
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
