"""Tests with a psycopg pool. Tasks and callers use it; the worker's own queries don't."""

import contextlib
import json
import os
from unittest import mock

import pytest
from django.db import connection, connections, transaction

from django_leasequeue import db
from django_leasequeue.models import Job
from django_leasequeue.worker.connections import (
    session_reset,
    sessions,
    statement_timeout,
)
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from django_leasequeue.worker.connections.job_connections import (
    JobConnections,
    enable_connection_reuse,
)
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.run.install_patches import install_patches
from tests import tasks
from tests.support.helpers import together

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


def call_in_thread(call):
    """Call the function in a new thread, which has its own database connections."""
    [answer] = together(1, lambda _: call())
    return answer


@pytest.fixture(autouse=True)
def require_psycopg_pool():
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's connection pool")
    pytest.importorskip("psycopg_pool")


@pytest.fixture
def pooled():
    """Configure a pool of one connection, and close the pool after the test."""
    db_settings = connections["default"].settings_dict
    db_settings = {
        **db_settings,
        "OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 60}},
    }
    with (
        mock.patch.dict(connections.settings, {"default": db_settings}),
        install_patches(),
    ):
        yield
        call_in_thread(lambda: connections["default"].close_pool())


def test_threads_dispatch_through_single_connection_pool(pooled):
    """Each thread waits for the connection and then returns it to the pool."""

    def dispatch(number):
        _, outcome = tasks.add.using(dedup=f"{number % 4}").dispatch(number, 1)
        connections["default"].close()
        return outcome.value

    outcomes = together(8, dispatch)
    assert sorted(outcomes) == ["added"] * 4 + ["skipped"] * 4


def test_worker_connection_bypasses_pool(pooled):
    """The worker holds its connection indefinitely. Its session settings can be restored."""

    def own():
        worker_connection = connections["default"]
        with worker_connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        with StatementTimeout("default"), worker_connection.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() != ("0",)
        # The pool's only connection is still available.
        assert call_in_thread(count) == 0
        statement_timeout.remove_statement_timeout("default")
        with worker_connection.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("0",)
        worker_connection.close()
        return call_in_thread(count)

    def count():
        found = Job.objects.count()
        connections["default"].close()
        return found

    assert call_in_thread(own) == 0


def backend_pid():
    """Return the PostgreSQL backend PID of this thread's connection."""
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT PG_BACKEND_PID()")
        return cursor.fetchone()[0]


def run_as_task(task):
    """Call the task in a new thread, managing its connections as a worker does."""

    def work():
        enable_connection_reuse()
        with JobConnections() as job_connections:
            return task(job_connections)

    return call_in_thread(work)


def interrupted_task(job_connections):
    job_connections.close_connections_on_exit()
    return backend_pid()


def task_leaving_open_transaction(_):
    pid = backend_pid()
    with connections["default"].cursor() as cursor:
        cursor.execute("SET lock_timeout = 7")
        cursor.execute("BEGIN")
    return pid


@pytest.mark.parametrize("task", [interrupted_task, task_leaving_open_transaction])
def test_possibly_corrupted_connection_is_replaced(pooled, task):
    """The pool must be notified too, or each discarded connection would shrink it for good."""
    assert (
        run_as_task(task) != run_as_task(task) != run_as_task(lambda _: backend_pid())
    )


def session_state():
    """Return the pooled connection's session state, then release the connection."""
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT PG_BACKEND_PID(), CURRENT_USER, CURRENT_SETTING('TimeZone'), "
            "NULLIF(CURRENT_SETTING('app.tenant', TRUE), '')"
        )
        state = cursor.fetchone()
    connections["default"].close()
    return state


@pytest.mark.parametrize("closes", [False, True])
def test_session_is_reset_before_returning_to_pool(pooled, closes, monkeypatch):
    """This holds even if the task calls close() while other jobs wait for the connection."""
    # The real "assume_role" option would make Django and the pool wait for each other.
    monkeypatch.setattr(
        type(connections["default"]),
        "_configure_role",
        lambda _, driver: driver.execute("SET ROLE pg_monitor"),
    )
    before = call_in_thread(session_state)
    assert before[1:] == ("pg_monitor", "UTC", None)

    def task(_):
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7; SET ROLE NONE")
            cursor.execute("SET TIME ZONE 'Asia/Tokyo'")
        if closes:
            connections["default"].close()
            assert call_in_thread(session_state) == before

    run_as_task(task)
    assert call_in_thread(session_state) == before


