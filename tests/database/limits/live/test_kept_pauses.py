"""Tests for the pauses that an atomic task or step sets before its rollback."""

import pytest

from django_leasequeue import Retry, Snooze
from django_leasequeue.models import Job, LimitKey, Queue
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task
from tests.support.live_limits import HOUR
from tests.tasks import add

pytestmark = pytest.mark.server


@pytest.fixture(params=["task", "step"])
def run(request):
    """Return a function that runs a body in an atomic task or step."""

    def run(body):
        def call(context):
            return body() if is_atomic else context.atomic_step("call", body)

        is_atomic = request.param == "task"
        options = {"takes_context": True, "max_attempts": 3, "timeout": 20}
        with temporary_task(call, atomic=is_atomic, **options) as task:
            task.dispatch()
            run_jobs(raises=False)

    return run


def pause_all():
    LimitKey.objects.pause("key", until=HOUR, reason="429")
    LimitKey.objects.pause("key", until=60)
    LimitKey.objects.pause(add)
    Queue.objects.pause("mail", until=HOUR)


def get_paused():
    rows = [*LimitKey.objects.paused(), *Queue.objects.paused()]
    return {str(row): (row.resumes_at, row.reason) for row in rows}


@pytest.mark.parametrize(
    "error", [Snooze(HOUR), Retry(HOUR), BaseExceptionGroup("", [Snooze(HOUR)])]
)
def test_only_pauses_outlast_snooze_and_retry(run, error, clock):
    inside = {}

    def body():
        pause_all()
        LimitKey.objects.override("key", 1, per=0)
        add.dispatch(1, 2)
        inside.update(get_paused())
        clock.move(10)
        raise error

    run(body)
    assert len(inside) == 3
    assert get_paused() == inside
    assert not LimitKey.objects.overridden().exists()
    assert Job.objects.get().status == "pending"


def test_other_error_undoes_the_pauses(run):
    def body():
        pause_all()
        raise LookupError

    run(body)
    assert get_paused() == {}


def test_pause_that_the_task_has_ended_is_not_repeated(run):
    def body():
        pause_all()
        LimitKey.objects.resume("key")
        LimitKey.objects.resume(f"task:{add.name}")
        Queue.objects.resume("mail")
        raise Snooze(HOUR)

    run(body)
    assert get_paused() == {}
