"""Dispatchers and real workers that share two server sessions through a real PgBouncer."""

import os
import signal
from urllib.parse import urlsplit

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction

from django_leasequeue.db.derived_connections import open_derived_cursor
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.connections import statement_timeout
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from tests import tasks
from tests.database.worker.connections.test_sessions import get_driver_connections
from tests.models import Effect
from tests.support.databases import private_server
from tests.support.databases.pooler import POOL_SIZE, Pooler
from tests.support.databases.server_programs import ServerMissing
from tests.support.helpers import eventually, in_thread, new_connection, together
from tests.support.job_rows import row
from tests.support.task_runs import make_claimed_job, run
from tests.support.tasks import worker_tasks
from tests.support.time_limits import SlowStatement, manual_limit
from tests.support.workers import (
    SETTINGS,
    expire_leases,
    status_counts,
    with_worker_tasks,
)

pytestmark = pytest.mark.server

URL_VARIABLE = "LEASEQUEUE_TEST_POSTGRES_URL"
# With this lease, the first renewal happens after 5 seconds.
SHORT_LEASE_SETTINGS = {**SETTINGS, "LEASE": 15, "SAFETY_BUFFER": 0}
TIMEOUT_SETTINGS = (
    "lock_timeout",
    "statement_timeout",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
)
CALLER_COUNT, DEDUP_ID_COUNT = 4, 10


@pytest.fixture(scope="module")
def pooler():
    if connection.vendor != "postgresql":
        pytest.skip("PgBouncer is for PostgreSQL")
    url = urlsplit(os.environ[URL_VARIABLE])
    try:
        server = Pooler(url.hostname, url.port)
    except ServerMissing as missing:
        pytest.skip(str(missing))
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture
def worker(pooler, worker_process):
    """Connect this process through the pooler, and yield a function that starts pooled workers."""
    url = urlsplit(os.environ[URL_VARIABLE])
    netloc = url.netloc.replace(f":{url.port}", f":{pooler.port}")
    env = {
        URL_VARIABLE: url._replace(netloc=netloc).geturl(),
        "LEASEQUEUE_TEST_POOLED": "1",
    }
    changes = {"PORT": str(pooler.port), "DISABLE_SERVER_SIDE_CURSORS": True}
    with with_worker_tasks(), private_server.override_default_database(**changes):
        yield lambda *arguments: worker_process(
            *arguments, settings=SHORT_LEASE_SETTINGS, env=env
        )


