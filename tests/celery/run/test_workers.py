"""Celery tasks in real worker processes: crashes, shutdowns, limits and signals."""

import os
import re
import signal

import pytest
from celery import chord
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from django.test import RequestFactory

from django_leasequeue.models import Job
from django_leasequeue.views import MetricsView
from tests.celery.helpers import get_job, run_all
from tests.celery.shop import worker_tasks
from tests.celery.shop.tasks import add
from tests.celery.shop.worker_tasks import announce, wait, wait_with_acks_late
from tests.support.helpers import DEADLINE, eventually
from tests.support.workers import expire_leases

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
TOKEN = "t" * 16


@pytest.fixture
def start_worker(celery_worker):
    def start(*arguments, processes=1, **options):
        return celery_worker(
            f"--processes={processes}",
            *arguments,
            celery=worker_tasks.SETTINGS,
            **options,
        )

    return start


@pytest.fixture
def errback(announcement):
    """Return a signature that announces the word "errback"."""
    return announce.si(announcement.path, "errback")


def wait_for_pids(announcement, count):
    """Return the pid of each of the next `count` tasks that start, by its word."""
    lines = [announcement.wait().split() for _ in range(count)]
    return {word: int(pid) for pid, word in lines}


def get_error(result):
    return type(result.get(DEADLINE, propagate=False))


@pytest.mark.slow
def test_each_process_runs_one_task_at_a_time(start_worker, announcement):
    """This also checks the signals of the processes, and the task's name in the metrics."""
    words = ["a", "b", "c"]
    results = [worker_tasks.keep_state.delay(announcement.path, word) for word in words]
    worker = start_worker("--drain", processes=2)

    pids = wait_for_pids(announcement, 2).values()
    assert len(set(pids)) == Job.objects.running().count() == 2
    announcement.release(3)
    assert worker.wait() == 0

    assert [result.get() for result in results] == words
    assert sorted(
        re.findall(r"worker_process_(\w+) in (\d+)", worker.output)
    ) == sorted((name, str(pid)) for name in ("init", "shutdown") for pid in pids)
    headers = {"Accept": "text/plain;version=0.0.4", "Authorization": f"Bearer {TOKEN}"}
    view = MetricsView.as_view(token=TOKEN)
    metrics = view(RequestFactory().get("/", headers=headers)).content.decode()
    assert f'task="{worker_tasks.keep_state.name}"' in metrics


@pytest.mark.slow
def test_crash_fails_only_its_own_task(start_worker, announcement, errback):
    finished = [add.delay(1, number) for number in range(5)]
    victim = wait.apply_async((announcement.path, "victim"), link_error=errback)
    neighbour = wait.delay(announcement.path, "neighbour")
    waiting = [add.delay(1, number) for number in range(5)]
    start_worker(processes=2)

    os.kill(wait_for_pids(announcement, 2)["victim"], signal.SIGKILL)
    assert announcement.wait() == "errback"
    announcement.release()

    assert (get_error(victim), neighbour.get(DEADLINE)) == (
        WorkerLostError,
        "neighbour",
    )
    assert [result.get(DEADLINE) for result in finished + waiting] == [
        1,
        2,
        3,
        4,
        5,
    ] * 2
    assert announcement.is_silent()


@pytest.mark.slow
def test_task_with_acks_late_runs_again_after_a_crash(start_worker, announcement):
    result = wait_with_acks_late.delay(announcement.path, "task")
    start_worker()

    os.kill(wait_for_pids(announcement, 1)["task"], signal.SIGKILL)
    announcement.wait()
    announcement.release()
    assert (result.get(DEADLINE), get_job(result).recoveries) == ("task", 1)


@pytest.mark.parametrize(
    "ending", ["shutdown timeout", pytest.param("kill", marks=pytest.mark.slow)]
)
def test_only_a_task_with_acks_late_runs_again_after_its_worker(
    start_worker, announcement, errback, ending
):
    once = wait.apply_async((announcement.path, "once"), link_error=errback)
    again = wait_with_acks_late.delay(announcement.path, "again")
    first = start_worker(processes=2, settings={"SHUTDOWN_TIMEOUT": 0.1})
    wait_for_pids(announcement, 2)
    if ending == "kill":
        first.kill()
        expire_leases(Job.objects.all())
    else:
        first.send(signal.SIGTERM)
        first.wait()
        assert not Job.objects.running().exists()

    announcement.release(2)
    run_all()
    words = {announcement.wait().split()[-1] for _ in range(2)}

    assert words == {"again", "errback"}
    assert (get_error(once), again.get(DEADLINE)) == (WorkerLostError, "again")
    assert announcement.is_silent()


def test_terminating_a_job_revokes_its_task_and_fails_a_slow_neighbour(
    start_worker, announcement
):
    runaway, neighbour = (wait.delay(announcement.path, word) for word in "ab")
    start_worker("--threads=2", settings={"SHUTDOWN_TIMEOUT": 0.1, "ASYNC_TASKS": 2})
    assert len(set(wait_for_pids(announcement, 2).values())) == 1

    get_job(runaway).cancel(terminate=True)

    assert get_error(neighbour) is WorkerLostError
    assert runaway.state == "REVOKED"


