"""What a run sets in its context, such as a language, is gone with it."""

from contextvars import ContextVar

import pytest
from django.core.cache import caches
from django.urls import get_urlconf, set_urlconf
from django.utils import timezone, translation

from django_leasequeue import every
from django_leasequeue.schedules.scheduler import Scheduler
from django_leasequeue.signals import before_schedule, job_started
from django_leasequeue.testing import run_jobs
from tests.support.executor import Working
from tests.support.job_rows import temporary_task
from tests.support.scheduling import LONG, a_schedule

pytestmark = pytest.mark.django_db(transaction=True)

OWN = ContextVar("own", default=None)


def look():
    return (
        translation.get_language(),
        timezone.get_current_timezone_name(),
        get_urlconf(),
        OWN.get(),
    )


FRESH = look()


def look_and_set():
    found = look()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("elsewhere")
    OWN.set("set")
    return found


@pytest.fixture
def hear():
    """Have functions called by signals while the test lasts."""
    heard = []

    def connect(signal, receiver):
        signal.connect(receiver, weak=False)
        heard.append((signal, receiver))

    yield connect
    for signal, receiver in heard:
        signal.disconnect(receiver)


def test_each_run_and_each_callback_has_a_context_of_its_own(hear):
    """Of plain, atomic and `async def` tasks, all in one thread; a receiver is of the run."""
    seen, calls = [], []

    def plain():
        seen.append(OWN.get())
        OWN.set("by the task")

    async def soon():
        plain()

    def receiver(**kwargs):
        seen.append(look_and_set())

    hear(job_started, receiver)
    told = {"on_success": lambda ended: calls.append(look_and_set())}
    working = Working()
    with (
        temporary_task(plain, name="plain", **told) as one,
        temporary_task(plain, name="atomic", atomic=True, **told) as two,
        temporary_task(soon, name="soon", **told) as three,
    ):
        for task in (one, two, three) * 2:
            job = task.dispatch().job
            working.start_all()
            assert working.word(job) == "succeeded"
        working.executor.close(60, 0)
    assert seen == [FRESH, "set"] * 6
    assert calls == [FRESH] * 6


def test_runs_of_a_thread_share_the_clients_of_caches():
    """Each has connections of its own, which not every run is to open anew."""
    seen = []

    def count():
        client = caches["default"]
        client.runs = getattr(client, "runs", 0) + 1
        seen.append(client.runs)

    working = Working()
    with temporary_task(count) as task:
        for _ in range(2):
            task.dispatch()
            working.word(working.start_all()[0])
        working.executor.close(60, 0)
    assert seen == [1, 2]
    assert not hasattr(caches["default"], "runs")


def test_receivers_of_before_schedule(hear):
    seen = []
    hear(before_schedule, lambda **kwargs: seen.append(look_and_set()))
    for name in ("one", "two"):
        a_schedule(every(hours=1, args=[1, 2]), ago=LONG, name=name)
    Scheduler("default").turn()
    assert seen == [FRESH] * 2


def test_jobs_that_a_test_runs():
    """They find the language of the settings, as in a worker, and leave the test its own."""
    seen = []
    with (
        temporary_task(lambda: seen.append(look_and_set()), name="a") as task,
        translation.override("fr"),
        timezone.override("Asia/Tokyo"),
    ):
        OWN.set("by the test")
        task.dispatch(), task.dispatch()
        before = look()
        run_jobs()
        assert look() == before
    assert seen == [(*FRESH[:3], "by the test")] * 2
    OWN.set(None)
