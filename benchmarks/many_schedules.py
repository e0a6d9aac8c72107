"""What many schedules cost a worker: `python -m benchmarks.many_schedules --db postgres`.

One scheduler works on a private, durable server whose table has 100,000 schedules. 500 come due in
one second; 20,000 are resumed, and 20,000 more are declared, beside a schedule of each second.
Prints a column of the table in docs/performance.md.
"""

import os
import time
from contextlib import contextmanager
from datetime import timedelta

import django

from benchmarks import database
from benchmarks.options import parser_of
from django_leasequeue import clock
from tests.support.databases import servers


def main(arguments=None):
    """Measure, and print each figure."""
    parser = parser_of("many_schedules", __doc__)
    parser.add_argument("--db", choices=database.KINDS, default="sqlite")
    parser.add_argument("--stored", type=int, default=100_000)
    parser.add_argument("--changed", type=int, default=20_000)
    parser.add_argument("--due", type=int, default=500)
    options = parser.parse_args(arguments)
    servers.stop_on_signals()
    with database.database(options.db) as entry:
        os.environ.update(database.environment(entry))
        django.setup()
        _measure(options)


def _measure(options):
    from dataclasses import replace

    from django.db.models import Max

    from benchmarks.ticking.schedule import copy_schedule
    from django_leasequeue import cron, db, every
    from django_leasequeue.models import Job, Schedule
    from django_leasequeue.schedules.declarations import Declarer
    from django_leasequeue.schedules.scheduler import Scheduler
    from django_leasequeue.tasks import registry

    rows, yearly = Schedule.objects, cron("0 7 1 7 *", tz="Europe/Paris", args=[1])

    def tell_lateness(what, prefix):
        jobs = Job.objects.filter(schedule__startswith=prefix)
        late = max(made - tick for made, tick in jobs.values_list("created_at", "tick"))
        _tell(what, late.total_seconds())
        jobs.delete()

    @contextmanager
    def ticking():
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
    with _timed("a look that finds nothing due"):
        idle.run_once()
    with _timed("one `put()`"):
        rows.put("one", "noop", yearly)

    with ticking():
        starts = db.database_now("default") + timedelta(seconds=2)
        copy_schedule(
            rows.put("due", "noop", every(days=1), [1], starts=starts), options.due - 1
        )
        _wait_for(lambda: Job.objects.filter(tick=starts).count() >= options.due)
    tell_lateness(f"{options.due:,} due at once: the last job is late by", "due")

    with ticking(), _timed(f"`resume()` of {options.changed:,}"):
        rows.filter(paused_at__isnull=False).resume()
    tell_lateness("meanwhile a schedule of each second is late by at most", "second")

    rules = [
        yearly.with_default_name(f"declared:{number}")
        for number in range(options.changed)
    ]
    registry.register(replace(registry.get("noop"), schedule=rules))
    with ticking(), _timed(f"a worker first stores {options.changed:,} declared ones"):
        _wait_for(rows.filter(name=rules[-1].name).exists)
    tell_lateness("meanwhile a schedule of each second is late by at most", "second")

    declared, declarer = rows.filter(origin="code"), Declarer("default")
    declared.update(seen_at=db.DatabaseNow(-60))
    before = declared.aggregate(last=Max("seen_at"))["last"]
    while declarer.step(lasting=True) is None:
        pass
    with _timed("it confirms them, once a minute"):
        while declarer.step(lasting=True) is None:
            pass
    print(
        f"| schedules that this rewrites | {declared.filter(seen_at__gt=before).count()} |"
    )


def _wait_for(condition):
    deadline = clock.now() + 300
    while not condition():
        if clock.now() > deadline:
            raise TimeoutError("The scheduler was not done within five minutes.")
        time.sleep(0.1)


@contextmanager
def _timed(what):
    began = clock.now()
    yield
    _tell(what, clock.now() - began)


def _tell(what, seconds):
    print(f"| {what} | {seconds * 1000:,.0f} ms |", flush=True)


if __name__ == "__main__":
    main()
