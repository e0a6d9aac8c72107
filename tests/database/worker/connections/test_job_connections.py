"""Tests that a job's changes to its database connections don't outlive the job."""

import contextlib
import logging
import multiprocessing
import os
import sys
from unittest import mock

import pytest
from asgiref.sync import sync_to_async
from django.db import (
    DatabaseError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connection,
    connections,
    transaction,
)

from django_leasequeue import Retry, Snooze
from django_leasequeue.db import transactions
from django_leasequeue.outcomes import Failed, RetryLater, Snoozed, Succeeded
from django_leasequeue.worker.connections import sessions
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from django_leasequeue.worker.connections.job_connections import JobConnections
from tests.models import Effect
from tests.support.helpers import eventually, failing_statements, in_thread, together
from tests.support.task_runs import arun, run

# Connections must be in autocommit mode, as in a worker, not in a test transaction.
pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

ignore_fork_warning = pytest.mark.filterwarnings(
    "ignore:.*use of fork:DeprecationWarning"
)


@pytest.fixture(autouse=True)
def persistent_connections(monkeypatch):
    """Set CONN_MAX_AGE to None, so that consecutive jobs share a connection."""
    for alias in connections:
        monkeypatch.setitem(connections[alias].settings_dict, "CONN_MAX_AGE", None)
        connections[alias].close()


def execute(sql, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(sql)


def effect_names():
    return sorted(Effect.objects.values_list("name", flat=True))


def write(name):
    Effect.objects.create(name=name)


def connection_is_clean():
    """Return whether the connection is outside a transaction and commits its writes."""
    write("probe")
    with mock.patch.object(connection, "connection", connection.connection):
        seen = together(1, lambda _: Effect.objects.filter(name="probe").count())
    Effect.objects.filter(name="probe").delete()
    return (
        seen == [1] and connection.get_autocommit() and not connection.in_atomic_block
    )


def begin_and_write():
    execute("BEGIN")
    write("lost")


def enter_atomic_and_write():
    transaction.atomic().__enter__()
    write("lost")


def disable_autocommit_and_write():
    transaction.set_autocommit(False)
    write("lost")


TRANSACTION_LEAKS = [
    begin_and_write,
    enter_atomic_and_write,
    disable_autocommit_and_write,
]


@pytest.mark.parametrize("leave", TRANSACTION_LEAKS)
def test_open_transaction_is_rolled_back_and_fails_job(leave):
    outcome = run(leave, max_attempts=2)
    assert isinstance(outcome, RetryLater)
    assert outcome.counted
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert "a transaction open on default" in outcome.error["message"]
    assert effect_names() == []
    assert connection_is_clean()


@pytest.mark.parametrize("leave", TRANSACTION_LEAKS)
def test_open_transaction_is_detected_on_new_connection(leave):
    def work():
        return run(leave)

    with in_thread(work) as first:
        assert first.result().error["exception_class"].endswith("TransactionLeftOpen")
    assert effect_names() == []


def test_connections_are_listed_once_and_new_ones_are_tracked():
    def work():
        assert isinstance(run(lambda: None), Succeeded)
        with mock.patch.object(connections, "all", side_effect=AssertionError):
            assert isinstance(run(lambda: None), Succeeded)
            lost = run(begin_and_write)
            assert lost.error["exception_class"].endswith("TransactionLeftOpen")
            return run(lambda: None)

    with in_thread(work) as first:
        assert isinstance(first.result(), Succeeded)
    assert effect_names() == []


@pytest.mark.parametrize("leave", TRANSACTION_LEAKS)
def test_task_exception_takes_precedence_over_open_transaction(leave, caplog):
    def task(end):
        leave()
        raise {"error": ValueError("as asked"), "snooze": Snooze(5), "retry": Retry(5)}[
            end
        ]

    failed, snoozed = run(task, "error"), run(task, "snooze")
    assert failed.error["message"] == "as asked"
    assert isinstance(snoozed, Snoozed)
    assert isinstance(run(task, "retry", max_attempts=2), RetryLater)
    assert caplog.text.count("also left a transaction open on default") == 3
    assert effect_names() == []
    assert connection_is_clean()


def bad_statement():
    try:
        execute("SELECT nothing FROM nowhere")
    except DatabaseError:
        return
    raise AssertionError("it was to fail")


@pytest.mark.parametrize("end", ["raise", "return"])
def test_aborted_transaction_does_not_leak_to_next_job(end):
    def task():
        execute("BEGIN")
        write("lost")
        bad_statement()
        if end == "raise":
            raise ValueError("as asked")

    outcome = run(task)
    assert isinstance(outcome, Failed)
    exception_class = outcome.error["exception_class"]
    assert exception_class.endswith(
        "ValueError" if end == "raise" else "TransactionLeftOpen"
    )
    assert run(write, "next") == Succeeded("null")
    assert effect_names() == ["next"]


def test_error_swallowed_inside_atomic_does_not_affect_next_job():
    def task():
        with transaction.atomic():
            write("lost")
            with contextlib.suppress(IntegrityError):
                Effect.objects.create(id=Effect.objects.get().id, name="twice")

    assert run(task) == Succeeded("null")
    assert run(write, "next") == Succeeded("null")
    assert effect_names() == ["next"]


def test_autocommit_left_off_without_open_transaction_succeeds():
    def task():
        transaction.set_autocommit(False)
        write("kept")
        transaction.commit()

    assert run(task) == Succeeded("null")
    assert effect_names() == ["kept"]
    assert connection_is_clean()


def test_manually_committed_transaction_succeeds():
    def task():
        begin_and_write()
        execute("COMMIT")

    assert run(task) == Succeeded("null")
    assert effect_names() == ["lost"]


def test_several_databases_are_named():
    def task():
        for alias in ("default", "other"):
            execute("BEGIN", using=alias)
            Effect.objects.using(alias).create(name="lost")

    message = run(task).error["message"]
    assert "open on default, other" in message or "open on other, default" in message
    assert Effect.objects.using("other").count() == 0


test_several_databases_are_named.pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"])
]


