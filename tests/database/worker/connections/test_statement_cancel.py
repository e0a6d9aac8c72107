"""Tests that a run that times out leaves no SQL statement running on the database."""

import contextlib
import threading
from concurrent.futures import Future
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import Error, connection, connections, transaction

from django_leasequeue import clock
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.outcomes import Failed
from django_leasequeue.worker.connections import statement_cancel
from django_leasequeue.worker.connections.cancel_requests import (
    cancel_session_statement,
    identify_session,
)
from django_leasequeue.worker.connections.statement_cancel import StatementCanceller
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from tests.models import Effect
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, in_thread, paused
from tests.support.task_runs import (
    arun,
    make_claimed_job,
    registered_task,
    run,
    run_atomic_task,
)
from tests.support.time_limits import SlowStatement, manual_limit

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


@pytest.fixture
def limit():
    with manual_limit() as time_limit:
        yield time_limit


@pytest.fixture
def slow_statement():
    with SlowStatement() as statement:
        yield statement


@pytest.fixture
def skip_on_sqlite():
    if connection.vendor == "sqlite":
        pytest.skip("On SQLite, a statement ends with its process")


def run_plain(task, limit, run_function=run):
    job = make_claimed_job()
    return run_function(
        task, options={"timeout": 1}, job=job, context=limit.context(job)
    )


def run_async(task, limit):
    async def atask():
        await sync_to_async(task)()

    return run_plain(atask, limit, run_function=arun)


def run_atomic(task, limit):
    job = make_claimed_job()
    with registered_task(task, atomic=True, timeout=1):
        context = limit.context(job)
        return run_atomic_task(job, context, settle=None).outcome


def run_in_transaction(task, limit):
    return run_plain(transaction.atomic(task), limit)


def run_as_step_in_a_thread(task, limit):
    job = make_claimed_job()
    context = limit.context(job)

    def step():
        # MySQL and PostgreSQL raise an error for the cancelled statement.
        with contextlib.suppress(Error):
            context.step("slow", task)

    def start_step():
        with in_thread(step):
            pass

    return run(start_step, options={"timeout": 1}, job=job, context=context)


def assert_times_out(call, limit, slow):
    with in_thread(call) as job:
        slow.wait_until_running()
        limit.expire()
        outcome = job.result()
    assert isinstance(outcome, Failed)
    assert outcome.error["exception_class"].endswith(".JobTimeout")
    eventually(lambda: not slow.is_running())


@pytest.mark.parametrize(
    "runner",
    [run_plain, run_async, run_atomic, run_in_transaction, run_as_step_in_a_thread],
)
def test_the_statement_is_cancelled(limit, slow_statement, runner):
    assert_times_out(lambda: runner(slow_statement.run, limit), limit, slow_statement)


def test_cancel_on_already_open_connection_of_another_alias(limit):
    def connect_and_run():
        connections["other"].settings_dict = {
            **connections["other"].settings_dict,
            "CONN_MAX_AGE": None,
        }
        connections["other"].ensure_connection()
        return run_plain(slow.run, limit)

    with SlowStatement("other") as slow:
        assert_times_out(connect_and_run, limit, slow)


def test_queries_of_an_async_task_do_not_search_all_aliases(limit):
    async def task():
        await Effect.objects.aexists()
        with mock.patch.object(connections, "all", wraps=connections.all) as search:
            for _ in range(20):
                await Effect.objects.aexists()
        searches.append(search.call_count)

    searches = []
    run_plain(task, limit, run_function=arun)
    assert searches == [0]


@skip_with_psycopg2
def test_cancel_with_exhausted_connection_pool(limit, slow_statement):
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's connection pool")
    pool = {"pool": {"min_size": 1, "max_size": 1}}

    def run_pooled():
        connection.settings_dict = {**connection.settings_dict, "OPTIONS": pool}
        try:
            outcome = run_plain(slow_statement.run, limit)
            assert Effect.objects.count() == 1
        finally:
            connection.close()
            connection.close_pool()
        return outcome

    assert_times_out(run_pooled, limit, slow_statement)


