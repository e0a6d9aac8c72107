"""Access to the internals of Django's database connections.

A "driver" is the DB-API connection that Django's connection wraps.
"""

from collections.abc import Callable
from types import FrameType
from typing import Any

from django.db import Error
from django.db.utils import DatabaseErrorWrapper


def set_existing_attributes(connection: Any, /, **values: Any) -> None:
    """Set attributes of a connection, and raise AttributeError if Django no longer has one.

    A plain assignment would silently create an attribute that nothing reads.
    """
    for name, value in values.items():
        getattr(connection, name)
        setattr(connection, name, value)


def get_execute_wrappers(connection: Any) -> list[Callable[..., Any]]:
    """Return the connection's mutable list of execute wrappers, outermost first.

    Insert new wrappers at the start, because execute_wrapper() pops the last one when
    its block ends.
    """
    return connection.execute_wrappers


def is_execute_wrapper_caller_frame(frame: FrameType) -> bool:
    """Return whether this stack frame is Django's method that calls the execute wrappers."""
    return frame.f_code.co_name == "_execute_with_wrappers"


def is_connecting(connection: Any) -> bool:
    """Return whether connect() has begun since clear_connecting_flag(), and has no driver yet."""
    return connection.connection is None and connection.health_check_done


def clear_connecting_flag(connection: Any) -> None:
    """Clear the flag that connect() sets, which has no effect while the connection is closed."""
    if connection.connection is None:
        set_existing_attributes(connection, health_check_done=False)


def get_isolation_level(connection: Any) -> Any:
    """Return the isolation level that Django read from the settings, or None on SQLite."""
    if connection.vendor not in ("postgresql", "mysql"):
        return None
    try:
        return connection.isolation_level
    except AttributeError:
        # Django sets this attribute in get_new_connection(), so it may be missing if a
        # third-party backend overrides that method.
        if connection.vendor == "postgresql" and overrides_get_new_connection(
            connection
        ):
            return None
        raise


def set_isolation_level(connection: Any, level: Any) -> None:
    """Set Django's `isolation_level` attribute, without changing the session's actual level."""
    # Assign without checking that the attribute exists. On PostgreSQL it may be missing
    # until the connection is opened.
    connection.isolation_level = level


def has_had_errors(connection: Any) -> bool:
    """Return whether the driver has raised an error that may have broken the connection."""
    return connection.errors_occurred


def detach_driver_connection(connection: Any) -> None:
    """Mark Django's connection as closed and error-free, but leave the driver connection open."""
    set_existing_attributes(connection, connection=None, errors_occurred=False)


def extend_conn_max_age(connection: Any, seconds: float) -> None:
    """Delay by `seconds` the time at which close_old_connections() closes the connection."""
    connection.close_at += seconds


def clear_query_log(connection: Any) -> None:
    """Clear connection.queries, unless a test is capturing them."""
    if connection.queries_log and not connection.force_debug_cursor:
        connection.queries_log.clear()


def wrap_cursor(connection: Any, driver_cursor: Any) -> Any:
    """Wrap a cursor of the driver as connection.cursor() does, to log queries and map errors."""
    if connection.queries_logged:
        return connection.make_debug_cursor(driver_cursor)
    return connection.make_cursor(driver_cursor)


def allow_thread_sharing(connection: Any) -> None:
    """Let any thread use the connection. The caller must ensure that only one does at a time."""
    connection.inc_thread_sharing()


def get_connection_factory(connection: Any) -> Callable[..., Any]:
    """Return get_new_connection(), which Django calls to open the driver connection."""
    return connection.get_new_connection


def set_connection_factory(connection: Any, factory: Callable[[Any], Any]) -> None:
    set_existing_attributes(connection, get_new_connection=factory)


def open_driver_connection(connection: Any) -> Any:
    """Open and return a new driver connection, which Django neither initializes nor tracks."""
    return get_connection_factory(connection)(connection.get_connection_params())


def overrides_get_new_connection(connection: Any) -> bool:
    """Return whether a third-party backend overrides get_new_connection().

    django-prometheus is exempt, since its method only collects metrics.
    """
    return any(
        not get_connection_factory(cls).__module__.startswith(
            ("django.", "django_prometheus.")
        )
        for cls in type(connection).__mro__
        if "get_new_connection" in vars(cls)
    )


def find_connection_for_error(error: Error) -> Any:
    """Return the connection that raised a database error, or None if it is unknown.

    The error has no reference to its connection, so the traceback is searched.
    """
    traceback = error.__traceback__
    while traceback is not None:
        raiser: Any = traceback.tb_frame.f_locals.get("self")
        if isinstance(raiser, DatabaseErrorWrapper):
            return raiser.wrapper  # type: ignore[attr-defined]
        traceback = traceback.tb_next
    return None
