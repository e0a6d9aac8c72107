"""Tests for interpreting a database server's read-only flag."""

from unittest.mock import MagicMock

import pytest

from django_leasequeue import db
from django_leasequeue.db import transactions


@pytest.mark.parametrize(
    ("answer", "takes_writes"),
    [
        (0, True),
        (1, False),
        (False, True),
        (True, False),
        (b"0", True),
        (b"1", False),
        # MariaDB 12 and later return strings, as they have several read-only modes.
        ("OFF", True),
        ("ON", False),
        (b"OFF", True),
        (b"ON", False),
        ("NO_LOCK", False),
        ("NO_LOCK_NO_ADMIN", False),
    ],
    ids=repr,
)
def test_read_only_flag_is_parsed(monkeypatch, answer, takes_writes):
    connection = MagicMock(vendor="mysql", mysql_version=(12, 0))
    connection.cursor.return_value.__enter__.return_value.fetchone.return_value = (
        answer,
    )
    monkeypatch.setattr(transactions, "connections", {"default": connection})
    assert db.accepts_writes("default") is takes_writes
