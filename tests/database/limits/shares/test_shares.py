"""The `share` option, and the due time that is reported for a job with a turn."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_leasequeue import Dedup, Share, clock, db, every
from django_leasequeue.models import Job
from django_leasequeue.monitoring import current
from django_leasequeue.monitoring.problems import stuck
from django_leasequeue.outcomes import RetryLater
from django_leasequeue.states import Blocked
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import claim, ids, row, settle_with_retry, temporary_task
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
)
from tests.support.shares import count_turns, flood, keys, sweep

pytestmark = pytest.mark.django_db(transaction=True)


def work(tenant, number=0): ...


@pytest.fixture
def shared():
    with temporary_task(work, share=Share("tenant:{tenant}", weight=2)) as task:
        yield task


def stored_shares():
    return list(Job.objects.order_by("pk").values_list("share", "share_weight"))


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("",), ValueError),
        (("a" * 256,), ValueError),
        ((7,), TypeError),
        (("a", 0), ValueError),
        (("a", 101), ValueError),
        (("a", 1.5), TypeError),
        (("a", True), TypeError),
    ],
)
def test_invalid_share(arguments, error):
    with pytest.raises(error, match="share"):
        Share(*arguments)


@pytest.mark.parametrize(
    ("share", "message"),
    [
        ("{customer}", "The share key .* not one of the task's arguments"),
        ("{tenant.pk}", "only plain argument names"),
        (["a", "b"], "share must be one key"),
        (3, "share must be one key"),
    ],
)
def test_invalid_option_fails_at_definition(share, message):
    with (
        pytest.raises((TypeError, ValueError), match=message),
        temporary_task(work, share=share),
    ):
        pass


def test_invalid_dispatch_stores_nothing(shared):
    with pytest.raises(TypeError, match="needs a string, a number or a row for tenant"):
        shared.dispatch([1])
    with pytest.raises(ValueError, match="share key"):
        shared.using(share="").dispatch(1)
    with pytest.raises(TypeError, match="share must be one key"):
        every(hours=1, share=3)
    assert not stored_shares()


def test_each_job_of_a_batch_gets_its_own_key(shared):
    literal = shared.using(share="{other}")
    Job.objects.dispatch_many([shared.spec(1), shared.spec(2), literal.spec(3)])
    assert stored_shares() == [("tenant:1", 2), ("tenant:2", 2), ("{other}", 1)]


def test_new_arguments_change_only_a_derived_share(shared):
    shared.dispatch(1)
    shared.using(share="fixed").dispatch(1)
    shared.using(share=Share("tenant:2", weight=9)).dispatch(2)
    Job.objects.all().change(args=[2, 1])
    assert stored_shares() == [("tenant:2", 2), ("fixed", 1), ("tenant:2", 9)]


def test_replace_takes_the_new_share(shared):
    for tenant in (1, 2):
        shared.using(dedup=Dedup("id", replace=True)).dispatch(tenant)
    assert stored_shares() == [("tenant:2", 2)]


def test_dispatched_instance_loads_its_real_due_time(shared):
    (job, _), _ = Job.objects.dispatch_many([shared.spec(1), shared.spec(2)])
    due_at = row(job)["run_at"]
    sweep()
    assert job.run_at < job.due_at == due_at


def test_sweep_is_part_of_the_callers_transaction():
    flood("a", 2), flood("b", 2)
    with transaction.atomic():
        sweep()
        assert count_turns() == 4
        transaction.set_rollback(True)
    assert count_turns() == 0


def test_weighted_share_joins_unweighted_ones():
    flood("a", 3), flood("z"), flood("g", 6, weight=3)
    sweep()
    assert keys(claim()) == "azgggaggga"


def test_schedule_gives_its_jobs_a_share():
    rule = every(hours=1, args=[1, 2], share=Share("reports", weight=4))
    fire_schedule(create_schedule(rule, ago=INTERVAL + HALF_INTERVAL))
    assert stored_shares() == [("reports", 4)]


def test_retry_takes_a_new_turn():
    flood("a", 9)
    [pk] = flood("b", max_attempts=2)
    sweep()
    _, failed = claim(2)
    settle_with_retry(failed, RetryLater(timedelta(0), {"message": "failed"}))
    assert Job.objects.get(pk=pk).due_at >= failed.claimed_at
    sweep()
    assert keys(claim(2)) == "ab"


def test_waiting_job_takes_a_turn_only_after_its_signal():
    def approve(context, tenant):
        context.wait_for("approval", timeout=3600)

    with temporary_task(approve, share="{tenant}", takes_context=True) as task:
        job, _ = task.dispatch("b")
        flood("a")
        sweep()
        run_jobs()
    flood("a", 9)
    sweep()
    assert count_turns() == 0
    job.signal("approval")
    assert job.due_at == job.run_at >= job.started_at
    sweep()
    assert job.pk in ids(claim(2))


def test_waits_are_measured_from_the_real_due_time():
    flood("a", run_at=db.database_now("default") - timedelta(days=1))
    ready, blocked = flood("b", 2)
    sweep()
    claim(1)
    Job.objects.filter(pk=blocked).update(
        blocked=Blocked.AWAITS_TURN_IN_LINE, created_at=db.DatabaseNow(-7200)
    )
    assert not stuck.find_stuck_jobs("default", 3600)
    [queue] = current.figures("default").queues
    assert queue.oldest_ready < 3600
    [job] = claim()
    job.run_began_at = clock.now()
    assert (job.id, job.may_have_followers) == (ready, False)
    assert job.wait_seconds < 3600