@pytest.mark.parametrize("mode", ["session", "transaction", "unknown"])
def test_session_returned_by_other_thread_is_reset_for_job(pooled, monkeypatch, mode):
    """The thread may belong to an earlier task, or to a request beside an in-process worker."""
    monkeypatch.setattr(session_reset, "get_pool_mode", lambda _: mode)
    can_reset = mode == "session"

    def set_tenant():
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7")
        pid = backend_pid()
        connections["default"].set_autocommit(False)
        connections["default"].close()
        return pid

    used = run_as_task(lambda _: call_in_thread(set_tenant))
    pid, *_, tenant = run_as_task(lambda _: session_state())
    assert tenant is None
    assert (pid == used) is can_reset


def test_connection_closed_in_raw_transaction_is_replaced(pooled):
    """A reset wouldn't work, because the pool's rollback would undo it."""

    def task(_):
        with connections["default"].cursor() as cursor:
            cursor.execute("SET app.tenant = 7")
            cursor.execute("BEGIN")
        connections["default"].close()

    run_as_task(task)
    assert call_in_thread(session_state)[-1] is None


def test_terminated_pooled_connection_does_not_fail_task(pooled, monkeypatch):
    """A server restart terminates all pooled connections in this way."""
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", 0)
    cut = run_as_task(lambda _: backend_pid())
    with connection.cursor() as cursor:
        cursor.execute("SELECT PG_TERMINATE_BACKEND(%s, 60000)", [cut])
    assert run_as_task(lambda _: backend_pid()) != cut


def test_pool_connections_are_replaced_after_outage(pooled):
    """Old connections may still work but point to the former primary after a failover."""
    before = run_as_task(lambda _: backend_pid())
    assert run_as_task(lambda _: backend_pid()) == before
    DatabaseReachability("default").mark_unreachable()
    assert run_as_task(lambda _: backend_pid()) != before


def test_connectivity_check_does_not_hold_pool_connection(pooled):
    def look():
        db.try_to_connect("default")
        return Job.objects.count()

    assert run_as_task(lambda _: look()) == run_as_task(lambda _: look()) == 0


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_task_does_not_share_pool(pooled):
    """Otherwise the parent and the forked child would share the pool's idle connections."""

    def task(_):
        parent_pid = backend_pid()
        connections["default"].close()
        reader, writer = os.pipe()
        if (pid := os.fork()) == 0:
            with contextlib.suppress(BaseException):
                os.write(writer, str(backend_pid()).encode())
                connections["default"].close_pool()
            os._exit(0)
        os.waitpid(pid, 0)
        os.close(writer)
        with open(reader) as pipe:
            return parent_pid, int(pipe.read() or 0), backend_pid()

    before, copy, after = run_as_task(task)
    assert before == after
    assert copy not in (0, before)


@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_worker_with_pool_smaller_than_thread_count(worker_process, mode):
    """Jobs wait for a pooled connection, but the worker's own queries don't."""
    Job.objects.dispatch_many(
        [tasks.record_effect.spec(f"effect {number}") for number in range(20)]
    )
    options = {"pool": {"min_size": 1, "max_size": 1, "timeout": 60}}
    worker = worker_process(
        mode,
        "--drain",
        settings={"THREADS": 4},
        env={"LEASEQUEUE_TEST_OPTIONS": json.dumps(options)},
    )
    assert worker.wait() == 0, worker.output
    assert set(Job.objects.values_list("status", "attempts")) == {("succeeded", 1)}
    assert "Traceback" not in worker.output


@pytest.mark.parametrize("block", [contextlib.nullcontext, transaction.atomic])
def test_connection_with_an_unfinished_stream_is_replaced(pooled, block):
    def read_twice():
        with block(), JobConnections():
            rows = connection.cursor().stream("SELECT generate_series(1, 100000)")
            next(rows)
        with JobConnections():
            return Job.objects.count()

    assert call_in_thread(read_twice) == 0
