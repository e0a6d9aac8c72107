"""Tests for how a worker backs off and retries after database errors."""

import logging

import pytest
from django.db import OperationalError, connections

from django_leasequeue.worker.connections import database_outage
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from tests.support.job_rows import deadlock_error


@pytest.fixture
def log_lines(caplog):
    caplog.set_level(logging.DEBUG, "django_leasequeue.worker")
    return lambda: [(r.levelname, r.getMessage()) for r in caplog.records]


def test_outage_is_logged_at_its_start_and_end(log_lines):
    outage = DatabaseRetry("claim jobs", "default")
    pauses = [outage.record_failure(OperationalError("refused")) for _ in range(20)]
    outage.record_success()
    outage.record_success()
    assert pauses[0] <= 0.1
    assert 2.5 <= pauses[-1] <= 5
    assert [level for level, _ in log_lines()] == ["WARNING", "WARNING"]
    assert "Cannot claim jobs, retrying" in log_lines()[0][1]
    assert "refused" in log_lines()[0][1]
    assert "after 20 tries" in log_lines()[1][1]


def test_long_outage_is_logged_repeatedly(log_lines, monkeypatch):
    monkeypatch.setattr(database_outage, "_OUTAGE_LOG_INTERVAL_SECONDS", 0)
    outage = DatabaseRetry("claim jobs", "default")
    outage.record_failure(OperationalError("refused"))
    outage.record_failure(OperationalError("refused"))
    assert len(log_lines()) == 2


def test_deadlock_is_retried_quickly_and_logged_at_debug_level(log_lines):
    outage = DatabaseRetry("claim jobs", "default")
    assert outage.record_failure(deadlock_error()) <= 0.01
    outage.record_success()
    assert [level for level, _ in log_lines()] == ["DEBUG"]


def test_the_broken_connection_is_closed(monkeypatch):
    closed = []
    monkeypatch.setattr(connections["default"], "close", lambda: closed.append(True))
    DatabaseRetry("claim jobs", "default").record_failure(OperationalError("gone"))
    assert closed


def test_error_while_closing_the_connection_is_ignored(monkeypatch):
    def close():
        raise OperationalError("gone")

    monkeypatch.setattr(connections["default"], "close", close)
    assert (
        DatabaseRetry("claim jobs", "default").record_failure(OperationalError("gone"))
        > 0
    )


def test_debug_query_log_is_cleared():
    connections["default"].queries_log.append({"sql": "SELECT", "time": "0"})
    DatabaseRetry("claim jobs", "default").record_success()
    assert not connections["default"].queries_log
