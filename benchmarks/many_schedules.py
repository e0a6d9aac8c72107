"""Benchmark a large schedule table: `python -m benchmarks.many_schedules --db postgres`.

One scheduler runs on a temporary, durable server with 100,000 schedules. 500 of them
become due in the same second. Then 20,000 are resumed and 20,000 more are declared in
code, while another schedule fires every second. Prints a column of the table in
docs/reference/performance.md.
"""

import os
import time
from contextlib import contextmanager
from datetime import timedelta

import django

from benchmarks import database
from benchmarks.options import create_parser
from django_leasequeue import clock
from tests.support.databases import servers


def main(arguments=None):
    """Run the benchmark and print each figure."""
    parser = create_parser("many_schedules", __doc__)
    parser.add_argument("--db", choices=database.DATABASE_KINDS, default="sqlite")
    parser.add_argument("--stored", type=int, default=100_000)
    parser.add_argument("--changed", type=int, default=20_000)
    parser.add_argument("--due", type=int, default=500)
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.temporary_database(options.db) as db_settings:
        os.environ.update(database.environment(db_settings))
        django.setup()
        _measure(options)


def _measure(options):
    from dataclasses import replace

    from django.db.models import Max

    from benchmarks.ticking.schedule import copy_schedule
    from django_leasequeue import cron, db, every
    from django_leasequeue.models import Job, Schedule
    from django_leasequeue.schedules.declarations import ScheduleSynchronizer
    from django_leasequeue.schedules.scheduler import Scheduler
    from django_leasequeue.tasks import registry

    rows, yearly = Schedule.objects, cron("0 7 1 7 *", tz="Europe/Paris", args=[1])

    def print_max_delay(label, prefix):
        jobs = Job.objects.filter(schedule__startswith=prefix)
        late = max(
            created_at - tick
            for created_at, tick in jobs.values_list("created_at", "tick")
        )
        _print_row(label, late.total_seconds())
        jobs.delete()

    @contextmanager
    def running_scheduler():
        Job.objects.all().delete()
        starts = db.database_now("default") + timedelta(seconds=1)
        rows.put(
            "second",
            "noop",
            every(seconds=1),
            [1],
            missed="all",
            overlap="allow",
            starts=starts,
        )
        scheduler = Scheduler("default")
        scheduler.start()
        try:
            yield
            ended = db.database_now("default")
            _wait_for(rows.filter(name="second", last_tick__gt=ended).exists)
        finally:
            scheduler.close(60)
            rows.remove("second")

    copy_schedule(
        rows.put("idle", "noop", yearly), options.stored - options.changed - 1
    )
    copy_schedule(rows.put("paused", "noop", yearly), options.changed - 1)
    rows.filter(name__startswith="paused").pause()
    idle = Scheduler("default")
    idle.run_once()
    with _timed("a poll that finds nothing due"):
        idle.run_once()
    with _timed("one `put()`"):
        rows.put("one", "noop", yearly)

    with running_scheduler():
        starts = db.database_now("default") + timedelta(seconds=2)
        copy_schedule(
            rows.put("due", "noop", every(days=1), [1], starts=starts), options.due - 1
        )
        _wait_for(lambda: Job.objects.filter(tick=starts).count() >= options.due)
    print_max_delay(f"{options.due:,} due at once: the last job is late by", "due")

    with running_scheduler(), _timed(f"`resume()` of {options.changed:,}"):
        rows.filter(paused_at__isnull=False).resume()
    print_max_delay("maximum delay of a one-second schedule meanwhile", "second")

    rules = [
        yearly.with_default_name(f"declared:{number}")
        for number in range(options.changed)
    ]
    registry.register(replace(registry.get("noop"), schedule=rules))
    with (
        running_scheduler(),
        _timed(f"a worker first stores {options.changed:,} declarations"),
    ):
        _wait_for(rows.filter(name=rules[-1].name).exists)
    print_max_delay("maximum delay of a one-second schedule meanwhile", "second")

    declared, declarer = rows.filter(origin="code"), ScheduleSynchronizer("default")
    declared.update(seen_at=db.DatabaseNow(-60))
    before = declared.aggregate(last=Max("seen_at"))["last"]
    while declarer.step(lasting=True) is None:
        pass
    with _timed("it confirms the declarations (once a minute)"):
        while declarer.step(lasting=True) is None:
            pass
    print(
        f"| schedules that this rewrites | {declared.filter(seen_at__gt=before).count()} |"
    )


def _wait_for(condition):
    deadline = clock.now() + 300
    while not condition():
        if clock.now() > deadline:
            raise TimeoutError("The scheduler did not finish within five minutes.")
        time.sleep(0.1)


@contextmanager
def _timed(label):
    began = clock.now()
    yield
    _print_row(label, clock.now() - began)


def _print_row(label, seconds):
    print(f"| {label} | {seconds * 1000:,.0f} ms |", flush=True)


if __name__ == "__main__":
    main()
