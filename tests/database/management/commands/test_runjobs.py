"""Tests for the runjobs command: options, draining and misbehaving jobs."""

import itertools
import os
import pty
import signal
import subprocess
import sys
import termios
import threading
import uuid
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError, call_command
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.management.commands import runjobs
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.worker import in_process
from django_leasequeue.worker.child import loop
from django_leasequeue.worker.chores import pruner
from django_leasequeue.worker.connections import database_outage
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.stopping import StopLevel
from django_leasequeue.worker.supervisor import child_process, lease_table
from tests import tasks
from tests.models import Effect
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, worker_environment
from tests.support.job_rows import row, temporary_task
from tests.support.tasks import worker_tasks
from tests.support.workers import (
    SETTINGS,
    gate,
    options,
    status_counts,
    with_worker_tasks,
)

pytestmark = pytest.mark.django_db(transaction=True)
# The system checks access both databases.
every_database = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture(autouse=True)
def register_worker_tasks():
    with with_worker_tasks():
        yield


@pytest.fixture
def drain(worker_process):
    """Return a function that runs `runjobs --drain` and returns (exit code, output)."""

    def run(*arguments, settings=None, **kwargs):
        settings = {**SETTINGS, **(settings or {})}
        process = worker_process("--drain", *arguments, settings=settings, **kwargs)
        return process.wait(), process.output

    return run


def env_with_pythonpath(folder):
    """Return environment variables that add the directory to PYTHONPATH."""
    return {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}


@pytest.fixture
def drain_in_process(capsys):
    """Return a function that drains in this process (for speed) and returns the stderr."""

    def run(*arguments, threads=2, **options):
        call_command(
            "runjobs", "--in-process", "--drain", *arguments, threads=threads, **options
        )
        return capsys.readouterr().err

    return run


# --- Options


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--processes=0"], "--processes must be at least 1, not 0"),
        (["--threads=-3"], "--threads must be at least 1, not -3"),
        (["--async-tasks=0"], "--async-tasks must be at least 1, not 0"),
        (["--stop-after=0"], "--stop-after must be at least 1, not 0"),
        (["--shutdown-timeout=-1"], "--shutdown-timeout must be 0 or more seconds"),
        (["--queues=a,a"], "--queues and --exclude: A queue is listed twice"),
        (
            ["--queues=a", "--exclude=a"],
            "--queues and --exclude: These queues are both",
        ),
        (
            ["--queues=a,caf\udce9", "--drain"],
            r"--queues is not valid UTF-8: 'a,caf\\udce9'",
        ),
        (["--exclude=caf\udce9", "--drain"], "--exclude is not valid UTF-8"),
        (["--in-process", "--reload"], "--reload restarts child processes"),
        (["--in-process", "--processes=2"], "--processes=2 starts child processes"),
        (["--drain", "--reload"], "--reload is for a long-running worker"),
        (
            ["--job=1", "--drain"],
            "--drain can't be used with --job, which runs one job",
        ),
        (["--job=1", "--processes=1"], "--processes can't be used with --job"),
        (["--job=1", "--threads=1"], "--threads can't be used with --job"),
        (["--job=1", "--async-tasks=1"], "--async-tasks can't be used with --job"),
        (["--job=1", "--stop-after=1"], "--stop-after can't be used with --job"),
        (["--job=1", "--queues=a"], "--queues can't be used with --job"),
        (["--job=1", "--exclude=a"], "--exclude can't be used with --job"),
        (["--job=1", "--reload"], "--reload can't be used with --job"),
        (["--max-jobs=0"], "--max-jobs must be at least 1, not 0"),
        (["--max-memory=-1"], "--max-memory must be at least 1, not -1"),
        (["--in-process", "--max-jobs=1"], "--max-jobs replaces child processes"),
        (["--in-process", "--max-memory=1"], "--max-memory replaces child processes"),
        (["--stop-after=1", "--max-jobs=1"], "--max-jobs is for a long-running worker"),
        (["--job=1", "--max-jobs=1"], "--max-jobs can't be used with --job"),
        (["--job=1", "--max-memory=1"], "--max-memory can't be used with --job"),
        (["--job=a"], "--job: invalid int value: 'a'"),
        (
            ["--database=nowhere"],
            r"invalid choice: 'nowhere'.* \(choose from '?default",
        ),
    ],
)
def test_invalid_options_are_rejected(arguments, message):
    with pytest.raises(CommandError, match=message) as caught:
        call_command("runjobs", *arguments)
    assert caught.value.returncode == (2 if "--job=1" in arguments else 1)


