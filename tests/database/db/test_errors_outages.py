"""Tests for detecting that an error was caused by an outage of the job database."""

import pytest
from django.db import Error, connection, transaction

from django_leasequeue import db
from tests.support.helpers import new_connection

pytestmark = pytest.mark.server


def capture_error(call, *args):
    with pytest.raises(Error) as info, transaction.atomic():
        call(*args)
    return info.value


def wrapped(error):
    """Return the error as a task might wrap it: as the context of an error in a group."""
    try:
        try:
            raise error
        except Error:
            raise LookupError("no such order") from None
    except LookupError as raised:
        return ExceptionGroup("two of them", [ValueError("a bad address"), raised])


@pytest.fixture
def connection_refused_error(monkeypatch):
    """Return the error raised by connecting to a server that isn't listening."""
    if connection.vendor == "sqlite":
        pytest.skip("SQLite has no server")
    with new_connection() as other:
        other.settings_dict.update(HOST="127.0.0.1", PORT="1")
        return capture_error(other.ensure_connection)


def test_only_error_from_same_server_counts_as_outage(
    connection_refused_error, monkeypatch
):
    for error in (connection_refused_error, wrapped(connection_refused_error)):
        assert not db.is_caused_by_outage(error, "default")
    monkeypatch.setitem(connection.settings_dict, "HOST", "127.0.0.1")
    monkeypatch.setitem(connection.settings_dict, "PORT", "1")
    for error in (connection_refused_error, wrapped(connection_refused_error)):
        assert db.is_caused_by_outage(error, "default")


def test_task_own_database_error_is_not_outage():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    for error in (
        capture_error(cursor.execute, "SELECT 1"),  # closed cursor
        capture_error(connection.cursor().execute, "SELECT nonsense"),
        # The message suggests an outage, but the task raised this error itself.
        Error("server closed the connection unexpectedly"),
    ):
        assert not db.is_caused_by_outage(error, "default")


def test_statement_that_psycopg_cannot_send_is_not_outage():
    if connection.Database.__name__ != "psycopg":
        pytest.skip("Only psycopg 3 binds parameters on the server")
    values = [0] * 65_536
    sql = f"SELECT 1 IN ({', '.join(['%s'] * len(values))})"
    with new_connection() as other:
        options = other.settings_dict["OPTIONS"]
        other.settings_dict["OPTIONS"] = {**options, "server_side_binding": True}
        error = capture_error(other.cursor().execute, sql, values)
        assert db.is_connection_lost(error, other)
        assert not db.is_caused_by_outage(error, "default")


def test_cursor_of_a_connection_that_the_task_closed_is_not_outage():
    if connection.vendor != "postgresql":
        pytest.skip("Only PostgreSQL's drivers tell this from a lost connection")
    with new_connection() as other:
        cursor = other.cursor()
        other.close()
        other.connect()
        error = capture_error(cursor.execute, "SELECT 1")
        assert not db.is_caused_by_outage(error, "default")
