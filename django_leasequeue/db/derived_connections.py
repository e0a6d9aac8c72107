"""Derive the package's own connections from the project's: with timeouts, without a pool."""

import socket
from collections import UserDict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from threading import Timer
from typing import Any

from django.db.utils import load_backend

from django_leasequeue.utils.private_api.connections import open_driver_connection


class DerivedSettings(UserDict[str, Any]):
    """A live view of a connection's settings, so that a rotated password takes effect.

    Only OPTIONS differs: it has the given defaults, and no pool, which tasks may exhaust.
    """

    def __init__(self, connection: Any, **default_options: int) -> None:
        self.data, self._default_options = connection.settings_dict, default_options
        self._project_options: dict[str, Any] | None = None

    def __getitem__(self, key: str) -> Any:
        value = self.data[key]
        if key != "OPTIONS":
            return value
        # Keep the dictionary until the project's changes, since a backend may write to it.
        if value != self._project_options:
            self._project_options = dict(value)
            self._options = self._default_options | self._project_options
            self._options.pop("pool", None)
        return self._options


def get_timeout_options(connection: Any, seconds: int) -> dict[str, int]:
    """Return the OPTIONS that limit how long the driver waits for a server."""
    options = {"connect_timeout": max(seconds, 2)}
    if connection.vendor == "mysql":
        return dict(options, read_timeout=seconds, write_timeout=seconds)
    # Keepalives detect a dead connection even while it only waits for notifications.
    return dict(options, keepalives_idle=10, keepalives_interval=5, keepalives_count=3)


def open_derived_connection(connection: Any, timeout: int | None = None) -> Any:
    """Open a driver connection to the same database. `timeout` overrides the project's."""
    settings = DerivedSettings(connection)
    if timeout is not None:
        settings["OPTIONS"].update(get_timeout_options(connection, timeout))
    backend = load_backend(settings["ENGINE"])
    return open_driver_connection(backend.DatabaseWrapper(settings, connection.alias))


@contextmanager
def open_derived_cursor(connection: Any, timeout: int) -> Iterator[Any]:
    """Yield a driver cursor on a new connection that works for `timeout` seconds."""
    driver = open_derived_connection(connection, timeout)
    # libpq has no read timeout, and a pooler without a free session makes a query wait.
    timer = Timer(timeout, shut_down_socket, [driver])
    with closing(driver), closing(driver.cursor()) as cursor:
        if connection.vendor == "postgresql":
            driver.autocommit = True
            timer.start()
        try:
            yield cursor
        finally:
            timer.cancel()


def shut_down_socket(driver: Any) -> None:
    """Shut down a driver connection's socket, so that the thread waiting on it gets an error."""
    # The connection may not be open yet, or may already be closed.
    with suppress(Exception):
        descriptor = driver.fileno()
        # os.dup() doesn't accept a socket on Windows. shutdown() ignores the family and the type.
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
