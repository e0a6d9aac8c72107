"""Tests that dumpdata and loaddata round-trip all tables in Django's formats."""

from datetime import datetime
from uuid import uuid4

import pytest
from django.apps import apps
from django.contrib.auth.models import Group
from django.core import serializers
from django.core.management import call_command
from django.db import IntegrityError, connection
from django.db.models.signals import post_save, pre_delete

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import (
    Duty,
    GroupWait,
    Job,
    KnownError,
    LimitKey,
    Queue,
    Schedule,
    SkippedMember,
    Slots,
    StackRequest,
    Step,
    Submission,
    Tally,
    TimedWorker,
    WaitingJob,
    WaitingLine,
    Worker,
)
from django_leasequeue.models.job import Expiry
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.monitoring.runs import run_counts
from tests.support.factories import JobFactory, make_worker
from tests.support.scheduling import create_schedule, database_now
from tests.tasks import add

pytestmark = pytest.mark.server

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
    SkippedMember.objects.create(group="g", job_id=job.pk)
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
    LimitKey.objects.pause(add, by="ann")
    LimitKey.objects.override("api", 7, per=60 / 7)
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


# --- Receivers that dispatch while a fixture is loaded


@pytest.fixture
def load(tmp_path):
    """Return a function that loads objects, and dispatches add(pk, 0) for each group."""

    def load(*objects, **options):
        def dispatch(instance, **kwargs):
            add.using(**options).dispatch(instance.pk, 0)

        file = tmp_path / "dump.json"
        file.write_text(serializers.serialize("json", objects))
        post_save.connect(dispatch, Group)
        try:
            call_command("loaddata", file, verbosity=0)
        finally:
            post_save.disconnect(dispatch, Group)

    return load


def dumped_job(*args, ids_ahead=1, **options):
    """Return an unsaved job. By default, it has the id that the next dispatch will get."""
    job = Job.objects.get(pk=add.using(**options).dispatch(*args).job.pk)
    Job.objects.all().delete()
    job.pk += ids_ahead
    return job


def pending_arguments():
    return sorted(job.args for job in Job.objects.pending())


def test_receiver_dispatches_for_a_fixture_without_jobs(load):
    load(Group(7, "a"), dedup="a")
    assert pending_arguments() == [[7, 0]]


@pytest.mark.parametrize("ids_ahead", [1, 50])
@pytest.mark.parametrize("order", [1, -1])
def test_loaded_job_replaces_its_duplicate(load, order, ids_ahead):
    job = dumped_job(7, 0, dedup="a", ids_ahead=ids_ahead)
    load(*[Group(7, "a"), job][::order], dedup="a")
    stored = Job.objects.pending().get()
    assert (stored.pk, stored.nonce, stored.dedup_id) == (job.pk, job.nonce, "a")


def test_job_with_other_arguments_only_loses_its_dedup_id(load):
    job = dumped_job(1, 2, dedup="a", ids_ahead=50)
    load(Group(7, "a"), job, dedup="a")
    assert Job.objects.get(dedup_id="a") == job
    assert pending_arguments() == [[1, 2], [7, 0]]


def test_dispatch_skips_the_id_of_a_loaded_job(load):
    load(dumped_job(1, 2, ids_ahead=2), Group(7, "a"), Group(8, "b"))
    assert pending_arguments() == [[1, 2], [7, 0], [8, 0]]


def test_load_that_would_overwrite_an_unfinished_job_is_refused(load):
    with pytest.raises(IntegrityError, match=r"'tests\.tasks\.add'.*`raw`"):
        load(Group(7, "a"), dumped_job(1, 2))
    assert not Group.objects.exists()


def test_fixture_overwrites_a_job_only_once_it_is_cancelled(load):
    dumped = dumped_job(1, 2)
    waiting, _ = add.dispatch(3, 4)
    with pytest.raises(IntegrityError, match=f"unfinished job {waiting.pk}"):
        load(dumped)
    assert pending_arguments() == [[3, 4]]
    waiting.cancel()
    load(dumped)
    assert pending_arguments() == [[1, 2]]


def test_overwritten_job_leaves_no_rows(load):
    load(Group(7, "a"), dumped_job(7, 0), expires=60, after_group="g")
    assert pending_arguments() == [[7, 0]]
    assert not Expiry.objects.exists() and not GroupWait.objects.exists()


def test_job_is_loaded_over_itself(load):
    job = add.using(dedup="a", expires=60).dispatch(1, 2).job
    job.args = [3, 4]
    load(job)
    assert pending_arguments() == [[3, 4]] and Expiry.objects.exists()


# --- Rows that a worker has stored before a fixture is loaded


def create_step(job, name):
    values = {"round": 1, "seconds": 0.5, "attempt": 1, "recorded_at": database_now()}
    return Step.objects.create(job=job, name=name, **values)


@pytest.mark.parametrize("is_swapped", [True, False])
@pytest.mark.parametrize(
    "model, field, create",
    [
        (Schedule, "name", create_schedule),
        (Worker, "name", make_worker),
        (
            Declaration,
            "digest",
            lambda digest: Declaration.objects.create(
                digest=digest, seen_at=DatabaseNow()
            ),
        ),
    ],
    ids=["schedule", "worker", "declaration"],
)
def test_loaded_row_replaces_its_namesake(load, model, field, create, is_swapped):
    ids = [create(**{field: name}).pk for name in "abc"]
    a, b, _ = model.objects.order_by("pk")
    a.pk, b.pk = (b.pk, a.pk) if is_swapped else (a.pk + 50, b.pk + 50)
    load(a, b)
    stored = dict(model.objects.values_list(field, "pk"))
    assert stored == {"a": a.pk, "b": b.pk, "c": ids[2]}


def test_replacing_a_schedule_does_not_cascade(load):
    """A project's rows that were just loaded may refer to the id of the replaced schedule."""
    create_schedule()
    schedule, deleted = Schedule.objects.get(), []
    schedule.pk += 50

    def receive(instance, **kwargs):
        deleted.append(instance)

    pre_delete.connect(receive)
    try:
        load(schedule)
    finally:
        pre_delete.disconnect(receive)
    assert (Schedule.objects.get(), deleted) == (schedule, [])


@pytest.mark.parametrize("has_run", [True, False])
def test_loaded_job_takes_the_tick_of_another_job(load, has_run):
    job = dumped_job(1, 2, ids_ahead=50)
    job.schedule, job.tick = "s", database_now().replace(microsecond=0)
    holder = JobFactory(succeeded=has_run, schedule="s", tick=job.tick)
    manual_run = JobFactory(schedule="s")
    load(job)
    holder.refresh_from_db()
    assert holder.status == ("succeeded" if has_run else "cancelled")
    assert Job.objects.get(tick=job.tick) == job
    assert set(Job.objects.pending()) == {job, manual_run}


def test_loaded_job_does_not_inherit_steps(load):
    job = dumped_job(1, 2, ids_ahead=50)
    overwritten = JobFactory(id=job.pk, succeeded=True)
    create_step(overwritten, "charge")
    step = create_step(overwritten, "reserve")
    step.pk += 50
    load(job, step)
    assert Step.objects.get() == step
