"""With PREFETCH off and one thread, a crash affects no job but the one that is running."""

import pytest

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks

ONE_JOB_AT_A_TIME = {"THREADS": 1, "ASYNC_TASKS": 1, "PREFETCH": False}
# With --prefetch, the tests show that their crash does affect other jobs.
with_and_without_prefetch = pytest.mark.parametrize(
    "arguments", [[], pytest.param(["--prefetch"], marks=pytest.mark.slow)], ids=str
)


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def build_settings(module):
    modules = [*SETTINGS["TASK_MODULES"], f"tests.support.tasks.{module}"]
    return {**ONE_JOB_AT_A_TIME, "TASK_MODULES": modules}


@with_and_without_prefetch
def test_crash_does_not_lose_previous_outcome(worker_process, arguments):
    previous = tasks.add.dispatch(1, 2).job
    crashing = worker_tasks.exit_without_cleanup.dispatch(7).job
    process = worker_process(
        "--drain", *arguments, settings=build_settings("slow_outcomes")
    )
    assert process.wait() == 1
    assert Job.objects.filter(status=Status.FAILED).get() == crashing
    previous.refresh_from_db()
    assert (previous.result, previous.claims) == (3, 2 if arguments else 1)


@with_and_without_prefetch
def test_killed_worker_holds_only_running_job(worker_process, announcement, arguments):
    quick = [tasks.add.spec(1, number) for number in range(5)]
    waiting = tasks.announce_then_wait.spec(announcement.path)
    running = Job.objects.dispatch_many([*quick, waiting, *quick])[5].job
    process = worker_process(*arguments, settings=build_settings("claim_far_ahead"))
    announcement.wait()
    process.kill()
    lost = set(Job.objects.running())
    assert lost > {running} if arguments else lost == {running}
