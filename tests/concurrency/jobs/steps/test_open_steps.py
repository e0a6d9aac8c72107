"""Tests for the locks that loops and progress reports take: their own job's row comes first."""

import uuid

import pytest
from django.db import connection, transaction

from django_leasequeue import db
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.steps.open_steps import advance_loop
from django_leasequeue.jobs.steps.records import store_progress_reports
from django_leasequeue.models import Job, Step
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import run_together
from tests.support.job_rows import claim, locked

pytestmark = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no row locks"
)


@pytest.fixture
def jobs():
    """Return three running jobs, each of which has stored a loop."""
    JobFactory.create_batch(3)
    jobs = claim()
    assert all(save(job, 0) for job in jobs)
    return jobs


def save(job, done, name="loop:a"):
    return advance_loop(Job.objects.all(), job, name, done, {}, has_ended=False)


def report(jobs, text="1"):
    return store_progress_reports(Job.objects.all(), dict.fromkeys(jobs, text))


def get_unlocked_ids(model):
    with transaction.atomic():
        return db.lock_available_ids(model.objects.all())


def test_save_locks_the_job_before_it_waits_for_the_record(jobs):
    record = db.filter_by_ids(Step.objects.all(), [Step.objects.first().pk])
    with caller() as worker, caller() as holder:
        holder.begin()
        holder.do(db.lock_rows, record)
        saved = worker.start(save, jobs[0], 1)
        worker.wait_until_blocked()
        assert get_unlocked_ids(Job) == [jobs[1].id, jobs[2].id]
        holder.commit()
        assert saved.result()


def test_save_during_a_takeover_neither_waits_nor_locks_the_record(jobs):
    taken = db.filter_by_ids(Job.objects.all(), [jobs[0].id])
    with caller() as worker, caller() as taker:
        taker.begin()
        taker.do(taken.update, processing_token=uuid.uuid4(), claims=2)
        # The transaction keeps any lock that the save takes.
        worker.begin()
        assert not worker.do(save, jobs[0], 1)
        assert len(get_unlocked_ids(Step)) == 3
        taker.commit()
        with pytest.raises(JobRunAborted):
            worker.do(save, jobs[0], 1)
        worker.commit()
    assert [step.result for step in Step.objects.all()] == [0, 0, 0]


def test_save_does_not_wait_for_uncommitted_signals_of_other_jobs(jobs):
    Step.objects.exclude(job_id=jobs[1].id).delete()
    with caller() as worker, caller() as sender:
        sender.begin()
        for job in Job.objects.exclude(pk=jobs[1].id):
            sender.do(job.signal, "go")
        assert worker.do(save, jobs[1], 1)
        assert worker.do(save, jobs[1], 1, name="loop:b")


def test_uncommitted_save_does_not_delay_the_saves_of_other_jobs(jobs):
    with caller() as worker, caller() as slow:
        slow.begin()
        assert slow.do(save, jobs[1], 1)
        assert worker.do(save, jobs[0], 1)
        assert worker.do(save, jobs[2], 1)
        assert worker.do(save, jobs[2], 1, name="loop:b")


@pytest.mark.parametrize("count", [1, 2])
def test_progress_skips_locked_rows_and_locks_no_others(jobs, count):
    with caller() as worker, locked(jobs[:1]):
        worker.begin()
        stored = worker.do(report, jobs[:count])
        assert list(stored.values()) == [False, True][:count]
        assert get_unlocked_ids(Job) == [job.id for job in jobs[count:]]


def test_concurrent_saves_and_reports_need_no_retry(jobs, monkeypatch):
    monkeypatch.setattr(db, "retry_transient", lambda _, __, call, *args: call(*args))

    def work(job):
        for done in range(20):
            while not (save(job, done) and save(job, done, name=f"loop:b{done}")):
                pass
            report(jobs, str(done))

    run_together([lambda job=job: work(job) for job in jobs])
    assert [step.result for step in Step.objects.filter(name="loop:a")] == [19] * 3
