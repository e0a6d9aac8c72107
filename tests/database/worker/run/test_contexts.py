"""Tests that context state set by a run, such as the language, ends with the run."""

import threading
from contextvars import ContextVar, copy_context
from unittest.mock import Mock

import pytest
from asgiref.local import Local
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import caches
from django.urls import get_urlconf, set_urlconf
from django.utils import timezone, translation

from django_leasequeue import every
from django_leasequeue.signals import before_schedule, job_started
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.chores.scheduler import Scheduler
from tests.support.executor import ExecutorHarness
from tests.support.job_rows import temporary_task
from tests.support.scheduling import MANY_INTERVALS, create_schedule

pytestmark = pytest.mark.django_db(transaction=True)

CUSTOM_VAR = ContextVar("own", default=None)


def read_context():
    return (
        translation.get_language(),
        timezone.get_current_timezone_name(),
        get_urlconf(),
        CUSTOM_VAR.get(),
    )


DEFAULT_CONTEXT = read_context()


def read_and_modify_context():
    state = read_context()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("elsewhere")
    CUSTOM_VAR.set("set")
    return state


@pytest.fixture
def connect_receiver():
    """Return a function that connects a signal receiver for the duration of the test."""
    connected = []

    def connect(signal, receiver):
        signal.connect(receiver, weak=False)
        connected.append((signal, receiver))

    yield connect
    for signal, receiver in connected:
        signal.disconnect(receiver)


def test_each_run_and_callback_has_its_own_context(connect_receiver):
    """Sync, atomic and async tasks are isolated. Receivers share the run's context."""
    seen, calls = [], []

    def plain():
        seen.append(CUSTOM_VAR.get())
        CUSTOM_VAR.set("by the task")

    async def soon():
        plain()

    def receiver(**kwargs):
        seen.append(read_and_modify_context())

    connect_receiver(job_started, receiver)
    callbacks = {"on_success": lambda ended: calls.append(read_and_modify_context())}
    working = ExecutorHarness()
    with (
        temporary_task(plain, name="plain", **callbacks) as one,
        temporary_task(plain, name="atomic", atomic=True, **callbacks) as two,
        temporary_task(soon, name="soon", **callbacks) as three,
    ):
        for task in (one, two, three) * 2:
            job = task.dispatch().job
            working.start_all()
            assert working.wait_for_outcome(job) == "succeeded"
        working.executor.close(60, 0)
    assert seen == [DEFAULT_CONTEXT, "set"] * 6
    assert calls == [DEFAULT_CONTEXT] * 6


def test_runs_in_one_thread_share_cache_clients():
    """A cache client has its own connections, which shouldn't be reopened for every run."""
    seen = []

    def count():
        client = caches["default"]
        client.runs = getattr(client, "runs", 0) + 1
        seen.append(client.runs)

    working = ExecutorHarness()
    with temporary_task(count) as task:
        for _ in range(2):
            task.dispatch()
            working.wait_for_outcome(working.start_all()[0])
        working.executor.close(60, 0)
    assert seen == [1, 2]
    assert not hasattr(caches["default"], "runs")


def test_before_schedule_receivers_get_fresh_context(connect_receiver):
    seen = []
    connect_receiver(
        before_schedule, lambda **kwargs: seen.append(read_and_modify_context())
    )
    for name in ("one", "two"):
        create_schedule(every(hours=1, args=[1, 2]), ago=MANY_INTERVALS, name=name)
    Scheduler("default").run_once()
    assert seen == [DEFAULT_CONTEXT] * 2


def test_run_jobs_isolates_context_from_test():
    """Jobs see the default language, as in a worker, and the test keeps its own."""
    seen = []
    with (
        temporary_task(
            lambda: seen.append(read_and_modify_context()), name="a"
        ) as task,
        translation.override("fr"),
        timezone.override("Asia/Tokyo"),
    ):
        CUSTOM_VAR.set("by the test")
        task.dispatch(), task.dispatch()
        before = read_context()
        run_jobs()
        assert read_context() == before
    assert seen == [DEFAULT_CONTEXT] * 2
    CUSTOM_VAR.set(None)


class Tenant:
    current = Local()


@pytest.mark.parametrize("immediate", [False, "eager"])
@pytest.mark.parametrize("is_async", [False, True])
def test_jobs_get_the_variables_of_libraries_but_not_of_the_project(
    immediate, is_async, settings
):
    settings.LEASEQUEUE = {
        **getattr(settings, "LEASEQUEUE", {}),
        "IMMEDIATE": immediate,
    }
    library_variable, seen = ContextVar("library"), []

    def work():
        tenant = getattr(Tenant.current, "name", None)
        seen.append(
            (read_context(), tenant, library_variable.get(), threading.get_ident())
        )

    async def work_async():
        await sync_to_async(work)()

    async def dispatch_and_run():
        read_and_modify_context()
        Tenant.current.name = "teashop"
        library_variable.set("a mock")
        await task.adispatch()
        await sync_to_async(run_jobs)()
        assert Tenant.current.name == "teashop"

    with temporary_task(work_async if is_async else work) as task:
        copy_context().run(async_to_sync(dispatch_and_run))
    assert seen == [(DEFAULT_CONTEXT, None, "a mock", threading.get_ident())]


class FakeGateway:
    pass


@pytest.mark.parametrize("double", [Mock(), FakeGateway(), FakeGateway, lambda: None])
def test_jobs_get_the_double_in_a_variable_of_the_project(double):
    context = copy_context()
    context.run(CUSTOM_VAR.set, double)
    with temporary_task(lambda: CUSTOM_VAR.get() is double, name="pay") as task:
        task.dispatch()
        assert context.run(run_jobs)[0].job.result is True
