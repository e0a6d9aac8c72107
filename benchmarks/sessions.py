"""`python -m benchmarks.sessions --db postgres`: what a new session for each job costs.

Workers of this checkout and of another commit take turns at the same jobs. The table has the median
rate of each, the median of the turns' ratios, and the same for the workers' CPU time per job.
By default the other commit is the last one that reused sessions without resetting them.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.database import KINDS, ROOT, database, environment
from benchmarks.options import parser_of
from tests.support.databases.servers import stop_on_signals

BASELINE = "18fcda7"
# By kind of job: its task, and how many times --n jobs a turn has.
JOBS = {
    "one update": ("real", 1),
    "reads and writes": ("read_and_write", 1),
    "raw SQL": ("raw_update", 1),
    "atomic": ("atomic_real", 1),
    "no database": ("noop", 5),
}
HEAD = ["jobs", "jobs/s before", "jobs/s now", "ratio", "ratio by CPU time"]


def main(arguments: list[str]) -> int:
    """Print a row for each kind of job."""
    options = parse(arguments)
    stop_on_signals()
    with tempfile.TemporaryDirectory() as folder, database(options.db) as entry:
        export(options.against, folder)
        os.environ |= environment(entry)
        import django

        django.setup()
        print(f"| {' | '.join(HEAD)} |\n{'|---' * len(HEAD)}|", flush=True)
        for kind in options.only or JOBS:
            compare(entry, kind, Path(folder), options)
    return 0


def export(commit: str, folder: str) -> None:
    """Write the package as of a commit into the folder."""
    command = ["git", "archive", commit, "django_leasequeue"]
    archive = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def compare(entry, kind: str, baseline: Path, options) -> None:
    """Measure both versions in alternating order, and print their row."""
    name, scale = JOBS[kind]
    rates, cpu_rates = {baseline: [], ROOT: []}, {baseline: [], ROOT: []}
    for turn in range(options.turns):
        for version in (baseline, ROOT) if turn % 2 else (ROOT, baseline):
            rate, cpu_rate = drain(entry, name, options.n * scale, version)
            rates[version].append(rate)
            cpu_rates[version].append(cpu_rate)
    cells = [f"{statistics.median(found):,.0f}" for found in rates.values()]
    for found in (rates, cpu_rates):
        ratios = [now / before for before, now in zip(*found.values(), strict=True)]
        cells.append(f"{statistics.median(ratios):.2f}")
    print(f"| {kind} | {' | '.join(cells)} |", flush=True)


def drain(entry, name: str, count: int, version: Path) -> tuple[float, float]:
    """Have a default worker run jobs; return jobs per second, and per second of its CPU time."""
    from benchmarks import tasks
    from benchmarks.models import Row
    from benchmarks.speed import state
    from benchmarks.speed.measures import RUNJOBS
    from benchmarks.speed.workers import workers
    from django_leasequeue.models import Job

    state.empty()
    Row.objects.all().delete()
    Row.objects.bulk_create(Row(pk=number) for number in range(count))
    Job.objects.dispatch_many(map(getattr(tasks, name).spec, range(count)))
    state.analyze(state.JOBS)
    # Without PYTHONSAFEPATH the working directory, which is this checkout, would come first.
    path = {"PYTHONPATH": f"{version}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
    with workers(RUNJOBS, entry, more=path) as running:
        records = running.records
        running.wait_for(lambda: records.processes == 1)
        cpu_before, started = running.cpu_seconds(), records.go()
        running.wait_for(lambda: records.count >= count)
        running.wait_for(lambda: not state.unfinished(state.JOBS))
        seconds = (time.monotonic_ns() - started) / 1e9
        cpu_seconds = running.cpu_seconds() - cpu_before
    if name != "noop" and Row.objects.exclude(changes=1).exists():
        raise AssertionError("A row was not changed exactly once.")
    # The kernel counts CPU time in hundredths of a second.
    return count / seconds, count / max(cpu_seconds, 0.01)


def parse(arguments: list[str]) -> argparse.Namespace:
    """Return the options."""
    parser = parser_of("sessions", __doc__)
    parser.add_argument("--db", choices=KINDS, default="postgres")
    parser.add_argument("--n", type=int, default=2000, help="jobs in each turn")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument(
        "--against", default=BASELINE, help="the commit to compare with"
    )
    parser.add_argument("--only", choices=JOBS, action="append", help="a kind of job")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
