"""Define the types of columns, which store and return the same on every database."""

import json
import sys
from collections.abc import Sequence
from datetime import MINYEAR, UTC, datetime
from typing import Any
from uuid import UUID

from django.conf import settings
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Expression
from django.db.models.sql.compiler import SQLCompiler
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.private_api.querysets import is_compiling_subquery


class ExactCharField(models.CharField):
    """Text that is equal only if every character is: case, accents and trailing spaces count."""

    def db_parameters(self, connection: BaseDatabaseWrapper) -> dict[str, str | None]:
        parameters = super().db_parameters(connection)
        parameters["collation"] = db.exact_collation(connection)
        return parameters


class UTCDateTimeField(models.DateTimeField):
    """An instant, stored as UTC whatever USE_TZ, TIME_ZONE and the connection's zone say.

    Read as an aware datetime in UTC. Takes aware datetimes; a naive one is read in TIME_ZONE
    where USE_TZ is off and refused where it is on, since it could mean any of several instants.
    """

    def to_python(self, value: Any) -> Any:
        if isinstance(value, datetime):
            return _in_utc(value)
        value = super().to_python(value)
        return None if value is None else _in_utc(value)

    def get_prep_value(self, value: Any) -> Any:
        value = models.Field.get_prep_value(self, value)
        if value is None or hasattr(value, "resolve_expression"):
            return value
        try:
            return self.to_python(value)
        except OverflowError:
            # datetime.min or .max in a zone in which UTC has no such year: take UTC's own end.
            if super().to_python(value).year == MINYEAR:
                return datetime.min.replace(tzinfo=UTC)
            return datetime.max.replace(tzinfo=UTC)

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        if not prepared:
            value = self.get_prep_value(value)
        if isinstance(value, datetime):
            return db.stored_time(value, connection)
        return value

    def select_format(
        self, compiler: SQLCompiler, sql: str, params: Any
    ) -> tuple[str, Any]:
        if is_compiling_subquery(compiler):  # whose values are compared, not read
            return sql, params
        return db.readable_time(sql, params, compiler.connection)

    def from_db_value(
        self,
        value: datetime | None,
        expression: Expression,
        connection: BaseDatabaseWrapper,
    ) -> datetime | None:
        return None if value is None else db.loaded_time(value, connection, UTC)


def _in_utc(value: datetime) -> datetime:
    if timezone.is_naive(value):
        if settings.USE_TZ:
            raise ValueError(
                f"{value!r} has no time zone, so it is ambiguous. Pass an aware datetime, such "
                "as django.utils.timezone.now()."
            )
        value = timezone.make_aware(value, timezone.get_default_timezone())
    return value.astimezone(UTC)


class TokenField(models.UUIDField):
    """A UUID that also goes into the columns that MariaDB had for UUIDs before it had a type.

    Such tables come from an older server, or from MySQL.
    """

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        value = super().get_db_prep_value(value, connection, prepared)
        # 32 digits: MariaDB's own type takes them as well as the CHAR(32) that it had before.
        is_mysql = connection.vendor == "mysql"
        return value.hex if is_mysql and isinstance(value, UUID) else value

    def deconstruct(self) -> tuple[str, str, Sequence[Any], dict[str, Any]]:
        # To migrations it is Django's own: its columns are no others.
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.UUIDField", args, kwargs


#: The database's present time as a column of what is read: an aware datetime in UTC.
NOW = models.ExpressionWrapper(db.DatabaseNow(), UTCDateTimeField())


class BrokenJSON(str):
    """The text of a JSON column that is no JSON, as another program may have written it."""


def _refuse(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON.")


# Python's own would take NaN and Infinity, which get_prep_value then could not write back.
_DECODER = json.JSONDecoder(parse_constant=_refuse)


def read_json(text: str) -> Any:
    """Return the value of a JSON column's text; BrokenJSON if the text is no JSON."""
    try:
        return _DECODER.decode(text)
    except (ValueError, RecursionError):  # no JSON, or nested beyond what is read
        return BrokenJSON(text)


_XML = "django.core.serializers.xml_serializer"


class JSONTextField(models.TextField):
    """A JSON value kept as ASCII text, so that it reads back exactly as it was written.

    JSON columns would not do: jsonb reads 1e22 back as an integer, MySQL turns integers
    beyond 64 bits into floats, and both reorder keys. A text that is no JSON is read as
    BrokenJSON, and written back as it was, so that its row can still be listed, shown and
    given up.
    """

    # Read by the mypy plugin of django-stubs, which would otherwise treat the values as str.
    _pyi_private_set_type: Any
    _pyi_private_get_type: Any

    def get_prep_value(self, value: Any) -> Any:
        if value is None or hasattr(value, "resolve_expression"):
            return value
        if isinstance(value, BrokenJSON):
            return str(value)
        return json.dumps(value, separators=(",", ":"), allow_nan=False)

    def from_db_value(
        self, value: str | None, expression: Expression, connection: BaseDatabaseWrapper
    ) -> Any:
        return None if value is None else read_json(value)

    def to_python(self, value: Any) -> Any:
        return read_json(value) if _asked_for_xml() else value

    def value_to_string(self, obj: models.Model) -> Any:
        # For dumpdata, whose formats hold any JSON value, but XML. loaddata hands the same to
        # to_python().
        value = self.value_from_object(obj)
        if _asked_for_xml():
            return self.get_prep_value(value)
        # Of no class that YAML does not know.
        return str(value) if isinstance(value, BrokenJSON) else value


def _asked_for_xml() -> bool:
    """Whether the caller's caller is Django's XML serializer.

    It writes and reads texts alone, but for Django's own JSONField, which it knows by a name
    that would also make JSON columns.
    """
    return sys._getframe(2).f_globals.get("__name__") == _XML
