"""Realistic data for screenshots, showing an afternoon at the example shop."""

import math
import random
import uuid
from datetime import UTC, datetime, timedelta

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import (
    Dependency,
    Job,
    Queue,
    RunCount,
    Schedule,
    Step,
    Tally,
    Worker,
)
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.trends import record_minute_counts
from django_leasequeue.states import Status

MAIL_TASK, STOCK_TASK, REPORT_TASK, STOCKTAKE_TASK, MONTHLY_REPORT_TASK = (
    f"shop.tasks.{name}"
    for name in (
        "send_receipt",
        "book_stock",
        "build_report",
        "take_stock",
        "report_month",
    )
)
STOCK_GROUP, REPORT_GROUP = "month-end:stock", "month-end:reports"
WORKERS = ["worker-1:812:k3f9", "worker-1:815:t0qz", "worker-2:640:b7ma"]
THREADS = 4
TRACEBACK = """\
Traceback (most recent call last):
  File "/srv/shop/shop/tasks.py", line 46, in build_report
    raise ConnectionError("The exchange rates are not there yet.")
ConnectionError: The exchange rates are not there yet.
"""
BOOKING_TRACEBACK = """\
Traceback (most recent call last):
  File "/srv/shop/shop/tasks.py", line 28, in book_stock
    shelf = shelves[item.sku]
KeyError: 'SKU-2291'
"""


def create_rows():
    """Create the latest jobs, plus workers, a paused queue and schedules; return the jobs."""
    rng = random.Random(7)
    jobs = [
        _build_succeeded_job(rng, seconds_ago, 6990 + n)
        for n, seconds_ago in enumerate(
            sorted(rng.sample(range(45, 3700), 230), reverse=True)
        )
    ]
    jobs += [
        _build_failed_job(rng, seconds_ago, 210 + n)
        for n, seconds_ago in enumerate((5200, 3100, 1500))
    ]
    # Every thread is busy, or a worker would have claimed the ready jobs.
    jobs += [
        _build_running_job(rng, 44 - n, 213 + n, worker)
        for n, worker in enumerate(WORKERS * THREADS)
    ]
    jobs += [_build_pending_job(rng, 30 - 3 * n, 7220 + n) for n in range(9)]
    jobs.append(_build_pending_job(rng, 240, 7300, delay=3600))
    jobs += _build_broken_workflow(rng, 2400)
    jobs.sort(key=lambda job: job.ago, reverse=True)
    Job.objects.bulk_create(jobs)
    _connect_workflow()
    started = DatabaseNow(-timedelta(hours=7))
    for number, name in enumerate(WORKERS):
        Worker.objects.create(
            name=name,
            host=name.partition(":")[0],
            pid=int(name.split(":")[1]),
            queues=["mail", "*"],
            tasks=[
                MAIL_TASK,
                STOCK_TASK,
                REPORT_TASK,
                STOCKTAKE_TASK,
                MONTHLY_REPORT_TASK,
            ],
            versions={"python": "3.15.1", "django": "6.1.4"},
            threads=THREADS,
            busy_threads=THREADS,
            async_tasks=100,
            busy_async_tasks=0,
            started_at=started,
            last_seen_at=DatabaseNow(-timedelta(seconds=2 + 3 * number)),
        )
    Queue.objects.pause("stocktake", by="ann", reason="The shelves are being moved.")
    _create_schedule(
        MONTHLY_REPORT_TASK, cron("0 6 1 * *", tz="Europe/Paris"), origin="code"
    )
    _create_schedule(
        REPORT_TASK, every(minutes=15), name="sales", fired=212, args=[212]
    )
    for job in Job.objects.filter(task=REPORT_TASK, attempts__gt=0):
        for name, result in (("orders", 214), ("total", "7276.00")):
            Step.objects.create(
                job=job,
                round=1,
                name=name,
                result=result,
                seconds=0.084,
                attempt=1,
                worker=WORKERS[0],
                recorded_at=job.started_at + timedelta(seconds=0.5),
            )
    _create_statistics(rng)
    _create_run_counts(rng)
    return Job.objects.all()


def refresh_workers():
    """Update the workers' last_seen_at, so that they look alive however long screenshots take."""
    Worker.objects.update(last_seen_at=DatabaseNow(-timedelta(seconds=3)))


def get_failed_job():
    """Return the latest failed report job, whose admin page shows the most detail."""
    return Job.objects.filter(task=REPORT_TASK, status=Status.FAILED).latest("pk")


