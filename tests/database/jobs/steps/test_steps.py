"""Tests that a step is recorded once, only by the lease holder, and is deleted with its job."""

import uuid
from datetime import timedelta

import pytest
from django.db import IntegrityError, connection

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.steps import records
from django_leasequeue.jobs.steps.open_steps import advance_loop, advance_sleep
from django_leasequeue.models import Job, Step
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status, StepKind
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    claim,
    deadlock_error,
    locked,
    row,
)
from tests.support.token_guard import require_lease_token

pytestmark = pytest.mark.server

DAY = 24 * 3600


@pytest.fixture
def job():
    JobFactory()
    [job] = claim()
    return job


def record(job, name="a", result="1", *, seconds=0.5, first=False):
    with require_lease_token():
        return records.record_step(
            Job.objects.all(), job, name, result, seconds, first=first
        )


def settle(*jobs):
    with require_lease_token():
        return Job.objects.settle([(job, Succeeded()) for job in jobs])


def get_step_results(job, **filters):
    pk = getattr(job, "id", job)
    return dict(Step.objects.filter(job_id=pk, **filters).values_list("name", "result"))


@pytest.mark.django_db(transaction=True)
def test_step_is_recorded_with_worker_and_time(job):
    """Recording a step takes a single statement."""
    with capture_statements() as sent:
        assert record(job, "a", '{"ok":true}')
    assert len(sent) == 1
    [step] = Step.objects.all()
    assert (step.job_id, step.round, step.name) == (job.id, 1, "a")
    assert step.result == {"ok": True}
    assert (step.seconds, step.attempt, step.worker) == (0.5, 1, job.worker)
    assert Step.objects.filter(recorded_at__lte=DatabaseNow()).exists()
    assert Step.objects.filter(recorded_at__gt=DatabaseNow(-60)).exists()


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.parametrize(
    ("columns", "why"),
    [
        ({"processing_token": uuid.uuid4(), "claims": 3}, "another worker has claimed"),
        ({"processing_token": uuid.uuid4()}, "released and is now running"),
        ({"processing_until": DatabaseNow(-1)}, "its lease expired before the step"),
        ({"processing_until": DatabaseNow(29)}, "its lease expired before the step"),
    ],
)
def test_a_stale_worker_records_nothing(job, columns, why, first):
    job.claims = 2  # A job's first claim would skip one statement.
    Job.objects.filter(pk=job.id, processing_token=job.token).update(
        **{"claims": 2, "recoveries": 1, **columns}
    )
    before = row(job)
    with pytest.raises(JobRunAborted, match=why):
        record(job, first=first)
    assert row(job) == before
    assert get_step_results(job) == {}


def test_released_or_deleted_job_cannot_record_a_step(job):
    Job.objects.release(job.token)
    with pytest.raises(JobRunAborted, match="is now pending"):
        record(job)
    Job.objects.filter(status=Status.PENDING).delete()
    with pytest.raises(JobRunAborted, match="its row was removed"):
        record(job)
    assert not Step.objects.exists()


def test_recording_a_step_twice_keeps_the_first_result(job):
    """A run repeats the call if the response to the first one was lost."""
    assert record(job, "a", "1")
    assert record(job, "a", "2")
    assert get_step_results(job) == {"a": 1}


def test_other_integrity_errors_are_raised(job):
    error = IntegrityError("another constraint")
    with failing_statements(error, match="insert into"), pytest.raises(IntegrityError):
        record(job)


def test_names_are_compared_exactly(job):
    names = ["a", "A", "a ", "á", "a\u0301", "x" * 255, "\U0001f600" * 255]
    for number, name in enumerate(names):
        assert record(job, name, str(number))
    assert get_step_results(job) == {name: number for number, name in enumerate(names)}


@pytest.mark.django_db(transaction=True)
def test_transient_error_is_retried(job):
    with failing_statements(deadlock_error(), match="insert into") as refused:
        assert record(job)
    assert len(refused) == 1
    assert get_step_results(job) == {"a": 1}


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("first", [True, False])
def test_a_locked_row_is_busy_not_lost(first):
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    JobFactory(claims=1, recoveries=1, suspect=1)
    [job] = claim()
    with locked([job]):
        assert not record(job, first=first)
    assert record(job, first=first)
    assert get_step_results(job) == {"a": 1}


def test_recording_a_step_clears_suspect_flag_and_recoveries():
    """A recorded step is lasting progress, so earlier worker losses no longer count."""
    JobFactory(claims=1, recoveries=2, lost_alone=2, suspect=1)
    [job] = claim()
    assert record(job, first=True)
    columns = row(job)
    assert (columns["recoveries"], columns["lost_alone"], columns["suspect"]) == (
        0,
        0,
        0,
    )
    assert columns["status"] == Status.RUNNING