def test_open_transaction_reports_database_state():
    assert transactions.has_open_transaction(connection) is False
    execute("BEGIN")
    assert transactions.has_open_transaction(connection) is True
    execute("ROLLBACK")
    assert transactions.has_open_transaction(connection) is False
    connection.close()
    assert transactions.has_open_transaction(connection) is False


# --- Memory use


def test_query_log_does_not_grow_across_jobs(settings):
    settings.DEBUG = True
    for _ in range(3):
        run(write, "a")
    assert sum("INSERT" in query["sql"] for query in connection.queries) <= 1


# --- Runs inside the caller's transaction


def test_run_preserves_caller_transaction():
    with transaction.atomic():
        write("outer")
        assert run(write, "inner") == Succeeded("null")
        assert connection.in_atomic_block
        write("outer too")
    assert effect_names() == ["inner", "outer", "outer too"]


def test_unclosed_block_rolls_back_only_its_savepoint():
    with transaction.atomic():
        write("outer")
        outcome = run(enter_atomic_and_write)
        assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
        write("outer too")
    assert effect_names() == ["outer", "outer too"]
    assert connection_is_clean()


def test_unclosed_block_without_savepoint_rolls_back_transaction():
    def task():
        transaction.atomic(savepoint=False).__enter__()
        write("lost")

    with transaction.atomic():
        write("outer")
        outcome = run(task)
        assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert effect_names() == []
    assert connection_is_clean()


def test_failed_savepoint_rollback_rolls_back_transaction():
    with transaction.atomic():
        write("outer")
        with failing_statements(OperationalError("no"), match="ROLLBACK TO"):
            outcome = run(enter_atomic_and_write)
        assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert effect_names() == []
    assert connection_is_clean()


def test_run_preserves_caller_manual_transaction():
    transaction.set_autocommit(False)
    try:
        write("outer")
        assert run(write, "inner") == Succeeded("null")
        transaction.rollback()
    finally:
        transaction.set_autocommit(True)
    assert effect_names() == []


def test_each_job_gets_new_transaction_without_autocommit(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)

    def work():
        def task(commit):
            write("kept" if commit else "lost")
            if commit:
                transaction.commit()

        return run(task, True), run(task, False)

    try:
        assert work() == (Succeeded("null"), Succeeded("null"))
    finally:
        connection.close()
        monkeypatch.undo()
    assert effect_names() == ["kept"]


# --- Broken connections


def kill(victim):
    """Terminate a connection from the server side, or close it on SQLite."""
    if victim.vendor == "sqlite":
        victim.connection.close()
    else:
        end(get_connection_id(victim))


def get_connection_id(conn):
    """Return the server's id for a connection."""
    function = "pg_backend_pid" if conn.vendor == "postgresql" else "CONNECTION_ID"
    with conn.cursor() as cursor:
        cursor.execute(f"SELECT {function}()")
        return cursor.fetchone()[0]


def end(connection_id):
    """Make the server terminate the connection with this id."""
    is_postgres = connection.vendor == "postgresql"
    sql = "SELECT pg_terminate_backend(%s)" if is_postgres else "KILL %s"

    def do(_):
        with connection.cursor() as cursor:
            cursor.execute(sql, [connection_id])

    together(1, do)