@pytest.mark.parametrize(
    ("arguments", "keywords", "runs_checks", "imports_urlconf"),
    [
        ([], {}, False, True),
        ([], {"skip_checks": False}, True, True),
        ([], {"skip_checks": True}, False, False),
        (["--skip-checks"], {}, False, False),
    ],
)
def test_only_explicit_skip_checks_skips_the_urlconf(
    arguments, keywords, runs_checks, imports_urlconf
):
    checks, built = [], []
    command = runjobs.Command()
    command.check = lambda **kwargs: checks.append(kwargs)
    command.handle = lambda **kwargs: built.append(runjobs.build_worker_options(kwargs))
    call_command(command, *arguments, **keywords)
    assert (bool(checks), built[0].import_urlconf) == (runs_checks, imports_urlconf)


def test_another_command_can_borrow_the_arguments():
    parser = BaseCommand().create_parser("manage.py", "wrapper")
    runjobs.Command().add_arguments(parser)
    assert parser.parse_args(["--skip-checks", "--drain"]).skip_checks


@every_database
def test_exclude_is_repeatable_and_typo_is_logged(drain_in_process, caplog):
    jobs = [JobFactory(queue=name) for name in ("video", "mail")]
    drain_in_process(
        "--exclude=video", "--exclude=mail", "--exclude=defualt", skip_checks=False
    )
    assert [row(job)["attempts"] for job in jobs] == [0, 0]
    [line] = [text for text in caplog.messages if "--exclude" in text]
    assert "'defualt'" in line and line.endswith("Did you mean 'default'?")


@every_database
@pytest.mark.parametrize("flags", [[], ["--threads=2"]])
def test_main_thread_with_several_threads_is_logged(settings, caplog, flags):
    settings.LEASEQUEUE = {"MAIN_THREAD": True}
    call_command("runjobs", "--drain", "--in-process", *flags, skip_checks=False)
    assert ("MAIN_THREAD has no effect" in caplog.text) is (not flags)


def test_max_memory_is_rejected_without_proc(monkeypatch):
    monkeypatch.setattr(child_process, "can_measure_memory", lambda: False)
    with pytest.raises(CommandError, match="needs /proc"):
        call_command("runjobs", "--max-memory=100")


def test_unknown_database_error_lists_aliases():
    with pytest.raises(CommandError, match=r"no database 'nowhere'\. .* has default"):
        call_command("runjobs", database="nowhere")


@pytest.mark.parametrize("way", ["--in-process", "--job"])
def test_settings_for_one_job_per_process_work_without_children(settings, way):
    settings.LEASEQUEUE = {
        **SETTINGS,
        "PROCESSES": 4,
        "THREADS": 1,
        "ASYNC_TASKS": 1,
        "PREFETCH": False,
        "SHUTDOWN_TIMEOUT": 86400,
    }
    job = tasks.add.dispatch(1, 2).job
    call_command("runjobs", way, str(job.pk) if way == "--job" else "--drain")
    assert row(job)["result"] == 3


@pytest.mark.parametrize("key", ["PROCESSES", "THREADS", "ASYNC_TASKS"])
def test_invalid_setting_error_names_setting(settings, key):
    settings.LEASEQUEUE = {**SETTINGS, key: 0}
    with pytest.raises(
        CommandError, match=rf"LEASEQUEUE\['{key}'\] must be at least 1"
    ):
        call_command("runjobs")
    option = f"--{key.lower().replace('_', '-')}=0"
    with pytest.raises(CommandError, match=f"--{key.lower()[:5]}.* must be at least 1"):
        call_command("runjobs", option)


@every_database
def test_draining_only_unknown_queues_is_an_error(capsys, settings):
    """Otherwise, a drain of a misspelt queue would exit immediately as if it had succeeded."""

    def drain_here(*arguments):
        kwargs = ["runjobs", "--in-process", "--drain", *arguments]
        call_command(*kwargs, skip_checks=False)
        return capsys.readouterr().err

    with pytest.raises(
        CommandError, match=r"no task or job uses:.* 'mial'\. Check the"
    ):
        drain_here("--queues=mial")
    assert "nothing was due" in drain_here("--queues=mial,default")
    assert "nothing was due" in drain_here("--queues=mial,*")
    settings.LEASEQUEUE = {**SETTINGS, "QUEUES": {"mial": {}}}
    assert "nothing was due" in drain_here("--queues=mial")


