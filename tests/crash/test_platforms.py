"""Workers on Windows and macOS, simulated by removing what these systems lack."""

import itertools
import os
import signal
import subprocess
import sys
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker import autoreloader
from tests import tasks
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.notify_listeners import listener_pids
from tests.support.processes import ROOT, is_alive
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks

WINDOWS = {"DJANGO_SETTINGS_MODULE": "tests.support.settings.windows"}
IN_PROCESS_NOTICE = "so jobs run in this process. Pass --in-process"
VERSION_TASK = "from django_leasequeue import task\n@task\ndef version(): return {}\n"


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def wait_for_success(process, job):
    eventually(lambda: not process.is_running or row(job)["status"] == Status.SUCCEEDED)
    assert process.is_running, process.output


@pytest.mark.server
@pytest.mark.parametrize(
    "arguments", [[], pytest.param(["--in-process"], marks=pytest.mark.slow)]
)
@skip_with_psycopg2
def test_windows_runs_jobs_in_process(worker_process, arguments):
    """A dispatch wakes the idle worker. The poll interval is too long for a poll to
    find the job.
    """
    settings = {**SETTINGS, "POLL_INTERVAL": 10 * DEADLINE, "PROCESSES": 4}
    process = worker_process(*arguments, settings=settings, env=WINDOWS)
    wait_for_success(process, tasks.add.dispatch(1, 2).job)
    if connection.vendor == "postgresql":
        eventually(listener_pids)
    wait_for_success(process, worker_tasks.add_async.dispatch(1, 2).job)
    process.send(signal.SIGINT)
    assert process.wait() == 0
    assert "Traceback" not in process.output
    assert process.output.count(IN_PROCESS_NOTICE) == (0 if arguments else 1)


@pytest.mark.parametrize(
    "option", ["--max-jobs=5", "--max-memory=500", "--processes=2"]
)
def test_windows_rejects_options_that_need_child_processes(monkeypatch, option):
    monkeypatch.delattr(signal, "SIGHUP")
    flag = option.partition("=")[0]
    with pytest.raises(CommandError, match=f"^{flag} needs child processes"):
        call_command("runjobs", option, "--skip-checks")


def test_windows_rejects_reload_in_call_command(monkeypatch):
    monkeypatch.delattr(signal, "SIGHUP")
    monkeypatch.setattr(autoreloader, "run_autoreloader", pytest.fail)
    with pytest.raises(CommandError, match=r"can't be used with call_command\(\)"):
        call_command("runjobs", "--reload", "--skip-checks")


def press_ctrl_c(process):
    """Send SIGINT to a process and its children, as a terminal does."""
    os.killpg(process.pid, signal.SIGINT)


@pytest.fixture
def save(tmp_path):
    """Return a function that writes a module of the app `changing`."""
    (tmp_path / "changing").mkdir()
    # Python would reuse the bytecode of a file that was saved in the same second.
    times = itertools.count(2_000_000_000, 10)

    def save(name, text):
        draft = tmp_path / "draft"
        draft.write_text(text)
        os.utime(draft, (at := next(times), at))
        draft.replace(tmp_path / "changing" / f"{name}.py")

    return save


@pytest.fixture
def reloading_worker(worker_process, tmp_path, save):
    """Return a function that starts `runjobs --reload` on Windows, with the app `changing`."""
    save("__init__", "")
    save("tasks", VERSION_TASK.format(1))
    (tmp_path / "changing_settings.py").write_text(
        f"from {WINDOWS['DJANGO_SETTINGS_MODULE']} import *\n"
        "INSTALLED_APPS = [*INSTALLED_APPS, 'changing']\n"
    )
    env = {
        "DJANGO_SETTINGS_MODULE": "changing_settings",
        "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}",
    }

    def start(*arguments):
        process = worker_process("--reload", *arguments, settings=SETTINGS, env=env)
        process.wait_for("is running jobs in this process")
        return process

    return start


