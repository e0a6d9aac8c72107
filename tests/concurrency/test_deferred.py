"""A long transaction that asks something of a running job does not cost the run its lease."""

import pytest
from django.conf import settings

from django_leasequeue import Concurrency, Dedup
from django_leasequeue.jobs import supersede
from django_leasequeue.models import Job
from tests.support.callers import caller
from tests.support.helpers import DEADLINE, paused
from tests.support.job_rows import claim, row
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="no row locks: a writer is alone"
)

WINDOW = Dedup("k", ttl=600, extend=True)
newest = add.using(concurrency=Concurrency("doc", supersedes=True))


def test_the_worker_renews_while_the_transaction_lasts():
    job = newest.using(dedup=WINDOW).dispatch(1, 2).job
    [run] = claim()
    mine = Job.objects.filter(pk=job.pk)
    with caller() as slow:
        slow.begin()
        assert slow.do(mine.cancel).requested == {job.pk}
        newer = slow.do(newest.dispatch, 3, 4).job
        for _ in range(2):
            assert slow.do(add.using(dedup=WINDOW).dispatch, 1, 2).outcome == "extended"
        # None of these changes a running job, so none has to apply the deferred writes.
        for action in (mine.cancel, mine.retry, mine.run_now, mine.remove):
            slow.do(action)
        slow.do(mine.change, priority=5)
        assert Job.objects.renew(run.token).renewed == {job.pk}
        slow.commit()
    after = row(job)
    assert after["cancel_requested_at"] is not None
    assert (after["superseded_by"], after["suppressed"]) == (newer.pk, 2)


@pytest.mark.parametrize("call", ["cancel", "supersede", "retry", "remove"])
def test_the_worker_renews_beside_a_transaction_at_repeatable_read(call):
    job = newest.dispatch(1, 2).job
    [run] = claim()
    with caller(isolation="REPEATABLE READ") as slow:
        slow.begin()
        if call == "supersede":
            slow.do(newest.dispatch, 3, 4)
        else:
            slow.do(getattr(Job.objects.filter(pk=job.pk), call))
        assert Job.objects.renew(run.token).renewed == {job.pk}


def test_a_release_after_a_cancel_at_repeatable_read():
    job = newest.dispatch(1, 2).job
    claim()
    running = Job.objects.running()
    with caller(isolation="REPEATABLE READ") as view:
        view.begin()
        view.do(running.cancel)
        assert view.do(running.force_release).cancelled == {job.pk}


def test_the_mark_names_the_newest_job_whichever_commits_last():
    job = newest.dispatch(1, 2).job
    claim()
    with caller() as slow:
        slow.begin()
        slow.do(newest.dispatch, 3, 4)
        last = newest.dispatch(5, 6).job
        slow.commit()
    assert row(job)["superseded_by"] == last.pk


def test_a_job_that_gets_another_key_is_not_superseded():
    """The dispatch has found it without a lock, under its old key."""
    job = add.using(dedup="k", concurrency="doc").dispatch(1, 2).job
    with caller() as other, paused(supersede, "_older_jobs", after=True) as pause:
        ours = other.start(newest.dispatch, 3, 4)
        pause.wait()
        add.using(dedup=Dedup("k", replace=True), concurrency="other").dispatch(5, 6)
        pause.resume()
        ours.result(DEADLINE)
    assert row(job)["status"] == "pending"


def test_a_job_that_starts_during_the_transaction_is_superseded():
    """Its dispatch had not committed when the superseding one searched."""
    with caller() as first, caller() as second:
        first.begin()
        job = first.do(newest.dispatch, 1, 2).job
        second.begin()
        newer = second.do(newest.dispatch, 3, 4).job
        first.commit()
        claim()
        second.commit()
    assert row(job)["superseded_by"] == newer.pk
