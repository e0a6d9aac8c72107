"""Tests for running one job by id with run_job() and `runjobs --job`."""

import os
import re
import signal
import threading
import uuid

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.utils import timezone

from django_leasequeue import Retry, Snooze, run_job
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.models import Job, Queue, Worker
from django_leasequeue.states import Status
from django_leasequeue.worker import in_process
from django_leasequeue.worker.chores.pruner import Pruner
from tests import tasks
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, in_thread, together
from tests.support.job_rows import claim, connection_lost_error, locked, row, table
from tests.support.task_runs import registered_task
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks

pytestmark = pytest.mark.django_db(transaction=True)
JOB_QUERYSET_CLASS = type(Job.objects.none())


@pytest.fixture(autouse=True)
def register_worker_tasks():
    with with_worker_tasks():
        yield


def run_command(job, *arguments):
    """Run `runjobs --job` and return the CommandError that it raises, or None."""
    try:
        call_command("runjobs", f"--job={job.pk}", *arguments)
    except CommandError as error:
        return error


# --- Jobs that can be run


@pytest.mark.parametrize(
    "given", [{}, {"scheduled": True}, {"suspect": 1, "recoveries": 1}], ids=str
)
def test_only_given_job_runs_in_this_process(given):
    """The job runs even if it isn't due or is suspected of crashing workers."""
    job = JobFactory(task="tests.tasks.record_effect", args=["here"], **given)
    other = JobFactory(priority=100)
    assert run_job(job.pk) == "succeeded"
    values = row(job)
    assert (values["status"], values["attempts"], values["claims"]) == (
        Status.SUCCEEDED,
        1,
        1,
    )
    assert Effect.objects.get().pid == os.getpid()
    assert row(other)["claims"] == 0


def test_job_in_paused_queue_runs():
    Queue.objects.pause("mail")
    job = tasks.add.using(queue="mail").dispatch(1, 2).job
    assert run_command(job) is None
    assert row(job)["result"] == 3


def test_async_task():
    job = worker_tasks.add_async.dispatch(1, 2).job
    assert run_job(job.pk) == "succeeded"


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_job_in_other_database():
    jobs = [tasks.add.using(database="other").dispatch(1, 2).job for _ in range(2)]
    assert run_job(jobs[0].pk, using="other") == "succeeded"
    assert run_command(jobs[1], "--database=other") is None
    assert {row(job, "other")["status"] for job in jobs} == {Status.SUCCEEDED}


def task_raising(error):
    def ask():
        raise error

    return ask


@pytest.mark.parametrize(
    ("error", "attempts", "word", "status"),
    [
        (ValueError("no"), 1, "failed", Status.FAILED),
        (Retry(delay=60), 2, "to be retried", Status.PENDING),
        (Snooze(60), 1, "snoozed", Status.PENDING),
    ],
    ids=["failed", "retry", "snooze"],
)
def test_unsuccessful_run(error, attempts, word, status):
    """run_job() returns the outcome, and the command exits with code 1."""
    given = {"task": "tests.asks", "args": [], "max_attempts": attempts}
    with registered_task(task_raising(error), name="tests.asks"):
        job, again = JobFactory(**given), JobFactory(**given)
        assert run_job(job.pk) == word
        ended = run_command(again)
    assert row(job)["status"] == row(again)["status"] == status
    assert (str(ended), ended.returncode) == (f"Job {again.pk}: {word}.", 1)


# --- Jobs that can't be run


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ({"leased": True}, "another worker holds its lease until {until}"),
        ({"expired": True}, "The lease of another worker expired at {until} without"),
        ({"succeeded": True}, "It succeeded at {until}."),
        ({"failed": True}, "It failed permanently at {until}"),
        ({"cancelled": True}, "It was cancelled at {until}"),
    ],
    ids=str,
)
def test_non_pending_job_is_rejected(given, why):
    """The error gives the reason in local time, the exit code is 2, and nothing changes."""
    job = JobFactory(**given)
    before = row(job)
    instant = before["processing_until"] or before["finished_at"]
    if instant is not None:
        local = instant.astimezone(timezone.get_default_timezone())
        why = why.format(until=f"{local:%Y-%m-%d %H:%M:%S %Z}")
    with pytest.raises(JobNotRunnable, match=re.escape(why)) as caught:
        run_job(job.pk)
    assert caught.value.job_id == job.pk
    error = run_command(job)
    assert str(error) == str(caught.value)
    assert error.returncode == 2
    assert row(job) == before


def test_last_job_of_group_unblocks_waiting_job():
    last = tasks.add.using(group="import").dispatch(1, 2).job
    job = tasks.add.using(after_group="import").dispatch(1, 2).job
    assert run_job(last.pk) == "succeeded"
    assert run_job(job.pk) == "succeeded"


def test_missing_job_is_rejected():
    gone = JobFactory()
    gone_pk = gone.pk
    gone.delete()
    with pytest.raises(JobNotRunnable, match=f"no job {gone_pk} in database “default”"):
        run_job(gone_pk)