def get_running_version(process):
    job = JobFactory(task="changing.tasks.version", args=[])
    wait_for_success(process, job)
    return row(job)["result"]


def test_windows_reload_lets_running_jobs_finish(reloading_worker, save, announcement):
    """A change and Ctrl-C both wait for the job, and Ctrl-C ends both processes."""
    process = reloading_worker("--shutdown-timeout=600")
    first = tasks.announce_then_wait.dispatch(announcement.path).job
    announcement.wait()
    save("tasks", VERSION_TASK.format(2))
    process.wait_for("is stopping: the code has changed")
    announcement.release()
    wait_for_success(process, first)
    assert get_running_version(process) == 2
    second = tasks.announce_then_wait.dispatch(announcement.path).job
    pid = int(announcement.wait())
    press_ctrl_c(process)
    process.wait_for("is stopping: SIGINT")
    announcement.release()
    assert process.wait() == 0
    assert not is_alive(pid)
    assert row(second)["status"] == Status.SUCCEEDED
    assert "Traceback" not in process.output
    assert IN_PROCESS_NOTICE not in process.output


@pytest.mark.slow
def test_windows_reload_releases_a_long_job(reloading_worker, save, announcement):
    process = reloading_worker("--shutdown-timeout=0.1", "--in-process")
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    old_pid = int(announcement.wait())
    save("tasks", VERSION_TASK.format(2))
    assert int(announcement.wait()) != old_pid
    announcement.release()
    wait_for_success(process, job)
    assert (row(job)["attempts"], row(job)["recoveries"]) == (1, 0)
    press_ctrl_c(process)
    assert process.wait() == 0
    assert "Traceback" not in process.output


@pytest.mark.slow
def test_windows_reload_waits_for_broken_code_to_change(reloading_worker, save):
    """The first error is in a new file, and the second makes django.setup() fail."""
    process = reloading_worker()
    save("helpers", "import no_such_module")
    save("tasks", "import changing.helpers\n" + VERSION_TASK.format(2))
    process.wait_for("Waiting for the code to change.")
    save("helpers", "")
    assert get_running_version(process) == 2
    save("__init__", "(")
    eventually(lambda: process.output.count("Waiting for the code to change.") == 2)
    press_ctrl_c(process)
    assert process.wait() == 0


def test_windows_has_no_program_marks():
    script = (
        f"import {WINDOWS['DJANGO_SETTINGS_MODULE']}\n"
        "from django_leasequeue.worker.patches import program_marks as marks\n"
        "import os; print(marks.read_mark(os.getpid()), marks.set_mark(os.getpid(), 1))"
    )
    output = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT)
    assert output.split() == [b"None", b"False"]


@pytest.mark.skipif(
    "connection.vendor != 'sqlite'",
    reason="Doesn't depend on the database, so it runs on SQLite only",
)
def test_macos_lease_expires_during_system_sleep(worker_process, tmp_path):
    """The task is notified of the lost lease immediately, although no renewal is due yet."""
    slept_seconds_file, lease = tmp_path / "slept", 100 * DEADLINE
    slept_seconds_file.touch()
    task_log = tmp_path / "words"
    task_log.touch()
    job = worker_tasks.wait_until_lease_lost.dispatch(str(task_log)).job
    process = worker_process(
        "--threads=1",
        settings={**SETTINGS, "LEASE": lease},
        env={
            "DJANGO_SETTINGS_MODULE": "tests.support.settings.macos",
            "SLEPT": str(slept_seconds_file),
        },
    )
    eventually(lambda: "started" in task_log.read_text())
    children = process.children()
    # While the machine sleeps, another worker takes the job over.
    Job.objects.filter(pk=job.pk).update(processing_token=uuid4())
    slept_seconds_file.write_text(str(lease))
    eventually(lambda: "lost" in task_log.read_text())
    wait_for_success(process, tasks.add.dispatch(1, 2).job)
    assert process.children() == children
