"""Measure fair shares with real workers: `python -m benchmarks.shares --db postgres`.

floods    One flood of --n jobs, then twelve that add up to --n, with and without shares.
          The workers are running when the floods commit. A new tenant dispatches a job
          right afterwards, and another one does about twice a second.
weights   Three floods with the weights 1, 3 and 10.
tenants   --n jobs of one tenant and of --tenants: a claim's duration, and the throughput.
"""

import argparse
import contextlib
import os
import random
import statistics
import sys
import time
from collections import Counter
from uuid import uuid4

from benchmarks.database import DATABASE_KINDS, environment, temporary_database
from benchmarks.options import create_parser
from benchmarks.speed.workers import run_workers
from django_leasequeue import clock
from tests.support.databases.servers import stop_on_signals

MEASURES = ("floods", "weights", "tenants")
TASKS = ("insert", "request", "noop")
WEIGHTS = (1, 3, 10)
# The number of the jobs that start the workers. New tenants' jobs have lower numbers.
WARM_UP = -1
MAX_RUN_SECONDS = 1800


def main(arguments: list[str]) -> int:
    """Run the benchmark and print its tables."""
    options = parse_args(arguments)
    stop_on_signals()
    with temporary_database(options.db) as db_settings:
        os.environ |= environment(db_settings)
        import django

        django.setup()
        from benchmarks.speed import state

        print(f"{options.db} {state.server_version()}, {options.n} {options.task} jobs")
        benchmark = Benchmark(db_settings, options)
        for name in options.only:
            getattr(benchmark, f"measure_{name}")()
    return 0


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def print_head(*cells: str) -> None:
    print(f"\n| {' | '.join(cells)} |\n{'|---' * len(cells)}|")


