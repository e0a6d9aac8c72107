"""Tests for the IMMEDIATE setting, which runs a job when its dispatch commits."""

import contextlib
import os

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction

from django_leasequeue import Dedup
from django_leasequeue.models import Job
from django_leasequeue.testing import capture_jobs, run_jobs
from tests import tasks
from tests.models import Effect
from tests.support.tasks import testing_tasks
from tests.support.tasks.testing_tasks import CALLS


@pytest.fixture(autouse=True)
def immediate(settings):
    settings.LEASEQUEUE = {**testing_tasks.SETTINGS, "IMMEDIATE": True}
    CALLS.clear()


def statuses():
    return list(Job.objects.order_by("pk").values_list("status", flat=True))


@pytest.mark.django_db(transaction=True)
def test_job_runs_before_dispatch_returns():
    """Sync, async and batch dispatches all run. A task's error only fails its job."""
    job, _ = tasks.record_effect.dispatch("a")
    assert Effect.objects.get().pid == os.getpid()
    assert (job.status, job.attempts) == ("succeeded", 1)
    assert async_to_sync(testing_tasks.note_async.adispatch)("b").job.result == "b"
    specs = [testing_tasks.note.spec("c"), tasks.fail.spec()]
    results = Job.objects.dispatch_many(specs)
    assert [result.job.status for result in results] == ["succeeded", "failed"]
    assert CALLS == ["b", "c"]
    assert statuses() == ["succeeded"] * 3 + ["failed"]


@pytest.mark.django_db(transaction=True)
def test_job_deleted_on_completion_reports_status(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "RETENTION": 0}
    assert testing_tasks.note.dispatch("x").job.status == "succeeded"
    assert statuses() == []


@pytest.mark.django_db(transaction=True)
def test_django_task_result_is_successful(settings):
    from tests.support.tasks.django_tasks import SETTINGS, answer

    settings.LEASEQUEUE = {**SETTINGS, "IMMEDIATE": True}
    assert answer.enqueue().status == "SUCCESSFUL"


@pytest.mark.django_db(transaction=True)
def test_job_runs_on_commit():
    with transaction.atomic():
        job = testing_tasks.note.dispatch("x").job
        assert (CALLS, job.status) == ([], "pending")
    assert (CALLS, job.status) == (["x"], "succeeded")
    with pytest.raises(OSError), transaction.atomic():
        testing_tasks.note.dispatch("y")
        raise OSError
    assert CALLS == ["x"]


@pytest.mark.django_db(transaction=True)
def test_jobs_dispatched_by_jobs_run_too():
    testing_tasks.dispatch_more.dispatch(2)
    assert CALLS == [2, 1, 0]
    assert statuses() == ["succeeded"] * 3


@pytest.mark.django_db(transaction=True)
def test_delayed_jobs_and_retries_are_left_for_worker():
    """Delayed jobs, retries and the existing job of a skipped dispatch aren't run."""
    testing_tasks.note.using(delay=60).dispatch("later")
    testing_tasks.succeed_on_third_attempt.dispatch("again")
    once = testing_tasks.note.using(dedup=Dedup("x", until="removed"))
    assert [once.dispatch("once").outcome for _ in range(2)] == ["added", "skipped"]
    assert CALLS == ["again", "once"]
    assert statuses() == ["pending", "pending", "succeeded"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("outer", [False, True])
def test_task_cannot_break_caller_connection(settings, outer):
    """The caller's connection and transaction survive whatever the task does to its own."""
    Effect.objects.create(name="before")
    own = connection.connection
    with transaction.atomic() if outer else contextlib.nullcontext():
        testing_tasks.close_connection.dispatch("closed")
        testing_tasks.break_transaction.dispatch("broken")
        Effect.objects.create(name="after")
    # The task runs outside a transaction, so nothing is rolled back and on_commit()
    # calls its callback immediately.
    assert CALLS == ["closed", "broken", "on commit"]
    assert connection.connection is own
    assert connection.is_usable() and not connection.in_atomic_block
    assert statuses() == ["succeeded", "failed"]
    names = set(Effect.objects.values_list("name", flat=True))
    assert names == {"before", "broken", "after"}


@pytest.mark.django_db
def test_nothing_runs_inside_test_case_transaction():
    with capture_jobs():
        testing_tasks.note.dispatch("x")
    assert CALLS == []
    run_jobs()
    assert CALLS == ["x"]


@pytest.mark.django_db
def test_dispatch_inside_test_case_transaction_warns():
    with pytest.warns(RuntimeWarning, match="'eager'.*run_jobs") as caught:
        job = testing_tasks.dispatch_more.dispatch(1).job
    assert [warning.filename for warning in caught] == [__file__]
    assert (CALLS, job.status) == ([], "pending")
    # The dispatch inside the task doesn't warn, because run_jobs() runs its job.
    run_jobs()
    assert CALLS == [1, 0]
