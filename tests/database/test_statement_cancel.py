"""statement_cancel, of db and worker.run: a run that has timed out leaves no statement running."""

import contextlib
import threading
from concurrent.futures import Future
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import Error, connection, connections, transaction

from django_leasequeue import clock
from django_leasequeue.db.statement_cancel import cancel_session_statement, session_id
from django_leasequeue.exceptions import JobTimeout
from django_leasequeue.jobs.settle import Verdict
from django_leasequeue.outcomes import Failed
from django_leasequeue.worker.run import atomic, statement_cancel
from django_leasequeue.worker.run.statement_cancel import StatementCanceller
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun, TimedRun
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, in_thread, paused
from tests.support.task_runs import arun, claimed, registered, run
from tests.support.time_limits import SlowStatement, manual_limit

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def limit():
    with manual_limit() as made:
        yield made


@pytest.fixture
def slow():
    with SlowStatement() as statement:
        yield statement


@pytest.fixture
def on_a_server():
    if connection.vendor == "sqlite":
        pytest.skip("a statement of SQLite ends with its process")


def run_plain(task, limit, by=run):
    job = claimed()
    return by(task, options={"timeout": 1}, job=job, context=limit.context(job))


def run_async(task, limit):
    async def atask():
        await sync_to_async(task)()

    return run_plain(atask, limit, by=arun)


def run_atomic(task, limit):
    job = claimed()
    with registered(task, atomic=True, timeout=1):
        context = limit.context(job)
        return atomic.run_and_settle(job, context, using="default", settle=None).outcome


def run_in_transaction(task, limit):
    return run_plain(transaction.atomic(task), limit)


def run_as_step_in_a_thread(task, limit):
    job = claimed()
    context = limit.context(job)

    def step():
        # MySQL and PostgreSQL raise an error of the cancelled statement.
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
def test_the_statement_is_cancelled(limit, slow, runner):
    assert_times_out(lambda: runner(slow.run, limit), limit, slow)


def test_on_another_alias_whose_connection_was_open_before(limit):
    def connect_and_run():
        connections["other"].settings_dict = {
            **connections["other"].settings_dict,
            "CONN_MAX_AGE": None,
        }
        connections["other"].ensure_connection()
        return run_plain(slow.run, limit)

    with SlowStatement("other") as slow:
        assert_times_out(connect_and_run, limit, slow)


def test_with_a_pool_that_the_statement_has_exhausted(limit, slow):
    if connection.vendor != "postgresql":
        pytest.skip("PostgreSQL has pools")
    pool = {"pool": {"min_size": 1, "max_size": 1}}

    def run_pooled():
        connection.settings_dict = {**connection.settings_dict, "OPTIONS": pool}
        try:
            outcome = run_plain(slow.run, limit)
            assert Effect.objects.count() == 1
        finally:
            connection.close()
            connection.close_pool()
        return outcome

    assert_times_out(run_pooled, limit, slow)


def test_the_task_sees_jobtimeout_and_can_clean_up_in_the_database(limit, slow):
    def task():
        try:
            slow.run()
        except JobTimeout:
            Effect.objects.create(name="cleanup")
            raise

    assert_times_out(lambda: run_plain(task, limit), limit, slow)
    assert Effect.objects.filter(name="cleanup").exists()


def test_a_cancelled_select_leaves_the_connection_usable(limit):
    """MySQL reports the columns first, and the cancel only when the rows are read."""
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
    monkeypatch.setattr(statement_cancel, "_MAX_RETURN_WAIT", DEADLINE)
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


def test_a_connection_that_the_interrupt_broke_is_no_outage(limit, slow):
    def task():
        try:
            slow.run()
        finally:
            connection.connection.close()
            Effect.objects.count()

    assert_times_out(lambda: run_plain(task, limit), limit, slow)


@pytest.mark.parametrize("then", ["statement", "close", "next job"])
def test_a_late_cancel_hits_nothing_that_follows(limit, then):
    """The request is held up. Whatever could meet it on the connection has to wait."""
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
        added = [one for one in connection.execute_wrappers if one not in wrappers]
        assert limit._statements._execute not in added

    with paused(statement_cancel, "cancel_statement") as cancel, in_thread(run_job):
        cancel.wait()
        eventually(lambda: limit._statements._idle or passed.is_set())
        # Meanwhile the deadline thread goes on.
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


def test_statements_are_refused_before_a_kill_on_new_connections_too():
    canceller = StatementCanceller(lambda: None)
    Effect.objects.count()
    connections["other"].close()
    with canceller.track():
        canceller.refuse_statements()
        for alias in ("default", "other"):
            with pytest.raises(JobTimeout):
                Effect.objects.using(alias).count()
    assert Effect.objects.count() == 0


# --- After a kill


@contextlib.contextmanager
def left_running(slow):
    """Run the statement in a thread; yield its session's id and the thread."""
    session = Future()

    def send():
        connection.ensure_connection()
        session.set_result(session_id(connection))
        try:
            slow.run()
        except Error:
            return "cancelled"

    with in_thread(send) as thread:
        slow.wait_until_running()
        yield session.result(), thread


@pytest.mark.usefixtures("on_a_server")
def test_the_supervisor_cancels_the_statement_of_a_killed_run(slow):
    job = JobFactory(leased=True)
    with left_running(slow) as (session, thread):
        sessions = (("default", session),)
        timed = TimedRun(job.processing_token, job.id, 1, clock.now(), 0, 0, sessions)
        late = TimedOutRun(timed, 6.0)
        with paused(connections["default"].__class__, "copy") as connecting:
            assert late.settle("default")[0] is Verdict.BUSY
            connecting.wait()
        eventually(lambda: late.settle("default")[0] is Verdict.WRITTEN)
        assert thread.result() == "cancelled"


@pytest.mark.usefixtures("on_a_server")
def test_a_newer_session_with_the_same_id_is_left_alone(slow):
    with left_running(slow) as (session, thread):
        cancel_session_statement(connection, session, min_age=10 * 365 * 86400)
        slow.__exit__()
        assert thread.result() is None


@pytest.mark.usefixtures("on_a_server")
def test_a_session_that_has_ended_is_no_error():
    cancel_session_statement(connection, 2_000_000_000, min_age=0)
