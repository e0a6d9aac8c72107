"""Tests for Job.dispatched_by, which records who or what dispatched a job."""

from inspect import iscoroutinefunction
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.contrib.auth import alogout, login
from django.contrib.auth.middleware import AuthenticationMiddleware
from django.contrib.auth.models import AnonymousUser, User
from django.contrib.sessions.backends.db import SessionStore
from django.db import transaction
from django.test import RequestFactory
from django.urls import path
from django.utils.functional import SimpleLazyObject

from django_leasequeue import Dedup, dispatched_by, every
from django_leasequeue.middleware import DispatchedByMiddleware, of_request
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import origins
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import row, temporary_task
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
)
from tests.tasks import add

pytestmark = pytest.mark.django_db


def origin_of(job):
    """Return the job's dispatched_by, after asserting that it matches the stored value."""
    assert row(job)["dispatched_by"] == job.dispatched_by
    return job.dispatched_by


def test_dispatched_by_defaults_to_none():
    assert origin_of(add.dispatch(1, 2).job) is None


DISPATCH_METHODS = {
    "dispatch": lambda: [Job.objects.dispatch(add, [1, 2])],
    "of the task": lambda: [add.using(priority=1).dispatch(1, 2)],
    "with an id": lambda: [add.using(dedup="k").dispatch(1, 2)],
    "in async code": lambda: [async_to_sync(add.adispatch)(1, 2)],
    "many": lambda: Job.objects.dispatch_many([add.spec(n, 2) for n in range(3)]),
    "many with ids": lambda: Job.objects.dispatch_many(
        [add.using(dedup=key).spec(1, 2) for key in ("b", "a")]
    ),
}


@pytest.mark.parametrize("way", DISPATCH_METHODS)
def test_every_dispatch_method_records_origin(way):
    with dispatched_by("nightly import"):
        results = DISPATCH_METHODS[way]()
    assert {origin_of(result.job) for result in results} == {"nightly import"}


def test_django_tasks_enqueue_records_origin(settings):
    from tests.support.tasks import django_tasks as tasks

    backend = "django_leasequeue.backend.LeaseQueueBackend"
    settings.TASKS = {"default": {"BACKEND": backend, "QUEUES": []}}
    settings.LEASEQUEUE = tasks.SETTINGS
    with dispatched_by("ann"):
        result = tasks.answer.enqueue()
    assert Job.objects.get(pk=result.id).dispatched_by == "ann"


def test_nested_dispatched_by_blocks():
    """The innermost block wins, and a value that is too long or contains NUL is sanitized."""
    seen = []
    with dispatched_by("outer"):
        with dispatched_by(lambda: "x" * 500 + "\0"):
            seen.append(origin_of(add.dispatch(1, 2).job))
        with dispatched_by(""):
            seen.append(origin_of(add.dispatch(1, 2).job))
        seen.append(origin_of(add.dispatch(1, 2).job))
    assert (
        len(seen[0]) == origins.MAX_DISPATCHED_BY_LENGTH and "characters cut" in seen[0]
    )
    assert seen[1:] == [None, "outer"]
    assert origins.get_dispatch_origin() is None


def test_duplicate_dispatch_keeps_original_origin():
    """The existing job keeps its origin even if its arguments are replaced."""
    with dispatched_by("first"):
        job, _ = add.using(dedup="k").dispatch(1, 2)
    with dispatched_by("second"):
        again, outcome = add.using(dedup=Dedup("k", replace=True)).dispatch(3, 4)
    assert (outcome, again.pk) == ("replaced", job.pk)
    assert row(job)["dispatched_by"] == "first"


# --- Dispatching from a task


async def _dispatch_async():
    await add.adispatch(1, 2)


def _dispatch_on_commit():
    transaction.on_commit(lambda: add.dispatch(1, 2))


PARENT_TASKS = {
    "plain": (lambda: add.dispatch(1, 2) and None, {}),
    "async": (_dispatch_async, {}),
    "atomic": (_dispatch_on_commit, {"atomic": True}),
    "callback": (lambda: None, {"on_success": lambda ended: add.dispatch(1, 2)}),
}


