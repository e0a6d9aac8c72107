"""Keep a process that a task forks from using the worker's connections or acting as a worker.

A forked process inherits the sockets of every thread. A query or a close there, even the one at
interpreter exit, breaks the connection for its owner: on MySQL, a single os.fork() that ends with
sys.exit() disconnects every thread of the worker.
"""

import contextlib
import os
import weakref
from typing import Any

from django_leasequeue.private_api.postgresql import get_pools_by_alias
from django_leasequeue.worker import threads
from django_leasequeue.worker.liveness import ProjectCode
from django_leasequeue.worker.run import sessions

_known: weakref.WeakSet[Any] = weakref.WeakSet()
# Kept for ever in a forked process: a driver's connection that is garbage-collected takes leave
# of the server, which ends the worker's own.
_inherited: list[Any] = []


def track(connection: Any) -> None:
    """Have forked processes give up this connection."""
    _known.add(connection)


def register_handler() -> None:
    """Give up the tracked connections in every process that is forked from now on."""
    if hasattr(os, "register_at_fork"):  # Windows cannot fork.
        os.register_at_fork(after_in_child=_give_up_connections)


class ForkBarrier(ProjectCode):
    """A block for code of the project's, at whose end a process that was forked in it ends.

    It must not go on as a second worker with the first one's jobs.
    """

    __slots__ = ("_process",)

    def __enter__(self) -> None:
        self._process = os.getpid()
        ProjectCode.__enter__(self)

    def __exit__(
        self, kind: object, error: BaseException | None, trace: object
    ) -> None:
        if os.getpid() == self._process:
            ProjectCode.__exit__(self, kind, error, trace)
            return
        # The exit status is what Python would give for the exception, if any.
        status: Any = 0 if error is None else 1
        if isinstance(error, SystemExit):
            status = 0 if error.code is None else error.code
        threads.exit_now(status if isinstance(status, int) else 1)


def _give_up_connections() -> None:
    # Pools lead to the worker's sockets, and their threads are not here: new ones are opened.
    by_alias = get_pools_by_alias()
    _inherited.append(dict(by_alias))
    by_alias.clear()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for connection in list(_known):
        driver = sessions.driver_of(connection)
        if driver is None:
            continue
        _inherited.append(driver)
        # SQLite has no socket, and a closed connection has none any more.
        with contextlib.suppress(Exception):
            # What the driver still sends goes to /dev/null.
            os.dup2(nowhere, driver.fileno(), inheritable=False)
        sessions.forget(connection)
    os.close(nowhere)
