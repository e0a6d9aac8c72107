"""Tests for the two connections that a worker's own threads share."""

import gc
import threading
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from django.db import Error, OperationalError, connection
from django.db.backends.base.base import BaseDatabaseWrapper

from django_leasequeue import clock, every, signals
from django_leasequeue.jobs.actions import remove
from django_leasequeue.models import Schedule
from django_leasequeue.worker.connections import shared_connections
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from django_leasequeue.worker.connections.job_connections import JobConnections
from django_leasequeue.worker.connections.shared_connections import (
    SharedConnections,
    share_connections,
)
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.in_process import InProcessWorker
from django_leasequeue.worker.reporting.drain import DrainProgress
from django_leasequeue.worker.run import progress_writer
from django_leasequeue.worker.stopping import StopLevel
from tests.support.helpers import DEADLINE, eventually, in_thread, paused, together
from tests.support.job_rows import row, temporary_task
from tests.support.workers import options
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(
        connection.vendor == "sqlite", reason="Threads share no connections on SQLite"
    ),
]
SESSION_SQL = {
    "postgresql": "SELECT PG_BACKEND_PID()",
    "mysql": "SELECT CONNECTION_ID()",
}
HOUR = 3600


@pytest.fixture
def pool(monkeypatch):
    pool = SharedConnections("default")
    monkeypatch.setattr(shared_connections, "_pools_by_alias", {"default": pool})
    yield pool
    pool.close_idle()


@pytest.fixture
def advance_clock(monkeypatch):
    offsets, now = [], clock.now
    monkeypatch.setattr(
        shared_connections, "clock", mock.Mock(now=lambda: now() + sum(offsets))
    )
    return offsets.append


def read_session_id():
    with connection.cursor() as cursor:
        cursor.execute(SESSION_SQL[connection.vendor])
        return cursor.fetchone()[0]


def read_borrowed_session_id():
    with StatementTimeout("default"):
        return read_session_id()


def test_many_threads_use_two_sessions_one_thread_at_a_time(pool):
    barrier, in_use = threading.Barrier(6), set()

    def work(_):
        sessions = set()
        with share_connections("default"):
            for _ in range(10):
                with StatementTimeout("default"):
                    session = read_session_id()
                    assert session not in in_use
                    in_use.add(session)
                    sessions.add(read_session_id())
                    in_use.remove(session)
            assert connection.connection is None
            barrier.wait(DEADLINE)
        return sessions

    with mock.patch.object(shared_connections, "_MAX_SPARE_IDLE_SECONDS", HOUR):
        assert len(set().union(*together(6, work))) <= 2
    assert not pool._idle


def test_nested_block_keeps_the_borrowed_connection(pool):
    with share_connections("default"), StatementTimeout("default"):
        assert read_session_id() == read_borrowed_session_id() == read_session_id()


def test_connection_that_was_opened_at_startup_is_closed(pool):
    """A task module may query on import, which would occupy a slot of Django's pool for good."""
    read_session_id()
    with share_connections("default"):
        assert connection.connection is None


def test_thread_that_has_run_receivers_does_not_collect_shared_connections(pool):
    """The loop's thread sends worker_started, and then opens connections for weeks."""

    def work():
        with JobConnections():
            pass
        with share_connections("default"):
            for _ in range(3):
                read_borrowed_session_id()
                pool.close_idle()
            gc.collect()
            return len(pool._created)

    with in_thread(work) as remaining:
        assert remaining.result() == 0


def test_connection_is_replaced_after_an_error(pool):
    with share_connections("default"):
        first = read_borrowed_session_id()
        assert read_borrowed_session_id() == first
        with pytest.raises(Error), StatementTimeout("default"):
            connection.cursor().execute("SELECT no_such_column")
        assert read_borrowed_session_id() != first


def test_outage_probe_opens_no_third_connection(pool):
    """That connection would have no timeout, and would stay open."""
    with share_connections("default"):
        assert not StatementTimeout("default").is_outage(OperationalError("unknown"))
        assert connection.connection is None