class Benchmark:
    """The measurements. Django must be set up first."""

    def __init__(self, db_settings, options: argparse.Namespace) -> None:
        self.db_settings, self.options = db_settings, options

    def measure_floods(self) -> None:
        print_head(
            *("floods", "wait just after", "median wait", "longest wait"),
            *("floods end", "without shares", "ratio"),
        )
        for count in self.options.floods:
            plain, fair, first_waits, waits = [], [], [], []
            for _ in range(self.options.turns):
                plain.append(self.run_floods(count, has_shares=False)[0])
                seconds, run_waits = self.run_floods(count, has_shares=True)
                fair.append(seconds)
                first_waits.append(run_waits[0])
                waits += run_waits
            ends = statistics.median(fair), statistics.median(plain)
            times = max(first_waits), statistics.median(waits), max(waits), *ends
            print_row(count, *(f"{s:.2f} s" for s in times), f"{ends[0] / ends[1]:.2f}")

    def run_floods(self, count: int, *, has_shares: bool) -> tuple[float, list[float]]:
        """Return the seconds until the floods' last job started, and the new tenants' waits."""
        from django_leasequeue.models import Job

        with self.start_workers() as running:
            total = self.insert_floods([1 if has_shares else None] * count)
            began, sent_at = time.monotonic_ns(), {}
            total += self.warm_up_count
            for number in range(WARM_UP - 1, -2 * MAX_RUN_SECONDS, -1):
                sent_at[number] = time.monotonic_ns()
                share = f"new:{number}" if has_shares else None
                Job.objects.dispatch(self.options.task, [number], share=share)
                time.sleep(random.uniform(0.25, 0.75))
                if running.records.count >= total:
                    break
            starts = self.wait_for_starts(running, total + len(sent_at))
        last = max(at for number, at in starts.items() if number >= 0)
        return (last - began) / 1e9, [
            (starts[n] - at) / 1e9 for n, at in sent_at.items()
        ]

    def measure_weights(self) -> None:
        with self.start_workers() as running:
            size = self.insert_floods(WEIGHTS) // len(WEIGHTS)
            # No flood can have ended within this many starts.
            starts = self.wait_for_starts(running, size + self.warm_up_count)
        counts = Counter(n // size for n in sorted(starts, key=starts.get)[:size])
        print_head("weight", "starts", "of its fair number")
        for index, weight in enumerate(WEIGHTS):
            fair = size * weight / sum(WEIGHTS)
            print_row(weight, counts[index], f"{counts[index] / fair:.2f}")

    def measure_tenants(self) -> None:
        print_head("tenants", "a claim of 20", "a sweep's reads", "jobs/s")
        for tenants in (1, self.options.tenants):
            claim_seconds, sweep_seconds = self.time_claims(tenants)
            with self.start_workers() as running:
                self.insert_tenants(tenants)
                began = time.monotonic_ns()
                starts = self.wait_for_starts(
                    running, self.options.n + self.warm_up_count
                )
            rate = len(starts) / (max(starts.values()) - began) * 1e9
            print_row(
                f"{tenants:,}",
                f"{claim_seconds * 1000:.2f} ms",
                f"{sweep_seconds * 1000:.0f} ms",
                f"{rate:,.0f}",
            )

    def time_claims(self, tenants: int) -> tuple[float, float]:
        """Return the median seconds of a worker's claim, and those of a sweep without writes."""
        from benchmarks.speed import state
        from django_leasequeue import db
        from django_leasequeue.models import Job
        from django_leasequeue.queues.queue_selection import QueueSelection
        from django_leasequeue.shares.sweep import Sweeper

        state.empty_tables()
        self.insert_tenants(tenants)
        sweeper = Sweeper(Job.objects.using("default"))
        sweeper.sweep()
        began = clock.now()
        sweeper.sweep()
        sweep_seconds, seconds, memory = clock.now() - began, [], db.ClaimMemory()
        for _ in range(min(self.options.n // 20, 500)):
            began = clock.now()
            Job.objects.claim(
                QueueSelection(), 20, uuid4(), "benchmark", expired=False, memory=memory
            )
            seconds.append(clock.now() - began)
        return statistics.median(seconds), sweep_seconds

    @contextlib.contextmanager
    def start_workers(self):
        """Yield idle workers that have each run a job."""
        from benchmarks.speed import state
        from benchmarks.speed.measures import RUNJOBS
        from django_leasequeue.models import Job
        from tests.support.old_snapshot import open_transaction

        state.empty_tables()
        processes, threads = self.options.processes, 4
        self.warm_up_count = processes * threads
        for _ in range(self.warm_up_count):
            Job.objects.dispatch(self.options.task, [WARM_UP])
        command = [*RUNJOBS, f"--processes={processes}", f"--threads={threads}"]
        with (
            run_workers(command, self.db_settings) as running,
            open_transaction() if self.options.snapshot else contextlib.nullcontext(),
        ):
            running.wait_for(lambda: running.records.processes == processes)
            running.records.release_workers()
            running.wait_for(lambda: running.records.count == self.warm_up_count)
            yield running

    def wait_for_starts(self, running, count: int) -> dict[int, int]:
        """Wait until `count` jobs have started, and return the time of each by its number."""
        running.wait_for(lambda: running.records.count >= count, MAX_RUN_SECONDS)
        running.stop()
        starts = [start for start in running.records.all() if start[0] != WARM_UP]
        if len(dict(starts)) < len(starts):
            raise AssertionError("A job ran twice.")
        return dict(starts)

    def insert_floods(self, weights) -> int:
        """Commit a flood for each weight, or without a share for None. Return the job count."""
        from django.db import transaction

        from benchmarks.rows import insert_jobs
        from benchmarks.speed import state

        size, limit = self.options.n // len(weights), self.options.limit
        with transaction.atomic():
            for index, weight in enumerate(weights):
                insert_jobs(
                    size,
                    index * size,
                    task=self.options.task,
                    share=weight and f"flood:{index}",
                    share_weight=weight,
                    concurrency_key=limit and f"flood:{index}",
                    concurrency_limit=limit,
                )
            # On MySQL and MariaDB, this commits.
            state.analyze(state.JOB_TABLE)
        return size * len(weights)

    def insert_tenants(self, tenants: int) -> None:
        from django.db import connection, transaction

        from benchmarks.rows import insert_jobs
        from benchmarks.speed import state

        size = self.options.n // tenants
        is_mysql = connection.vendor == "mysql"
        share = f"CONCAT('t', n DIV {size})" if is_mysql else f"'t' || (n / {size})"
        with transaction.atomic():
            insert_jobs(
                self.options.n,
                sql={"share": share},
                task=self.options.task,
                share_weight=1,
            )
            state.analyze(state.JOB_TABLE)


def parse_args(arguments: list[str]) -> argparse.Namespace:
    parser = create_parser("shares", __doc__)
    add = parser.add_argument
    add("--db", choices=DATABASE_KINDS, default="postgres", help="database (postgres)")
    add("--n", type=int, default=100_000, help="number of jobs (100000)")
    add("--tenants", type=int, default=10_000, help="number of tenants (10000)")
    add("--task", choices=TASKS, default="insert", help="task (insert)")
    add("--processes", type=int, default=2, help="processes of four threads (2)")
    add("--floods", type=int, nargs="+", default=(1, 12), help="flood counts (1 12)")
    add("--turns", type=int, default=1, help="repetitions of the floods (1)")
    add("--limit", type=int, help="give each flood a concurrency key with this limit")
    add("--snapshot", action="store_true", help="hold an old snapshot (PostgreSQL)")
    add("--only", nargs="+", choices=MEASURES, default=MEASURES, help="measurements")
    options = parser.parse_args(arguments)
    if options.n < max(options.tenants, 20):
        parser.error("--n must be at least 20, and at least --tenants.")
    return options


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
