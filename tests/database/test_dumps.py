"""Tests that dumpdata and loaddata round-trip all tables in Django's formats."""

from datetime import datetime
from uuid import uuid4

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import (
    Duty,
    GroupWait,
    KnownError,
    Queue,
    Slots,
    StackRequest,
    Step,
    Submission,
    Tally,
    TimedWorker,
    WaitingJob,
    WaitingLine,
)
from django_leasequeue.models.job import Expiry
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.monitoring import run_counts
from tests.support.factories import JobFactory, make_worker
from tests.support.scheduling import create_schedule

MODELS = [*apps.get_app_config("leasequeue").get_models()]


def create_rows():
    """Create a row in each table, and a job for each type of JSON value."""
    now = DatabaseNow()
    job = JobFactory(failed=True, keyed=True, kwargs={"x": 1e22}, meta={"é": [None]})
    for result in ("5", "null", " <a> ", 5, False, [1, {"a": "\x01"}], {}):
        JobFactory(succeeded=True, result=result)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE leasequeue_job SET events = '{no JSON' WHERE id = %s", [job.pk]
        )
    step = {"round": 1, "seconds": 0.5, "attempt": 1, "recorded_at": now}
    Step.objects.create(job=job, name="s", result=[1], **step)
    GroupWait.objects.create(job=job, group="g")
    job.dependencies.create(predecessor=JobFactory())
    Slots.objects.create(key="k", holders=[job.pk], used_at=now)
    Expiry.objects.create(job_id=job.pk, check_at=now)
    Duty.objects.create(name="d", held_until=now, due_at=now)
    Declaration.objects.create(digest="d", seen_at=now, fingerprints="a b")
    WaitingLine.objects.create(
        pk=2**62 + 1, starts=[[1, 2]], used_at=now, kept_until=now
    )
    WaitingJob.objects.create(line=1, job=job.pk, rank=0, due=1, limit=1, awaits=1)
    Submission.objects.create(pk=uuid4(), job=job.pk, created_at=now)
    StackRequest.objects.create(
        job_id=job.pk, token=uuid4(), worker="w", requested_at=now, reply={"a": 1}
    )
    Tally.objects.create(minute=now)
    TimedWorker.objects.create(pk="a", last_started_at=now, recent_starts=[1.5])
    KnownError.objects.create(pk="a", first_seen_at=now, last_seen_at=now)
    Queue.objects.pause("mail", by="ann")
    make_worker()
    run_counts.RunCountReport("default", {("q", "t"): run_counts.RunStats()}).save()
    create_schedule()


def rows():
    """Return all rows, with times truncated to milliseconds as in Django's JSON format."""
    return {
        model: [
            {name: _truncate_datetime(value) for name, value in row.items()}
            for row in model.objects.order_by("pk").values()
        ]
        for model in MODELS
    }


def _truncate_datetime(value):
    return (
        value.isoformat("T", "milliseconds") if isinstance(value, datetime) else value
    )


@pytest.mark.parametrize("form", ["json", "jsonl", "xml"])
def test_every_table_round_trips(form, tmp_path):
    create_rows()
    before = rows()
    assert all(before.values())
    file = tmp_path / f"dump.{form}"
    call_command("dumpdata", "leasequeue", format=form, output=file)
    for model in MODELS:
        model.objects.all().delete()
    call_command("loaddata", file, verbosity=0)
    assert rows() == before
