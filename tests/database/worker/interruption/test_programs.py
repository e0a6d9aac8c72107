"""Tests for ending the programs of interrupted runs, and for reaping orphans."""

import ctypes
import os
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from django_leasequeue import run_job
from django_leasequeue.models import Job, Queue
from django_leasequeue.worker.interruption.programs import reap_orphans
from django_leasequeue.worker.patches.program_marks import get_child_mark, set_mark
from tests.support.helpers import eventually, worker_environment
from tests.support.tasks import program_tasks as tasks
from tests.support.tasks.program_tasks import read_pid

pytestmark = pytest.mark.django_db(transaction=True)

PR_SET_CHILD_SUBREAPER = 36


def get_running(directory, *names):
    """Return the names of the programs that are still running."""
    running = []
    for name in names:
        with suppress(OSError):
            if (
                ") Z "
                not in Path(f"/proc/{read_pid(directory, name)}/stat").read_text()
            ):
                running.append(name)
    return running


def wait_for_status(job, status):
    return eventually(Job.objects.filter(pk=job.pk, status=status).first)


@pytest.fixture(autouse=True)
def task_modules(settings):
    settings.LEASEQUEUE = tasks.SETTINGS


@pytest.fixture
def directory(tmp_path):
    yield str(tmp_path)
    # These programs are outside the process group of any worker.
    for name in ("orphan", "caught", "raised"):
        if (tmp_path / name).exists() and get_running(tmp_path, name):
            os.kill(read_pid(tmp_path, name), signal.SIGKILL)


@pytest.mark.parametrize(
    "cause",
    [
        "crash",
        "in process",
        pytest.param("shutdown", marks=pytest.mark.slow),
        pytest.param("no supervisor", marks=pytest.mark.slow),
    ],
)
def test_programs_end_before_the_job_is_released(worker_process, directory, cause):
    job, _ = tasks.start_every_kind.dispatch(directory)
    flags = ["--in-process"] if cause == "in process" else []
    worker = worker_process("--shutdown-timeout=0", *flags, settings=tasks.SETTINGS)
    kinds = [*tasks.KINDS, "last"]
    assert get_running(directory, *kinds) == kinds
    # This job uses a thread that the first job has started.
    wait_for_status(tasks.leave_running.dispatch(directory)[0], "succeeded")
    # Outcomes are reported in order, so the supervisor then knows that the job has ended.
    wait_for_status(tasks.read_environment.dispatch()[0], "succeeded")
    Queue.objects.pause(job.queue)
    if cause == "crash":
        os.kill(worker.children()[0], signal.SIGKILL)
    else:
        worker.send(signal.SIGKILL if cause == "no supervisor" else signal.SIGTERM)
    assert wait_for_status(job, "pending").attempts == 0
    assert get_running(directory, *kinds, "left") == ["left"]
    assert Path(directory, "terminated").exists()
    assert not Path(directory, "too_late").exists()


@pytest.mark.parametrize("cause", ["crash", "shutdown"])
def test_programs_without_the_mark_of_a_run_end_with_their_child(
    worker_process, directory, cause
):
    job, _ = tasks.spawn_unmarked.dispatch(directory, "orphan", wait=True)
    worker = worker_process("--shutdown-timeout=0", settings=tasks.SETTINGS)
    assert get_running(directory, "orphan")
    Queue.objects.pause(job.queue)
    [child] = worker.children()
    with subprocess.Popen("cat", stdin=subprocess.PIPE) as bystander:
        # The system's limit on file locks may happen to equal the child's pid.
        set_mark(bystander.pid, child)
        if cause == "crash":
            os.kill(child, signal.SIGKILL)
        else:
            worker.send(signal.SIGTERM)
        wait_for_status(job, "pending")
        assert not get_running(directory, "orphan")
    assert bystander.returncode == 0


def test_child_without_unfinished_runs_leaves_its_programs(worker_process, directory):
    tasks.spawn_unmarked.dispatch(directory, "orphan", wait=False)
    assert worker_process("--drain", settings=tasks.SETTINGS).wait() == 0
    assert get_running(directory, "orphan")


def release_running_jobs(worker_process, directory, *endings):
    """Return a worker whose runs have each started a program, and then lost their lease."""
    for ending in endings:
        job, _ = tasks.outlive_lease.dispatch(directory, ending)
    settings = {**tasks.SETTINGS, "LEASE": 9, "SAFETY_BUFFER": 1}
    worker = worker_process("--shutdown-timeout=0", "--threads=2", settings=settings)
    assert get_running(directory, *endings) == list(endings)
    Queue.objects.pause(job.queue)
    assert Job.objects.all().force_release().released
    for ending in endings:
        read_pid(directory, f"{ending}_lost")
    return worker


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["shutdown", "crash"])
def test_programs_of_a_lost_run_end_with_its_child(worker_process, directory, cause):
    worker = release_running_jobs(worker_process, directory, "returns", "hangs")
    # Outcomes are reported in order, so the supervisor then knows of the return.
    eventually(lambda: "its outcome is discarded" in worker.output)
    wait_for_status(tasks.read_environment.using(queue="b").dispatch()[0], "succeeded")
    if cause == "crash":
        os.kill(worker.children()[0], signal.SIGKILL)
    else:
        worker.send(signal.SIGTERM)
    eventually(lambda: not get_running(directory, "hangs"))
    assert get_running(directory, "returns")
    worker.kill()


@pytest.mark.slow
def test_programs_of_a_lost_run_end_when_it_raises(worker_process, directory):
    worker = release_running_jobs(worker_process, directory, "aborts")
    eventually(lambda: not get_running(directory, "aborts"))
    eventually(lambda: "left programs running" in worker.output)
    worker.kill()


