"""Tests for JobContext, which gives a task information about its current run."""

import json
import threading
from decimal import Decimal

import pytest
from django.utils.translation import gettext_lazy

from django_leasequeue import clock
from django_leasequeue.exceptions import JobCancelled, JobRunAborted
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.run.runs import HeldRuns, Run
from tests.support.task_runs import make_claimed_job, make_context


def test_context_exposes_job_attributes():
    job = make_claimed_job(
        id=7, attempts=2, recoveries=1, claims=5, meta='{"tenant":"a"}'
    )
    context = make_context(job)
    assert context.job_id == 7
    assert context.attempt == 3
    assert context.recoveries == 1
    assert context.fence == (7, 5)
    assert context.meta == {"tenant": "a"}
    assert context.deadline is None
    assert "job 7, attempt 3" in repr(context)


@pytest.mark.parametrize("form", ["event", "callable"])
def test_stopping_is_read_live(form):
    event = threading.Event()
    stopping = event if form == "event" else event.is_set
    context = JobContext(make_claimed_job(), None, stopping)
    assert context.stopping is False
    event.set()
    assert context.stopping is True


def test_check_passes_while_the_lease_is_held():
    context = make_context(make_claimed_job())
    assert context.lease_lost is False
    assert context.check() is None


def test_check_raises_once_the_lease_is_lost():
    context = make_context(make_claimed_job(id=7))
    context.lose("another worker has claimed it since")
    assert context.lease_lost is True
    with pytest.raises(
        JobRunAborted, match="job 7 must stop: another worker"
    ) as caught:
        context.check()
    assert caught.value.job_id == 7


def test_expired_lease_is_lost_without_notice_from_the_supervisor(caplog):
    """This happens after a system suspend, if the task's thread is the first to resume."""
    job = make_claimed_job(lease=300, safety_buffer=30)
    context, running = make_context(job), HeldRuns()
    running.add([Run(job, None, context)])
    job.renewed_at = clock.now() - 200
    assert context.lease_lost is False
    job.renewed_at = clock.now() - 271
    with pytest.raises(JobRunAborted, match="not be renewed in time"):
        context.check()
    # A lost lease stays lost, even if a renewal is reported later.
    job.renewed_at = clock.now()
    assert context.lease_lost is True
    running.log_expired_leases()
    running.log_expired_leases()
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_first_reason_for_losing_the_lease_is_kept():
    context = make_context(make_claimed_job())
    context.lose("first")
    context.lose("second")
    with pytest.raises(JobRunAborted, match="first"):
        context.check()


def test_a_cancel_is_seen_and_raised_by_check():
    context = make_context(make_claimed_job())
    context.check()
    context.cancel()
    assert context.cancel_requested
    with pytest.raises(JobCancelled, match="Cancellation of job 41 was requested"):
        context.check()


def test_lost_lease_takes_precedence_over_cancellation():
    """Another worker has the job by now, so that worker handles the cancellation."""
    context = make_context(make_claimed_job())
    context.cancel()
    context.lose("taken")
    with pytest.raises(JobRunAborted):
        context.check()


def test_progress_is_forwarded_as_json():
    context, reports = make_context(make_claimed_job()), []
    context.progress(1)  # There is no listener yet.
    context.on_progress = reports.append
    context.progress(1, 4, "rows")
    assert json.loads(reports[0]) == {"done": 1, "total": 4, "text": "rows"}
    with pytest.raises(TypeError, match=r"progress\.done is of type complex"):
        context.progress(1j)


def test_progress_data_may_be_as_large_as_a_result(settings):
    settings.LEASEQUEUE = {"MAX_RESULT_BYTES": 10_000}
    context, reports = make_context(make_claimed_job()), []
    context.on_progress = reports.append
    context.progress(None, data=["a" * 9000])
    assert json.loads(reports[0])["data"] == ["a" * 9000]
    with pytest.raises(ValueError, match="progress"):
        context.progress(None, data="a" * 20_000)


def test_unstorable_progress_is_sanitized():
    """Unstorable text, NaN and other numeric types are converted and don't fail the job."""
    context, reports = make_context(make_claimed_job()), []
    context.on_progress = reports.append
    context.progress(Decimal("1.5"), float("nan"), "a\0b\ud800")
    context.progress(True, NumpyLikeInteger(7), gettext_lazy("Yes"))
    context.progress(1, text="é\0" * 9000)
    first, second, third = map(json.loads, reports)
    assert first == {"done": 1.5, "total": None, "text": "a\ufffdb\ufffd"}
    assert second == {"done": 1, "total": 7, "text": "Yes"}
    assert "characters cut" in third["text"]


class NumpyLikeInteger:
    """An integer-like object that, like NumPy's integers, isn't a subclass of int."""

    def __init__(self, value):
        self.value = value

    def __index__(self):
        return self.value

    __float__ = __index__


@pytest.mark.parametrize("is_renewed", [False, True])
def test_lease_that_is_renewed_while_its_row_is_read_is_not_lost(
    monkeypatch, is_renewed
):
    job = make_claimed_job()
    job.renewed_at -= job.lease

    def find_job_finished(*args):
        if is_renewed:
            job.renewed_at = clock.now()
        return False

    monkeypatch.setattr(
        "django_leasequeue.worker.context.may_still_own_job", find_job_finished
    )
    assert make_context(job).lease_lost is not is_renewed