@every_database
@pytest.mark.parametrize("skip_checks", [False, True])
def test_worker_without_tasks_starts_only_without_jobs(
    monkeypatch, caplog, skip_checks
):
    monkeypatch.setattr(registry, "autodiscover", lambda: None)
    with (
        mock.patch.dict(registry._tasks_by_name, clear=True),
        mock.patch.object(runjobs.Command, "check"),
    ):
        call_command("runjobs", "--in-process", "--drain", skip_checks=skip_checks)
        assert "No tasks were found" in caplog.text
        JobFactory()
        with pytest.raises(CommandError, match="No tasks were found"):
            call_command("runjobs", "--in-process", "--drain", skip_checks=skip_checks)
        with pytest.raises(ImproperlyConfigured, match="No tasks were found"):
            InProcessWorker(options(), DrainProgress()).run()
    assert Job.objects.get().claims == 0


@every_database
def test_unknown_queues_are_logged_once(settings, caplog):
    settings.LEASEQUEUE = {**SETTINGS, "QUEUES": {"set": {"LEASE": 600}}}
    JobFactory(queue="used", scheduled=True)
    queues = "--queues=default,used,set,defualt,mial"
    with temporary_task(lambda: None, name="letter", queue="mail"):
        call_command(
            "runjobs",
            "--in-process",
            "--drain",
            queues,
            "--exclude=x",
            skip_checks=False,
        )
    [line] = [r.getMessage() for r in caplog.records if "spelling" in r.getMessage()]
    assert "no task or job uses: 'defualt', 'mial'." in line
    assert "'default'" in line
    assert "'mail'" in line


def test_child_processes_require_settings_module(monkeypatch):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE")
    with pytest.raises(CommandError, match="--in-process"):
        call_command("runjobs", "--drain")


def test_runjobs_cannot_be_started_inside_child_process(monkeypatch):
    """If a child's startup code ran runjobs, each child would start another worker forever."""
    monkeypatch.setenv("LEASEQUEUE_CHILD", "{}")
    with pytest.raises(CommandError, match="only if LEASEQUEUE_CHILD is not in"):
        call_command("runjobs", "--drain")


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_child_processes_are_rejected_on_test_database():
    """Children would connect to the database in the settings, and run real jobs from it."""
    with scratch_database() as alias:
        with pytest.raises(
            CommandError, match=r"such as a test database.*Use --in-process, or"
        ):
            call_command("runjobs", "--drain", f"--database={alias}")
        call_command("runjobs", "--drain", "--in-process", f"--database={alias}")


@pytest.mark.skipif("connection.vendor != 'sqlite'", reason="SQLite only")
def test_child_processes_are_rejected_on_in_memory_database(monkeypatch):
    monkeypatch.setattr(connection, "is_in_memory_db", lambda: True, raising=False)
    with pytest.raises(CommandError, match="Use --in-process, or"):
        call_command("runjobs", "--drain")


@pytest.mark.parametrize(
    ("arguments", "code"),
    [(["--drain"], 1), (["--drain", "--in-process"], 1), (["--job=1"], 2)],
    ids=str,
)
def test_runjobs_in_transaction_is_rejected(arguments, code):
    with (
        transaction.atomic(),
        pytest.raises(
            CommandError, match=r"in a trans.*TransactionTestCase"
        ) as refused,
    ):
        call_command("runjobs", *arguments)
    assert refused.value.returncode == code


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize(("arguments", "code"), [([], 1), (["--job=1"], 2)])
def test_unmigrated_database_is_rejected(arguments, code):
    lacks = r"lacks 0001_initial.*migrate --database"
    with (
        scratch_database(migrated=False) as alias,
        pytest.raises(CommandError, match=lacks) as refused,
    ):
        call_command("runjobs", f"--database={alias}", *arguments)
    assert refused.value.returncode == code


def test_migration_check_tolerates_unreachable_database(monkeypatch, caplog):
    def refuse(connection):
        raise OperationalError("connection refused")

    monkeypatch.setattr(database_outage, "MigrationExecutor", refuse)
    assert database_outage.get_unapplied_migrations("default") == []
    assert "Waiting for the database" in caplog.text


