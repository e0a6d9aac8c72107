"""Tests that a running job runs again if its current run won't do a duplicate's work."""

from contextlib import nullcontext

import pytest
from django.db import transaction

from django_leasequeue import Dedup, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import capture_statements, claim, row, settle_with_retry
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

once = add.using(dedup="id")
newest = add.using(dedup=Dedup("id", replace=True))


@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
@pytest.mark.parametrize("terminate", [False, True])
def test_restart_after_a_cancel_is_like_a_new_job(block, terminate):
    with moving_clock() as clock:
        job, _ = once.dispatch(1, 1)
        [running] = claim()
        with block():
            job.cancel(terminate=terminate)
            again = once.using(delay=60, priority=5, meta={"user": 2})
            assert again.dispatch(2, 2).outcome == "rerun"
            assert once.dispatch(3, 3).outcome == "skipped"
        assert row(job)["cancel_requested_at"] is not None
        settle_with_retry(running, Cancelled())
        assert not run_jobs()
        clock.move(61)
        run_jobs()
    assert Job.objects.values_list("result", "priority", "meta").get() == (
        4,
        5,
        {"user": 2},
    )


def test_cancelled_batch_can_be_dispatched_again():
    def dispatch(b):
        specs = [add.using(dedup=f"{a}").spec(a, b) for a in range(200)]
        return {outcome for _, outcome in Job.objects.dispatch_many(specs)}

    dispatch(1)
    running = claim(200)
    with transaction.atomic():
        Job.objects.all().cancel()
        assert dispatch(2) == {"rerun"}
    Job.objects.settle([(job, Cancelled()) for job in running])
    stored = Job.objects.pending().order_by("pk").values_list("args", flat=True)
    assert list(stored) == [[a, 2] for a in range(200)]


@pytest.mark.parametrize(
    "values, outcomes, result",
    [
        ([1], ["skipped"], None),
        ([2, 3], ["rerun", "rerun"], 3),
        ([2, 1], ["rerun", "rerun"], 1),
    ],
)
def test_newest_arguments_run_last(values, outcomes, result):
    newest.dispatch(1, 0)
    [running] = claim()
    results = Job.objects.dispatch_many([newest.spec(a, b=0) for a in values])
    assert [outcome for _, outcome in results] == outcomes
    settle_with_retry(running)
    run_jobs()
    assert Job.objects.get().result == result


def test_arguments_that_no_longer_fit_the_task_are_replaced():
    newest.dispatch(1, 1)
    claim()
    Job.objects.update(kwargs={"removed": 1})
    assert newest.dispatch(1, 1).outcome == "rerun"


@pytest.mark.parametrize(
    "hold", [{"ttl": 60}, {"ttl": 60, "until": "finished"}, {"until": "removed"}]
)
def test_job_that_keeps_its_id_beyond_its_end_skips(hold):
    job, _ = add.using(dedup=Dedup("id", **hold)).dispatch(1, 1)
    claim()
    assert newest.dispatch(2, 2).outcome == "skipped"
    job.cancel()
    assert once.dispatch(2, 2).outcome == "skipped"


def test_window_that_a_batch_reopens_skips():
    window = Dedup("id", ttl=60, until="finished", extend=True)
    add.using(dedup=window).dispatch(1, 1)
    claim()
    Job.objects.update(dedup_until=DatabaseNow(-1))
    specs = [add.using(dedup=window).spec(1, 1), newest.spec(2, 2)]
    results = Job.objects.dispatch_many(specs)
    assert [outcome for _, outcome in results] == ["extended", "skipped"]


def test_schedule_does_not_restart_its_cancelled_job():
    Schedule.objects.put("s", add, every(hours=1, args=[1, 1]))
    Schedule.objects.all().run_now()
    claim()
    Job.objects.all().cancel()
    Schedule.objects.all().run_now()
    assert Job.objects.values_list("rerun", "suppressed").get() == (False, 1)


@pytest.mark.parametrize("task", [once, newest], ids=["plain", "same arguments"])
def test_skipped_duplicate_of_a_running_job_only_reads_and_counts(task):
    task.dispatch(1, 1)
    claim()
    with capture_statements() as statements:
        assert task.dispatch(1, 1).outcome == "skipped"
    assert len([sql for sql in statements if "leasequeue_job" in sql]) == 2