def stop(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    process.assert_few_retry_messages()
    assert "Traceback" not in process.output


def dispatch(number):
    """Dispatch jobs with dedup ids that all callers share, and return the outcomes."""
    outcomes = [
        Job.objects.dispatch(tasks.record_effect, [f"id {n}"], dedup=f"id {n}").outcome
        for n in range(DEDUP_ID_COUNT)
    ]
    with transaction.atomic():
        tasks.record_effect_atomically.dispatch(f"caller {number}")
    return outcomes


def test_a_timeout_cancels_the_statement_through_the_pooler(pooler):
    def update():
        connection.settings_dict = {
            **connection.settings_dict,
            "PORT": str(pooler.port),
            "DISABLE_SERVER_SIDE_CURSORS": True,
        }
        job = make_claimed_job()
        return run(
            slow.run, options={"timeout": 1}, job=job, context=limit.context(job)
        )

    with manual_limit() as limit, SlowStatement() as slow, in_thread(update) as running:
        slow.wait_until_running()
        limit.expire()
        assert running.result().error["exception_class"].endswith(".JobTimeout")
        eventually(lambda: not slow.is_running())


def test_all_operations_work_through_the_pooler(worker, announcement):
    Job.objects.dispatch_many([tasks.add.spec(n, n) for n in range(100)])
    # There are more callers than server sessions, and all compete for the same dedup
    # ids. No worker is running yet.
    outcomes = [
        outcome
        for caller_outcomes in together(CALLER_COUNT, dispatch)
        for outcome in caller_outcomes
    ]
    assert (outcomes.count("added"), outcomes.count("skipped")) == (
        DEDUP_ID_COUNT,
        (CALLER_COUNT - 1) * DEDUP_ID_COUNT,
    )
    process = worker("--processes=2", "--threads=2")
    eventually(lambda: set(status_counts()) == {Status.SUCCEEDED})
    assert Effect.objects.count() == DEDUP_ID_COUNT + CALLER_COUNT
    # A running job's lease is renewed, and the job receives a cancel request.
    job = worker_tasks.wait_for_cancel_request.dispatch(announcement.path, True).job
    announcement.wait()
    until = row(job)["processing_until"]
    eventually(lambda: row(job)["processing_until"] > until)
    assert Job.objects.filter(pk=job.pk).cancel().requested == {job.pk}
    eventually(lambda: row(job)["status"] == Status.CANCELLED)
    # A job is recovered after its worker is killed together with all its children.
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    announcement.wait()
    process.kill()
    assert expire_leases(Job.objects.all()) == 1
    process = worker()
    announcement.wait()
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert (row(job)["claims"], row(job)["recoveries"]) == (2, 1)
    Job.objects.update(finished_at="2000-01-01T00:00Z")
    call_command("prunejobs", verbosity=0)
    assert not Job.objects.exists()
    stop(process)
    assert (
        get_timeouts_of_all_sessions() == [("0",) * len(TIMEOUT_SETTINGS)] * POOL_SIZE
    )


def test_transaction_of_killed_child_does_not_stay_open(worker, announcement):
    """The pooler rolls the transaction back when the child's connection closes."""
    job = worker_tasks.write_then_wait.dispatch(announcement.path, "effect").job
    process = worker("--threads=1")
    os.kill(int(announcement.wait().split()[0]), signal.SIGKILL)
    announcement.wait()
    announcement.release()
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert Effect.objects.count() == 1
    assert (row(job)["claims"], row(job)["recoveries"]) == (2, 1)
    stop(process)


def test_no_session_timeouts_leak_when_pooler_is_not_declared_in_settings(pooler):
    """The worker detects the pooler before it sets session options that would affect
    other clients.
    """
    port = str(pooler.port)
    with private_server.override_default_database(
        PORT=port, DISABLE_SERVER_SIDE_CURSORS=False
    ):
        for _ in range(2 * POOL_SIZE):
            with StatementTimeout("default"):
                assert not Job.objects.exists()
            statement_timeout.remove_statement_timeout("default")
        assert (
            get_timeouts_of_all_sessions()
            == [("0",) * len(TIMEOUT_SETTINGS)] * POOL_SIZE
        )


@pytest.mark.parametrize("mode", [None, "transaction"])
def test_connection_is_kept_in_transaction_mode(pooler, settings, mode):
    """The exception is a connection for which PgBouncer remembers a changed parameter."""
    settings.LEASEQUEUE = {"POOL_MODE": mode}

    def change():
        with connection.cursor() as cursor:
            cursor.execute("SET DateStyle = 'ISO, YMD'")

    with private_server.override_default_database(
        PORT=str(pooler.port), DISABLE_SERVER_SIDE_CURSORS=True
    ):
        read = Job.objects.exists
        first, second, third = get_driver_connections(read, change, read)
    assert (first is second) is (mode == "transaction")
    assert third is not second


def test_session_mode_is_refused_before_a_session_is_changed(pooler, settings):
    settings.LEASEQUEUE = {"POOL_MODE": "session"}
    with private_server.override_default_database(PORT=str(pooler.port)):
        with pytest.raises(CommandError, match="share server sessions"):
            call_command("runjobs", "--drain", "--in-process")
        assert set(get_timeouts_of_all_sessions()) == {("0",) * len(TIMEOUT_SETTINGS)}


def test_derived_cursor_gives_up_on_a_full_pool(pooler):
    """A task isn't interrupted until the cancel of its statement has returned."""
    with (
        private_server.override_default_database(PORT=str(pooler.port)),
        new_connection() as first,
        new_connection() as second,
    ):
        for holder in (first, second):
            holder.cursor().execute("BEGIN")
        with (
            open_derived_cursor(connections["default"], 1) as cursor,
            pytest.raises(connection.Database.OperationalError) as caught,
        ):
            cursor.execute("SELECT 1")
    assert "query_wait_timeout" not in str(caught.value)


def get_timeouts_of_all_sessions():
    """Return the timeout settings of every pooled session, by holding all sessions at once."""
    rows = []
    columns = ", ".join(f"current_setting('{name}')" for name in TIMEOUT_SETTINGS)
    with new_connection() as second, second.cursor() as cursor:
        second.set_autocommit(False)
        with transaction.atomic(), connection.cursor() as other:
            for session_cursor in (cursor, other):
                session_cursor.execute(f"SELECT pg_backend_pid(), {columns}")
                rows.append(session_cursor.fetchone())
        second.rollback()
    assert len({pid for pid, *_ in rows}) == POOL_SIZE
    return [tuple(limits) for _, *limits in rows]