def test_database_error_in_system_checks_does_not_prevent_start(
    monkeypatch, settings, caplog
):
    def refuse(*args, tags, run_checks=checks.run_checks, **kwargs):
        if not tags:
            raise OperationalError("connection refused")
        return run_checks(*args, tags=tags, **kwargs)

    monkeypatch.setattr(checks, "run_checks", refuse)
    job = tasks.add.dispatch(1, 1).job
    call_command("runjobs", "--in-process", "--drain", skip_checks=False)
    assert row(job)["status"] == Status.SUCCEEDED
    assert "Some system checks were skipped" in caplog.text
    # The queue's own checks need no database, so their errors still count.
    settings.TENANT_APPS = ["django_leasequeue"]
    with pytest.raises(CommandError, match="E306"):
        call_command("runjobs", "--in-process", "--drain", skip_checks=False)


# --- Draining


def test_drain_runs_only_due_jobs(drain):
    jobs = [tasks.add.dispatch(n, 1).job for n in range(20)]
    delayed = tasks.add.using(delay=3600).dispatch(1, 1).job
    code, output = drain("--processes=2", "--threads=2")
    assert code == 0
    assert [row(job)["result"] for job in jobs] == [n + 1 for n in range(20)]
    assert row(delayed)["status"] == Status.PENDING
    assert "Draining: 20 jobs are due." in output
    assert "Drained: 20 succeeded. Still waiting: 1 job: 1 not due yet (" in output
    assert "ERROR" not in output


def test_drain_with_failed_job_exits_with_1(drain):
    """The failure is logged even if LOGGING disables the loggers that it doesn't list."""
    failed, good = tasks.fail.dispatch().job, tasks.add.dispatch(1, 1).job
    code, output = drain(
        env={"DJANGO_SETTINGS_MODULE": "tests.support.settings.logged"}
    )
    assert code == 1
    assert f"Job {failed.pk} (tests.tasks.fail) failed after" in output
    assert ", in fail\n" in output
    assert row(failed)["status"] == Status.FAILED
    assert row(good)["status"] == Status.SUCCEEDED
    assert "Drained: 1 succeeded, 1 failed." in output
    assert "1 job failed." in output


def test_drain_without_jobs_exits_with_0(drain):
    code, output = drain("--processes=2")
    assert code == 0
    assert "Drained: nothing was due." in output


def test_drain_runs_immediate_retries(drain_in_process, tmp_path):
    job = worker_tasks.fail_until.dispatch(str(tmp_path / "runs"), 2).job
    assert "1 succeeded, 2 to be retried" in drain_in_process()
    assert (row(job)["result"], row(job)["attempts"]) == ("at last", 3)


def test_drain_recovers_jobs_with_expired_lease(drain_in_process, caplog):
    caplog.set_level("INFO", "django_leasequeue.jobs")
    job = JobFactory(expired=True, queue="default")
    drain_in_process()
    assert row(job)["status"] == Status.SUCCEEDED
    assert row(job)["recoveries"] == 1
    [line] = [
        record for record in caplog.records if record.name == "django_leasequeue.jobs"
    ]
    assert (line.job_id, line.change) == (job.pk, "recovered")


def test_drain_waits_for_all_children(worker_process, tmp_path):
    """While one child runs a job, an idle child stays alive for any follow-up jobs."""
    with gate(tmp_path) as job_gate:
        worker_tasks.pass_gate.dispatch(job_gate.path, "first")
        process = worker_process(
            "--drain", "--processes=2", "--threads=1", settings=SETTINGS
        )
        eventually(lambda: status_counts()[Status.RUNNING] == 1)
        worker_tasks.pass_gate.dispatch(job_gate.path, "second")
        eventually(lambda: status_counts()[Status.RUNNING] == 2)
        assert process.is_running
        assert len(set(Job.objects.values_list("worker", flat=True))) == 2
        job_gate.open()
        assert process.wait() == 0
        assert len(job_gate.runs()) == 2


@pytest.mark.slow
def test_drain_exits_if_children_cannot_start(drain, tmp_path):
    (tmp_path / "broken_tasks.py").write_text("import no_such_module\n")
    # Skip the system checks, which would stop the command before it starts any children.
    code, output = drain(
        "--skip-checks",
        settings={"TASK_MODULES": ["broken_tasks"]},
        env=env_with_pythonpath(tmp_path),
    )
    assert code == 1
    assert "no_such_module" in output
    assert "The child processes died during startup." in output
    # Children are restarted with an increasing delay.
    assert "starts in 0 s" in output
    assert "starts in 2 s" in output


