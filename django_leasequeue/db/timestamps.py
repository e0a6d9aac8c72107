"""Read the database's clock, and store timestamps in the same way on every database.

All job timestamps come from the database's clock, so workers' clocks don't need to
agree.
"""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from django.db import connections, models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.sql.compiler import SQLCompiler

# The return type of as_sql(): the SQL and its parameters.
type CompiledSQL = tuple[str, Any]

_DATETIME_FIELD = models.DateTimeField()
_TIMESTAMPTZ_OID = 1184
# Python's datetimes cover the years 1 to 9999, and time zones differ by up to a day.
# Any instant between these two bounds can be represented in every time zone.
_ONE_DAY = timedelta(days=1)
_MIN_DATETIME = datetime.min.replace(tzinfo=UTC) + _ONE_DAY
_MAX_DATETIME = datetime.max.replace(tzinfo=UTC) - _ONE_DAY


class DatabaseNow(models.Func):
    """The database's current time in UTC, plus an optional offset.

    `delta` is a number of seconds or a timedelta, and may be negative. Django's Now()
    is CURRENT_TIMESTAMP on MySQL, which uses the session's time zone. This expression
    is UTC on every database, and includes fractional seconds.
    """

    arity = 0
    output_field: "models.Field[Any, Any]" = _DATETIME_FIELD  # pyright: ignore[reportIncompatibleVariableOverride]

    def __init__(self, delta: timedelta | float = 0) -> None:
        self.offset = (
            timedelta(seconds=delta) if isinstance(delta, int | float) else delta
        )
        super().__init__(output_field=_DATETIME_FIELD)

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> CompiledSQL:
        raise NotImplementedError(
            f"Reading the database clock is not supported on {connection.vendor}."
        )

    def as_postgresql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        if not self.offset:
            return "STATEMENT_TIMESTAMP()", []
        return "(STATEMENT_TIMESTAMP() + %s::interval)", [
            f"{_to_microseconds(self.offset)} microseconds"
        ]

    def as_mysql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        if not self.offset:
            return "UTC_TIMESTAMP(6)", []
        return "(UTC_TIMESTAMP(6) + INTERVAL %s MICROSECOND)", [
            _to_microseconds(self.offset)
        ]

    def as_sqlite(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, **_: Any
    ) -> CompiledSQL:
        # SQLite's clock has millisecond precision. The trailing zeros give all stored
        # timestamps the same length, so that comparing them as strings is correct.
        now = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000', 'now'"
        if not self.offset:
            return f"{now})", []
        return f"{now}, %s)", [f"{self.offset.total_seconds():+.3f} seconds"]


class SortableTimestamp(models.Func):
    """Selects a timestamp in the form that is fastest to read. The values sort chronologically."""

    template = "%(expressions)s"
    arity = 1
    # TextField has no converters, so the driver's value is returned unchanged.
    output_field: "models.Field[Any, Any]" = models.TextField()  # pyright: ignore[reportIncompatibleVariableOverride]

    def as_postgresql(
        self,
        compiler: SQLCompiler,
        connection: BaseDatabaseWrapper,
        **extra_context: Any,
    ) -> CompiledSQL:
        # Select epoch seconds, because Django makes the driver build each datetime in
        # Python, which is slow.
        template = "DATE_PART('epoch', %(expressions)s)"
        return super().as_sql(compiler, connection, template=template, **extra_context)


def _to_microseconds(delta: timedelta) -> int:
    return delta // timedelta(microseconds=1)


def adapt_datetime(value: datetime, connection: BaseDatabaseWrapper) -> datetime | str:
    """Convert an aware UTC datetime to a query parameter for this database."""
    if connection.vendor == "postgresql":
        return value
    return value.replace(tzinfo=None).isoformat(sep=" ", timespec="microseconds")


def clamp_datetime_sql(
    sql: str, params: Any, connection: BaseDatabaseWrapper
) -> tuple[str, Any]:
    """Wrap the SQL of a timestamp column so that its values fit into a Python datetime.

    PostgreSQL returns timestamps in the session's time zone. If one falls outside the
    years 1 to 9999 in that zone, the driver raises an error for the whole result.
    """
    if connection.vendor != "postgresql" or connection.timezone_name == "UTC":
        return sql, params
    first, last = (
        f"'{bound.isoformat()}'::timestamptz"
        for bound in (_MIN_DATETIME, _MAX_DATETIME)
    )
    clamp_sql = (
        f"CASE WHEN {sql} < {first} THEN {first} WHEN {sql} > {last} THEN {last}"
    )
    return f"{clamp_sql} ELSE {sql} END", (*params, *params, *params)


def normalize_to_utc(
    value: datetime, connection: BaseDatabaseWrapper, utc: tzinfo
) -> datetime:
    """Convert a datetime that Django has read from a UTC column to an aware UTC datetime.

    A value on the first or last day of the datetime range is moved by up to a day, so
    that it can be converted to any time zone. Such values do occur: a job that is never
    due has `run_at=datetime.max`.
    """
    if connection.vendor == "postgresql":
        if value.tzinfo is None:
            # Without USE_TZ, Django drops the session's time zone. `fold` still
            # distinguishes the two occurrences of a repeated hour at the end of DST.
            value = value.replace(tzinfo=ZoneInfo(connection.timezone_name))
        value = value.astimezone(utc)
    else:
        # The column holds UTC. Any tzinfo that Django has added only reflects the
        # connection's TIME_ZONE.
        value = value.replace(tzinfo=utc)
    return (
        value
        if _MIN_DATETIME <= value <= _MAX_DATETIME
        else min(max(value, _MIN_DATETIME), _MAX_DATETIME)
    )


def preserve_fold(connection: Any, **_: Any) -> None:
    """Make psycopg2 set `fold` on timestamps, as psycopg 3 does. Receives connection_created.

    Django discards the UTC offset that PostgreSQL sends. Without `fold`, a time in the
    repeated hour at the end of DST would be read an hour too early.
    """
    if (
        connection.vendor != "postgresql"
        or connection.Database.__name__ != "psycopg2"
        or connection.timezone_name in ("UTC", None)
        or _TIMESTAMPTZ_OID in connection.connection.string_types
    ):
        return
    zone = ZoneInfo(connection.timezone_name)
    extensions = connection.Database.extensions

    def parse(text: str, cursor: Any) -> Any:
        value = extensions.string_types[_TIMESTAMPTZ_OID](text, cursor)
        if not isinstance(value, datetime):
            return value
        later = value.replace(fold=1)
        offset = zone.utcoffset(later)
        is_ambiguous = offset != zone.utcoffset(value)
        if is_ambiguous and offset == datetime.fromisoformat(text).utcoffset():
            return later
        return value

    typecaster = extensions.new_type((_TIMESTAMPTZ_OID,), "TIMESTAMPTZ", parse)
    # register_type() rejects the proxy in which a pool may wrap the connection.
    connection.connection.string_types[_TIMESTAMPTZ_OID] = typecaster


def database_now(using: str) -> datetime:
    """Query the database for its current time, in UTC."""
    connection = connections[using]
    now, params = getattr(DatabaseNow(), f"as_{connection.vendor}")(None, connection)
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {now}", params)
        [value] = cursor.fetchone()
    return parse_db_datetime(value, connection)


def parse_db_datetime(
    value: datetime | str, connection: BaseDatabaseWrapper
) -> datetime:
    """Convert a raw timestamp from the driver to an aware datetime in UTC."""
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    return normalize_to_utc(value, connection, UTC)
