"""Give each job a fresh database session without opening a new connection for it.

Opening a connection takes longer than most jobs, so connections are reused like this:

- After a job, the session is reset on the server (session_reset.py).
- The driver's connection is detached from Django's connection object, which then
  appears closed.
- The next connect() gets the same driver connection back, as if from a pool, provided
  that its parameters are the same. Django initializes it and sends connection_created.

If a job never connects, there is nothing to reset.

Third-party packages also keep state on Django's connection object, such as the tenant
of django-tenants. So its attributes and execute wrappers are restored after each job.
"""

import contextlib
import math
import select
from typing import Any

from django.db import Error
from django.utils.functional import cached_property

from django_leasequeue import clock
from django_leasequeue.db.transactions import has_open_transaction
from django_leasequeue.utils.private_api.connections import (
    clear_connecting_flag,
    clear_query_log,
    detach_driver_connection,
    extend_conn_max_age,
    get_connection_factory,
    get_execute_wrappers,
    is_connecting,
    set_connection_factory,
)
from django_leasequeue.utils.private_api.transactions import clear_transaction_state
from django_leasequeue.worker.connections import connection_pools
from django_leasequeue.worker.connections.session_reset import (
    SessionResetter,
    create_session_resetter,
)

# Servers and firewalls drop idle connections, and that must not fail a job. So a
# connection is closed once it has been idle for this many seconds. If it has to stay
# open (during a job, or due to CONN_MAX_AGE), it is tested before its next use instead.
CONNECTION_IDLE_SECONDS = 1.0
# If CONN_MAX_AGE is 0, a busy thread reconnects after this many seconds. That is cheap,
# and frees the memory that the session has accumulated on the server.
_MAX_CONNECTION_AGE_SECONDS = 60.0
_REPLACED_METHODS = {"get_connection_params", "get_new_connection", "close"}
# The time at which all idle connections were last declared unusable, as after a
# database outage. Connections that were idle then are not reused.
_sessions_invalidated_at = -1.0


def get_session_manager(connection: Any) -> "SessionManager":
    """Return the SessionManager of a Django connection, creating it on first use."""
    manager = getattr(connection, "leasequeue_sessions", None)
    if manager is None:
        manager = connection.leasequeue_sessions = SessionManager(connection)
    return manager


def get_driver_connection(connection: Any) -> Any:
    """Return the driver connection, whether in use or kept for the next job, or None."""
    driver = connection.connection
    return (
        get_session_manager(connection).idle_driver_connection
        if driver is None
        else driver
    )


def invalidate_idle_sessions() -> None:
    """Prevent the reuse of all connections that are idle right now."""
    global _sessions_invalidated_at
    _sessions_invalidated_at = clock.now()


def needs_health_check(since: float) -> bool:
    """Return whether a connection that has been idle since this time must be tested before use."""
    return (
        clock.now() - since > CONNECTION_IDLE_SECONDS
        or since <= _sessions_invalidated_at
    )


