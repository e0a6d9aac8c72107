"""Tests that a long transaction acting on a running job doesn't block lease renewal."""

import pytest
from django.conf import settings

from django_leasequeue import Concurrency, Dedup
from django_leasequeue.jobs.dispatch import supersede
from django_leasequeue.models import Job
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, paused
from tests.support.job_rows import claim, renew, row
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)

EXTENDING_DEDUP = Dedup("k", ttl=600, extend=True)
superseding_task = add.using(concurrency=Concurrency("doc", supersedes=True))


def test_worker_renews_during_open_transaction():
    job = superseding_task.using(dedup=EXTENDING_DEDUP).dispatch(1, 2).job
    [run] = claim()
    queryset = Job.objects.filter(pk=job.pk)
    with caller() as slow:
        slow.begin()
        assert slow.do(queryset.cancel).requested == {job.pk}
        newer = slow.do(superseding_task.dispatch, 3, 4).job
        for _ in range(2):
            assert (
                slow.do(add.using(dedup=EXTENDING_DEDUP).dispatch, 1, 2).outcome
                == "extended"
            )
        # None of these changes a running job, so none has to apply the deferred writes.
        for action in (
            queryset.cancel,
            queryset.retry,
            queryset.run_now,
            queryset.remove,
        ):
            slow.do(action)
        slow.do(queryset.change, priority=5)
        assert renew(run.token).renewed == {job.pk}
        slow.commit()
    after = row(job)
    assert after["cancel_requested_at"] is not None
    assert (after["superseded_by"], after["suppressed"]) == (newer.pk, 2)


@pytest.mark.parametrize("call", ["cancel", "supersede", "retry", "remove"])
def test_worker_renews_during_repeatable_read_transaction(call):
    job = superseding_task.dispatch(1, 2).job
    [run] = claim()
    with caller(isolation="REPEATABLE READ") as slow:
        slow.begin()
        if call == "supersede":
            slow.do(superseding_task.dispatch, 3, 4)
        else:
            slow.do(getattr(Job.objects.filter(pk=job.pk), call))
        assert renew(run.token).renewed == {job.pk}


def test_force_release_after_cancel_at_repeatable_read():
    job = superseding_task.dispatch(1, 2).job
    claim()
    running = Job.objects.running()
    with caller(isolation="REPEATABLE READ") as view:
        view.begin()
        view.do(running.cancel)
        assert view.do(running.force_release).cancelled == {job.pk}


def test_superseded_by_is_newest_job_regardless_of_commit_order():
    job = superseding_task.dispatch(1, 2).job
    claim()
    with caller() as slow:
        slow.begin()
        slow.do(superseding_task.dispatch, 3, 4)
        last = superseding_task.dispatch(5, 6).job
        slow.commit()
    assert row(job)["superseded_by"] == last.pk


def test_job_whose_concurrency_key_changes_is_not_superseded():
    """The superseding dispatch read the job without a lock, under its old key."""
    job = add.using(dedup="k", concurrency="doc").dispatch(1, 2).job
    with (
        caller() as other,
        paused(supersede, "_find_older_unfinished_jobs", after=True) as pause,
    ):
        future = other.start(superseding_task.dispatch, 3, 4)
        pause.wait()
        add.using(dedup=Dedup("k", replace=True), concurrency="other").dispatch(5, 6)
        pause.resume()
        future.result(DEADLINE)
    assert row(job)["status"] == "pending"


def test_job_started_during_transaction_is_superseded():
    """The older job wasn't committed yet when the superseding dispatch searched for it."""
    with caller() as first, caller() as second:
        first.begin()
        job = first.do(superseding_task.dispatch, 1, 2).job
        second.begin()
        newer = second.do(superseding_task.dispatch, 3, 4).job
        first.commit()
        claim()
        second.commit()
    assert row(job)["superseded_by"] == newer.pk