def test_sigterm_interrupts_task_import(worker_process, tmp_path):
    """An import can hang, for example while it waits for an unresponsive server."""
    (tmp_path / "waiting_tasks.py").write_text(
        "import threading\n"
        "print('The import waits.', flush=True)\n"
        "threading.Event().wait()\n"
    )
    settings = {"TASK_MODULES": ["waiting_tasks"]}
    process = worker_process(settings=settings, env=env_with_pythonpath(tmp_path))
    process.wait_for("The import waits.")
    process.send(signal.SIGTERM)
    assert process.wait() == 0


def test_drain_shows_progress_bar_on_terminal(tmp_path):
    tasks.add.dispatch(1, 1)
    master_fd, slave_fd = pty.openpty()
    termios.tcsetwinsize(slave_fd, (24, 100))
    process = subprocess.Popen(
        [sys.executable, "-m", "django", "runjobs", "--drain", "--verbosity=0"],
        stdin=subprocess.DEVNULL,
        stdout=slave_fd,
        stderr=slave_fd,
        env=worker_environment(),
        cwd=Path(__file__).parents[4],
    )
    os.close(slave_fd)
    shown = b""
    while True:
        try:
            shown += os.read(master_fd, 65536)
        except OSError:  # the other end is closed
            break
    os.close(master_fd)
    assert process.wait(120) == 0
    assert "1/1" in shown.decode()
    assert "1 succeeded" in shown.decode()


# --- Queue selection and counts


def test_queue_order_and_exclude(drain_in_process, tmp_path):
    path = str(tmp_path / "runs")
    Path(path).touch()
    for queue in ("late", "other", "never", "early"):
        tasks.record_run.using(queue=queue).dispatch(path, queue)
    drain_in_process("--queues=early,*,late", "--exclude=never", threads=1)
    assert Path(path).read_text().split() == ["early", "other", "late"]
    assert status_counts()[Status.PENDING] == 1


def test_drain_only_counts_selected_queues(drain_in_process):
    for queue in ("a", "b", "c"):
        tasks.add.using(queue=queue).dispatch(1, 1)
    assert "Draining: 1 job is due." in drain_in_process("--queues=a")
    assert "Draining: 1 job is due." in drain_in_process("--exclude=a,c")


def test_drain_summary_lists_waiting_jobs(drain_in_process):
    """The next due time is shown in the project's time zone."""
    tasks.add.dispatch(1, 1)
    for queue in ("default", "aside"):
        for hour in (12, 18):
            at = datetime(2126, 1, 2, hour, tzinfo=UTC)
            tasks.add.using(queue=queue, run_at=at).dispatch(1, 1)
    tasks.add.using(queue="aside").dispatch(1, 1)
    output = drain_in_process("--queues=default")
    assert output.splitlines()[-1] == (
        "Drained: 1 succeeded. Still waiting: 5 jobs: 2 not due yet (the next at 2126-01-02 "
        "08:30:00 NST), 3 in queues that this worker does not serve."
    )


def test_drain_runs_after_group_job_once_group_finishes(drain_in_process):
    for group in ("a", "b"):
        tasks.add.using(group=group).dispatch(1, 1)
        tasks.add.using(after_group=group).dispatch(1, 1)
    tasks.add.using(group="b", delay=3600).dispatch(1, 1)
    output = drain_in_process()
    assert "Draining: 2 jobs are due." in output
    assert "Drained: 3 succeeded. Still waiting: 2 jobs: 1 not due yet (" in output
    assert output.endswith("), 1 blocked by a limit or by other jobs.\n")


def test_stopped_drain_reports_remaining_due_jobs(drain_in_process):
    for _ in range(3):
        tasks.add.dispatch(1, 1)
    assert "Still waiting: 2 jobs: 2 due." in drain_in_process("--stop-after=1")


def test_drain_summary_handles_datetime_max(drain_in_process):
    """The time shown is up to a day early, so that no time zone overflows into year 10000."""
    tasks.add.using(run_at=datetime.max.replace(tzinfo=UTC)).dispatch(1, 1)
    with timezone.override("Asia/Tokyo"):
        assert (
            "1 not due yet (the next at 9999-12-31 08:59:59 JST" in drain_in_process()
        )


