"""Measure the cost of a fresh database session per job: `python -m benchmarks.sessions`.

Workers from this checkout and from another commit take turns running the same jobs. The
table shows each version's median throughput and the median ratio between them, by wall
time and by CPU time. By default, the other commit is the last one that reused sessions
without resetting them.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.database import DATABASE_KINDS, ROOT, environment, temporary_database
from benchmarks.options import create_parser
from tests.support.databases.servers import stop_on_signals

BASELINE = "18fcda7"
# Maps each kind of job to its task name and a multiplier for --n.
JOBS = {
    "one update": ("real", 1),
    "reads and writes": ("read_and_write", 1),
    "raw SQL": ("raw_update", 1),
    "atomic": ("atomic_real", 1),
    "no database": ("noop", 5),
}
COLUMNS = ["jobs", "jobs/s before", "jobs/s now", "ratio", "ratio by CPU time"]


def main(arguments: list[str]) -> int:
    """Run the benchmark and print a table row for each kind of job."""
    options = parse_args(arguments)
    stop_on_signals()
    with (
        tempfile.TemporaryDirectory() as directory,
        temporary_database(options.db) as db_settings,
    ):
        export(options.against, directory)
        os.environ |= environment(db_settings)
        import django

        django.setup()
        print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|", flush=True)
        for kind in options.only or JOBS:
            compare(db_settings, kind, Path(directory), options)
    return 0


def export(commit: str, directory: str) -> None:
    """Extract the package as of `commit` into `directory`."""
    command = ["git", "archive", commit, "django_leasequeue"]
    archive = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def import_path(version: Path) -> dict[str, str]:
    """Return the environment variables that make a process import the package from `version`."""
    # Without PYTHONSAFEPATH the working directory, which is this checkout, would come first.
    return {"PYTHONPATH": f"{version}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}


def compare(db_settings, kind: str, baseline: Path, options) -> None:
    """Measure both versions in alternating order, and print their row."""
    name, scale = JOBS[kind]
    rates, cpu_rates = {baseline: [], ROOT: []}, {baseline: [], ROOT: []}
    for turn in range(options.turns):
        for version in (baseline, ROOT) if turn % 2 else (ROOT, baseline):
            rate, cpu_rate = drain(db_settings, name, options.n * scale, version)
            rates[version].append(rate)
            cpu_rates[version].append(cpu_rate)
    cells = [f"{statistics.median(samples):,.0f}" for samples in rates.values()]
    for samples in (rates, cpu_rates):
        ratios = [now / before for before, now in zip(*samples.values(), strict=True)]
        cells.append(f"{statistics.median(ratios):.2f}")
    print(f"| {kind} | {' | '.join(cells)} |", flush=True)


def drain(db_settings, name: str, count: int, version: Path) -> tuple[float, float]:
    """Run jobs with a default worker and return (jobs per second, jobs per CPU second)."""
    from benchmarks import tasks
    from benchmarks.models import Row
    from benchmarks.speed import state
    from benchmarks.speed.measures import RUNJOBS
    from benchmarks.speed.workers import run_workers
    from django_leasequeue.models import Job

    state.empty_tables()
    Row.objects.all().delete()
    Row.objects.bulk_create(Row(pk=number) for number in range(count))
    Job.objects.dispatch_many(map(getattr(tasks, name).spec, range(count)))
    state.analyze(state.JOB_TABLE)
    with run_workers(RUNJOBS, db_settings, extra_env=import_path(version)) as running:
        records = running.records
        running.wait_for(lambda: records.processes == 1)
        cpu_before, started = running.cpu_seconds(), records.release_workers()
        running.wait_for(lambda: records.count >= count)
        running.wait_for(lambda: not state.has_unfinished_jobs(state.JOB_TABLE))
        seconds = (time.monotonic_ns() - started) / 1e9
        cpu_seconds = running.cpu_seconds() - cpu_before
    if name != "noop" and Row.objects.exclude(changes=1).exists():
        raise AssertionError("A row was not changed exactly once.")
    # The kernel counts CPU time in hundredths of a second.
    return count / seconds, count / max(cpu_seconds, 0.01)


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("sessions", __doc__)
    parser.add_argument("--db", choices=DATABASE_KINDS, default="postgres")
    parser.add_argument("--n", type=int, default=2000, help="jobs in each turn")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument(
        "--against", default=BASELINE, help="the commit to compare with"
    )
    parser.add_argument("--only", choices=JOBS, action="append", help="a kind of job")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