@pytest.mark.parametrize("backend", ["file://{}", "leasequeue://"])
def test_terminating_a_job_reports_its_task_and_fails_its_chord(
    celery_worker, configure, announcement, tmp_path, backend
):
    configure(result_backend=(url := backend.format(tmp_path)))
    body = chord([add.s(1, 2), wait.s(announcement.path, "a")], add.si(1, 2)).delay()
    runaway = body.parent.results[1]
    worker = celery_worker(
        "--processes=1",
        "--drain",
        celery=worker_tasks.SETTINGS | {"CELERY_RESULT_BACKEND": url},
        env={"PRINT_ENDS_OF_TASKS": "1"},
    )
    announcement.wait()

    (job := get_job(runaway)).cancel(terminate=True)

    assert worker.wait() == 0
    assert runaway.state == "REVOKED"
    assert worker.output.count("task_revoked with terminated=True") == 1
    assert f"job_settled for {job.pk}." not in worker.output
    run_all()
    assert body.state == "FAILURE"


@pytest.mark.parametrize("backend", ["file://{}", "leasequeue://"])
def test_task_that_is_terminated_in_a_query_is_revoked_and_not_retried(
    celery_worker, configure, announcement, tmp_path, backend
):
    configure(result_backend=(url := backend.format(tmp_path)))
    runaway = worker_tasks.query_for_ever.delay(announcement.path)
    neighbour = wait.delay(announcement.path, "done")
    worker = celery_worker(
        "--processes=1",
        "--threads=2",
        "--drain",
        settings={"SHUTDOWN_TIMEOUT": 3600, "ASYNC_TASKS": 2},
        celery=worker_tasks.SETTINGS | {"CELERY_RESULT_BACKEND": url},
        env={"PRINT_ENDS_OF_TASKS": "1"},
    )
    announcement.wait(), announcement.wait()

    get_job(runaway).cancel(terminate=True)

    assert announcement.wait() == "stopped"
    announcement.release()
    assert worker.wait() == 0
    assert (runaway.state, neighbour.state) == ("REVOKED", "SUCCESS")
    assert worker.output.count("task_revoked with terminated=True") == 1
    assert announcement.is_silent()


@pytest.mark.slow
def test_shutdown_waits_for_a_running_task(start_worker, announcement):
    running = wait.delay(announcement.path, "done")
    worker = start_worker()
    announcement.wait()
    worker.send(signal.SIGTERM)
    worker.wait_for("is stopping")
    announcement.release()

    assert (worker.wait(), running.get(DEADLINE)) == (0, "done")


def test_soft_limit_and_terminate_end_a_blocking_call(start_worker, announcement):
    limited = worker_tasks.sleep_beyond_soft_limit.delay()
    revoked = wait_with_acks_late.delay(announcement.path, "revoked")
    start_worker()
    assert limited.get(DEADLINE) == "cleaned up"

    announcement.wait()
    revoked.revoke(terminate=True)
    eventually(revoked.ready)
    assert (revoked.state, get_job(revoked).status) == ("REVOKED", "cancelled")


@pytest.mark.slow
def test_slow_cleanup_does_not_let_a_task_catch_its_hard_limit(
    start_worker, announcement, errback
):
    result = worker_tasks.catch_errors_of_slow_cleanup.apply_async(
        (announcement.path,), link=add.si(1, 2), link_error=errback
    )
    start_worker()

    assert (announcement.wait(), get_error(result)) == ("errback", TimeLimitExceeded)
    assert not Job.objects.filter(task=add.name).exists()


@pytest.mark.slow
def test_task_that_cannot_be_interrupted_is_killed_at_its_hard_limit(
    start_worker, announcement, errback
):
    result = worker_tasks.refuse_to_stop.apply_async(
        (announcement.path,), link_error=errback
    )
    worker = start_worker(env={"LEASEQUEUE_TEST_GRACE": "1"})
    pid = int(announcement.wait())

    assert (announcement.wait(), get_error(result)) == ("errback", TimeLimitExceeded)
    assert pid not in worker.children()
    assert add.delay(1, 2).get(DEADLINE) == 3
    assert announcement.is_silent()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [[], ["--in-process"]], ids=["child", "in-process"]
)
def test_states_of_a_running_task_reach_other_processes(
    start_worker, announcement, arguments
):
    result = worker_tasks.report_progress.delay(announcement.path)
    start_worker(*arguments)

    for state in ("STARTED", "PROGRESS"):
        announcement.wait()
        eventually(lambda state=state: result.state == state)
        announcement.release()
    assert result.get(DEADLINE) is None


@pytest.mark.slow
def test_sigterm_to_every_process_releases_only_with_acks_late(
    start_worker, announcement, errback
):
    early, late = (
        task.apply_async([announcement.path], link_error=errback)
        for task in (worker_tasks.run_program, worker_tasks.run_program_with_acks_late)
    )
    worker = start_worker(processes=2)
    assert announcement.wait() == announcement.wait() == "started"
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait() == 0
    assert (early.state, get_job(early).status) == ("FAILURE", "failed")
    assert (late.state, get_job(late).redelivered) == ("PENDING", True)
    assert announcement.wait().endswith("errback")
    assert announcement.is_silent()