def test_drain_summary_omits_waiting_jobs_on_database_error(
    drain_in_process, monkeypatch
):
    def refuse(options):
        raise OperationalError("gone away")

    monkeypatch.setattr(runjobs, "describe_pending_jobs", refuse)
    tasks.add.using(delay=3600).dispatch(1, 1)
    assert drain_in_process().splitlines()[-1] == "Drained: nothing was due."


@pytest.mark.parametrize("processes", [1, 2])
def test_stop_after_limits_number_of_jobs(worker_process, processes):
    for n in range(10):
        tasks.add.dispatch(n, 1)
    process = worker_process("--stop-after=5", f"--processes={processes}")
    assert process.wait() == 0
    assert status_counts() == {Status.SUCCEEDED: 5, Status.PENDING: 5}


def test_async_tasks_run_in_the_event_loop(drain_in_process):
    jobs = [worker_tasks.add_async.dispatch(n, 1).job for n in range(30)]
    drain_in_process("--async-tasks=10")
    assert [row(job)["result"] for job in jobs] == [n + 1 for n in range(30)]


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_database_option(drain):
    other_job = tasks.add.using(database="other").dispatch(1, 1).job
    default_job = tasks.add.dispatch(1, 1).job
    assert drain("--database=other")[0] == 0
    assert row(other_job, using="other")["status"] == Status.SUCCEEDED
    assert row(default_job)["status"] == Status.PENDING


# --- Misbehaving jobs


def test_bad_jobs_do_not_affect_worker_or_other_jobs(drain):
    unknown = JobFactory(task="renamed.task", queue="default")
    broken = JobFactory(args={"not": "a list"}, queue="default")
    exiting = [worker_tasks.call_sys_exit.dispatch(code).job for code in (0, 3)]
    good = [tasks.add.dispatch(n, 1).job for n in range(10)]
    code, output = drain("--threads=1")
    assert code == 1
    assert row(unknown)["status"] == Status.PENDING
    assert row(unknown)["errors"][0]["exception_class"].endswith("UnknownTask")
    assert row(broken)["status"] == Status.FAILED
    assert [row(job)["status"] for job in exiting] == [Status.FAILED] * 2
    assert [row(job)["status"] for job in good] == [Status.SUCCEEDED] * 10
    assert "was lost" not in output


@pytest.mark.slow
def test_jobs_that_kill_their_process_fail_and_others_run(drain):
    droppers = [worker_tasks.exit_without_cleanup.dispatch(code).job for code in (7, 0)]
    good = [tasks.add.dispatch(n, 1).job for n in range(5)]
    code, output = drain("--threads=1")
    assert code == 1
    for code, dropper in zip((7, 0), droppers, strict=True):
        values = row(dropper)
        assert (values["status"], values["attempts"]) == (Status.FAILED, 0)
        assert f"exited with code {code}" in values["errors"][0]["message"]
        assert values["errors"][-1]["exception_class"].endswith("WorkersLost")
        assert f"was lost: exited with code {code}" in output
    assert [row(job)["status"] for job in good] == [Status.SUCCEEDED] * 5


# --- In-process worker


def test_in_process_drain_runs_jobs_in_calling_process(drain_in_process):
    job = tasks.record_effect.dispatch("here").job
    assert "Drained: 1 succeeded." in drain_in_process()
    assert row(job)["status"] == Status.SUCCEEDED
    assert Effect.objects.get().pid == os.getpid()


def test_in_process_job_failure_raises_command_error(drain_in_process):
    tasks.fail.dispatch()
    with pytest.raises(CommandError, match="1 job failed") as caught:
        drain_in_process()
    assert caught.value.returncode == 1


def test_in_process_worker_runs_in_thread_until_stopped(settings):
    handlers = [signal.getsignal(n) for n in (signal.SIGTERM, signal.SIGINT)]
    workers = [InProcessWorker(options(), DrainProgress()) for _ in range(2)]
    with in_thread(workers[0].run) as first, in_thread(workers[1].run) as second:
        jobs = [tasks.add.dispatch(n, 1).job for n in range(10)]
        eventually(lambda: status_counts()[Status.SUCCEEDED] == 10)
        for worker in workers:
            worker.stop.request(StopLevel.GRACEFUL, "the test is done")
        assert (first.result(), second.result()) == (0, 0)
    assert [row(job)["result"] for job in jobs] == [n + 1 for n in range(10)]
    assert handlers == [signal.getsignal(n) for n in (signal.SIGTERM, signal.SIGINT)]


