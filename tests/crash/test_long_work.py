"""Real workers that are stopped or killed in loops, sleeps and waits for a signal."""

import os
import signal

import pytest
from django.db import connection

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Step
from django_leasequeue.worker.supervisor.child_process import can_measure_memory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.long_work import copied_rows, create_rows
from tests.support.tasks import long_tasks as tasks


@pytest.fixture
def worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return lambda *arguments: worker_process(
        "--threads=1", *arguments, settings=tasks.SETTINGS
    )


def both_forms(name):
    return pytest.mark.parametrize(
        "task", [name, pytest.param(f"a{name}", marks=pytest.mark.slow)]
    )


def expect(announcement, word):
    """Assert that the next announcement is `word`, and return the pid of its process."""
    pid, received = announcement.wait().split()
    assert received == word
    return int(pid)


@both_forms("copy_rows")
def test_kill_repeats_at_most_one_batch(worker, announcement, task):
    create_rows("abcde")
    job = getattr(tasks, task).dispatch(announcement.path).job
    worker()
    announcement.release(3)
    pids = [expect(announcement, name) for name in "abcd"]
    os.kill(pids[-1], signal.SIGKILL)
    announcement.wait()
    announcement.release(10)
    job.wait(DEADLINE)
    # If "c" took a second, its position was stored before the end of the batch.
    assert copied_rows() in ("abcdcde", "abcdde")
    assert (job.attempts, job.recoveries, job.progress["done"]) == (1, 0, 5)


def let_pass(announcement, *words):
    for word in words:
        expect(announcement, word)
        announcement.release()


def kill_and_retry(job, announcement, word):
    """Kill the run at `word`, which fails its job, and retry the job by hand."""
    os.kill(expect(announcement, word), signal.SIGKILL)
    eventually(lambda: row(job)["status"] == "failed")
    job.retry()


@pytest.mark.server
@both_forms("bill")
def test_deploy_and_retry_after_a_kill_repeat_no_finished_work(
    worker, announcement, task
):
    job = getattr(tasks, task).dispatch(announcement.path).job
    old = worker()
    let_pass(announcement, "charge:1")
    kill_and_retry(job, announcement, "charge:20")
    let_pass(announcement, "charge:20", "charge:300", "mail:a")
    # A stop between two items is no interruption, so max_recoveries=0 doesn't fail the job.
    old.send(signal.SIGTERM)
    assert old.wait() == 0
    job.refresh_from_db()
    assert (job.status, job.attempts, job.progress["done"]) == ("pending", 0, 1)
    worker()
    let_pass(announcement, "mail:b")
    # The step of "c" has stored that "b" is finished.
    kill_and_retry(job, announcement, "mail:c")
    let_pass(announcement, "mail:c")
    total, first_key, last_key = job.wait(DEADLINE)
    assert (total, last_key) == (321, first_key)
    assert announcement.is_silent()


@pytest.mark.slow
@pytest.mark.server
def test_total_survives_a_kill_and_an_interrupting_deploy(worker, announcement):
    job = tasks.add_up.dispatch(announcement.path).job
    old = worker("--shutdown-timeout=0")
    let_pass(announcement, "charge:1")
    os.kill(expect(announcement, "charge:20"), signal.SIGKILL)
    let_pass(announcement, "charge:20")
    expect(announcement, "charge:300")
    old.send(signal.SIGTERM)
    old.wait()
    worker()
    let_pass(announcement, "charge:300")
    assert (job.wait(DEADLINE), job.attempts) == (321, 1)
    assert announcement.is_silent()


@both_forms("announce_suspensions")
def test_signal_and_sleep_survive_a_kill(worker, announcement, task):
    job = getattr(tasks, task).dispatch(announcement.path).job
    worker()
    # The run has found no signal, and the job is about to go to sleep.
    expect(announcement, "None")
    assert job.signal("approval", "yes")
    announcement.release()
    pid = expect(announcement, "yes")
    sleeps = Step.objects.filter(kind="sleep")
    wake_at = sleeps.get().wake_at
    os.kill(pid, signal.SIGKILL)
    expect(announcement, "yes")
    announcement.release(2)
    eventually(lambda: row(job)["run_at"] == wake_at)
    sleeps.update(wake_at=DatabaseNow())
    eventually(lambda: Job.objects.all().run_now().made_due)
    job.wait(DEADLINE)
    assert (job.attempts, job.claims) == (1, 4)


@pytest.mark.slow
def test_no_signal_is_lost_among_many(worker):
    worker(), worker()
    jobs = []
    for number in range(200):
        jobs.append((tasks.wait, tasks.await_)[number % 2].dispatch().job)
        tasks.approve.dispatch(jobs[-1].pk)
    assert {job.wait(DEADLINE) for job in jobs} == {"from a task"}


@pytest.mark.slow
@pytest.mark.skipif(not can_measure_memory(), reason="Needs /proc")
def test_memory_stays_flat_over_a_million_rows(worker):
    create_rows(["x" * 50])
    with connection.cursor() as cursor:
        for _ in range(20):
            cursor.execute(
                "INSERT INTO tests_effect (name, pid) SELECT name, pid FROM tests_effect"
            )
    job = tasks.measure_memory.dispatch().job
    worker()
    memory = job.wait(10 * DEADLINE)
    assert job.progress["done"] == 2**20
    assert memory[-1] < 1.1 * memory[1]