CONNECTION_ERRORS = (OperationalError, InterfaceError, DatabaseError)


def test_connection_lost_while_idle_does_not_fail_job(monkeypatch):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", -1)
    assert run(write, "a") == Succeeded("null")
    end(int(run(lambda: get_connection_id(connection)).result))
    assert run(write, "b") == Succeeded("null")
    assert effect_names() == ["a", "b"]


def test_health_check_is_disabled_after_job(monkeypatch):
    monkeypatch.setattr(sessions, "CONNECTION_IDLE_SECONDS", -1)
    write("a")
    run(lambda: 1)
    assert connection.health_check_enabled is False


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_idle_connections_are_not_reused_after_outage():
    """This applies to every alias, since several may point to a server that failed over."""
    with JobConnections():
        execute("SELECT 1", "other")
        kept = connections["other"].connection
    with JobConnections():
        execute("SELECT 1", "other")
        assert connections["other"].connection is kept
    DatabaseReachability("default").mark_unreachable()
    with JobConnections():
        execute("SELECT 1", "other")
        assert connections["other"].connection is not kept


def test_connection_lost_in_job_does_not_fail_next_job():
    def task():
        write("a")
        kill(connection)
        try:
            write("b")
        except CONNECTION_ERRORS:
            return "noticed"

    assert run(task) == Succeeded('"noticed"')
    assert run(write, "c") == Succeeded("null")
    assert effect_names() == ["a", "c"]


@pytest.mark.parametrize("leave", TRANSACTION_LEAKS)
def test_connection_lost_with_open_transaction(leave):
    def task():
        leave()
        kill(connection)

    run(task)
    assert run(write, "next") == Succeeded("null")
    assert effect_names() == ["next"]


def test_connection_is_dropped_if_transaction_check_fails(monkeypatch, caplog):
    def broken(_):
        raise OperationalError("gone")

    monkeypatch.setattr(transactions, "has_open_transaction", broken)
    caplog.set_level(logging.DEBUG)
    write("a")
    with JobConnections() as job_connections:
        begin_and_write()
    monkeypatch.undo()
    assert job_connections.open_transaction_aliases == []
    assert "Dropped connection 'default': gone" in caplog.text
    assert connection_is_clean()
    assert effect_names() == ["a"]


# --- Async tasks


async def awrite(name):
    await Effect.objects.acreate(name=name)


def test_async_job_writes_and_closes_its_connection():
    opened = []

    async def task():
        await awrite("a")
        opened.append(await sync_to_async(lambda: connections["default"])())

    assert arun(task) == Succeeded("null")
    assert opened[0] is not connections["default"]
    eventually(lambda: opened[0].connection is None)
    assert effect_names() == ["a"]


@pytest.mark.parametrize("leave", TRANSACTION_LEAKS)
@pytest.mark.parametrize("by", [run, arun])
def test_async_job_leaves_no_transaction_open(by, leave):
    async def task():
        await sync_to_async(leave)()

    outcome = by(task)
    assert outcome.error["exception_class"].endswith("TransactionLeftOpen")
    assert effect_names() == []
    assert connection_is_clean()


# --- Forks


def fork_with_multiprocessing(function):
    """Run a function in a multiprocessing fork and return the exit code."""
    process = multiprocessing.get_context("fork").Process(target=function)
    process.start()
    process.join(60)
    return process.exitcode


def fork_and_sys_exit(function):
    """Run a function in an os.fork() child that ends with sys.exit(), like a script."""
    pid = os.fork()
    if pid == 0:
        function()
        sys.exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def close_all():
    connections.close_all()


@ignore_fork_warning
@pytest.mark.parametrize("fork", [fork_with_multiprocessing, fork_and_sys_exit])
@pytest.mark.parametrize("child", [lambda: write("child"), close_all, int])
def test_forked_child_does_not_share_connection_socket(fork, child):
    def task():
        write("before")
        same = connection.connection
        code = fork(child)
        write("after")
        return [code, connection.connection is same]

    # The child also inherits the connections of other threads, including this thread's.
    write("other before")
    assert together(1, lambda _: run(task)) == [Succeeded("[0,true]")]
    write("other after")
    ours = {"before", "after", "other before", "other after"}
    assert set(effect_names()) - {"child"} == ours


@ignore_fork_warning
@pytest.mark.parametrize("fork", [fork_with_multiprocessing, fork_and_sys_exit])
def test_fork_inside_transaction(fork):
    def task():
        with transaction.atomic():
            write("before")
            code = fork(
                lambda: write("child") if connection.vendor != "sqlite" else None
            )
            write("after")
        return code

    assert run(task) == Succeeded("0")
    assert {"before", "after"} <= set(effect_names())
