"""Protect the worker from processes that a task forks.

A forked process must not continue as a second worker, or touch the worker's database
connections. It inherits their sockets, so querying or closing a connection breaks it
for the worker too. This even happens when the forked process just exits: on MySQL,
os.fork() followed by sys.exit() disconnects every thread of the worker.
"""

import contextlib
import os
import weakref
from typing import Any

from django_leasequeue.utils.private_api.postgresql import get_pools_by_alias
from django_leasequeue.worker import threads
from django_leasequeue.worker.connections import sessions
from django_leasequeue.worker.liveness import UserCodeBlock

_tracked_connections: weakref.WeakSet[Any] = weakref.WeakSet()
# A forked process keeps its inherited driver connections here, so that they are never
# garbage-collected. Otherwise the driver would send a disconnect message and end the
# worker's session.
_inherited_connections: list[Any] = []


def track_connection(connection: Any) -> None:
    """Register a connection that forked processes must not use."""
    _tracked_connections.add(connection)


def register_fork_handler() -> None:
    """Make processes that are forked from now on stop using the worker's database connections."""
    if hasattr(os, "register_at_fork"):  # Windows cannot fork.
        os.register_at_fork(after_in_child=_abandon_inherited_connections)


class ExitForkedProcesses(UserCodeBlock):
    """A context manager around user code that exits any process forked inside the block.

    Otherwise the forked process would continue as a second worker with the same jobs.
    """

    __slots__ = ("_worker_pid",)

    def __enter__(self) -> None:
        self._worker_pid = os.getpid()
        UserCodeBlock.__enter__(self)

    def __exit__(
        self, kind: object, error: BaseException | None, trace: object
    ) -> None:
        if os.getpid() == self._worker_pid:
            UserCodeBlock.__exit__(self, kind, error, trace)
            return
        # Use the exit status that Python would use for the exception, if there is one.
        status: Any = 0 if error is None else 1
        if isinstance(error, SystemExit):
            status = 0 if error.code is None else error.code
        threads.exit_forked_process(status if isinstance(status, int) else 1)


def _abandon_inherited_connections() -> None:
    # An inherited connection pool is unusable: its sockets belong to the worker, and
    # its background threads didn't survive the fork. Make Django open new pools.
    by_alias = get_pools_by_alias()
    _inherited_connections.append(dict(by_alias))
    by_alias.clear()
    devnull = os.open(os.devnull, os.O_RDWR)
    for connection in list(_tracked_connections):
        driver = sessions.get_driver_connection(connection)
        if driver is None:
            continue
        _inherited_connections.append(driver)
        # SQLite connections and closed connections have no socket.
        with contextlib.suppress(Exception):
            # Redirect anything that the driver still sends to /dev/null.
            os.dup2(devnull, driver.fileno(), inheritable=False)
        sessions.reset_connection_state(connection)
    os.close(devnull)