@pytest.mark.slow
def test_lost_async_run_ends_only_its_own_programs(worker_process, directory):
    job, _ = tasks.outlive_lease_async.dispatch(directory, "lost")
    tasks.outlive_lease_async.dispatch(directory, "healthy")
    settings = {**tasks.SETTINGS, "LEASE": 9, "SAFETY_BUFFER": 1}
    worker = worker_process("--threads=2", settings=settings)
    assert len(get_running(directory, "lost", "healthy")) == 2
    Queue.objects.pause(job.queue)
    assert Job.objects.filter(pk=job.pk).force_release().released
    eventually(lambda: not get_running(directory, "lost"))
    wait_for_status(tasks.read_environment.using(queue="b").dispatch()[0], "succeeded")
    assert get_running(directory, "healthy")
    worker.kill()


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--in-process"]])
def test_shared_program_works_after_a_lost_run(worker_process, directory, options):
    job, _ = tasks.use_shared_program.dispatch(directory, "lost")
    settings = {**tasks.SETTINGS, "LEASE": 9, "SAFETY_BUFFER": 1}
    worker = worker_process("--threads=1", *options, settings=settings)
    read_pid(directory, "lost")
    Queue.objects.pause(job.queue)
    assert Job.objects.all().force_release().released
    later, _ = tasks.use_shared_program.using(queue="b").dispatch(directory, "later")
    ended = Job.objects.filter(pk=later.pk, status__in=["succeeded", "failed"])
    assert not eventually(ended.first).errors
    worker.kill()


def test_timeout_ends_only_the_programs_of_its_run(worker_process, directory):
    tasks.wait_for_program.dispatch(directory, "neighbour")
    blocked = tasks.wait_for_program.using(timeout=tasks.TIMEOUT_SECONDS)
    dispatched = [
        blocked.dispatch(directory, "blocked"),
        tasks.clean_up_with_program.dispatch(directory),
        tasks.start_program_in_cleanup.dispatch(directory),
        tasks.await_program.dispatch(directory),
    ]
    worker = worker_process(
        "--threads=8", settings=tasks.SETTINGS, env={"SHARE_PROCESSES": "1"}
    )
    for job, _ in dispatched:
        [error] = wait_for_status(job, "failed").errors
        assert error["exception_class"].endswith("JobTimeout")
    spared = ["neighbour", "shared"]
    assert get_running(directory, "blocked", "cleanup", "async", *spared) == spared
    assert Path(directory, "cleanup_status").read_text() == "0"
    assert "was killed" not in worker.output
    worker.kill()


@pytest.mark.slow
def test_job_is_released_if_its_pool_ends_with_another_run(worker_process, directory):
    unrelated, _ = tasks.fail_beside_shared_pool.dispatch(directory)
    tasks.create_shared_pool.dispatch(directory)
    job, _ = tasks.use_shared_pool.dispatch(directory)
    worker = worker_process("--threads=3", settings=tasks.SETTINGS)
    job = eventually(Job.objects.filter(pk=job.pk, finished_at__isnull=False).first)
    assert (job.status, job.claims) == ("succeeded", 2)
    Path(directory, "may_fail").write_text("1")
    assert wait_for_status(unrelated, "failed").claims == 1
    worker.kill()


@pytest.mark.slow
def test_timeout_counts_if_the_child_is_killed_before_storing_it(worker_process):
    job, _ = tasks.time_out_without_storing.dispatch()
    stuck, _ = tasks.hold_the_gil.dispatch()
    worker = worker_process("--threads=2", settings=tasks.SETTINGS)
    wait_for_status(stuck, "failed")
    ended = Job.objects.filter(pk=job.pk).exclude(status="running", claims=1)
    assert eventually(ended.first).status == "failed"
    worker.kill()


def test_fork_does_not_keep_the_pipes_of_another_job_open(worker_process):
    job, _ = tasks.pipe_through_program.dispatch()
    tasks.fork_during_popen.dispatch()
    worker = worker_process("--in-process", "--threads=2", settings=tasks.SETTINGS)
    assert wait_for_status(job, "succeeded").result == "text"
    worker.kill()


def test_interrupt_ends_programs_unless_the_task_succeeds(directory):
    for name in ("caught", "raised"):
        run_job(tasks.interrupt_itself.dispatch(directory, name)[0].pk)
    assert get_running(directory, "caught", "raised") == ["caught"]


def test_programs_keep_their_environment_and_exit_status():
    run_job(tasks.read_environment.dispatch()[0].pk)
    assert Job.objects.get().result == ["a=b", "A=1\n", 3]


@pytest.mark.parametrize("is_worker_child", [False, True])
def test_reaping_leaves_exit_status_to_popen(is_worker_child):
    with subprocess.Popen(
        "read line; exit 3", shell=True, stdin=subprocess.PIPE
    ) as own:
        if is_worker_child:
            set_mark(own.pid, get_child_mark(own.pid))
        own.stdin.close()
        os.waitid(os.P_PID, own.pid, os.WEXITED | os.WNOWAIT)
        reap_orphans()
    assert own.returncode == 3


@pytest.mark.slow
def test_supervisor_reaps_adopted_orphans(directory):
    job, _ = tasks.leave_running.dispatch(directory)
    with subprocess.Popen(
        [sys.executable, "-m", "django", "runjobs"],
        env=worker_environment(tasks.SETTINGS),
        # A subreaper adopts orphans, as process 1 does.
        preexec_fn=partial(ctypes.CDLL(None).prctl, PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0),
    ) as worker:
        try:
            wait_for_status(job, "succeeded")
            pid = read_pid(directory, "left")
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: not Path(f"/proc/{pid}").exists())
        finally:
            worker.terminate()