def test_stop_in_an_outage_waits_for_an_outcome_only_during_its_lease(monkeypatch):
    settle = mock.Mock(side_effect=OperationalError("The database is unreachable."))
    monkeypatch.setattr(JobQuerySet, "settle", settle)
    monkeypatch.setattr(loop, "_OUTCOME_FLUSH_SECONDS", 0)
    tasks.add.dispatch(1, 1)
    worker = InProcessWorker(options(shutdown_timeout=86400), DrainProgress())
    with in_thread(worker.run) as stopped:
        try:
            eventually(lambda: settle.called)
            assert worker._held_runs.has_work_to_finish()
            worker.stop.request(StopLevel.GRACEFUL, "a deploy")
            monkeypatch.setattr(ClaimedJob, "has_valid_lease", False)
            assert stopped.result() == 0
        finally:
            worker.stop.request(StopLevel.IMMEDIATE, "the test is done")


def test_in_process_stop_does_not_wait_for_blocked_loop(monkeypatch):
    """The worker stops even if its loop is stuck, for example on the database."""
    monkeypatch.setattr(in_process, "EXIT_GRACE_SECONDS", 0)
    kept = threading.Event()
    worker = InProcessWorker(options(shutdown_timeout=0), DrainProgress())
    monkeypatch.setattr(
        in_process,
        "WorkerLoop",
        lambda *_: SimpleNamespace(send_worker_started=int, run=kept.wait),
    )
    worker.stop.request(StopLevel.GRACEFUL, "the test is done")
    assert worker.run() == 1
    kept.set()


def test_in_process_handles_sigterm_ignored_by_task_module(monkeypatch):
    """A worker started by run_job() may be the first to import the task module."""

    def load(using):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        return []

    worker = InProcessWorker(options(), DrainProgress())
    monkeypatch.setattr(registry, "load_tasks", load)
    monkeypatch.setattr(
        worker, "_run_job_loop", lambda: signal.raise_signal(signal.SIGTERM)
    )
    worker.run()
    assert worker.stop.reason == "SIGTERM"


def test_in_process_task_is_notified_of_lost_lease(announcement, monkeypatch):
    # Keep the long lease, so that it can't expire on a busy machine, but renew it frequently.
    monkeypatch.setattr(lease_table, "_RENEWALS_PER_LEASE_PERIOD", 1000)
    job = worker_tasks.wait_until_lease_lost.dispatch(announcement.path).job
    progress = DrainProgress()
    worker = InProcessWorker(options(), progress)
    with in_thread(worker.run) as running:
        assert announcement.wait() == f"{os.getpid()} started"
        Job.objects.filter(pk=job.pk).update(
            processing_token=uuid.uuid4(), processing_until=DatabaseNow(3600)
        )
        assert announcement.wait() == "lost"
        eventually(lambda: progress.counts["lost"])
        worker.stop.request(StopLevel.GRACEFUL, "the test is done")
        assert running.result() == 0
    assert row(job)["attempts"] == 0


def test_worker_threads_close_their_connections(drain_in_process, monkeypatch):
    # Stop the pruner from opening a connection, however long the test takes.
    monkeypatch.setattr(pruner, "_PRUNE_INTERVAL_SECONDS", 3600)
    old_threads, opened = set(threading.enumerate()), []

    def note(connection, **kwargs):
        opened.append(connection)

    connection_created.connect(note)
    try:
        for n in range(20):
            tasks.record_effect.dispatch(f"{n}")
        opened.clear()
        drain_in_process()
    finally:
        connection_created.disconnect(note)
    test_connection = connections["default"]
    still_open = [
        c for c in opened if c.connection is not None and c is not test_connection
    ]
    assert opened
    assert still_open == []
    # One connection each for the two job threads, the settler, the lease keeper, the
    # run counter, the loop and the command.
    assert len({id(c) for c in opened}) <= 7
    new_threads = set(threading.enumerate()) - old_threads
    names = {t.name for t in new_threads if t.name.startswith("leasequeue")}
    # The watchdog has no connection, and lives as long as the process.
    assert names <= {"leasequeue-watchdog"}


