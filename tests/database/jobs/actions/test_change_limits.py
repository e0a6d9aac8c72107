"""Tests for limits that a function computes, and for giving waiting jobs new limits."""

from datetime import timedelta
from enum import Enum
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import transaction

from django_leasequeue import Concurrency, Dedup, Rate, every
from django_leasequeue.checks.tasks import check_schedules
from django_leasequeue.concurrency import Limit, get_job_limits
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.states import NOT_BLOCKED_STATES
from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, settle_with_retry, temporary_task
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.spread]

HOUR = 3600
both_options = pytest.mark.parametrize("option", ["concurrency", "rate"])


class Size(Enum):
    SMALL = 1


def deliver(customer, extra=None):
    pass


def build_limit(option, key, limit):
    return Rate(key, limit, per=HOUR) if option == "rate" else Concurrency(key, limit)


def set_plan(customer, limit):
    """Store a customer's limit in the database, as the name of a group."""
    Group.objects.update_or_create(
        pk=customer, defaults={"name": f"{customer}:{limit}"}
    )


def planned_task(option, **options):
    def get_limit(customer, extra=None):
        limit = Group.objects.get(pk=customer).name.split(":")[1]
        if limit == "None":
            return None
        return build_limit(option, f"customer:{customer}", int(limit))

    return temporary_task(deliver, **{option: get_limit}, **options)


def get_limits(job):
    return [limit[:2] for limit in get_job_limits(Job.objects.get(pk=job.id))]


