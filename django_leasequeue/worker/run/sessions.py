"""Gives each job a new database session without opening a new connection for it.

Opening a connection takes longer than most jobs. So after a job the server resets the session
(db/session_reset.py), and the driver's connection is detached from Django's wrapper, which then
counts as closed. The next connect() gets that driver back, as it would get one from a pool: Django
sets it up and sends connection_created. A wrapper that is still closed after a job was not used, by
whatever means, and costs nothing.

Packages keep state on Django's wrapper too, such as the tenant of django-tenants. Its attributes
and execute wrappers are restored after each job.
"""

import contextlib
import math
import select
from typing import Any

from django.db import Error
from django.utils.functional import cached_property

from django_leasequeue import clock
from django_leasequeue.db.session_reset import SessionReset, session_reset
from django_leasequeue.db.transactions import open_transaction
from django_leasequeue.private_api.connections import (
    clear_query_log,
    detach_driver,
    extend_max_age,
    get_driver_factory,
    get_execute_wrappers,
    set_driver_factory,
)
from django_leasequeue.private_api.transactions import clear_transaction_state
from django_leasequeue.worker.run import connection_pools

# A connection unused for so many seconds is closed, or, if there is a job or CONN_MAX_AGE keeps it,
# tested before its next use: servers and firewalls drop idle ones, and neither the first job after
# a quiet night nor one that needs its connection late must fail for that.
IDLE = 1.0
# Seconds after which a busy thread opens a new connection where CONN_MAX_AGE is 0. It costs next
# to nothing, and the server gets back what memory a session has gathered.
_MAX_AGE = 60.0
# When distrust_idle() was called: connections idle since before are not used again.
_distrusted_until = -1.0


def of(connection: Any) -> "Sessions":
    """Return the sessions of one of Django's connections."""
    found = getattr(connection, "leasequeue_sessions", None)
    if found is None:
        found = connection.leasequeue_sessions = Sessions(connection)
    return found


def driver_of(connection: Any) -> Any:
    """Return the driver's connection, whether in use or kept for the next job, or None."""
    driver = connection.connection
    return of(connection).kept if driver is None else driver


def distrust_idle() -> None:
    """Have all connections that are now kept closed instead of reused."""
    global _distrusted_until
    _distrusted_until = clock.now()


def is_doubtful(since: float) -> bool:
    """Whether a connection that has been idle `since` then must be tested before it is used."""
    return clock.now() - since > IDLE or since <= _distrusted_until


