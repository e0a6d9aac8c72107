"""Tests for the worker's statement timeouts and its independence of session state."""

import re
import socket
import threading
from contextlib import nullcontext
from unittest import mock

import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_leasequeue.models import Job
from django_leasequeue.worker.connections import statement_timeout
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from tests.support.databases.drivers import made_up_backend_pid
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread
from tests.support.job_rows import capture_statements, claim, renew

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]
SLEEP_SQL = {"postgresql": "SELECT pg_sleep(600)", "mysql": "SELECT SLEEP(600)"}
SESSION_SETTINGS_SQL = {
    "postgresql": "SELECT current_setting('lock_timeout') || ' ' "
    "|| current_setting('idle_session_timeout')",
    "mysql": "SELECT @@SESSION.wait_timeout",
}


@pytest.fixture(autouse=True)
def short_lease_on_server(settings):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")
    settings.LEASEQUEUE = {"LEASE": 6, "SAFETY_BUFFER": 1}


def fetch_value(sql):
    with connections["default"].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def test_hanging_statement_is_aborted():
    """The next statement succeeds on a new connection."""

    timeout = StatementTimeout("default")

    def ask_again():
        try:
            with timeout:
                return fetch_value("SELECT 1")
        except DatabaseError:  # a busy server may exceed the timeout
            connections["default"].close()

    def work():
        with pytest.raises(DatabaseError), timeout:
            fetch_value(SLEEP_SQL[connection.vendor])
        connections["default"].close()
        return eventually(ask_again)

    with in_thread(work) as worker:
        assert worker.result() == 1
    if connection.vendor == "postgresql":
        # PostgreSQL also ends the statement itself, though it wasn't notified of the disconnect.
        sleeping = (
            "SELECT COUNT(*) FROM pg_stat_activity WHERE state = 'active' "
            "AND datname = current_database() AND query LIKE %s"
        )
        with connection.cursor() as cursor:

            def ended():
                cursor.execute(sleeping, ["SELECT pg_sleep%"])
                return cursor.fetchone()[0] == 0

            eventually(ended)


def test_statement_is_aborted_where_sockets_are_not_files():
    """On Windows, os.dup() doesn't accept a socket."""
    ours, servers = socket.socketpair()
    with ours, servers, mock.patch("os.dup", side_effect=OSError):
        statement_timeout.shut_down_socket(ours)
        assert ours.recv(1, socket.MSG_DONTWAIT) == b""


def test_session_is_not_configured_inside_caller_transaction():
    with transaction.atomic(), StatementTimeout("default"):
        assert connections["default"] not in statement_timeout._connection_timeouts


def test_session_is_not_configured_behind_pooler(settings):
    """Session settings would leak to the pooler's other clients.

    A pooler is detected by POOL_MODE or by its backend process id.
    """
    if connection.vendor != "postgresql":
        pytest.skip("MySQL has no such setting")

    def asked():
        with StatementTimeout("default"):
            return fetch_value(SESSION_SETTINGS_SQL["postgresql"])

    with in_thread(asked) as usual:
        assert usual.result() == "1s 4s"
    with (
        made_up_backend_pid(),
        in_thread(asked) as detected,
    ):
        assert detected.result() == "0 0"
    settings.LEASEQUEUE = {"POOL_MODE": "transaction"}
    with in_thread(asked) as pooled:
        assert pooled.result() == "0 0"


def test_worker_operations_need_no_session_state(settings):
    """Workers use no SET, LISTEN or session locks, so they work with a transaction pooler."""
    # Use the default, long lease. Few statements would be sent for an expired one.
    settings.LEASEQUEUE = {}
    JobFactory.create_batch(2)
    with capture_statements() as seen:
        first, second = claim()
        renew(first.token)
        Job.objects.progress(first, "1")
        Job.objects.release(first.token, [first.id], death="killed")
        Job.objects.cancel_requested([second.token])
        Job.objects.release(second.token)
    assert len(seen) > 8
    session_pattern = (
        r"\b(SET SESSION|SET @|LISTEN|PREPARE|GET_LOCK|pg_advisory\w*|DECLARE)\b"
    )
    assert not [sql for sql in seen if re.search(session_pattern, sql, re.IGNORECASE)]


def test_failed_watchdog_start_is_retried_by_next_call(monkeypatch):
    """A temporary failure to start threads doesn't leave later calls without a timeout."""
    calls, started = dict(statement_timeout._active_database_calls), []
    monkeypatch.setattr(statement_timeout, "_watchdog", None)

    def start(thread):
        started.append(thread.name)
        if len(started) == 1:
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)
    for expected in (pytest.raises(RuntimeError), nullcontext()):
        with expected, StatementTimeout("default"):
            pass
    assert started == ["leasequeue-watchdog"] * 2
    assert statement_timeout._active_database_calls == calls


def test_worker_statements_are_not_compiled_by_the_jit(monkeypatch):
    if connection.vendor != "postgresql":
        pytest.skip("Only PostgreSQL has a JIT compiler")
    monkeypatch.setenv("PGOPTIONS", "-c jit=on")
    with StatementTimeout("default"):
        assert fetch_value("SHOW jit") == "off"
    statement_timeout.remove_statement_timeout("default")
    assert fetch_value("SHOW jit") == "on"