def _build_broken_workflow(rng, seconds_ago):
    """Build the jobs of a month's end, whose reports were cancelled when a booking failed."""
    error = {
        "exception_class": "builtins.KeyError",
        "message": "'SKU-2291'",
        "traceback": BOOKING_TRACEBACK,
        "attempt": 1,
        "at": (datetime.now(UTC) - timedelta(seconds=seconds_ago - 9.3)).isoformat(),
        "worker": WORKERS[0],
    }
    steps = [
        (STOCKTAKE_TASK, STOCK_GROUP, Status.SUCCEEDED),
        *[(STOCK_TASK, STOCK_GROUP, Status.SUCCEEDED)] * 8,
        (STOCK_TASK, STOCK_GROUP, Status.FAILED),
        *[(REPORT_TASK, REPORT_GROUP, Status.CANCELLED)] * 2,
        (MONTHLY_REPORT_TASK, REPORT_GROUP, Status.CANCELLED),
        (MAIL_TASK, REPORT_GROUP, Status.SUCCEEDED),
    ]
    jobs = []
    for number, (task, group, status) in enumerate(steps):
        if status == Status.CANCELLED:
            values = {"finished_at": DatabaseNow(-timedelta(seconds=seconds_ago - 11))}
        else:
            values = _finished_run_fields(rng, seconds_ago - number, 0.3)
            values |= {"attempts": 1, "errors": [error] * (status == Status.FAILED)}
        values |= {"group": group, "status": status}
        jobs.append(
            _build_job(rng, task, "default", 900 + number, seconds_ago, **values)
        )
    return jobs


def _connect_workflow():
    count, *bookings = Job.objects.group(STOCK_GROUP).order_by("pk")
    *reports, summary, mail = Job.objects.group(REPORT_GROUP).order_by("pk")
    Dependency.objects.bulk_create(
        [
            *(Dependency(job=job, predecessor=count) for job in bookings),
            *(Dependency(job=job, group=STOCK_GROUP) for job in reports),
            *(Dependency(job=summary, predecessor=job) for job in (count, *reports)),
            Dependency(job=mail, predecessor=summary, even_if_failed=True),
        ]
    )


def _create_statistics(rng):
    """Count the last hour's jobs as a worker does, and invent the busy and quiet hours before."""
    record_minute_counts(Job.objects.all(), Tally.objects.all())
    first = Tally.objects.earliest("minute").minute
    tallies = []
    for minutes_before in range(1, 23 * 60):
        load = 4 + 3 * math.sin(minutes_before / 230)
        succeeded = round(load * rng.uniform(0.4, 1.6))
        failed = int(rng.random() < 0.02)
        tallies.append(
            Tally(
                minute=first - timedelta(minutes=minutes_before),
                succeeded=succeeded,
                failed=failed,
                dispatched=succeeded + failed,
            )
        )
    Tally.objects.bulk_create(tallies)


def _create_run_counts(rng):
    """Create two weeks of run counts. STOCK_TASK has been slower for the last 14 hours."""
    now, reports = datetime.now(UTC), []
    for hours_ago in range(14 * 24):
        start = now - timedelta(hours=hours_ago)
        load = 1 + 0.6 * math.sin(start.hour / 24 * math.tau)
        counts = []
        for queue, task, runs, seconds, failure_rate in (
            ("mail", MAIL_TASK, 40 * load, 0.22, 0.005),
            ("default", STOCK_TASK, 20 * load, 0.9 if hours_ago < 14 else 0.3, 0.002),
            ("default", REPORT_TASK, 4, 12, 0.3 if hours_ago < 2 else 0.02),
            ("stocktake", STOCKTAKE_TASK, hours_ago % 24 == 15, 95, 0),
        ):
            stats = run_counts.RunStats()
            for _ in range(round(runs)):
                stats.record_run(
                    "retried" if rng.random() < failure_rate else "succeeded",
                    0.4 * load * rng.lognormvariate(0, 0.7),
                    seconds * rng.lognormvariate(0, 0.25),
                )
            if runs:
                counts.append([queue, task, stats.as_dict()])
        reports.append(RunCount(kind="report", start=start, counts=counts))
    RunCount.objects.bulk_create(reports)
    run_counts.merge_worker_reports("default")


def _create_schedule(task, rule, **values):
    half = timedelta(minutes=30)
    created_at = DatabaseNow(-timedelta(days=3))
    Schedule.objects.create(
        **{
            "name": task,
            **rule.columns(task),
            "created_at": created_at,
            "since": created_at,
            "last_tick": DatabaseNow(-half / 6),
            "next_tick": DatabaseNow(half / 3),
            **values,
        }
    )