@pytest.mark.parametrize("kind", [StepKind.LOOP, StepKind.SLEEP])
def test_storing_a_loop_or_sleep_clears_suspect_flag_and_recoveries(kind):
    JobFactory(claims=1, recoveries=2, lost_alone=2, suspect=1)
    [job] = claim()
    with require_lease_token():
        if kind is StepKind.LOOP:
            advance_loop(Job.objects.all(), job, "loop:a", {}, {}, has_ended=False)
        else:
            advance_sleep(Job.objects.all(), job, "sleep:a", timedelta(1))
    counters = Job.objects.values_list("recoveries", "lost_alone", "suspect")
    assert counters.get() == (0, 0, 0)


def test_first_step_of_new_round_deletes_steps_of_earlier_rounds(job):
    record(job, "a")
    Job.objects.filter(pk=job.id, processing_token=job.token).update(rerun=True)
    settle(job)
    assert row(job)["round"] == 2
    [again] = claim()
    assert again.round == 2
    record(again, "a", "2", first=True)
    record(again, "b", "3")
    assert get_step_results(again) == {"a": 2, "b": 3}
    assert get_step_results(again, round=2) == {"a": 2, "b": 3}


# --- Replace


def dispatch_with_replace(*args):
    dedup = Dedup("k", replace=True)
    return Job.objects.dispatch(tasks.add, args=args, dedup=dedup)


@pytest.mark.parametrize("many", [False, True])
def test_replacing_a_job_with_steps_starts_a_new_round(many):
    """The stored steps were computed from the old arguments and must not be reused."""
    job = dispatch_with_replace(1, 1).job
    [claimed_job] = claim()
    record(claimed_job)
    Job.objects.release(claimed_job.token)
    Job.objects.filter(status=Status.PENDING).update(attempts=2, progress=1)
    if many:
        spec = tasks.add.using(dedup=Dedup("k", replace=True)).spec(2, 2)
        [(_, outcome), _] = Job.objects.dispatch_many([spec, spec])
    else:
        outcome = dispatch_with_replace(2, 2).outcome
    assert outcome == "replaced"
    columns = row(job)
    assert (columns["round"], columns["attempts"], columns["progress"]) == (2, 0, None)
    assert columns["args"] == [2, 2]
    [again] = claim()
    assert again.round == 2


def test_a_job_without_steps_is_replaced_in_its_round():
    job = dispatch_with_replace(1, 1).job
    with capture_statements() as sent:
        dispatch_with_replace(2, 2)
    assert not [sql for sql in sent if "leasequeue_step" in sql]
    [claimed_job] = claim()
    Job.objects.release(claimed_job.token)
    dispatch_with_replace(3, 3)
    assert (row(job)["round"], row(job)["args"]) == (1, [3, 3])


# --- Deletion


def test_prune_deletes_steps_with_their_job():
    jobs = [
        JobFactory(succeeded=True, finished_at=DatabaseNow(-days * DAY))
        for days in (2, 2, 0)
    ]
    for job in jobs:
        _create_step(job)
    with require_lease_token():
        assert Job.objects.prune() == {"succeeded": 2}
    assert list(Step.objects.values_list("job", flat=True)) == [jobs[2].pk]


def test_zero_retention_deletes_steps_with_their_job(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    for _ in range(2):
        JobFactory()
    first, second = claim()
    kept_job = JobFactory(succeeded=True)
    _create_step(kept_job)
    first.has_steps = True
    record(first)
    with capture_statements() as sent:
        settle(second)
    assert not [sql for sql in sent if "leasequeue_step" in sql]
    settle(first)
    assert row(first) is row(second) is None
    assert list(Step.objects.values_list("job", flat=True)) == [kept_job.pk]


def test_zero_retention_deletes_steps_from_an_earlier_claim(settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    job = JobFactory(claims=1)
    _create_step(job)
    [claimed_job] = claim()
    settle(claimed_job)
    assert row(claimed_job) is None
    assert not Step.objects.exists()


def test_manual_delete_removes_steps_with_their_job():
    for job in (JobFactory(succeeded=True), JobFactory(succeeded=True)):
        _create_step(job)
    Step.objects.first().job.delete()
    assert Step.objects.count() == 1


def _create_step(job):
    Step.objects.create(
        job=job, round=1, name="a", seconds=1, attempt=1, recorded_at=DatabaseNow()
    )
