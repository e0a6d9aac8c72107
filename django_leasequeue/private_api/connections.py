"""Access to the internals of Django's connections. `driver` is the DB-API connection inside one."""

from collections.abc import Callable
from types import FrameType
from typing import Any

from django.db import Error
from django.db.utils import DatabaseErrorWrapper


def overwrite_attributes(connection: Any, /, **values: Any) -> None:
    """Set attributes of a connection, and raise AttributeError if Django no longer has one.

    A plain assignment would silently create an attribute that nothing reads.
    """
    for name, value in values.items():
        getattr(connection, name)
        setattr(connection, name, value)


def get_execute_wrappers(connection: Any) -> list[Callable[..., Any]]:
    """Return the connection's own list of execute wrappers, starting with the outermost.

    Insert a wrapper at the start, because execute_wrapper() pops the last one when its block ends.
    """
    return connection.execute_wrappers


def calls_execute_wrappers(frame: FrameType) -> bool:
    """Return whether this is the frame from which Django calls the outermost execute wrapper."""
    return frame.f_code.co_name == "_execute_with_wrappers"


def get_isolation_level(connection: Any) -> Any:
    """Return the level that Django has read from the settings on connecting. SQLite has none."""
    if connection.vendor in ("postgresql", "mysql"):
        return connection.isolation_level
    return None


def set_isolation_level(connection: Any, level: Any) -> None:
    """Set the value of get_isolation_level(). The session's level doesn't change."""
    # On PostgreSQL the attribute may be missing until the connection is opened.
    connection.isolation_level = level


def has_had_errors(connection: Any) -> bool:
    """Return whether the driver has raised an error that may have broken the connection."""
    return connection.errors_occurred


def detach_driver(connection: Any) -> None:
    """Make the connection count as closed and free of errors, but leave its driver open."""
    overwrite_attributes(connection, connection=None, errors_occurred=False)


def extend_max_age(connection: Any, seconds: float) -> None:
    """Postpone the time from which close_old_connections() closes the connection."""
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


def copy_without_pool(connection: Any) -> Any:
    """Return a closed connection with its own copy of the settings, and without a pool."""
    other = connection.copy()
    other.settings_dict["OPTIONS"].pop("pool", None)
    return other


def get_driver_factory(connection: Any) -> Callable[..., Any]:
    """Return the method that connect() calls with the parameters to open a driver."""
    return connection.get_new_connection


def set_driver_factory(connection: Any, factory: Callable[[Any], Any]) -> None:
    overwrite_attributes(connection, get_new_connection=factory)


def open_driver(connection: Any) -> Any:
    """Return a new driver connection, which Django neither sets up nor keeps."""
    return get_driver_factory(connection)(connection.get_connection_params())


def has_custom_connect(connection: Any) -> bool:
    """Return whether a third-party backend overrides the method that opens the driver."""
    return not get_driver_factory(type(connection)).__module__.startswith("django.")


def get_error_connection(error: Error) -> Any:
    """Return the connection that has raised an error, or None. Only the traceback refers to it."""
    traceback = error.__traceback__
    while traceback is not None:
        raiser: Any = traceback.tb_frame.f_locals.get("self")
        if isinstance(raiser, DatabaseErrorWrapper):
            return raiser.wrapper  # type: ignore[attr-defined]
        traceback = traceback.tb_next
    return None
