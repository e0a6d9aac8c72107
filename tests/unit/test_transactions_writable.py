"""What servers answer when they are asked whether they are read-only."""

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
        # MariaDB from 12 on, which has more than one kind of read-only.
        ("OFF", True),
        ("ON", False),
        (b"OFF", True),
        (b"ON", False),
        ("NO_LOCK", False),
        ("NO_LOCK_NO_ADMIN", False),
    ],
    ids=repr,
)
def test_read_only_is_understood(monkeypatch, answer, takes_writes):
    connection = MagicMock(vendor="mysql")
    connection.cursor.return_value.__enter__.return_value.fetchone.return_value = (
        answer,
    )
    monkeypatch.setattr(transactions, "connections", {"default": connection})
    assert db.takes_writes("default") is takes_writes
