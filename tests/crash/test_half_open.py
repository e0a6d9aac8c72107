"""Real workers whose database connections are silently dropped, refused or cut by a proxy."""

import signal

import pytest
from django.db import connection

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.models import Effect
from tests.support.databases.proxy import proxied
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, status_counts, with_worker_tasks

pytestmark = pytest.mark.server

SHORT_LEASE = {"LEASE": 12, "SAFETY_BUFFER": 1}
# The "short" queue reduces the worker's statement timeout to 2 seconds (a sixth of the
# shortest lease). The jobs keep a long lease, so that a busy machine doesn't cause them
# to be lost.
SHORT_STATEMENT_TIMEOUT_SETTINGS = {**SETTINGS, "QUEUES": {"short": SHORT_LEASE}}


@pytest.fixture(autouse=True)
def register_tasks():
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no connection to lose")
    with with_worker_tasks():
        yield


@pytest.fixture
def start_proxied_worker(worker_process):
    with proxied() as (proxy, environment):

        def start(*arguments, settings=SHORT_STATEMENT_TIMEOUT_SETTINGS):
            return worker_process(*arguments, settings=settings, env=environment), proxy

        yield start


def stop_worker(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    assert "Traceback" not in process.output


@pytest.mark.spread
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
@pytest.mark.preloaded
def test_outcome_is_stored_although_all_open_connections_are_dead(
    start_proxied_worker, announcement, mode
):
    """Neither end is notified that the connections are dead. Only the worker's timeout shows it."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process, proxy = start_proxied_worker(mode)
    announcement.wait()
    proxy.drop_traffic()
    proxy.forward()
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    values = row(job)
    assert (values["claims"], values["attempts"], values["recoveries"]) == (1, 1, 0)
    later = tasks.record_effect.dispatch("later").job
    eventually(lambda: row(later)["status"] == Status.SUCCEEDED)
    stop_worker(process)


def test_run_is_aborted_when_lease_cannot_be_renewed(
    start_proxied_worker, announcement
):
    """When the proxy drops all traffic, the run is aborted before its lease expires."""
    job = worker_tasks.wait_until_lease_lost.dispatch(announcement.path).job
    process, proxy = start_proxied_worker(settings={**SETTINGS, **SHORT_LEASE})
    announcement.wait()
    proxy.drop_traffic()
    assert announcement.wait() == "lost"
    assert process.is_running
    assert row(job)["status"] == Status.RUNNING
    proxy.forward()
    # There is no other worker, so this one must abandon its dead connection and run the job again.
    values = eventually(lambda: (v := row(job))["claims"] > 1 and v)
    assert values["recoveries"] == values["claims"] - 1
    Job.objects.filter(pk=job.pk).delete()
    stop_worker(process)


@pytest.mark.slow
def test_worker_starts_while_database_is_unresponsive_and_recovers(worker_process):
    """The queries that the worker makes during startup also have a timeout."""
    with proxied() as (proxy, environment):
        proxy.drop_traffic()
        process = worker_process(
            settings=SHORT_STATEMENT_TIMEOUT_SETTINGS, env=environment
        )
        process.wait_for("Starting the worker")
        assert "Waiting for the database" in process.output
        proxy.forward()
        job = tasks.record_effect.dispatch("later").job
        eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
        stop_worker(process)


@pytest.mark.spread
@pytest.mark.preloaded
def test_run_interrupted_by_outage_is_repeated_without_using_an_attempt(
    start_proxied_worker, announcement
):
    """This holds however the task encounters or wraps the database error."""
    path = announcement.path
    jobs = [
        worker_tasks.write_in_autocommit.spec(path),
        worker_tasks.write_and_wrap_error.spec(path, "cause"),
        worker_tasks.write_and_wrap_error.spec(path, "context"),
        worker_tasks.write_atomically.spec(path),
        worker_tasks.write_from_async_task.spec(path),
        worker_tasks.write_in_a_step.spec(path),
    ]
    Job.objects.dispatch_many(jobs)
    process, proxy = start_proxied_worker(f"--threads={len(jobs)}")

    def runs():
        return sorted(announcement.wait().split()[-1] for _ in jobs)

    names = runs()
    proxy.refuse()
    announcement.release(len(jobs))
    assert runs() == ["lost"] * len(jobs)
    proxy.forward()
    assert runs() == names
    announcement.release(len(jobs))
    eventually(lambda: status_counts()[Status.SUCCEEDED] == len(jobs))
    # A job may be claimed more than twice, if a claim happens before the child knows
    # that the database is reachable again.
    assert set(Job.objects.values_list("attempts", "recoveries")) == {(1, 0)}
    assert min(Job.objects.values_list("claims", flat=True)) > 1
    assert sorted(Effect.objects.values_list("name", flat=True)) == names
    stop_worker(process)


def test_transaction_that_loses_its_connection_uses_no_attempt(
    start_proxied_worker, announcement
):
    """The server stays reachable, so atomic() has reconnected by the time the task fails."""
    jobs = [
        worker_tasks.write_in_a_transaction.spec(announcement.path),
        worker_tasks.write_in_an_atomic_step.spec(announcement.path),
        worker_tasks.write_atomically.spec(announcement.path),
    ]
    Job.objects.dispatch_many(jobs)
    process, proxy = start_proxied_worker()
    names = sorted(announcement.wait().split()[-1] for _ in jobs)
    proxy.cut()
    announcement.release(2 * len(jobs))
    eventually(lambda: not Job.objects.filter(finished_at=None).exists())
    endings = set(Job.objects.values_list("status", "attempts"))
    assert endings == {(Status.SUCCEEDED, 1)}
    assert min(Job.objects.values_list("claims", flat=True)) > 1
    assert sorted(Effect.objects.values_list("name", flat=True)) == names
    stop_worker(process)


@pytest.mark.parametrize("failure_mode", ["refuse", "cut"])
def test_worker_and_running_job_survive_an_outage(
    start_proxied_worker, announcement, failure_mode
):
    """The worker logs only a few lines, doesn't exit, and resumes when the database is back."""
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    process, proxy = start_proxied_worker("--processes=2")
    announcement.wait()
    getattr(proxy, failure_mode)()
    if failure_mode == "refuse":
        process.wait_for("Cannot claim jobs, retrying")
    announcement.release()
    proxy.forward()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    assert "was lost" not in process.output
    process.assert_few_retry_messages()
    stop_worker(process)
