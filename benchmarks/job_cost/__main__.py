"""Measure the cost of each kind of job: `python -m benchmarks.job_cost --db postgres`.

One worker runs a backlog of jobs that each update a row. The kinds are:

  single  with one thread and no prefetching
  real    with the worker's defaults, like all of the following
  empty   jobs that do nothing
  atomic  jobs of an atomic task
  key     jobs with one concurrency key of limit 1
  rate    jobs with a rate limit that isn't reached
  chain   the links of one chain
  step    the steps of one job
  loop    jobs with a loop of two items, and a step for each
  sleep   jobs with one sleep, which are timed to the end of the backlog

In these kinds, the jobs belong to many customers in turn:

  queues      in 500 queues
  priorities  of 200 priorities
  shares      of 500 shares
  rates       with 500 rates that aren't reached
  customers   with such a rate, a concurrency key and a share for each of 500 customers

In a burst, the rates are used up. It is timed until the worker has set all jobs aside:

  burst            of one customer
  burst_rates      of 500 customers
  burst_customers  of 500 customers, who also have a concurrency key and a share each

The table has the medians of the turns. CPU times and the worker's context switches are
per job, include the task's own work, and come from Linux's /proc.

With --against or --against-no-reset, another version takes turns with this checkout. Each
version migrates a database on a server of its own, and dispatches its own jobs. A ratio
is the median of this checkout's figure divided by the other version's in the same turn.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.harness.database import (
    ROOT,
    environment,
    temporary_database_and_server,
)
from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.versions import THIS_VERSION, copy_package, import_path
from benchmarks.job_cost.kinds import KINDS

COLUMNS = ("jobs/s", "worker CPU, µs", "context switches", "server CPU, µs")
# If this function does nothing, a job inherits the previous job's session. See apps.py.
RESET_FUNCTION = "worker.connections.job_connections._end_session"
# Measures a kind of job once, and returns a figure for each column. SQLite has no server.
type Measure = Callable[[str], list[float]]


def main() -> int:
    """Run the benchmark, print the table and return the exit code."""
    options = parse_args()
    with contextlib.ExitStack() as stack:
        versions = {THIS_VERSION: import_path(ROOT)}
        if options.against:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            copy_package(options.against, directory)
            versions = {options.against: import_path(directory), **versions}
        elif options.against_no_reset:
            env = {**import_path(ROOT), "BENCHMARK_WITHOUT": RESET_FUNCTION}
            versions = {"no reset": env, **versions}
        measures = {
            name: stack.enter_context(start_version(env, options))
            for name, env in versions.items()
        }
        columns = COLUMNS[:-1] if options.db == "sqlite" else COLUMNS
        print_row("job", "version", *columns)
        print_row("---", "---", *["--:"] * len(columns))
        for kind in options.only:
            compare(kind, measures, options.turns)
    return 0


@contextlib.contextmanager
def start_version(
    env: dict[str, str], options: argparse.Namespace
) -> Iterator[Measure]:
    """Start a version's database, and the process that measures its workers."""
    with (
        temporary_database_and_server(options.db, **env) as (db_settings, server),
        subprocess.Popen(
            [sys.executable, "-m", "benchmarks.job_cost.process"],
            env=environment(db_settings, **env),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process,
    ):

        def measure(kind: str) -> list[float]:
            count = options.n or KINDS[kind].size
            request = [kind, count, options.seconds, server and server.process.pid]
            print(json.dumps(request), file=process.stdin, flush=True)
            if not (reply := process.stdout.readline()):
                sys.exit(f"The measurement of {kind!r} failed.")
            return json.loads(reply)

        yield measure


def compare(kind: str, measures: dict[str, Measure], turns: int) -> None:
    """Measure the versions in alternating order, and print their rows and the ratios."""
    results = {version: [] for version in measures}
    for turn in range(turns):
        for version in reversed(measures) if turn % 2 else measures:
            results[version].append(measures[version](kind))
    for version, rows in results.items():
        cells = [f"{n:,.0f}" if n >= 100 else f"{n:.1f}" for n in get_medians(rows)]
        print_row(kind, version, *cells)
    if len(results) == 2:
        ratios = [
            [now / before for before, now in zip(*pair, strict=True)]
            for pair in zip(*results.values(), strict=True)
        ]
        print_row(kind, "ratio", *(f"{ratio:.2f}" for ratio in get_medians(ratios)))


def get_medians(rows: list[list[float]]) -> list[float]:
    """Return the median of each column."""
    return [statistics.median(column) for column in zip(*rows, strict=True)]


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def parse_args() -> argparse.Namespace:
    parser = create_parser("job_cost", __doc__, db="postgres", seconds=1.2, turns=5)
    add = parser.add_argument
    add("--n", type=int, help="jobs in a backlog (depends on the kind)")
    add("--only", nargs="+", choices=KINDS, default=KINDS, help="kinds of job (all)")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--against", help="a commit, or the directory of a checkout, to compare with")
    add(
        "--against-no-reset",
        action="store_true",
        help="compare with a worker that doesn't reset sessions",
    )
    return parser.parse_args()


if __name__ == "__main__":
    run_program(main)