@pytest.mark.parametrize("kind", PARENT_TASKS)
@pytest.mark.django_db(transaction=True)
def test_job_dispatched_by_task_records_parent_job(kind):
    function, options = PARENT_TASKS[kind]
    with temporary_task(function, name="tests.parent", **options) as parent:
        job, _ = parent.dispatch()
        assert [result.job.status for result in run_jobs()] == ["succeeded"] * 2
    child = Job.objects.exclude(pk=job.pk).get()
    assert child.dispatched_by == f"job {job.pk}"
    assert origins.parse_dispatching_job_id(child.dispatched_by) == job.pk
    assert origins.get_dispatch_origin() is None


@pytest.mark.parametrize("text", [None, "", "job", "job x", "job ²", "ann: 7"])
def test_origin_without_job_id_is_not_parsed_as_job(text):
    assert origins.parse_dispatching_job_id(text) is None


# --- Schedules


def test_origin_of_scheduled_jobs():
    """A job created on schedule has no origin. run_now() records who requested the job."""
    rule = every(hours=1, args=[1, 2], overlap="allow")
    schedule = create_schedule(rule, ago=INTERVAL + HALF_INTERVAL)
    schedules = Schedule.objects.filter(name="s")
    [(by_ann, _)] = schedules.run_now(by="ann")
    with dispatched_by("admin: bob"):
        [(by_bob, _)] = schedules.run_now(by="bob")
        [scheduled_job] = fire_schedule(schedule).jobs
    assert [row(job)["schedule"] for job in (by_ann, by_bob, scheduled_job)] == [
        "s"
    ] * 3
    origins = [origin_of(job) for job in (by_ann, by_bob, scheduled_job)]
    assert origins == ["ann", "admin: bob", None]


# --- Requests


def sync_view(request):
    return add.dispatch(1, 2).job


async def async_view(request):
    return (await add.adispatch(1, 2)).job


def test_middleware_records_request():
    request = RequestFactory().post("/invite/k7Qx/?secret=1")
    middleware = DispatchedByMiddleware(sync_view)
    assert origin_of(middleware(request)) == "POST"
    request.resolver_match = path("invite/<code>/", sync_view).resolve("invite/k7Qx/")
    assert origin_of(middleware(request)) == "POST /invite/<code>/"
    request.user = User(username="ann")
    assert origin_of(middleware(request)) == "ann: POST /invite/<code>/"
    assert origins.get_dispatch_origin() is None


def test_middleware_records_async_request():
    request = RequestFactory().get("/a/")
    middleware = DispatchedByMiddleware(async_view)
    assert iscoroutinefunction(middleware)
    assert origin_of(async_to_sync(middleware)(request)) == "GET"


def test_middleware_records_user_loaded_by_auser():
    """The origin follows auser(), which doesn't evaluate request.user, and alogout()."""

    async def view(request):
        before = await async_view(request)
        await request.auser()
        seen = [before, await async_view(request)]
        await alogout(request)
        return [*seen, await async_view(request)]

    request = RequestFactory().get("/a/")
    request.session = SessionStore()
    login(request, User.objects.create_user("ann"), settings.AUTHENTICATION_BACKENDS[0])
    AuthenticationMiddleware(lambda request: None).process_request(request)
    jobs = async_to_sync(DispatchedByMiddleware(view))(request)
    assert [job.dispatched_by for job in jobs] == ["GET", "ann: GET", "GET"]


def test_middleware_does_not_load_lazy_user():
    """The user is only recorded if it is already loaded and isn't anonymous."""
    request = SimpleNamespace(method="GET", path="/")
    request.user = SimpleLazyObject(lambda: User(username="ann"))
    assert of_request(request) == "GET"
    assert request.user.username == "ann"
    assert of_request(request) == "ann: GET"
    request.user = AnonymousUser()
    assert of_request(request) == "GET"


# --- Commands


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["./manage.py", "import_orders", "--all"], "manage.py import_orders"),
        (["/venv/bin/django-admin", "shell"], "manage.py shell"),
        (["/lib/django/__main__.py", "shell"], "manage.py shell"),
        (["manage.py", "runserver"], None),
        (["manage.py", "runjobs"], None),
        (["manage.py", "--version"], None),
        (["manage.py"], None),
        (["/venv/bin/pytest", "tests"], None),
        ([], None),
    ],
)
def test_origin_from_command_line(argv, expected):
    assert origins.get_command_origin(argv) == expected
