"""Whether an error comes of an outage of the jobs' server."""

import pytest
from django.db import Error, connection, transaction

from django_leasequeue import db
from tests.support.helpers import new_connection


def caught(call, *args):
    with pytest.raises(Error) as info, transaction.atomic():
        call(*args)
    return info.value


def wrapped(error):
    """Return what a task might raise instead: from another's context, in a group."""
    try:
        try:
            raise error
        except Error:
            raise LookupError("no such order") from None
    except LookupError as raised:
        return ExceptionGroup("two of them", [ValueError("a bad address"), raised])


@pytest.fixture
def refused(monkeypatch):
    """The error of a server that is not there."""
    if connection.vendor == "sqlite":
        pytest.skip("a file refuses no connection")
    with new_connection() as other:
        other.settings_dict.update(HOST="127.0.0.1", PORT="1")
        return caught(other.ensure_connection)


def test_only_that_of_the_same_server_counts(refused, monkeypatch):
    for error in (refused, wrapped(refused)):
        assert not db.comes_of_outage(error, "default")
    monkeypatch.setitem(connection.settings_dict, "HOST", "127.0.0.1")
    monkeypatch.setitem(connection.settings_dict, "PORT", "1")
    for error in (refused, wrapped(refused)):
        assert db.comes_of_outage(error, "default")


def test_a_fault_of_the_tasks_own_does_not():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    for error in (
        caught(cursor.execute, "SELECT 1"),  # it is closed
        caught(connection.cursor().execute, "SELECT nonsense"),
        # The task alone says so.
        Error("server closed the connection unexpectedly"),
    ):
        assert not db.comes_of_outage(error, "default")