def test_the_task_sees_jobtimeout_and_can_clean_up_in_the_database(
    limit, slow_statement
):
    def task():
        try:
            slow_statement.run()
        except JobTimeout:
            Effect.objects.create(name="cleanup")
            raise

    assert_times_out(lambda: run_plain(task, limit), limit, slow_statement)
    assert Effect.objects.filter(name="cleanup").exists()


def test_a_cancelled_select_leaves_the_connection_usable(limit):
    """MySQL sends the column metadata first, and reports the cancel only when rows are read."""
    if connection.vendor != "mysql":
        pytest.skip("other drivers read a result in one call")
    Effect.objects.create(name="row")
    endless = Effect.objects.extra(select={"slow": "SLEEP(3600)"})

    def task():
        try:
            list(endless)
        except JobTimeout:
            Effect.objects.create(name="cleanup")

    with in_thread(lambda: run_plain(task, limit)) as job:
        eventually(is_sleeping)
        limit.expire()
        job.result()
    assert Effect.objects.filter(name="cleanup").exists()


def is_sleeping():
    with connection.cursor() as cursor:
        return cursor.execute(
            "SELECT 1 FROM information_schema.processlist "
            "WHERE db = DATABASE() AND state = 'User sleep'"
        )


def test_the_interrupt_waits_until_the_thread_has_left_the_driver(limit, monkeypatch):
    """An exception between sending a statement and reading its result breaks the connection."""
    monkeypatch.setattr(statement_cancel, "_MAX_STATEMENT_WAIT_SECONDS", DEADLINE)
    steps = []

    def driver(execute, *args):
        limit.expire()
        eventually(lambda: cancel.called)
        limit.wait_for_checks()
        steps.append("result read")
        return execute(*args)

    def task():
        connection.ensure_connection()
        try:
            with connection.execute_wrapper(driver):
                Effect.objects.count()
        except JobTimeout:
            steps.append("interrupted")

    with mock.patch.object(statement_cancel, "cancel_statement") as cancel:
        assert isinstance(run_plain(task, limit), Failed)
    assert steps == ["result read", "interrupted"]


def test_connection_broken_by_interrupt_is_not_an_outage(limit, slow_statement):
    def task():
        try:
            slow_statement.run()
        finally:
            connection.connection.close()
            Effect.objects.count()

    assert_times_out(lambda: run_plain(task, limit), limit, slow_statement)


@pytest.mark.parametrize("then", ["statement", "close", "next job"])
def test_delayed_cancel_does_not_hit_later_statements(limit, then):
    """While the cancel request is delayed, any further use of the connection must wait for it."""
    passed = threading.Event()

    def task():
        Effect.objects.count()
        with contextlib.suppress(JobTimeout):
            limit.expire()
            eventually(lambda: False)
        if then != "next job":
            Effect.objects.count() if then == "statement" else connection.close()
            passed.set()

    def run_job():
        wrappers = list(connection.execute_wrappers)
        run_plain(task, limit)
        passed.set()
        assert "close" not in vars(connection)
        added = [
            wrapper
            for wrapper in connection.execute_wrappers
            if wrapper not in wrappers
        ]
        assert limit._statement_canceller._execute_wrapper not in added

    with paused(statement_cancel, "cancel_statement") as cancel, in_thread(run_job):
        cancel.wait()
        eventually(
            lambda: (
                limit._statement_canceller._connections_awaiting_cancel
                or passed.is_set()
            )
        )
        # The deadline thread keeps running in the meantime.
        limit.wait_for_checks()
        assert not passed.is_set()
        cancel.resume()
        assert passed.wait(DEADLINE)


def test_a_cancel_that_fails_is_logged(limit, caplog):
    def task():
        Effect.objects.count()
        limit.expire()
        eventually(lambda: False)

    with mock.patch.object(statement_cancel, "cancel_statement", side_effect=OSError):
        assert isinstance(run_plain(task, limit), Failed)
    eventually(lambda: "Could not cancel the statement" in caplog.text)


