"""Tests that loops, sleeps and progress reports are stored only by the holder of the lease."""

import uuid
from dataclasses import replace
from datetime import timedelta

import pytest
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.steps import open_steps
from django_leasequeue.jobs.steps.open_steps import (
    advance_loop,
    advance_sleep,
    advance_wait,
)
from django_leasequeue.jobs.steps.records import store_progress_reports
from django_leasequeue.models import Job, Step
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    capture_statements,
    claim,
    row,
)
from tests.support.token_guard import require_lease_token

pytestmark = pytest.mark.server

DAY = timedelta(1)
LOSSES = {
    "claimed by another": {"processing_token": uuid.UUID(int=1), "claims": 2},
    "expired": {"processing_until": db.DatabaseNow(-1)},
    "within the buffer": {"processing_until": db.DatabaseNow(29)},
}


@pytest.fixture(autouse=True)
def allow_slow_machine(monkeypatch):
    monkeypatch.setattr(open_steps, "_MAX_WRITE_DELAY", DAY)


def start(**columns):
    JobFactory(**columns)
    [job] = claim()
    return job


def save(job, done, has_ended=False, name="loop:a"):
    with require_lease_token():
        return advance_loop(Job.objects.all(), job, name, done, {"n": done}, has_ended)


def test_each_save_is_one_statement_and_can_be_repeated():
    job = start()
    with capture_statements() as sent:
        assert all(save(job, done) for done in (0, 0, "é 100%s"))
    assert len(sent) == 3
    step = Step.objects.get(kind="loop", ended_at=None, seconds=0)
    assert (step.result, step.details) == ("é 100%s", {"n": "é 100%s"})


def test_loop_keeps_its_start_and_end_and_names_its_last_run():
    job = start()
    save(job, 0)
    began_at = job.claimed_at - DAY
    Job.objects.update(created_at=began_at)
    Step.objects.update(recorded_at=began_at, attempt=7, worker="other")
    save(job, 1, has_ended=True)
    step = Step.objects.get(recorded_at=began_at, attempt=1, worker=job.worker)
    seconds = (step.ended_at - began_at).total_seconds()
    assert step.seconds == pytest.approx(seconds, abs=0.001)
    ended_at = began_at + timedelta(seconds=5)
    Step.objects.update(ended_at=ended_at)
    save(job, 2, has_ended=True)
    step = Step.objects.get(pk=step.pk, ended_at=ended_at)
    assert step.seconds == pytest.approx(5, abs=0.001)


@pytest.mark.parametrize("name", ["loop:a", "loop:new"])
@pytest.mark.parametrize("loss", LOSSES)
def test_save_without_the_lease_changes_nothing(loss, name):
    job = start()
    save(job, 1)
    Job.objects.update(**LOSSES[loss])
    with pytest.raises(JobRunAborted):
        save(job, 2, name=name)
    assert Step.objects.get().result == 1


@pytest.mark.parametrize("columns", [{"round": 2}, {"recoveries": 2, "suspect": 1}])
def test_only_the_first_save_cleans_up_after_earlier_runs(columns):
    job = start(claims=1, **columns)
    Step.objects.create(
        job_id=job.id,
        round=1,
        name="loop:a",
        kind="loop",
        seconds=0,
        attempt=1,
        recorded_at=job.claimed_at,
    )
    assert save(job, 1)
    assert Step.objects.values_list("round", "result").get() == (job.round, 1)
    assert Job.objects.values_list("recoveries", "suspect").get() == (0, 0)
    with capture_statements() as sent:
        assert save(job, 2)
    assert len(sent) == 1


def test_save_is_part_of_the_callers_transaction():
    job = start()
    save(job, 1)
    with transaction.atomic():
        save(job, 2)
        assert Step.objects.get().result == 2
        transaction.set_rollback(True)
    assert Step.objects.get().result == 1


def test_delayed_statement_does_not_overwrite_a_later_save(monkeypatch):
    job, sent = start(), []

    def note(execute, sql, params, many, context):
        sent.append((sql, params))
        return execute(sql, params, many, context)

    # Every statement is late, so these saves also show that a clock's jump loses none.
    monkeypatch.setattr(open_steps, "_MAX_WRITE_DELAY", -DAY)
    with connection.execute_wrapper(note):
        assert save(job, 1)
    assert save(job, 2)
    with connection.cursor() as cursor:
        cursor.execute(*sent[0])
    assert Step.objects.get().result == 2


def test_wait_is_stored_if_the_lease_ends_while_the_row_is_locked(monkeypatch):
    def expire(rows, job):
        rows.update(**LOSSES["expired"])

    monkeypatch.setattr(open_steps, "delete_outdated_steps", expire)
    step = advance_wait(Job.objects.all(), start(), "signal:a", DAY)
    assert Step.objects.get().wake_at == step.wake_at


def test_run_in_the_middle_of_a_sleep_keeps_the_crash_counters():
    job = start(claims=1, recoveries=2)
    wake_at = job.claimed_at + DAY
    step = advance_sleep(Job.objects.all(), job, "sleep:a", 2 * DAY, wake_at=wake_at)
    assert (step.wake_at, step.ended_at, row(job)["recoveries"]) == (wake_at, None, 2)


@pytest.mark.parametrize("loss", LOSSES)
def test_each_progress_report_needs_its_own_lease(loss):
    lost, held = start(), start()
    Job.objects.filter(pk=lost.id).update(**LOSSES[loss])
    stored = store_progress_reports(Job.objects.all(), {lost: "1", held: "2"})
    assert stored.pop(held)
    assert stored == ({} if loss == "claimed by another" else {lost: False})
    assert (row(lost)["progress"], row(held)["progress"]) == (None, 2)


@pytest.mark.parametrize("order", [list, reversed])
def test_progress_of_a_lost_run_does_not_replace_that_of_the_next(order):
    job = start()
    lost = replace(job, token=uuid.uuid4(), claim_received_at=0)
    texts = dict(order([(lost, "1"), (job, "2")]))
    assert store_progress_reports(Job.objects.all(), texts) == {job: True}
    assert row(job)["progress"] == 2
