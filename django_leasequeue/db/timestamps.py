"""Use the database's clock, and store instants alike on every database.

All times of jobs are by the clock of their database, so that the clocks of workers need not agree.
"""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from django.db import connections, models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.sql.compiler import SQLCompiler

# What as_sql() returns: the SQL and its parameters.
CompiledSQL = tuple[str, Any]

_INSTANT = models.DateTimeField()
# Python's datetimes go from the year 1 to the year 9999, and a time zone reaches these ends up to a
# day before another. Between these two instants, every zone has a datetime for each instant.
_DAY = timedelta(days=1)
_FIRST = datetime.min.replace(tzinfo=UTC) + _DAY
_LAST = datetime.max.replace(tzinfo=UTC) - _DAY


class DatabaseNow(models.Func):
    """The database's present time in UTC, plus `delta`.

    `delta`: seconds or a timedelta of any sign.

    Django's Now() is CURRENT_TIMESTAMP on MySQL, which is in the session's zone; this is
    UTC everywhere, with microseconds.
    """

    arity = 0
    output_field: "models.Field[Any, Any]" = _INSTANT  # pyright: ignore[reportIncompatibleVariableOverride]

    def __init__(self, delta: timedelta | float = 0) -> None:
        self.delta = (
            timedelta(seconds=delta) if isinstance(delta, int | float) else delta
        )
        super().__init__(output_field=_INSTANT)

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> CompiledSQL:
        raise NotImplementedError(
            f"Reading the database clock is not supported on {connection.vendor}."
        )

    def as_postgresql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        if not self.delta:
            return "STATEMENT_TIMESTAMP()", []
        return "(STATEMENT_TIMESTAMP() + %s::interval)", [
            f"{_micros(self.delta)} microseconds"
        ]

    def as_mysql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        if not self.delta:
            return "UTC_TIMESTAMP(6)", []
        return "(UTC_TIMESTAMP(6) + INTERVAL %s MICROSECOND)", [_micros(self.delta)]

    def as_sqlite(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        # SQLite counts milliseconds; the zeros keep all stored texts of one length, so that
        # they compare as the times do.
        now = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000', 'now'"
        if not self.delta:
            return f"{now})", []
        return f"{now}, %s)", [f"{self.delta.total_seconds():+.3f} seconds"]


class SortableTime(models.Func):
    """A time in the form that is quickest to read; such forms sort as times do."""

    template = "%(expressions)s"
    arity = 1
    # Which leaves it as it comes.
    output_field: "models.Field[Any, Any]" = models.TextField()  # pyright: ignore[reportIncompatibleVariableOverride]

    def as_postgresql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **more: Any
    ) -> CompiledSQL:
        # Django has the driver make datetimes in Python.
        template = "DATE_PART('epoch', %(expressions)s)"
        return super().as_sql(compiler, connection, template=template, **more)


def _micros(delta: timedelta) -> int:
    return delta // timedelta(microseconds=1)


def stored_time(value: datetime, connection: BaseDatabaseWrapper) -> datetime | str:
    """Return an aware UTC datetime as the database's parameter for it."""
    if connection.vendor == "postgresql":
        return value
    return value.replace(tzinfo=None).isoformat(sep=" ", timespec="microseconds")


def readable_time(
    sql: str, params: Any, connection: BaseDatabaseWrapper
) -> tuple[str, Any]:
    """Return the SQL that reads a time column so that the driver can take each value.

    PostgreSQL returns times in the session's zone. Where one is already, or still, in a year
    that no datetime has, the driver refuses the row and all others with it.
    """
    if connection.vendor != "postgresql" or connection.timezone_name == "UTC":
        return sql, params
    first, last = (f"'{end.isoformat()}'::timestamptz" for end in (_FIRST, _LAST))
    near = f"CASE WHEN {sql} < {first} THEN {first} WHEN {sql} > {last} THEN {last}"
    return f"{near} ELSE {sql} END", (*params, *params, *params)


def loaded_time(
    value: datetime, connection: BaseDatabaseWrapper, utc: tzinfo
) -> datetime:
    """Return a datetime that Django read from a UTC column as an aware one in UTC.

    An instant of the calendar's first or last day is moved by up to a day, so that every zone has
    a datetime for it: a job that is never due has `run_at=datetime.max`.
    """
    if connection.vendor == "postgresql":
        if value.tzinfo is None:
            # Without USE_TZ Django drops the zone of the session; `fold` still tells the two
            # passes of a repeated hour apart.
            value = value.replace(tzinfo=ZoneInfo(connection.timezone_name))
        value = value.astimezone(utc)
    else:
        # The column holds UTC; whatever zone Django put on it is the connection's setting.
        value = value.replace(tzinfo=utc)
    return value if _FIRST <= value <= _LAST else min(max(value, _FIRST), _LAST)


def database_now(using: str) -> datetime:
    """Ask a database for its present time, in UTC. One statement."""
    connection = connections[using]
    now, params = getattr(DatabaseNow(), f"as_{connection.vendor}")(None, connection)
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {now}", params)
        [value] = cursor.fetchone()
    return read_time(value, connection)


def read_time(value: datetime | str, connection: BaseDatabaseWrapper) -> datetime:
    """Return the driver's value for a time as an aware datetime in UTC."""
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    return loaded_time(value, connection, UTC)