def test_refuse_statements_also_applies_to_new_connections():
    canceller = StatementCanceller(lambda: None)
    Effect.objects.count()
    connections["other"].close()
    with canceller.track_connections():
        canceller.reject_new_statements()
        for alias in ("default", "other"):
            with pytest.raises(JobTimeout):
                Effect.objects.using(alias).count()
    assert Effect.objects.count() == 0


def test_tracking_that_fails_to_start_leaves_nothing_behind():
    Effect.objects.count()
    wrappers = list(connection.execute_wrappers)
    tracking = StatementCanceller().track_connections()
    with (
        mock.patch.object(statement_cancel, "identify_session", side_effect=Error),
        pytest.raises(Error),
    ):
        tracking.__enter__()
    assert connection.execute_wrappers == wrappers
    tracking.__exit__(None, None, None)  # InterruptibleBlock.close() always calls this.
    canceller = StatementCanceller()
    with canceller.track_connections(), pytest.raises(JobTimeout):
        canceller.reject_new_statements()
        Effect.objects.count()


def test_transaction_is_rolled_back_even_if_the_task_catches_a_rejection():
    """ROLLBACK TO SAVEPOINT is rejected too, so a commit would keep half of the block."""
    canceller = StatementCanceller(lambda: None)
    with (
        canceller.track_connections(),
        transaction.atomic(),
        contextlib.suppress(JobTimeout),
        transaction.atomic(),
    ):
        Effect.objects.create(name="debit")
        canceller.reject_new_statements()
        Effect.objects.create(name="credit")
    assert not Effect.objects.exists()


# --- After a kill


@contextlib.contextmanager
def running_in_thread(slow):
    """Run the slow statement in a thread, and yield its session id and the thread."""
    session = Future()

    def send():
        connection.ensure_connection()
        session.set_result(identify_session(connection))
        try:
            slow.run()
        except Error:
            return "cancelled"

    with in_thread(send) as thread:
        slow.wait_until_running()
        yield session.result(), thread


@pytest.mark.usefixtures("skip_on_sqlite")
def test_the_supervisor_cancels_the_statement_of_a_killed_run(slow_statement):
    job = JobFactory(leased=True)
    with running_in_thread(slow_statement) as (session, thread):
        sessions = (session,)
        timed = RunWithTimeout(
            job.processing_token, job.id, 1, clock.now(), 0, 0, sessions
        )
        late = TimedOutRun(timed, 6.0)
        with paused(
            connections["default"].__class__, "get_new_connection"
        ) as connecting:
            assert late.store_timeout_outcome("default")[0] is SettleStatus.BUSY
            connecting.wait()
        eventually(
            lambda: late.store_timeout_outcome("default")[0] is SettleStatus.WRITTEN
        )
        assert thread.result() == "cancelled"


@pytest.mark.skipif(connection.vendor != "postgresql", reason="MySQL reuses no ids")
def test_newer_session_with_the_same_id_is_not_cancelled(slow_statement):
    with running_in_thread(slow_statement) as (session, thread):
        cancel_session_statement(
            connections["default"], session, min_age=10 * 365 * 86400
        )
        slow_statement.__exit__()
        assert thread.result() is None


@pytest.mark.usefixtures("skip_on_sqlite")
def test_session_with_the_same_id_on_another_server_is_not_cancelled(slow_statement):
    connection.ensure_connection()
    with running_in_thread(slow_statement) as (session, thread):
        elsewhere = session._replace(server=session.server + "0")
        with pytest.raises(Error, match="another server"):
            cancel_session_statement(connections["default"], elsewhere, min_age=0)
        with pytest.raises(Error, match="not confirmed"):
            cancel_session_statement(connections["default"], None)
        slow_statement.__exit__()
        assert thread.result() is None


@pytest.mark.usefixtures("skip_on_sqlite")
def test_server_is_identified_once_for_each_connection(django_assert_num_queries):
    connection.ensure_connection()
    session = identify_session(connection)
    with django_assert_num_queries(0):
        assert identify_session(connection) == session


@pytest.mark.usefixtures("skip_on_sqlite")
def test_cancelling_an_ended_session_does_not_raise():
    cancel_session_statement(
        connections["default"], identify_session(connection)._replace(id=2_000_000_000)
    )