def set_queue_limits(settings):
    limits = {"CONCURRENCY": 2, "RATE": {"limit": 5, "per": 1}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": {"mail": limits}}


# --- Dispatching


@both_options
def test_every_kind_of_dispatch_calls_the_function(option):
    set_plan(1, 3), set_plan(2, 7), set_plan(3, None)
    with planned_task(option) as task:
        first = task.dispatch(1).job
        async_to_sync(task.adispatch)(customer=2)
        Job.objects.dispatch_many([task.spec(customer) for customer in (1, 2, 3)])
        async_to_sync(Job.objects.all().adispatch_many)([task.spec(2)])
        task.using(after=first).dispatch(1)
        Schedule.objects.put("hourly", task, every(hours=1), args=[2])
        Schedule.objects.all().run_now()
    one, two = [("customer:1", 3)], [("customer:2", 7)]
    limits = [get_limits(job) for job in Job.objects.order_by("pk")]
    assert limits == [one, two, one, two, [], two, one, two]


@both_options
@pytest.mark.parametrize("count", [0, 1, 2])
def test_result_is_stored_as_if_it_were_passed_to_using(settings, option, count):
    set_queue_limits(settings)
    value = [build_limit(option, f"{{{number}}}", 3) for number in range(count)]
    function = mock.Mock(return_value=value or None)
    with temporary_task(deliver, queue="mail", **{option: function}) as task:
        task.dispatch(1)
        task.using(**{option: value}).dispatch(2)
    function.assert_called_once_with(1)
    first, second = Job.objects.values("concurrency_key", "concurrency_limit", "limits")
    assert first == second


def test_function_can_supersede():
    def get_key(customer):
        return Concurrency(f"customer:{customer}", supersedes=True)

    with temporary_task(deliver, concurrency=get_key) as task:
        task.dispatch(1), task.dispatch(2), task.dispatch(1)
    statuses = Job.objects.order_by("pk").values_list("status", flat=True)
    assert list(statuses) == ["cancelled", "pending", "pending"]


def test_function_gets_its_own_copy_of_the_arguments_as_the_task_would():
    def pack(size: Size, items):
        pass

    def get_key(size, items):
        return f"{size.name}:{items.pop()}"

    with temporary_task(pack, name="pack", concurrency=get_key) as task:
        task.dispatch(Size.SMALL, ["a"])
        assert Job.objects.all().change(limits="reset").unchanged
        Job.objects.all().change(args=[Size.SMALL, ["b"]])
    job = Job.objects.get()
    assert (job.concurrency_key, job.args[1]) == ("SMALL:b", ["b"])


@both_options
@pytest.mark.parametrize("value", [0, 5, False, "", {"limit": 5}, [None]])
def test_invalid_result_names_the_function_and_stores_nothing(option, value):
    with (
        temporary_task(deliver, **{option: lambda customer: value}) as task,
        pytest.raises((TypeError, ValueError), match=f"{option} function of .*deliver"),
    ):
        Job.objects.dispatch_many([add.spec(1, 2), task.spec(1)])
    assert not Job.objects.exists()


def test_workers_do_not_call_the_function():
    function = mock.Mock(return_value=Rate("api", 5, per=1))
    with temporary_task(deliver, rate=function) as task:
        job = task.dispatch(1).job
        settle_with_retry(*claim(), Snoozed(timedelta(0)))
        job.why()
        assert len(run_jobs()) == 1
    assert function.call_count == 1


@both_options
def test_check_of_schedules_does_not_query_the_tables_of_a_function(option):
    with planned_task(option, schedule=every(hours=1, args=[1])):
        assert check_schedules() == []


def test_replacing_duplicate_brings_the_current_plan():
    set_plan(1, 1)
    with planned_task("rate", dedup=Dedup("once", replace=True)) as task:
        job = task.dispatch(1).job
        set_plan(1, 9)
        task.dispatch(1)
    assert get_limits(job) == [("customer:1", 9)]


# --- Applying a new plan


def apply_by_command(option, limit):
    call_command("jobs", "change", "--queue=default", "--limits=update", "--yes")


def apply_in_transaction(option, limit):
    with transaction.atomic():
        Job.objects.all().change(limits="update")


def apply_directly(option, limit):
    value = build_limit(option, "customer:1", limit)
    async_to_sync(Job.objects.filter(args=[1]).achange)(**{option: value})


@both_options
@pytest.mark.parametrize(
    "apply", [apply_by_command, apply_in_transaction, apply_directly]
)
@pytest.mark.parametrize(("old", "new", "starts"), [(2, 5, 3), (5, 3, 1), (None, 3, 3)])
def test_new_plan_changes_how_many_waiting_jobs_start(option, apply, old, new, starts):
    set_plan(1, old), set_plan(2, 1)
    with planned_task(option) as task:
        Job.objects.dispatch_many([task.spec(2), task.spec(2)])
        assert len(claim()) == 1
        Job.objects.dispatch_many([task.spec(1) for _ in range(9)])
        # With the old limit of 2, the other jobs now wait in line.
        running = claim(100 if old == 2 else 2)
        assert len(running) == 2
        set_plan(1, new)
        apply(option, new)
    assert [job.args for job in claim()] == ["[1]"] * starts
    assert not claim()
    assert get_limits(running[0]) == ([("customer:1", old)] if old else [])


@both_options
def test_raise_frees_a_line_that_is_longer_than_one_wakeup(option):
    set_plan(1, 1)
    with planned_task(option) as task:
        Job.objects.dispatch_many([task.spec(1) for _ in range(130)])
        while claim() or Job.objects.pending().filter(blocked__in=NOT_BLOCKED_STATES):
            pass
        set_plan(1, 120)
        Job.objects.all().change(limits="update")
    while claim():
        pass
    assert Job.objects.running().count() == 120


@both_options
def test_reset_applies_a_plan_without_a_limit(option):
    set_plan(1, 1)
    with planned_task(option) as task:
        task.dispatch(1), task.dispatch(1), task.dispatch(1)
        assert len(claim()) == 1
        set_plan(1, None)
        Job.objects.all().change(limits="reset")
    assert len(claim()) == 2


@pytest.mark.parametrize("error", [TypeError, ValueError, KeyError])
def test_error_of_a_function_names_the_job_and_undoes_its_batch(error):
    function = mock.Mock(return_value="old")

    def fail_for_second(customer):
        if customer == 2:
            raise error("No plan.")
        return Concurrency("old", 2)

    with temporary_task(deliver, concurrency=function) as task:
        _, broken = task.dispatch(1), task.dispatch(2).job
        function.side_effect = fail_for_second
        with pytest.raises(error, match=f"(?s)No plan.*job {broken.pk}"):
            Job.objects.all().change(limits="reset")
        with pytest.raises(
            (error, CommandError), match=f"(?s)No plan.*job {broken.pk}"
        ):
            call_command("jobs", "change", "--queue=default", "--limits=reset", "--yes")
    assert {job.concurrency_limit for job in Job.objects.all()} == {1}


def test_job_whose_arguments_no_longer_fit_keeps_its_limits():
    with planned_task("rate") as task:
        job = JobFactory(
            task=task.name, args=[], concurrency_key="k", concurrency_limit=1
        )
        assert Job.objects.all().change(limits="reset").unchanged == {job.pk}


# --- New arguments


@both_options
@pytest.mark.parametrize(("old", "new"), [(1, 5), (None, 5), (1, None)])
def test_new_arguments_bring_their_own_limits(settings, option, old, new):
    set_queue_limits(settings)
    set_plan(1, old), set_plan(2, new)
    fixed = "rate" if option == "concurrency" else "concurrency"
    options = {fixed: build_limit(fixed, "fixed:{customer}", 4), "queue": "mail"}
    with planned_task(option, **options) as task:
        job = task.dispatch(1).job
        Job.objects.all().change(args=[2])
        assert get_limits(job) == get_limits(task.dispatch(2).job)


def test_new_arguments_change_the_limit_of_an_unchanged_key():
    with temporary_task(deliver, rate=lambda limit: Rate("api", limit, per=1)) as task:
        job = task.dispatch(1).job
        Job.objects.all().change(args=[2])
    assert get_limits(job) == [("api", 2)]


@both_options
def test_new_arguments_replace_a_key_from_using(option):
    set_plan(1, 1), set_plan(2, 5)
    with planned_task(option) as task:
        job = task.using(**{option: build_limit(option, "own", 9)}).dispatch(1).job
        Job.objects.all().change(args=[2])
    assert get_limits(job) == [("customer:2", 5)]


@both_options
def test_new_arguments_replace_the_limit_of_a_plan_that_has_changed(option):
    set_plan(1, 1), set_plan(2, 5)
    with planned_task(option) as task:
        job = task.dispatch(1).job
        set_plan(1, None)
        Job.objects.all().change(args=[2])
    assert get_limits(job) == [("customer:2", 5)]


def test_new_arguments_can_replace_those_that_the_function_rejects():
    set_plan(1, 1), set_plan(2, 5)
    with planned_task("rate") as task:
        job = task.dispatch(1).job
        Group.objects.filter(pk=1).delete()
        with pytest.raises(Group.DoesNotExist):
            Job.objects.all().change(args=[3])
        Job.objects.all().change(args=[2])
    assert get_limits(job) == [("customer:2", 5)]


# --- change(concurrency=..., rate=...)


@pytest.mark.parametrize("queue", ["default", "mail"])
@pytest.mark.parametrize(
    "changes",
    [
        {"concurrency": "new"},
        {"concurrency": [Concurrency("new", 2, supersedes=True), "other"]},
        {"concurrency": []},
        {"rate": Rate("old", 9, per=2)},
        {"rate": []},
        {"concurrency": [], "rate": []},
        {"concurrency": [], "queue": "mail"},
        {"rate": Rate("new", 9, per=2), "queue": "default"},
    ],
    ids=str,
)
def test_given_limits_are_stored_as_a_dispatch_would(settings, queue, changes):
    set_queue_limits(settings)
    old = add.using(queue=queue, concurrency=["old", "x"], rate=Rate("old", 1, per=1))
    expected = old.using(**changes).dispatch(1, 2).job
    job = old.dispatch(1, 2).job
    jobs = Job.objects.filter(pk=job.pk)
    assert (
        jobs.change(**changes).changed == jobs.change(**changes).unchanged == {job.pk}
    )
    columns = ("status", "concurrency_key", "concurrency_limit", "limits", "blocked")
    assert jobs.values(*columns).get() == Job.objects.values(*columns).get(
        pk=expected.pk
    )


def test_given_limit_takes_precedence_over_those_of_the_task():
    set_plan(1, 1), set_plan(2, 2)
    with planned_task("rate", concurrency="key:{customer}") as task:
        task.dispatch(1)
        Job.objects.all().change(args=[2], limits="reset", rate=Rate("own", 9, per=1))
    assert get_job_limits(Job.objects.get()) == [Limit("key:2", 1), Limit("own", 9, 1)]


@both_options
@pytest.mark.parametrize("value", [5, lambda: None, [None]])
def test_invalid_limit_is_rejected(option, value):
    with pytest.raises(TypeError, match=r"must be a|needs a key"):
        Job.objects.all().change(**{option: value})
