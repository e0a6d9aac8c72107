"""Helpers for tests that run with both psycopg 3 and psycopg2."""

import contextlib
from functools import partial
from unittest import mock

import pytest

from tests.settings import USES_PSYCOPG2

skip_with_psycopg2 = pytest.mark.skipif(
    USES_PSYCOPG2, reason="Requires a feature of psycopg 3"
)


@contextlib.contextmanager
def made_up_backend_pid():
    """Make new PostgreSQL connections report a made-up session id, as they do behind a proxy."""
    if not USES_PSYCOPG2:
        with mock.patch("psycopg.ConnectionInfo.backend_pid", 1):
            yield
        return
    from psycopg2 import connect, extensions

    # psycopg2's own classes are written in C, and can't be patched.
    class ConnectionInfo(extensions.ConnectionInfo):
        backend_pid = 1

    class Connection(extensions.connection):
        info = property(ConnectionInfo)

    with mock.patch(
        "psycopg2.connect", partial(connect, connection_factory=Connection)
    ):
        yield
