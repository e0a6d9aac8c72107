"""Count the pages that a worker's queries read while another session holds a snapshot.

    python -m benchmarks.held_snapshot --db postgres mariadb mysql

Prints a table for each database, with the buffers (PostgreSQL) or page requests (InnoDB)
of each operation: in a fresh table, after --jobs jobs have finished without a vacuum,
and after as many have finished under a snapshot.
The rows marked "new worker" are for a worker's first query, which has no bounds yet.

With --limits, the jobs have a concurrency key or a rate, and all finish under a snapshot.
The table then has the pages for dispatching, claiming and settling one batch of them.
"""

import argparse
import statistics
import sys
import time
import uuid
from contextlib import closing, contextmanager

import django

from benchmarks import database

LEASE_SECONDS = 3
BATCH_SIZE = 2000
# The batch size for --limits. Each claim leaves an old version of the row of its key or
# rate, so large batches would hide the cost.
LIMITED_BATCH_SIZE = 8
# Each figure is the median of this many. InnoDB's first three claims are slow ones.
REPEATS = 7


def main(arguments=None):
    """Run the benchmark, print the results and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.held_snapshot")
    kinds = ["postgres", "mariadb", "mysql"]
    parser.add_argument("--db", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--jobs", type=int, default=200_000)
    parser.add_argument("--writing", action="store_true", help="the holder also writes")
    parser.add_argument("--limits", action="store_true", help="use keys and rates")
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.measure:
        django.setup()
        compare = _compare_limits if options.limits else _compare_plain_jobs
        with _observe() as observer:
            columns = compare(observer, options.jobs, options.writing)
        _print_table(options.measure, columns)
        return 0
    for kind in options.db:
        with database.temporary_database(kind) as db_settings:
            command = ["-m", "benchmarks.held_snapshot", "--measure", kind]
            command += ["--writing"] * options.writing + ["--limits"] * options.limits
            database.run(
                [sys.executable, *command, "--jobs", str(options.jobs)], db_settings
            )
    return 0


@contextmanager
def _observe():
    """Prepare the database, and yield a second connection that counts pages."""
    from django.conf import settings
    from django.db import connection
    from django.test import override_settings

    from django_leasequeue.worker.connections.statement_timeout import StatementTimeout

    # Set the connection up like a worker's, so that it prepares its statements.
    with StatementTimeout("default"):
        pass
    short_lease = {"LEASE": LEASE_SECONDS, "SAFETY_BUFFER": 0.3}
    with (
        override_settings(LEASEQUEUE=settings.LEASEQUEUE | short_lease),
        closing(connection.copy()) as observer,
    ):
        if connection.vendor == "postgresql":
            _execute(observer, "CREATE EXTENSION pg_stat_statements")
            for table in connection.introspection.table_names():
                _execute(
                    observer, f"ALTER TABLE {table} SET (autovacuum_enabled = off)"
                )
        yield observer


@contextmanager
def _hold_snapshot(observer, writing):
    """Delete all jobs, and hold a snapshot during the block."""
    from django.core.management.color import no_style

    for sql in observer.ops.sql_flush(
        no_style(), ["leasequeue_job"], reset_sequences=True, allow_cascade=True
    ):
        _execute(observer, sql)
    with closing(observer.copy()) as holder:
        holder.set_autocommit(False)
        _execute(holder, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        if writing:
            _execute(holder, "UPDATE django_migrations SET app = UPPER(app)")
        _execute(holder, "SELECT COUNT(*) FROM django_migrations")
        yield


def _compare_plain_jobs(observer, jobs, writing):
    columns = {"fresh": _measure(observer, 100)}
    columns[f"{jobs:,}, no snapshot"] = _measure(observer, jobs)
    with _hold_snapshot(observer, writing):
        columns[f"{jobs:,}, snapshot held"] = _measure(observer, jobs)
    return columns


def _compare_limits(observer, jobs, writing):
    from django_leasequeue import Concurrency, Rate

    limits = {
        "200 keys": lambda number: {"concurrency": f"key {number % 200}"},
        "one key": lambda _: {"concurrency": Concurrency("key", LIMITED_BATCH_SIZE)},
        "one rate": lambda _: {"rate": Rate("rate", 100_000, per=1)},
    }
    counts = {f"{n:,}": n for n in (jobs // 1000, jobs // 100, jobs // 10, jobs)}
    columns = {title: {} for title in counts}
    for name, get_options in limits.items():
        with _hold_snapshot(observer, writing):
            worker = _Worker()
            for title, count in counts.items():
                columns[title][name] = _measure_limit(
                    observer, worker, count, get_options
                )
    return columns


def _measure_limit(observer, worker, count, get_options):
    """Run jobs until `count` have finished, then return the pages that a batch reads."""
    from django_leasequeue import JobSpec
    from django_leasequeue.outcomes import Succeeded

    def run_batch():
        numbers = range(worker.claimed_count, worker.claimed_count + LIMITED_BATCH_SIZE)
        worker.jobs.dispatch_many(
            [JobSpec("noop", args=[n], **get_options(n)) for n in numbers]
        )
        while worker.claimed_count < numbers.stop:
            worker.jobs.settle([(job, Succeeded()) for job in worker.claim()])

    while worker.claimed_count < count:
        run_batch()
        # Keep the statistics current, as autovacuum would.
        if observer.vendor == "postgresql" and worker.claimed_count % BATCH_SIZE == 0:
            _execute(observer, "ANALYZE")
    return statistics.median(_count_pages(observer, run_batch) for _ in range(REPEATS))


def _print_table(kind, columns):
    print(f"\n| {kind} | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for name in next(iter(columns.values())):
        cells = (f"{column[name]:,.0f}" for column in columns.values())
        print(f"| {name} | {' | '.join(cells)} |")


class _Worker:
    """Sends the queries of a worker, with what the worker remembers between them."""

    def __init__(self):
        from django_leasequeue import db
        from django_leasequeue.models import Job
        from django_leasequeue.queues.queue_selection import QueueSelection

        self.jobs, self.selection = Job.objects.using("default"), QueueSelection()
        self.memory, self.claimed_count = db.ClaimMemory(), 0

    def claim(self, limit=8):
        claimed = self.jobs.claim(
            self.selection,
            limit,
            uuid.uuid4(),
            "host:1:benchmark",
            expired=False,
            memory=self.memory,
        )
        self.claimed_count += len(claimed.jobs)
        return claimed.jobs

    def recover(self):
        from django_leasequeue.jobs.leases.recovery import process_overdue_jobs

        process_overdue_jobs(self.jobs, self.selection, self.memory)

    def finish(self, jobs):
        from django_leasequeue import db

        db.filter_by_ids(self.jobs, [job.id for job in jobs]).update(
            status="succeeded",
            finished_at=db.DatabaseNow(),
            processing_token=None,
            processing_until=None,
        )


def _measure(observer, count):
    """Run `count` jobs, then return the median number of pages that each operation reads."""
    from datetime import UTC, datetime

    from benchmarks.rows import insert_jobs
    from django_leasequeue import db

    worker, began = _Worker(), datetime.now(UTC)
    jobs = worker.jobs
    for done in range(0, count, BATCH_SIZE):
        insert_jobs(min(BATCH_SIZE, count - done))
        worker.finish(worker.claim(BATCH_SIZE))
        worker.recover()
    worker.claim()
    worker.claim()
    time.sleep(LEASE_SECONDS)
    if observer.vendor == "postgresql":
        _execute(observer, "ANALYZE leasequeue_job")

    def median(function):
        return statistics.median(
            _count_pages(observer, function) for _ in range(REPEATS)
        )

    def claim_one_job(**options):
        counts, claimed = [], []
        for _ in range(REPEATS):
            jobs.dispatch("noop", args=[0], **options)
            counts.append(
                _count_pages(observer, lambda: claimed.extend(worker.claim()))
            )
            worker.finish([claimed.pop()])
        return statistics.median(counts)

    return {
        "idle poll": median(worker.claim),
        "poll and claim of one job": claim_one_job(),
        "the same, due before all others": claim_one_job(run_at=began),
        "check for ended leases and expiry": median(worker.recover),
        "search by token": median(lambda: db.get_claimed_rows(jobs, uuid.uuid4())),
        "check for followers": median(jobs.start_after_groups),
        "check for missed slots": median(jobs.call_forgotten),
        "pruning, with nothing to delete": median(jobs.prune),
        "new worker: idle poll": median(lambda: _Worker().claim()),
        "new worker: check for ended leases": median(lambda: _Worker().recover()),
    }


def _count_pages(observer, function):
    before = _count_pages_read(observer)
    function()
    return _count_pages_read(observer) - before


def _count_pages_read(observer):
    if observer.vendor == "postgresql":
        sql = (
            "SELECT COALESCE(SUM(shared_blks_hit + shared_blks_read), 0)"
            " FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'"
        )
    else:
        sql = "SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'"
    with observer.cursor() as cursor:
        cursor.execute(sql)
        return int(cursor.fetchone()[-1])


def _execute(connection, sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


if __name__ == "__main__":
    sys.exit(main())