# --- Other ways to start a worker


@pytest.mark.slow
def test_works_alongside_django_extensions(drain, tmp_path):
    """django-extensions shadows runjobs, so children are started by module, not by command."""
    commands = tmp_path / "django_extensions" / "management" / "commands"
    commands.mkdir(parents=True)
    for folder in (commands, commands.parent, commands.parent.parent):
        (folder / "__init__.py").touch()
    (commands / "runjobs.py").write_text("raise ValueError('not this one')\n")
    (commands / "runours.py").write_text(
        "from django_leasequeue.management.commands.runjobs import Command\n"
    )
    (tmp_path / "shadowed.py").write_text(
        "from tests.settings import *\n"
        "INSTALLED_APPS = ['django_extensions', *INSTALLED_APPS]\n"
        "SILENCED_SYSTEM_CHECKS += ['leasequeue.E301']\n"
    )
    job = tasks.add.dispatch(1, 1).job
    env = {**env_with_pythonpath(tmp_path), "DJANGO_SETTINGS_MODULE": "shadowed"}
    code, output = drain(command="runours", env=env)
    assert (code, row(job)["status"]) == (0, Status.SUCCEEDED), output


@pytest.mark.slow
def test_reload_uses_changed_code_immediately(worker_process, tmp_path):
    """Reloading works while a job is running, and after a save that broke the import."""
    module = tmp_path / "changing_tasks.py"
    source = (
        "from django_leasequeue import task\n"
        "from tests.support.tasks.worker_tasks import pass_gate\n"
        "@task\n"
        "def version(): return {0}\n"
        "@task\n"
        "def version_behind_gate(path):\n"
        "    pass_gate(path, 'version')\n"
        "    return {0}\n"
    )
    saved_at = itertools.count(2_000_000_000, 10)

    def save(text):
        module.write_text(text)
        os.utime(module, (at := next(saved_at), at))

    def get_running_version():
        job = JobFactory(task="changing_tasks.version", args=[], queue="a")
        eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
        return row(job)["result"]

    save(source.format(1))
    settings = {
        **SETTINGS,
        "TASK_MODULES": ["changing_tasks", "tests.support.tasks.worker_tasks"],
    }
    with gate(tmp_path) as job_gate:
        process = worker_process(
            *["--reload", "--processes=2", "--threads=1", "--shutdown-timeout=600"],
            settings=settings,
            env=env_with_pythonpath(tmp_path),
        )
        running = JobFactory(
            task="changing_tasks.version_behind_gate", args=[job_gate.path], queue="a"
        )
        eventually(lambda: row(running)["status"] == Status.RUNNING)
        eventually(lambda: process.output.count("is ready as worker") == 2)
        save(source.format(2))
        process.wait_for("changing_tasks.py has changed")
        # An old child could claim the next job until it has been notified of the change.
        retire_message = "stopped claiming jobs: the code has changed"
        eventually(lambda: process.output.count(retire_message) == 2)
        assert get_running_version() == 2
        eventually(lambda: process.output.count("is ready as worker") == 4)
        save("import no_such_module")
        eventually(lambda: process.output.count(retire_message) == 4)
        process.wait_for("Waiting for it to change.")
        save(source.format(3))
        assert get_running_version() == 3
        assert row(running)["status"] == Status.RUNNING
        job_gate.open()
        eventually(lambda: row(running)["status"] == Status.SUCCEEDED)
    assert (row(running)["result"], row(running)["recoveries"]) == (1, 0)
    # The import error is logged once, not once per process or per attempt.
    assert process.output.count("Traceback") == 1
    process.send(signal.SIGTERM)
    assert process.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver", "fork"])
def test_task_can_use_multiprocessing(worker_process, method):
    """The child's main module can be imported again, as some start methods require."""
    with with_worker_tasks():
        job = worker_tasks.double_in_subprocess.dispatch(method, 21).job
        other = worker_tasks.get_gc_thresholds.dispatch().job
    assert worker_process("--drain", settings=SETTINGS).wait() == 0
    assert (row(job)["status"], row(job)["result"]) == (Status.SUCCEEDED, 42)
    # Garbage collection is only deferred while the child imports its code.
    script = "import gc; print(*gc.get_threshold())"
    defaults = subprocess.check_output([sys.executable, "-c", script]).split()
    assert row(other)["result"] == [*map(int, defaults)]