class Sessions:
    """The successive sessions of one of Django's connections, one for each job.

    It replaces the wrapper's get_new_connection() and close().
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # Not Exception: this code also runs inside tasks, where JobTimeout must get through.
        driver_module = getattr(
            connection, "Database", None
        )  # the dummy backend has none
        self._errors = (Error, getattr(driver_module, "Error", Error))
        self._open, self._close = get_driver_factory(connection), connection.close
        set_driver_factory(connection, self._get_driver)
        connection.close = self.close
        #: The driver's connection, from its reset until the next connect().
        self.kept: Any = None
        self._keep = False
        # The wrapper's attributes before the job; None between jobs.
        self._attributes: _Attributes | None = None
        # Of the driver's connection: how to reset it (None if it can't be reused), the parameters
        # that it was opened with, when it becomes too old, and when it was last reset.
        self._reset: SessionReset | None = None
        self._params: dict[str, Any] = {}
        self._expires_at = self._idle_since = 0.0

    def begin_job(self, *, keep: bool) -> None:
        """Save the wrapper's attributes. `keep`: reuse connections even if CONN_MAX_AGE is 0."""
        self._keep = keep
        if self._attributes is None:
            self._attributes = _Attributes(self._connection)

    def end_job(self) -> None:
        """Restore the wrapper's attributes."""
        attributes, self._attributes = self._attributes, None
        if attributes is not None:
            attributes.restore(self._connection)

    def connected(self) -> None:
        """Note that Django and the receivers of connection_created have set the session up."""
        if self._reset is None:
            return
        self._reset.mark_set_up()
        connection = self._connection
        is_pooled = connection_pools.is_pooled(connection, connection.connection)
        if connection.settings_dict["CONN_MAX_AGE"] == 0 and not is_pooled:
            # Otherwise a task that calls close_old_connections() would close it.
            extend_max_age(connection, _MAX_AGE)

    def release(self) -> None:
        """End the session: reset the connection and keep it, or close it.

        Raises the error of a reset that fails; the caller must then drop the connection.
        """
        connection = self._connection
        driver = connection.connection
        if connection_pools.is_pooled(self._connection, driver):
            self._reset_for_pool(driver)
            self._close()
        elif clock.now() < self._expires_at and self._try_reset(driver):
            self.kept, connection.connection = driver, None
            self._idle_since = clock.now()
            # For the backend to forget what it has cached about the session.
            self._close()
        else:
            self.close()

    def close(self) -> None:
        """Close the connection, whether in use or kept."""
        if (kept := self.kept) is not None:
            self.forget()
            with contextlib.suppress(*self._errors):
                kept.close()
        driver = self._connection.connection
        if self._attributes is not None and connection_pools.is_pooled(
            self._connection, driver
        ):
            # A task closes it, and the pool could hand it to another job at once.
            self._reset_for_pool(driver)
        self._close()

    def forget(self) -> None:
        """Give up the driver's connection without closing it."""
        self.kept = self._reset = None

    def _try_reset(self, driver: Any) -> bool:
        """Reset the session if that is possible; return whether it was done."""
        connection, reset = self._connection, self._reset
        return (
            reset is not None
            and reset.driver is driver
            and connection.autocommit
            and not connection.in_atomic_block
            and reset.reset()
        )

    def _reset_for_pool(self, driver: Any) -> None:
        is_reset = False
        try:
            with contextlib.suppress(*self._errors):
                # The pool would roll a reset back along with the transaction.
                if not open_transaction(self._connection):
                    is_reset = self._try_reset(driver)
        finally:
            self._reset = None
            if is_reset:
                connection_pools.used.discard(driver)
            else:
                connection_pools.disconnect(driver)

    def _get_driver(self, params: dict[str, Any]) -> Any:
        """Return the kept connection, or else open one. Django's connect() calls this."""
        # Taken first, so that a timeout that interrupts the next lines leaves nothing to reuse.
        kept, self.kept = self.kept, None
        if kept is not None:
            with contextlib.suppress(*self._errors):
                if self._resume(kept, params):
                    return kept
            with contextlib.suppress(*self._errors):
                kept.close()
        driver = self._open_driver(params)
        while self._attributes is not None and not self._ensure_clean(driver):
            connection_pools.discard_pooled(self._connection, driver)
            driver = self._open_driver(params)
        return driver

    def _ensure_clean(self, driver: Any) -> bool:
        """Reset a pooled connection that was last used outside a job; return False on failure.

        Requests and the threads that tasks start return theirs to the pool without a reset.
        """
        if (
            not connection_pools.is_pooled(self._connection, driver)
            or driver not in connection_pools.used
        ):
            return True
        connection, is_reset = self._connection, False
        # If a timeout interrupts the reset, the end of the job finds the driver here.
        connection.connection = driver
        with contextlib.suppress(*self._errors):
            driver.autocommit = True
            is_reset = self._reset is not None and self._reset.reset()
        detach_driver(connection)
        # For the backend to forget what it has cached about the session.
        self._close()
        return is_reset

    def _open_driver(self, params: dict[str, Any]) -> Any:
        """Open a connection, or take one from the pool."""
        connection = self._connection
        self._reset = None
        driver = self._open(params)
        max_age = connection.settings_dict["CONN_MAX_AGE"]
        if (
            self._keep
            or max_age != 0
            or connection_pools.is_pooled(self._connection, driver)
        ):
            self._reset = session_reset(connection, driver, params)
            self._params = params
            lifetime = math.inf if max_age is None else max_age or _MAX_AGE
            self._expires_at = clock.now() + lifetime
        return driver

    def _resume(self, driver: Any, params: dict[str, Any]) -> bool:
        """Prepare the kept connection for a new session; return whether it can be used."""
        connection = self._connection
        if (
            self._reset is None
            or params != self._params
            or clock.now() >= self._expires_at
            or self._idle_since <= _distrusted_until
            or _was_cut(driver)
        ):
            return False
        connection.connection = driver
        try:
            always_test = connection.settings_dict["CONN_HEALTH_CHECKS"]
            must_test = always_test or is_doubtful(self._idle_since)
            if must_test and not connection.is_usable():
                return False
            self._reset.resume()
            return True
        finally:
            detach_driver(connection)


def _was_cut(driver: Any) -> bool:
    """Whether the server has ended the session since its last answer, as far as it said so.

    An idle connection has nothing to read before that. The check takes some microseconds.
    """
    if not hasattr(driver, "fileno") or not hasattr(select, "poll"):
        return False  # SQLite has no server, and Windows has no poll()
    poll = select.poll()
    poll.register(driver.fileno(), select.POLLIN)
    return bool(poll.poll(0))


class _Attributes:
    """A shallow copy of the attributes and execute wrappers of one of Django's connections."""

    __slots__ = ("_values", "_wrappers")

    def __init__(self, connection: Any) -> None:
        # With DEBUG on, Django keeps every statement, and forgets them at each request.
        clear_query_log(connection)
        self._values = vars(connection).copy()
        self._wrappers = get_execute_wrappers(connection).copy()

    def restore(self, connection: Any) -> None:
        """Undo all changes since the copy was made."""
        values, saved = vars(connection), self._values
        if values["connection"] is not saved["connection"]:
            return  # SQLite in memory, whose connection Django never closes
        values.update(saved)
        get_execute_wrappers(connection)[:] = self._wrappers
        if len(values) == len(saved):
            return
        for name in values.keys() - saved.keys():
            # These cache facts about the server, some of which cost a statement.
            if not isinstance(getattr(type(connection), name, None), cached_property):
                del values[name]


def forget(connection: Any) -> None:
    """Reset Django's wrapper to a connection that was never opened; the server is not told."""
    of(connection).forget()
    connection.connection = None
    clear_transaction_state(connection)