def _build_job(rng, task, queue, number, seconds_ago, **values):
    if task == MAIL_TASK:
        values["dedup_id"] = f"receipt:{number}"
    job = Job(
        **{
            "task": task,
            "queue": queue,
            "args": [number],
            "created_at": DatabaseNow(-timedelta(seconds=seconds_ago)),
            "run_at": DatabaseNow(-timedelta(seconds=seconds_ago)),
            "max_attempts": {MAIL_TASK: 5, REPORT_TASK: 3}.get(task, 1),
            "priority": 50 if task == REPORT_TASK else 0,
            **values,
        }
    )
    job.ago = seconds_ago
    return job


def _random_task_and_queue(rng):
    return rng.choice(
        [(MAIL_TASK, "mail"), (MAIL_TASK, "mail"), (STOCK_TASK, "default")]
    )


def _finished_run_fields(rng, seconds_ago, duration):
    worker = rng.choice(WORKERS)
    return {
        "worker": worker,
        "worker_ids": worker,
        "claims": 1,
        "started_at": DatabaseNow(-timedelta(seconds=seconds_ago)),
        "last_attempted_at": DatabaseNow(-timedelta(seconds=seconds_ago)),
        "finished_at": DatabaseNow(-timedelta(seconds=seconds_ago - duration)),
        "last_token": uuid.UUID(int=rng.getrandbits(128), version=4),
    }


def _build_succeeded_job(rng, seconds_ago, number):
    task, queue = _random_task_and_queue(rng)
    values = _finished_run_fields(
        rng, seconds_ago - rng.uniform(0.02, 2), rng.uniform(0.05, 0.4)
    )
    return _build_job(
        rng,
        task,
        queue,
        number,
        seconds_ago,
        status=Status.SUCCEEDED,
        attempts=1,
        **values,
    )


def _build_failed_job(rng, seconds_ago, number):
    values = _finished_run_fields(rng, seconds_ago - 1, 90) | {
        "claims": 3,
        "attempts": 3,
        "worker": WORKERS[2],
    }
    values["worker_ids"] = "\n".join(WORKERS)
    began = datetime.now(UTC) - timedelta(seconds=seconds_ago - 1)
    values["started_at"] = began
    values["last_attempted_at"] = began + timedelta(seconds=89)
    errors = [
        {
            "exception_class": "builtins.ConnectionError",
            "message": "The exchange rates are not there yet.",
            "traceback": TRACEBACK,
            "attempt": attempt,
            "at": (began + timedelta(seconds=after + 1)).isoformat(),
            "started_at": (began + timedelta(seconds=after)).isoformat(),
            "worker": WORKERS[attempt - 1],
            "log": [
                {
                    "at": (began + timedelta(seconds=after + delay)).isoformat(),
                    "level": level,
                    "logger": "shop.reports",
                    "message": message,
                }
                for delay, level, message in (
                    (0.2, "INFO", "Read 412 orders."),
                    (0.9, "WARNING", "The bank has published no rates for today."),
                )
            ],
        }
        for attempt, after in ((1, 0), (2, 29), (3, 89))
    ]
    return _build_job(
        rng, REPORT_TASK, "default", number, seconds_ago, errors=errors, group="evening",
        status=Status.FAILED, meta={"asked_by": 1}, **values,
    )  # fmt: skip


def _build_running_job(rng, seconds_ago, number, worker):
    task, queue = (STOCK_TASK, "default") if number % 2 else (REPORT_TASK, "default")
    values = _finished_run_fields(rng, seconds_ago - 1, 0) | {
        "worker": worker,
        "worker_ids": worker,
        "finished_at": None,
        "last_token": None,
        "status": Status.RUNNING,
        "processing_token": uuid.UUID(int=rng.getrandbits(128), version=4),
        "processing_until": DatabaseNow(timedelta(seconds=250)),
    }
    if task == REPORT_TASK:
        values["progress"] = {"done": 7, "total": 12, "text": "July"}
    return _build_job(rng, task, queue, number, seconds_ago, **values)


def _build_pending_job(rng, seconds_ago, number, delay=0):
    task, queue = _random_task_and_queue(rng)
    if number % 4 == 0:
        task, queue = STOCKTAKE_TASK, "stocktake"
    values = {"run_at": DatabaseNow(timedelta(seconds=delay))} if delay else {}
    return _build_job(rng, task, queue, number, seconds_ago, **values)
