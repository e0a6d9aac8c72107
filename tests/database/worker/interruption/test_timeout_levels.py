"""Tests for timeout precedence: dispatch, then task, then queue, then project."""

from datetime import timedelta
from math import inf

import pytest
from asgiref.sync import async_to_sync
from django.db import connection

from django_leasequeue import JobSpec
from django_leasequeue.checks.tasks import check_atomic_tasks
from django_leasequeue.conf import conf
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import claim, temporary_task
from tests.support.scheduling import put_schedule
from tests.tasks import add

pytestmark = pytest.mark.django_db


def return_time_limit(context):
    return context.limit._timeout_seconds


@pytest.mark.parametrize(
    ("queue", "task_options", "dispatch_options", "limit"),
    [
        ("default", {}, {}, 1000),
        ("slow", {}, {}, 2000),
        ("free", {}, {}, None),
        ("slow", {"timeout": 3000}, {}, 3000),
        ("slow", {"timeout": None}, {}, None),
        ("slow", {"timeout": inf}, {}, None),
        ("slow", {"timeout": 3000}, {"timeout": timedelta(hours=1)}, 3600),
        ("slow", {"timeout": 3000}, {"timeout": inf}, None),
        ("free", {"timeout": None}, {"timeout": 500.5}, 500.5),
    ],
)
def test_most_specific_timeout_wins(
    settings, queue, task_options, dispatch_options, limit
):
    queues = {"slow": {"TIMEOUT": 2000}, "free": {"TIMEOUT": None}}
    settings.LEASEQUEUE = {"TIMEOUT": 1000, "QUEUES": queues}
    with temporary_task(return_time_limit, takes_context=True, **task_options) as task:
        task.using(queue=queue, **dispatch_options).dispatch()
        [ran] = run_jobs()
    assert ran.job.result == limit


def test_each_job_of_a_batch_has_its_own_timeout():
    options = [{}, {"timeout": inf}, {"timeout": 1.5}]
    Job.objects.dispatch_many(
        add.using(**job_options).spec(1, 2) for job_options in options
    )
    assert [job.timeout for job in claim()] == [None, 0, 1.5]


@pytest.mark.parametrize(
    "call",
    [
        lambda: add.using(timeout=None),
        lambda: add.using(timeout=1).using(timeout=None),
        lambda: Job.objects.dispatch(add, [1, 2], timeout=None),
        lambda: async_to_sync(Job.objects.all().adispatch)(add, [1, 2], timeout=None),
        lambda: Job.objects.dispatch_many(
            [add.spec(1, 2), JobSpec(add, [1, 2], timeout=None)]
        ),
    ],
)
def test_none_is_refused_for_one_job(call):
    """A function that passes on its optional arguments must not lift the task's limit."""
    with pytest.raises(TypeError, match=r"Leave it out .* math\.inf"):
        call()
    assert not Job.objects.exists()


@pytest.mark.parametrize("timeout", [None, inf])
def test_schedule_stores_a_lifted_limit_as_null(timeout):
    with temporary_task(return_time_limit, takes_context=True, timeout=60) as task:
        put_schedule(task=task, args=[], timeout=timeout)
        assert Schedule.objects.get().options == {"timeout": None}
        Schedule.objects.all().run_now()
        [ran] = run_jobs()
    assert (ran.job.timeout, ran.word, ran.job.result) == (0, "succeeded", None)


@pytest.mark.parametrize(("value", "id"), [(0, "E004"), (-1, "E004"), ("9", "E003")])
def test_invalid_timeout_values(settings, value, id):
    with pytest.raises((TypeError, ValueError), match="timeout must be"):
        add.using(timeout=value).dispatch(1, 2)
    settings.LEASEQUEUE = {"TIMEOUT": value, "QUEUES": {"q": {"TIMEOUT": value}}}
    assert [problem.id for problem in conf.get_errors()] == [id, id]


@pytest.mark.parametrize(
    "options", [{"timeout": inf}, {"timeout": 270}, {"queue": "q"}]
)
def test_an_atomic_task_needs_a_limit_on_sqlite(settings, options):
    settings.LEASEQUEUE = {"QUEUES": {"default": {"TIMEOUT": 60}}}
    with temporary_task(return_time_limit, takes_context=True, atomic=True) as task:
        assert not [
            message for message in check_atomic_tasks() if task.name in message.msg
        ]
        assert task.using(timeout=269).dispatch().added
        if connection.vendor != "sqlite":
            assert task.using(**options).dispatch().added
            put_schedule(task=task, args=[], **options)
            return
        with pytest.raises(ValueError, match="timeout below 270"):
            put_schedule(task=task, args=[], **options)
        with pytest.raises(ValueError, match="timeout below 270"):
            task.using(**options).dispatch()
        with pytest.raises(ValueError, match="timeout below 270"):
            Job.objects.dispatch_many([task.using(**options).spec()])


def test_changing_queue_cannot_remove_timeout_of_atomic_task_on_sqlite(settings):
    settings.LEASEQUEUE = {"QUEUES": {"default": {"TIMEOUT": 60}}}
    with temporary_task(return_time_limit, takes_context=True, atomic=True) as task:
        inherits, own = task.dispatch().job, task.using(timeout=9).dispatch().job
        if connection.vendor == "sqlite":
            with pytest.raises(ValueError, match="timeout below 270"):
                Job.objects.all().change(queue="q")
            assert not Job.objects.filter(queue="q").exists()
            inherits.cancel()
        assert own.pk in Job.objects.all().change(queue="q").changed
