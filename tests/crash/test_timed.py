"""Timed workers in real processes, which overlap, run out of time and are killed."""

import pytest
from django.db import connection, transaction

from django_leasequeue import every
from django_leasequeue.models import Job, Worker
from tests import tasks
from tests.models import Effect
from tests.support import documents
from tests.support.databases.proxy import proxied
from tests.support.helpers import eventually
from tests.support.processes import ROOT
from tests.support.scheduling import HALF_INTERVAL, INTERVAL, create_schedule
from tests.support.timed_workers import DURATIONS, call_view
from tests.support.workers import expire_leases, status_counts

CALL_VIEW = "from tests.support.timed_workers import call_view; print(call_view())"
# Stops a process after it has created a schedule's jobs, but before it commits them.
STOP_WHILE_FIRING = """
from django_leasequeue.jobs.schedules import firing
from tests.tasks import announce_then_wait

def wait_then_advance(*args, wait=announce_then_wait, advance=firing._advance_schedule):
    wait(%r)
    advance(*args)

firing._advance_schedule = wait_then_advance
"""


@pytest.fixture
def start(worker_process):
    """Return a function that starts the view, or the manual's command with a further option."""
    [crontab] = documents.blocks(
        "sh", (ROOT / "docs/reference/deployment.md").read_text()
    )

    def start(mode):
        if mode == "view":
            return worker_process("-c", CALL_VIEW, command="shell")
        return worker_process(*crontab.partition("runjobs")[2].split(), mode)

    return start


@pytest.mark.parametrize(
    "mode", ["--processes=1", pytest.param("view", marks=pytest.mark.slow)]
)
def test_job_of_killed_call_is_run_by_a_later_call(start, announcement, mode):
    rule = every(hours=1, args=[announcement.path])
    create_schedule(
        rule, task=tasks.announce_then_wait.name, ago=INTERVAL + HALF_INTERVAL
    )
    process = start(mode)
    announcement.wait()
    assert call_view() == {"status": "drained"}
    process.kill()
    expire_leases(Job.objects.all())
    announcement.release()
    assert call_view() == {"status": "drained", "succeeded": 1}
    assert Job.objects.get().recoveries == 1


@pytest.mark.slow
def test_overlapping_processes_run_each_tick_once(start, worker_process, announcement):
    rule = every(hours=1, missed="all", overlap="allow", args=["tick"])
    for name in "abcd":
        ago = 50 * INTERVAL + HALF_INTERVAL
        create_schedule(rule, name=name, task=tasks.record_effect.name, ago=ago)
    tasks.fail.using(max_attempts=1).dispatch()
    Job.objects.update(suspect=1, recoveries=1)
    script = STOP_WHILE_FIRING % announcement.path + CALL_VIEW
    view = worker_process("-c", script, command="shell")
    announcement.wait()
    commands = [start(mode) for mode in ("--processes=2", "--in-process")]
    # On SQLite, the commands have to wait for the view's write lock.
    if connection.vendor != "sqlite":
        for process in commands:
            process.wait()
    announcement.release(1000)
    for process in [view, *commands]:
        assert process.wait() == 0, process.output
    assert status_counts() == {"succeeded": 200, "failed": 1}
    assert Effect.objects.count() == 200 and not Worker.objects.exists()


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_unfinished_job_is_released_when_the_time_is_up(
    worker_process, announcement, mode
):
    tasks.announce_then_wait.dispatch(announcement.path)
    for duration in DURATIONS[1:]:
        process = worker_process(mode, f"--for={duration}s", "--shutdown-timeout=0")
        assert process.wait() == 0, process.output
        if not announcement.is_silent():
            break
    job = Job.objects.get()
    assert job.claims and (job.status, job.attempts, job.recoveries) == (
        "pending",
        0,
        0,
    )
    assert "has stopped: its time is up" in process.output


@pytest.mark.slow
def test_warns_if_the_time_is_up_before_a_child_is_ready(worker_process):
    process = worker_process("--for=0.001")
    assert process.wait() == 0
    assert "Use a higher value for --for" in process.output


def start_busy_worker(worker_process, announcement, *arguments, env=None):
    """Return a timed worker that is running a job, which waits for the announcement's release."""

    def has_started_job_or_exited():
        return not (announcement.is_silent() and process.is_running)

    tasks.announce_then_wait.dispatch(announcement.path)
    for duration in DURATIONS[-2:]:
        process = worker_process(f"--for={duration}s", *arguments, env=env)
        eventually(has_started_job_or_exited)
        if not announcement.is_silent():
            return process
    raise AssertionError(f"The job never started:\n{process.output}")


@pytest.mark.slow
@pytest.mark.skipif(connection.vendor == "sqlite", reason="No connection to lose")
@pytest.mark.parametrize("fault", ["refuse", "drop_traffic", "cut"])
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_exit_code_reports_only_a_lasting_outage(
    worker_process, announcement, mode, fault
):
    with proxied() as (proxy, environment):
        process = start_busy_worker(
            worker_process, announcement, mode, "--shutdown-timeout=1", env=environment
        )
        getattr(proxy, fault)()
        is_lasting = fault != "cut"
        assert process.wait() == int(is_lasting), process.output
    assert ("unavailable when the time was up" in process.output) == is_lasting


@pytest.mark.slow
def test_locked_job_is_not_an_outage(worker_process, announcement):
    process = start_busy_worker(
        worker_process, announcement, "--in-process", "--shutdown-timeout=0"
    )
    with transaction.atomic():
        Job.objects.update(priority=1)
        assert process.wait() == 0, process.output
