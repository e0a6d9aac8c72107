"""Tests for resume() and retry() while another connection changes or locks the jobs."""

import pytest
from django.db import connection, transaction

from django_leasequeue import Group, chain
from django_leasequeue.jobs import resume
from django_leasequeue.jobs.actions import retry
from django_leasequeue.models import Job
from tests.support.helpers import in_thread, paused, together
from tests.support.job_rows import claim, isolation, locked, settle_with_retry
from tests.support.workflows import dispatch, finish, pks, select, spec, states

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def jobs():
    """Return a chain whose first job has failed. Its followers aren't cancelled yet."""
    jobs = dispatch(*chain(spec(), spec(), spec()))
    finish("failed", jobs[0], check=False)
    return jobs


@pytest.fixture
def row_locks():
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has one writer at a time, and no row locks.")


def rounds(jobs):
    return list(select(*jobs).order_by("pk").values_list("round", flat=True))


def retry_counts(jobs):
    return [
        [event.kind for event in job.timeline()].count("retried")
        for job in select(*jobs).order_by("pk")
    ]


each_method = pytest.mark.parametrize("method", ["resume", "retry"])


@each_method
def test_followers_cancelled_after_the_selection_are_resumed(jobs, method):
    action = getattr(select(jobs[0]), method)
    with paused(retry, "retry") as pause, in_thread(action) as call:
        pause.wait()
        Job.objects.start_after_groups()
        assert states(*jobs) == ["failed", "cancelled", "cancelled"]
        pause.resume()
        assert call.result().retried == pks(*jobs)
    assert states(*jobs) == ["pending", "waiting", "waiting"]


@each_method
def test_follower_that_a_user_cancels_after_the_selection_stays(jobs, method):
    with paused(retry, "retry") as pause, in_thread(getattr(jobs[0], method)) as call:
        pause.wait()
        jobs[2].cancel()
        pause.resume()
        call.result()
    assert states(*jobs)[::2] == ["pending", "cancelled"]


def test_retried_follower_that_is_cancelled_again_is_resumed_again(jobs):
    """The last job is retried while the job before it is cancelled without the resume knowing."""
    [other] = dispatch(spec())
    finish("failed", other, check=False)
    [last] = dispatch(spec(after=[jobs[-1], other]))
    assert states(*jobs, last) == ["failed", "waiting", "waiting", "cancelled"]
    with (
        paused(resume, "log_job_changes") as second,
        paused(retry, "retry") as first,
        in_thread(last.resume) as call,
    ):
        first.wait()
        Job.objects.start_after_groups()
        first.resume()
        second.wait()
        Job.objects.start_after_groups()
        assert states(last) == ["cancelled"]
        second.resume()
        call.result()
    assert states(*jobs, last) == ["pending", "waiting", "waiting", "waiting"]


def test_follower_that_workers_keep_cancelling_is_not_retried_forever(monkeypatch):
    """The group gets a failed member that the resume hasn't selected."""

    def cancel_follower(*args, **kwargs):
        assert retry_counts([follower])[0] < 10
        finish("failed", *dispatch(spec(group="g")))

    member, follower = dispatch(spec(group="g"), spec(after=Group("g")))
    finish("failed", member)
    monkeypatch.setattr(resume, "log_job_changes", cancel_follower)
    member.resume()
    assert retry_counts([member, follower]) == [1, resume.MAX_RETRIES_PER_JOB]


def test_follower_is_unblocked_at_once_if_its_predecessor_has_succeeded_since(jobs):
    Job.objects.start_after_groups()
    finish("succeeded", jobs[0])
    assert jobs[0].resume().retried == pks(*jobs[1:])
    assert states(*jobs) == ["succeeded", "pending", "waiting"]


@pytest.mark.parametrize("status", ["succeeded", "failed"])
@pytest.mark.parametrize("keep_steps", [False, True])
def test_job_that_ran_after_another_resume_does_not_run_again(jobs, status, keep_steps):
    Job.objects.start_after_groups()
    with paused(resume, "_UnchangedJobs") as pause, in_thread(jobs[-1].resume) as call:
        pause.wait()
        assert jobs[0].resume(keep_steps=keep_steps).retried == pks(*jobs)
        finish(status, jobs[0])
        pause.resume()
        assert not call.result().retried
    assert rounds(jobs) == [1 if keep_steps else 2] * 3


@each_method
def test_simultaneous_calls_retry_each_job_once(jobs, method):
    Job.objects.start_after_groups()
    results = together(3, lambda index: getattr(select(*jobs[: index + 1]), method)())
    assert sorted(pk for done in results for pk in done.retried) == sorted(pks(*jobs))
    assert retry_counts(jobs) == [1, 1, 1]


@pytest.mark.usefixtures("row_locks")
def test_briefly_locked_job_is_resumed(jobs, monkeypatch):
    monkeypatch.setattr(resume, "MAX_LOCK_WAIT_SECONDS", 600)
    Job.objects.start_after_groups()
    with (
        locked(jobs[:1]) as unlock,
        paused(retry, "retry", after=True) as pause,
        in_thread(jobs[-1].resume) as call,
    ):
        pause.wait()
        unlock()
        pause.resume()
        assert call.result().retried == pks(*jobs)


@pytest.mark.usefixtures("row_locks")
def test_job_that_stays_locked_is_busy_with_its_followers(jobs, monkeypatch):
    monkeypatch.setattr(resume, "MAX_LOCK_WAIT_SECONDS", 0)
    Job.objects.start_after_groups()
    with locked(jobs[1:2]):
        done = jobs[0].resume()
    assert (done.retried, done.busy) == (pks(jobs[0]), pks(*jobs[1:]))
    assert jobs[0].resume().retried == pks(*jobs[1:])


@pytest.mark.usefixtures("row_locks")
@each_method
def test_followers_cancelled_after_the_snapshot_are_resumed_on_commit(jobs, method):
    with isolation("repeatable read"), transaction.atomic():
        assert states(*jobs) == ["failed", "waiting", "waiting"]
        with in_thread(Job.objects.start_after_groups) as call:
            call.result()
        assert getattr(select(jobs[0]), method)().retried == pks(jobs[0])
    assert states(*jobs) == ["pending", "waiting", "waiting"]


def test_follower_that_ran_after_another_retry_does_not_run_again(jobs):
    Job.objects.start_after_groups()
    with paused(retry, "retry") as pause, in_thread(Job.objects.all().retry) as call:
        pause.wait()
        jobs[0].retry()
        finish("succeeded", *jobs)
        pause.resume()
        assert not call.result().retried
    assert states(*jobs) == ["succeeded"] * 3


def test_retried_job_is_not_removed_before_its_followers_are_back(jobs, settings):
    settings.LEASEQUEUE = {"RETENTION": 0}
    Job.objects.start_after_groups()
    with (
        paused(retry, "retry", after=True) as pause,
        in_thread(jobs[0].retry) as call,
    ):
        pause.wait()
        settle_with_retry(*claim())
        pause.resume()
        call.result()
    assert states(*jobs) == ["succeeded", "pending", "waiting"]
