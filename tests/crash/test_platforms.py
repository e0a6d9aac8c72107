"""Workers on Windows and macOS, simulated by removing what these systems lack."""

import signal
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import row
from tests.support.notify_listeners import listener_pids
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks

WINDOWS = {"DJANGO_SETTINGS_MODULE": "tests.support.settings.windows"}
IN_PROCESS_NOTICE = "so jobs run in this process. Pass --in-process"


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


def wait_for_success(process, job):
    eventually(lambda: not process.is_running or row(job)["status"] == Status.SUCCEEDED)
    assert process.is_running, process.output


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
    "option", ["--reload", "--max-jobs=5", "--max-memory=500", "--processes=2"]
)
def test_windows_rejects_options_that_need_child_processes(monkeypatch, option):
    monkeypatch.delattr(signal, "SIGHUP")
    flag = option.partition("=")[0]
    with pytest.raises(CommandError, match=f"^{flag} needs child processes"):
        call_command("runjobs", option, "--skip-checks")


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