class SessionManager:
    """Gives each job a fresh session on one Django connection, reusing the driver connection.

    It replaces the DatabaseWrapper's get_connection_params(), get_new_connection() and close().
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # Catch only database errors: this code also runs inside tasks, where JobTimeout
        # must propagate.
        driver_module = getattr(
            connection, "Database", None
        )  # The dummy backend has no driver module.
        self._database_error_classes = (Error, getattr(driver_module, "Error", Error))
        # The methods that other code has set on this instance.
        self._previous_methods = {
            name: vars(connection)[name]
            for name in vars(connection).keys() & _REPLACED_METHODS
        }
        self._original_get_new_connection, self._original_close = (
            get_connection_factory(connection),
            connection.close,
        )
        set_connection_factory(connection, self._reuse_or_open_connection)
        connection.close = self.close
        self._original_get_params = connection.get_connection_params
        connection.get_connection_params = self._get_params
        #: The idle driver connection, between its reset and the next connect().
        self.idle_driver_connection: Any = None
        self._reuse_connections = False
        # The attributes of the Django connection before the current job, or None between jobs.
        self._attributes_before_job: dict[str, Any] | None = None
        self._wrappers_before_job: list[Any] = []
        # Information about the current driver connection: the object that resets its
        # session (None if it can't be reused), the parameters and settings it was opened
        # with, when it expires, and since when it has been idle.
        self._session_resetter: SessionResetter | None = None
        self._connection_params: dict[str, Any] = {}
        self._connection_settings: dict[str, Any] = {}
        self._connection_expires_at = self._connection_idle_since = 0.0
        # The attributes that the backend's get_connection_params() has set, and whether
        # it has returned a password that isn't in the settings.
        self._attributes_from_params: dict[str, Any] = {}
        self._has_login_token = False

    def uninstall(self) -> None:
        """Close any idle driver connection, and give the Django connection its methods back."""
        if self.idle_driver_connection is not None:
            self.close()
        attributes = vars(self._connection)
        for name in ("leasequeue_sessions", *_REPLACED_METHODS):
            attributes.pop(name, None)
        attributes.update(self._previous_methods)

    def begin_job(self, *, keep: bool) -> None:
        """Save the Django connection's attributes, so that end_job() can restore them.

        If `keep` is true, the driver connection is reused even if CONN_MAX_AGE is 0.
        """
        self._reuse_connections = keep
        clear_connecting_flag(self._connection)
        if self._attributes_before_job is None:
            # With DEBUG on, Django records every query and only clears that log at each request.
            clear_query_log(self._connection)
            self._attributes_before_job = vars(self._connection).copy()
            self._wrappers_before_job = get_execute_wrappers(self._connection).copy()

    def end_job(self) -> None:
        """Restore the attributes and execute wrappers that begin_job() has saved."""
        saved, self._attributes_before_job = self._attributes_before_job, None
        connection, values = self._connection, vars(self._connection)
        if saved is None or values["connection"] is not saved["connection"]:
            # Don't restore the attributes of a connection that is still open, since
            # they describe its live session. This happens with in-memory SQLite
            # databases, which Django never closes.
            return
        if len(values) != len(saved):
            # Keep cached properties: they hold facts about the server, some of which cost a query.
            for name in values.keys() - saved.keys():
                if isinstance(getattr(type(connection), name, None), cached_property):
                    saved[name] = values[name]
        connection.__dict__ = saved
        get_execute_wrappers(connection)[:] = self._wrappers_before_job

    def on_connected(self) -> None:
        """Record that Django and the connection_created receivers have set up a new session."""
        if self._session_resetter is None:
            return
        self._session_resetter.mark_setup_complete()
        connection = self._connection
        is_pooled = connection_pools.is_pooled(connection, connection.connection)
        if connection.settings_dict["CONN_MAX_AGE"] == 0 and not is_pooled:
            # With CONN_MAX_AGE = 0, a task that calls close_old_connections() would
            # close the connection. Extend its maximum age to prevent that.
            extend_conn_max_age(connection, _MAX_CONNECTION_AGE_SECONDS)

    def end_session(self) -> None:
        """End the session: reset the connection and keep it, or close it.

        Raises the error of a reset that fails; the caller must then drop the connection.
        """
        connection = self._connection
        driver = connection.connection
        if connection_pools.is_pooled(self._connection, driver):
            self._reset_before_return_to_pool(driver)
            self._original_close()
        elif clock.now() < self._connection_expires_at and self._try_reset_session(
            driver
        ):
            self.idle_driver_connection, connection.connection = driver, None
            self._connection_idle_since = clock.now()
            # Call the original close(), so that the backend clears its cached session state.
            self._original_close()
        else:
            self.close()

    def close(self) -> None:
        """Close the driver connection, whether it is in use or idle."""
        if (idle_driver := self.idle_driver_connection) is not None:
            self.forget_idle_connection()
            with contextlib.suppress(*self._database_error_classes):
                idle_driver.close()
        driver = self._connection.connection
        if self._attributes_before_job is not None and connection_pools.is_pooled(
            self._connection, driver
        ):
            # A task is closing a pooled connection. Reset it first, since another job
            # may get it immediately.
            self._reset_before_return_to_pool(driver)
        self._original_close()

    def forget_idle_connection(self) -> None:
        """Drop the reference to the idle driver connection without closing it."""
        self.idle_driver_connection = self._session_resetter = None

    def _try_reset_session(self, driver: Any) -> bool:
        """Reset the session if possible, and return whether it was reset."""
        connection, reset = self._connection, self._session_resetter
        return (
            reset is not None
            and reset.driver is driver
            and connection.autocommit
            and not connection.in_atomic_block
            and reset.reset()
        )

    def _reset_before_return_to_pool(self, driver: Any) -> None:
        is_reset = False
        try:
            with contextlib.suppress(*self._database_error_classes):
                # Don't reset inside a transaction, since the pool's rollback would undo the reset.
                if not has_open_transaction(self._connection):
                    is_reset = self._try_reset_session(driver)
        finally:
            self._session_resetter = None
            if is_reset:
                connection_pools.connections_needing_reset.discard(driver)
            else:
                connection_pools.disconnect_pooled_connection(driver)

    def _get_params(self) -> dict[str, Any]:
        """Return the connection parameters, by which a backend may pick the job's tenant."""
        connection, attributes = self._connection, vars(self._connection)
        if connection.settings_dict["CONN_MAX_AGE"] == 0:
            return self._original_get_params()
        # As in Django, a persistent connection needs no new token. Any caller but
        # connect() opens its own connection, and so needs a valid token.
        if (
            self._has_login_token
            and self.idle_driver_connection is not None
            and is_connecting(connection)
            and _get_settings_without_password(connection) == self._connection_settings
        ):
            attributes.update(self._attributes_from_params)
            return self._connection_params
        settings = connection.settings_dict
        configured = [None, settings["PASSWORD"], *settings["OPTIONS"].values()]
        before, params = attributes.copy(), self._original_get_params()
        # Backends also set attributes in that call, which end_job() removes.
        for name, value in attributes.items():
            if name not in before or before[name] is not value:
                self._attributes_from_params[name] = value
        password = params.get("passwd", params.get("password"))
        self._has_login_token = password not in configured
        return params

    def _reuse_or_open_connection(self, params: dict[str, Any]) -> Any:
        """Return the idle driver connection, or open a new one. Django's connect() calls this."""
        # Clear the attribute first. If the task's timeout interrupts the following
        # lines, the half-prepared connection must not be reused by the next job.
        idle_driver, self.idle_driver_connection = self.idle_driver_connection, None
        if idle_driver is not None:
            with contextlib.suppress(*self._database_error_classes):
                if self._try_reuse_idle_connection(idle_driver, params):
                    return idle_driver
            with contextlib.suppress(*self._database_error_classes):
                idle_driver.close()
            if params is self._connection_params:
                params = self._get_params()
        driver = self._open_driver_connection(params)
        while (
            self._attributes_before_job is not None
            and not self._reset_pooled_connection_if_used(driver)
        ):
            connection_pools.discard_pooled_connection(self._connection, driver)
            driver = self._open_driver_connection(params)
        return driver

    def _reset_pooled_connection_if_used(self, driver: Any) -> bool:
        """Reset a pooled connection if it still has session state from its previous user.

        Jobs reset their connections before returning them to the pool, but web requests
        and threads started by tasks don't. Return False if a reset was needed and
        failed.
        """
        if (
            not connection_pools.is_pooled(self._connection, driver)
            or driver not in connection_pools.connections_needing_reset
        ):
            return True
        connection, is_reset = self._connection, False
        # Attach the driver connection to Django's connection during the reset. If
        # JobTimeout interrupts the reset, the cleanup after the job can then find and
        # close it.
        connection.connection = driver
        with contextlib.suppress(*self._database_error_classes):
            driver.autocommit = True
            is_reset = (
                self._session_resetter is not None and self._session_resetter.reset()
            )
        detach_driver_connection(connection)
        # Call the original close(), so that the backend clears its cached session state.
        self._original_close()
        return is_reset

    def _open_driver_connection(self, params: dict[str, Any]) -> Any:
        """Open a connection, or take one from the pool."""
        connection = self._connection
        self._session_resetter = None
        driver = self._original_get_new_connection(params)
        max_age = connection.settings_dict["CONN_MAX_AGE"]
        if (
            self._reuse_connections
            or max_age != 0
            or connection_pools.is_pooled(self._connection, driver)
        ):
            self._session_resetter = create_session_resetter(connection, driver, params)
            # A backend may return the same dictionary each time, with other values.
            self._connection_params = dict(params)
            self._connection_settings = _get_settings_without_password(connection)
            lifetime = (
                math.inf if max_age is None else max_age or _MAX_CONNECTION_AGE_SECONDS
            )
            self._connection_expires_at = clock.now() + lifetime
        return driver

    def _try_reuse_idle_connection(self, driver: Any, params: dict[str, Any]) -> bool:
        """Prepare the idle connection for a new session, and return whether it is usable."""
        connection = self._connection
        if (
            self._session_resetter is None
            or not _are_equivalent(params, self._connection_params)
            or clock.now() >= self._connection_expires_at
            or self._connection_idle_since <= _sessions_invalidated_at
            or _was_closed_by_server(driver)
        ):
            return False
        connection.connection = driver
        try:
            always_test = connection.settings_dict["CONN_HEALTH_CHECKS"]
            must_test = always_test or needs_health_check(self._connection_idle_since)
            if must_test and not connection.is_usable():
                return False
            if not self._session_resetter.prepare_for_reuse():
                return False
            factory = params.get("cursor_factory")
            if factory is not self._connection_params.get("cursor_factory"):
                driver.cursor_factory = factory
            return True
        finally:
            detach_driver_connection(connection)


def _get_settings_without_password(connection: Any) -> dict[str, Any]:
    # A backend may store each token in the settings, which all threads share.
    settings = connection.settings_dict
    return {**settings, **settings["OPTIONS"], "PASSWORD": None}


def _are_equivalent(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """Return whether one connection can serve both sets of parameters.

    The password counts, since a proxy may pick the database by it. The cursor class can
    be changed on an open connection, and django-prometheus makes a new one each time.
    """
    ignored = {"cursor_factory": None}
    return first | ignored == second | ignored


def _was_closed_by_server(driver: Any) -> bool:
    """Return whether the server has closed the idle connection.

    An idle socket only becomes readable when the server ends the session. This check
    takes microseconds, but can't detect a silent network failure.
    """
    if not hasattr(driver, "fileno") or not hasattr(select, "poll"):
        return False  # SQLite has no socket, and Windows has no poll().
    poll = select.poll()
    poll.register(driver.fileno(), select.POLLIN)
    return bool(poll.poll(0))


def reset_connection_state(connection: Any) -> None:
    """Reset a Django connection to the unopened state, without contacting the server."""
    get_session_manager(connection).forget_idle_connection()
    connection.connection = None
    clear_transaction_state(connection)