@pytest.mark.server
def test_row_locked_by_other_session(monkeypatch):
    """The claim is retried for a limited time."""
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    job = JobFactory()
    monkeypatch.setattr(in_process, "_CLAIM_RETRY_SECONDS", 0.1)
    with locked([job]), pytest.raises(JobNotRunnable, match="has locked the job"):
        run_job(job.pk)
    monkeypatch.setattr(in_process, "_CLAIM_RETRY_SECONDS", DEADLINE)
    tried, real = threading.Event(), JOB_QUERYSET_CLASS.claim_job

    def claim_job(*arguments):
        claimed = real(*arguments)
        tried.set()
        return claimed

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim_job", claim_job)
    with locked([job]) as let_go, in_thread(lambda: run_job(job.pk)) as running:
        assert tried.wait(DEADLINE)
        let_go()
        assert running.result() == "succeeded"


def test_claim_with_lost_response_is_released(monkeypatch):
    """The job is pending again, and no attempt is counted."""
    job, real = JobFactory(), JOB_QUERYSET_CLASS.claim_job

    def lost(jobs, *arguments):
        assert real(jobs, *arguments) is not None
        raise connection_lost_error()

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim_job", lost)
    error = run_command(job)
    assert error.returncode == 2
    values = row(job)
    assert (values["status"], values["attempts"]) == (Status.PENDING, 0)


@pytest.mark.parametrize("given", [None, True, 1.5, "1", b"1", float("inf")], ids=repr)
def test_non_integer_job_id_is_rejected(given):
    JobFactory(pk=1)
    with pytest.raises(TypeError, match="job_id must be an int"):
        run_job(given)
    assert row(1)["claims"] == 0


def test_run_job_is_rejected_in_transaction():
    with transaction.atomic(), pytest.raises(RuntimeError, match="in a transaction"):
        run_job(JobFactory().pk)


def test_run_job_is_rejected_without_autocommit():
    """Autocommit off counts as a transaction, and the caller's writes are preserved."""
    job = JobFactory()
    transaction.set_autocommit(False)
    try:
        written = JobFactory()
        with pytest.raises(RuntimeError, match="in a transaction"):
            run_job(job.pk)
        transaction.commit()
    finally:
        transaction.set_autocommit(True)
    assert [row(one)["claims"] for one in (job, written)] == [0, 0]


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_caller_connections_stay_open():
    """Connections keep their sessions, including one that is in a transaction."""
    aliases = ["default", "other"]
    for alias in aliases:
        connections[alias].ensure_connection()
    before = [connections[alias].connection for alias in aliases]
    connections["other"].set_autocommit(False)
    try:
        assert run_job(JobFactory().pk) == "succeeded"
        assert [connections[alias].connection for alias in aliases] == before
    finally:
        connections["other"].set_autocommit(True)
    assert connections["default"].is_usable()


def test_run_job_does_not_prune(monkeypatch):
    """Pruning is left to regular workers."""
    started = []
    monkeypatch.setattr(Pruner, "start", lambda self: started.append(self))
    assert run_job(JobFactory().pk) == "succeeded"
    assert started == []
    call_command("runjobs", "--in-process", "--drain")
    assert len(started) == 1


# --- Concurrency and signals


def test_only_one_concurrent_caller_runs_job(tmp_path):
    """The other callers get JobNotRunnable."""
    path = tmp_path / "runs"
    for number in range(3):
        job = JobFactory(task="tests.tasks.record_run", args=[str(path), f"{number}"])
        ended = together(4, lambda _, job=job: run_job(job.pk), return_exceptions=True)
        outcomes = [word for word in ended if isinstance(word, str)]
        assert outcomes == ["succeeded"], ended
        assert sum(isinstance(error, JobNotRunnable) for error in ended) == 3, ended
        assert row(job)["claims"] == 1
    assert path.read_text().split() == ["0", "1", "2"]


def test_each_job_is_claimed_once_by_id_or_by_worker():
    """Callers that claim by id race against workers that claim due jobs."""
    ids = [job.pk for job in JobFactory.create_batch(30)]

    def by_id(_):
        claimed = [Job.objects.claim_job(pk, uuid.uuid4(), "by id") for pk in ids]
        return [job.id for job in claimed if job]

    def as_due(_):
        return [job.id for _ in range(10) for job in claim(3)]

    taken = together(4, lambda number: (by_id if number % 2 else as_due)(number))
    assert sorted(pk for claimed_ids in taken for pk in claimed_ids) == ids
    assert {values["claims"] for values in table().values()} == {1}


def test_run_job_creates_no_worker_row(announcement):
    """The lease is still renewed during the run, which test_lease_keeper.py covers."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    with in_thread(lambda: run_job(job.pk)) as running:
        announcement.wait()
        assert row(job)["status"] == Status.RUNNING
        assert not Worker.objects.exists()
        announcement.release()
        assert running.result() == "succeeded"


def test_sigterm_releases_job(worker_process, announcement):
    """As in any worker, the job is released after the shutdown timeout."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(
        f"--job={job.pk}", "--shutdown-timeout=0", settings=SETTINGS
    )
    announcement.wait()
    process.send(signal.SIGTERM)
    assert process.wait() == 1
    values = row(job)
    assert (values["status"], values["attempts"]) == (Status.PENDING, 0)
    assert values["redelivered"] is True
    announcement.release()


def test_signal_that_does_not_interrupt_wait_is_handled():
    """A signal sent to another thread simulates one that arrives just before the wait."""

    def wait_for_notice(context):
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        eventually(lambda: context.stopping)

    with registered_task(
        wait_for_notice, name="tests.waits_for_notice", takes_context=True
    ):
        assert (
            run_job(JobFactory(task="tests.waits_for_notice", args=[]).pk)
            == "succeeded"
        )
