"""Tests for jobs that wait for a group with `after_group`."""

import datetime as dt

import pytest
from django.db import connection, transaction

from django_leasequeue import Group, JobSpec
from django_leasequeue.db import timestamps
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.jobs.workflows import groups
from django_leasequeue.jobs.workflows.groups import (
    DependencyCheckResult,
    DependencyCheckState,
)
from django_leasequeue.models import GroupWait, Job
from django_leasequeue.outcomes import Failed, RetryLater, Succeeded
from django_leasequeue.states import Blocked
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim, ids, locked, row
from tests.support.token_guard import require_lease_token
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

ERROR = {"message": "as asked"}
FAILED = Failed(ERROR)
MINUTE = dt.timedelta(minutes=1)


def create_member(**fields):
    return JobFactory(group="g", **fields)


def dispatch_after_group(done="g", **options):
    return add.using(after_group=done, **options).dispatch(1, 2).job


def check_groups(seen=None):
    with require_lease_token():
        return Job.objects.start_after_groups(seen)


def is_unblocked(job):
    """Return whether the job is unblocked, asserting that a blocked job has a GroupWait."""
    blocked, waits = row(job)["blocked"], GroupWait.objects.filter(pk=job.pk).exists()
    assert waits or not blocked
    return not blocked


def test_job_is_claimed_after_last_group_member_finishes():
    [first, second], job = JobFactory.create_batch(2, group="g"), dispatch_after_group()
    assert row(job)["blocked"] == Blocked.AWAITS_GROUP
    assert Job.objects.get(pk=job.pk).after_group == job.after_group == "g"
    held = claim()
    assert ids(held) == [first.pk, second.pk]
    Job.objects.settle([(held[0], Succeeded())])
    assert check_groups() == DependencyCheckResult(0, has_waiting_jobs=True)
    assert claim() == []
    Job.objects.settle([(held[1], FAILED)])
    assert check_groups() == DependencyCheckResult(1, has_waiting_jobs=False)
    assert ids(claim()) == [job.pk]
    assert is_unblocked(job)
    assert check_groups() == DependencyCheckResult(0, has_waiting_jobs=False)


@pytest.mark.parametrize(
    "traits", [{}, {"scheduled": True}, {"blocked": 1}, {"leased": True}]
)
def test_unfinished_member_is_waited_for(traits):
    create_member(**traits)
    job = dispatch_after_group()
    check_groups()
    assert not is_unblocked(job)


@pytest.mark.parametrize("traits", ["succeeded", "failed", "cancelled"])
def test_finished_member_is_not_waited_for(traits):
    """The dispatch itself detects a group that is empty or has already finished."""
    create_member(**{traits: True})
    JobFactory(group="G")
    assert is_unblocked(dispatch_after_group())
    assert is_unblocked(dispatch_after_group("none"))


def test_member_awaiting_retry_is_waited_for():
    create_member(max_attempts=2)
    job = dispatch_after_group()
    [held] = claim()
    Job.objects.settle([(held, RetryLater(MINUTE, ERROR))])
    check_groups()
    assert not is_unblocked(job)


def test_member_added_while_others_run_is_waited_for():
    create_member()
    job = dispatch_after_group()
    [held] = claim()
    added = create_member()
    Job.objects.settle([(held, Succeeded())])
    check_groups()
    assert not is_unblocked(job)
    Job.objects.filter(pk=added.pk).cancel()
    assert is_unblocked(job)


def test_member_retried_before_group_finishes_is_waited_for():
    ended, other = create_member(succeeded=True), create_member()
    job = dispatch_after_group()
    Job.objects.filter(pk=ended.pk).retry(keep_steps=False)
    Job.objects.filter(pk=other.pk).cancel()
    assert not is_unblocked(job)


def test_job_does_not_run_again_when_group_grows():
    """Each dispatch runs once, whatever is added to the group later."""
    create_member(succeeded=True)
    job = dispatch_after_group()
    [held] = claim()
    Job.objects.settle([(held, Succeeded())])
    added = create_member()
    again = dispatch_after_group()
    Job.objects.filter(pk=added.pk).cancel()
    assert is_unblocked(again)
    assert row(job)["status"] == "succeeded"


def test_deleted_member_is_not_waited_for():
    gone = create_member()
    job = dispatch_after_group()
    Job.objects.filter(pk=gone.pk).delete()
    assert check_groups().started == 1
    assert is_unblocked(job)


def test_member_dispatched_in_same_transaction_is_waited_for():
    with transaction.atomic():
        job = dispatch_after_group()
        other = add.using(group="g").dispatch(1, 2).job
    assert not is_unblocked(job)
    with transaction.atomic():
        Job.objects.filter(pk=other.pk).cancel()
        assert not is_unblocked(job)
    assert is_unblocked(job)


def test_rollback_leaves_no_job_or_wait():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        dispatch_after_group()
        raise ZeroDivisionError
    assert not Job.objects.exists()
    assert not GroupWait.objects.exists()


