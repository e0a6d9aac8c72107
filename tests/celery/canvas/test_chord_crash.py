"""A real worker is killed, or replaces its children, in the middle of a chord."""

import pytest
from celery import chord
from celery.exceptions import ChordError

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from tests.celery.shop import worker_tasks
from tests.celery.shop.tasks import echo
from tests.celery.shop.worker_tasks import announce, wait, wait_with_acks_late
from tests.support.helpers import DEADLINE, eventually
from tests.support.workers import expire_leases

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def crash_during(celery_worker, announcement):
    """Return a function that sends a chord, and kills the worker in its second task."""

    def crash_during(task):
        header = [
            echo.s("before"),
            task.s(announcement.path, "during"),
            echo.s("after"),
        ]
        body = echo.s().on_error(announce.si(announcement.path, "errback"))
        result = chord(header, body).delay()
        worker = celery_worker("--processes=1", celery=worker_tasks.SETTINGS)
        announcement.wait()
        worker.kill()
        states = [member.state for member in result.parent.results]
        assert states == ["SUCCESS", "PENDING", "PENDING"]

        expire_leases(Job.objects.all())
        announcement.release()
        celery_worker("--processes=1", celery=worker_tasks.SETTINGS)
        result.get(DEADLINE, propagate=False)
        eventually(lambda: not Job.objects.filter(finished_at=None).exists())
        return result

    return crash_during


@pytest.mark.server
def test_chord_with_acks_late_finishes_once(crash_during, announcement):
    result = crash_during(wait_with_acks_late)

    assert result.get() == ["before", "during", "after"]
    assert list(Job.objects.filter(task=echo.name).values_list("claims")) == [(1,)] * 3
    assert announcement.wait().endswith("during")
    assert announcement.is_silent()


@pytest.mark.server
@pytest.mark.slow
def test_chord_without_acks_late_fails_and_calls_its_errback(
    crash_during, announcement
):
    result = crash_during(wait)

    assert isinstance(result.result, ChordError)
    assert "WorkerLostError" in str(result.result)
    assert Job.objects.filter(task=echo.name).count() == 2
    assert announcement.wait() == "errback"
    assert announcement.is_silent()


@pytest.mark.parametrize("threads", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_polls_of_a_chord_do_not_count_against_max_jobs(celery_worker, threads):
    header = [echo.s("header").set(countdown=3600)]
    result = chord(header, echo.s()).apply_async(interval=0.05)
    unlock = Job.objects.filter(task="celery.chord_unlock")
    arguments = "--processes=1", "--max-jobs=1", f"--threads={threads}"
    worker = celery_worker(*arguments, celery=worker_tasks.SETTINGS)
    eventually(lambda: unlock.get().claims > 3)
    assert worker.output.count("worker_process_init") == 1

    Job.objects.filter(task=echo.name).update(run_at=DatabaseNow())
    assert result.get(DEADLINE) == ["header"]
    eventually(lambda: not Job.objects.filter(finished_at=None).exists())
    # The header, the poll that sends the body, and the body each use up a child.
    eventually(lambda: worker.output.count("it has run 1 jobs") == 3)
