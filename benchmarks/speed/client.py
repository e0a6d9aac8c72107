"""Process that inserts jobs and times it: `python -m benchmarks.speed.client MEASURE COUNT`.

Warms up, inserts the jobs and prints the elapsed seconds. For `latency` it prints the
time at which each call returned instead.
"""

import json
import sys
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime

import django

BATCH_SIZE = 1000
# The warm-up makes enough calls for psycopg to start preparing the statement.
WARM_UP_CALLS = 6
# Seconds between two dispatches to an idle worker.
DISPATCH_INTERVAL_SECONDS = 0.05

InsertOne = Callable[[int], object]
InsertMany = Callable[[Iterable[int]], object]


def get_insert_functions() -> tuple[dict[str, InsertOne], dict[str, InsertMany]]:
    """Return two dicts, keyed by measure: functions that insert one job, and that insert many."""
    from django.db import connection

    from benchmarks.floors import TABLE
    from benchmarks.models import FloorJob
    from benchmarks.tasks import anoop, atomic_noop, noop, real
    from django_leasequeue.models import Job

    insert = f"INSERT INTO {TABLE} (status, priority, args, created_at) VALUES "
    values = "(0, 0, %s, CURRENT_TIMESTAMP)"

    def with_driver(numbers: Iterable[int]) -> None:
        args = [json.dumps({"number": number}) for number in numbers]
        with connection.cursor() as cursor:
            cursor.execute(insert + ", ".join([values] * len(args)), args)

    def with_orm(numbers: Iterable[int]) -> None:
        jobs = [FloorJob(args={"number": number}) for number in numbers]
        FloorJob.objects.bulk_create(jobs)

    def row(number: int) -> Job:
        now = datetime.now(UTC)
        return Job(
            task="noop", queue="default", args=[number], run_at=now, created_at=now
        )

    def create_job_row(number: int) -> None:
        row(number).save(force_insert=True)  # This is what create() does.

    def bulk_create_job_rows(numbers: Iterable[int]) -> None:
        Job.objects.bulk_create(map(row, numbers))

    def specs(task) -> InsertMany:
        return lambda numbers: Job.objects.dispatch_many(map(task.spec, numbers))

    single_inserts: dict[str, InsertOne] = {
        "driver_one": lambda number: with_driver([number]),
        "orm_one": lambda number: FloorJob.objects.create(args={"number": number}),
        "orm_job_one": create_job_row,
        "dispatch_one": noop.dispatch,
        "dispatch_dedup_new": lambda number: noop.using(dedup=f"n{number}").dispatch(
            number
        ),
        "dispatch_dedup_skip": lambda number: noop.using(dedup="same").dispatch(number),
    }
    bulk_inserts: dict[str, InsertMany] = {
        "driver_many": with_driver,
        "orm_many": with_orm,
        "orm_job_many": bulk_create_job_rows,
        "dispatch_many": specs(noop),
        "dispatch_many_real": specs(real),
        "dispatch_many_async": specs(anoop),
        "dispatch_many_atomic": specs(atomic_noop),
    }
    return single_inserts, bulk_inserts


def main(measure: str, count: int) -> None:
    """Insert `count` jobs and print the timing as JSON."""
    django.setup()
    single_inserts, bulk_inserts = get_insert_functions()
    if measure == "latency":
        print(json.dumps(dispatch_at_intervals(single_inserts["dispatch_one"], count)))
        return
    if measure in single_inserts:
        for number in range(-WARM_UP_CALLS, 0):
            single_inserts[measure](number)
        started = time.perf_counter()
        for number in range(count):
            single_inserts[measure](number)
    else:
        started = time.perf_counter()
        for start in range(0, count, BATCH_SIZE):
            bulk_inserts[measure](range(start, min(start + BATCH_SIZE, count)))
    print(json.dumps(time.perf_counter() - started))


def dispatch_at_intervals(dispatch: InsertOne, count: int) -> list[tuple[int, int]]:
    """Dispatch jobs at intervals and return (job number, time the call returned) for each."""
    returned = []
    for number in range(count):
        dispatch(number)
        returned.append((number, time.monotonic_ns()))
        time.sleep(DISPATCH_INTERVAL_SECONDS)  # Let the worker become idle again.
    return returned


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