def test_refused_connection_is_an_outage_although_the_other_one_works(pool):
    """Otherwise the outcome writer would blame the outcome, and drop its result."""
    timeout = StatementTimeout("default")
    with share_connections("default"):
        read_borrowed_session_id()
        working = pool.borrow(HOUR)
        refusal = OperationalError("too many clients")
        with (
            mock.patch.object(BaseDatabaseWrapper, "connect", side_effect=refusal),
            pytest.raises(OperationalError),
            timeout,
        ):
            read_session_id()
        pool.release(working, is_reusable=True)
        assert timeout.is_outage(refusal)
        assert not pool._deadlines


def test_connection_attempt_after_an_outage_has_a_timeout(pool):
    """Without one, a server that never answers would stall the loop."""
    reachability = DatabaseReachability("default")
    reachability.mark_unreachable()
    with (
        share_connections("default"),
        mock.patch(
            "django_leasequeue.db.derived_connections.open_driver_connection"
        ) as connect,
    ):
        reachability.check_connection()
    [probe] = connect.call_args.args
    assert "connect_timeout" in probe.settings_dict["OPTIONS"]


def test_waiting_thread_is_served_before_one_that_borrows_again(pool):
    order = []

    def borrow(name):
        borrowed = pool.borrow(HOUR)
        order.append(name)
        pool.release(borrowed, is_reusable=True)

    _, second = pool.borrow(HOUR), pool.borrow(HOUR)
    with in_thread(lambda: borrow("waiting")):
        eventually(lambda: pool._waiting_threads)
        with pool._condition:
            pool.release(second, is_reusable=True)
            borrow("again")
    assert order == ["waiting", "again"]


def test_connection_that_is_never_returned_is_replaced(pool):
    pool.borrow(HOUR)
    overdue = pool.borrow(0.05)
    overdue.ensure_connection()
    with in_thread(lambda: pool.borrow(HOUR)) as waiting:
        assert waiting.result() is not overdue
    pool.release(overdue, is_reusable=True)
    assert overdue.connection is None and not pool._idle


def test_idle_connections_are_closed(pool, advance_clock):
    spare, main = pool.borrow(HOUR), pool.borrow(HOUR)
    for borrowed in (spare, main):
        borrowed.ensure_connection()
        pool.release(borrowed, is_reusable=True)
    advance_clock(60)
    assert pool.borrow(HOUR) is main
    assert spare.connection is None and main.connection is not None
    pool.release(main, is_reusable=True)
    # By now the server may have closed the last one.
    advance_clock(2 * HOUR)
    assert pool.borrow(HOUR) is not main
    assert main.connection is None


@contextmanager
def running_worker():
    worker = InProcessWorker(options(), DrainProgress())
    with in_thread(worker.run):
        try:
            yield
        finally:
            worker.stop.request(StopLevel.GRACEFUL, "the test is done")


def test_jobs_run_while_pruning_a_receiver_and_a_statement_are_blocked(
    pool, monkeypatch
):
    """Only the statement occupies a shared connection."""
    monkeypatch.setattr(
        "django_leasequeue.worker.chores.pruner._PRUNE_INTERVAL_SECONDS", 0.02
    )
    # No blocked thread may lose its connection by a timeout.
    monkeypatch.setattr(
        "django_leasequeue.worker.connections.statement_timeout._get_timeout_seconds",
        lambda: HOUR,
    )
    Schedule.objects.put("often", add, every(seconds=1), args=[1, 2])
    project = mock.Mock()

    def receiver(**kwargs):
        project.on_tick()

    def report(context):
        context.progress(1, 2)
        progress.wait()

    with ExitStack() as stack:
        task = stack.enter_context(temporary_task(report, takes_context=True))
        signals.before_schedule.connect(receiver)
        stack.callback(signals.before_schedule.disconnect, receiver)
        prune = stack.enter_context(paused(remove, "prune"))
        tick = stack.enter_context(paused(project, "on_tick"))
        progress = stack.enter_context(
            paused(progress_writer, "store_progress_reports")
        )
        task.dispatch()
        stack.enter_context(running_worker())
        for pause in (prune, tick, progress):
            stack.callback(pause.resume)
            pause.wait()
        job = add.dispatch(1, 2).job
        eventually(lambda: row(job)["status"] == "succeeded")