def test_waiting_job_can_belong_to_another_group():
    """This lets a third stage wait for the second, which waits for the first."""
    first = create_member()
    second, third = dispatch_after_group(group="h"), dispatch_after_group("h")
    Job.objects.filter(pk=first.pk).cancel()
    assert is_unblocked(second)
    assert not is_unblocked(third)
    Job.objects.filter(pk=second.pk).cancel()
    assert is_unblocked(third)


def test_many_groups_are_checked_in_batches(monkeypatch):
    monkeypatch.setattr(groups, "BATCH_SIZE", 2)
    monkeypatch.setattr(groups, "MAX_GROUPS_PER_CHECK", 2)
    others = [JobFactory(group=f"g{number}") for number in range(5)]
    jobs = Job.objects.dispatch_many(
        JobSpec(add, [1, 2], dedup=f"k{copy}-{number}", after_group=f"g{number}")
        for number in range(5)
        for copy in range(3)
    )
    assert GroupWait.objects.count() == 15
    Job.objects.filter(pk__in=ids(others)).update(
        status="succeeded", finished_at=timestamps.DatabaseNow()
    )
    seen, started = DependencyCheckState(), []
    for _ in range(4):
        started.append(check_groups(seen).started)
    assert sum(started) == 15
    assert all(is_unblocked(dispatch.job) for dispatch in jobs)


def test_duplicate_does_not_add_wait():
    create_member()
    job = add.using(dedup="k").dispatch(1, 2).job
    with pytest.raises(DedupConflict):
        add.using(dedup="k", after_group="g").dispatch(1, 2)
    assert is_unblocked(job)
    waiting = add.using(dedup="l", after_group="g").dispatch(1, 2).job
    assert add.using(dedup="l", after_group="g").dispatch(1, 2).job.pk == waiting.pk
    assert not is_unblocked(waiting)


@pytest.mark.parametrize(
    "options", [{}, {"concurrency": "k"}], ids=["plain", "limited"]
)
@pytest.mark.parametrize("has_event", [True, False], ids=["new", "earlier release"])
def test_cancelled_job_still_waits_after_manual_retry(options, has_event):
    member, job = create_member(), dispatch_after_group(**options)
    if not has_event:
        Job.objects.update(events=None)
    blocked = row(job)["blocked"]
    job.cancel()
    job.retry()
    assert (job.blocked, job.after_group) == (blocked, "g")
    [claimed] = claim()
    assert claimed.id == member.pk
    Job.objects.settle([(claimed, Succeeded())])
    assert check_groups() == DependencyCheckResult(1, has_waiting_jobs=False)
    assert ids(claim()) == [job.pk]


@pytest.mark.parametrize("end", ["cancelled", "failed"])
def test_job_that_is_retried_with_its_finished_group_waits_again(end):
    member, job = create_member(), dispatch_after_group()
    if end == "cancelled":
        Job.objects.all().cancel()
    else:
        for _ in range(2):
            Job.objects.settle([(*claim(), FAILED)])
            check_groups()
    assert not GroupWait.objects.exists()
    assert Job.objects.filter(status=end).retry().retried == {member.pk, job.pk}
    assert ids(claim()) == [member.pk]


def test_retried_job_starts_at_once_if_its_group_has_finished():
    job = dispatch_after_group()
    job.cancel()
    job.retry()
    assert ids(claim()) == [job.pk]


def test_deleted_job_leaves_no_wait():
    create_member()
    job, other = dispatch_after_group(), dispatch_after_group()
    Job.objects.filter(pk=job.pk).delete()
    Job.objects.filter(pk=other.pk)._raw_delete("default")
    assert list(GroupWait.objects.values_list("pk", flat=True)) == [other.pk]
    Job.objects.all().delete()
    check_groups()
    assert not GroupWait.objects.exists()


def test_locked_job_is_unblocked_by_next_check():
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    other = create_member()
    held, free = dispatch_after_group(), dispatch_after_group()
    with locked([held]):
        Job.objects.filter(pk=other.pk).cancel()
        assert not is_unblocked(held)
        assert is_unblocked(free)
    assert check_groups() == DependencyCheckResult(1, has_waiting_jobs=False)


def test_query_counts():
    """Groups add no queries to a settle. A check takes one query, or two with a waiting job."""
    create_member()
    [held] = claim()
    with capture_statements() as with_group:
        Job.objects.settle([(held, Succeeded())])
    JobFactory()
    [held] = claim()
    with capture_statements() as without:
        Job.objects.settle([(held, Succeeded())])
    assert len(with_group) == len(without)
    with capture_statements() as sent:
        check_groups()
    assert len(sent) == 1
    JobFactory.create_batch(3, group="g")
    dispatch_after_group()
    seen = DependencyCheckState()
    check_groups(seen)
    with capture_statements() as sent:
        check_groups(seen)
    assert len(sent) == 2


def test_group_requires_a_label():
    with pytest.raises(TypeError, match=r"^The label of a Group must be a str"):
        Group(None)


def test_waiting_for_own_group_is_rejected():
    with pytest.raises(ValueError, match="it would wait for itself"):
        add.using(group="g", after_group="g").dispatch(1, 2)
    for wrong in ("", "x" * 256, "a\0b"):
        with pytest.raises(ValueError, match="after_group"):
            add.using(after_group=wrong).dispatch(1, 2)
