"""Insert rows of wide tables quickly, and make model instances of them.

For the forty columns of a job, the ORM takes longer to prepare an INSERT than the database to
answer it. Here the defaults are words of the statement, what is null is not named, and only the
values that the caller gives are parameters. As with bulk_create(), signals of models are not sent.
"""

import json
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

from django.db import connections, models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import DEFERRED, Model, QuerySet, Value
from django.db.models.signals import post_init, pre_init

from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.meta import get_column, get_field
from django_leasequeue.db.timestamps import read_time
from django_leasequeue.db.transactions import is_read_committed
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.private_api.querysets import build_instances, compile_select

# Parameters of one statement: PostgreSQL's protocol counts them in 16 bits. For MySQL the
# driver puts them into the text. SQLite is asked.
_PARAMETERS = {"postgresql": 65_535, "mysql": sys.maxsize}
# Rows from which MySQL's JSON_TABLE is faster than VALUES.
_MANY_ROWS = 100
# The longest text for JSON_TABLE. Longer ones could exceed a packet, since they are escaped twice,
# or the server's sort buffer.
_SHORT_TEXT = 1000
# Values that these fields store as they are.
_AS_IT_IS = {str: models.CharField, int: models.IntegerField}
# Texts that may stand in a statement between quotes.
_SIMPLE = re.compile(r"[\w\[\]{}.:-]*", re.ASCII)
# A piece of SQL and its parameters.
_Sql = tuple[str, list[Any]]
Row = TypeVar("Row", bound=Model)


class Shape(NamedTuple):
    """The parts that all INSERTs have in common whose callers give the same fields."""

    # Those that the caller gives, and those whose default is no simple word of SQL.
    fields: "tuple[models.Field[Any, Any], ...]"
    # "INSERT INTO table (columns)", with those of `fields` first.
    start: str
    # What follows the values of `fields`: ", 0, 'pending'".
    defaults: str


def insert_row(
    rows: models.QuerySet[Model], new: Mapping[str, Any], texts: Collection[str] = ()
) -> dict[str, Any]:
    """Insert one job; return its `id` and, where an INSERT can return columns, `created_at`.

    `new`: values by the names of fields; the other fields are at their defaults. Values may be
    expressions of the database's clock. `texts`: names of JSON fields whose values are JSON
    already, in ASCII without line breaks.
    """
    connection = connections[rows.db]
    common = shape(connection, rows.model, tuple(new))
    values, params = [], []
    for field in common.fields:
        value = new[field.name] if field.name in new else field.get_default()
        text, own = parameter(connection, field, value, field.name in texts)
        values.append(text)
        params += own
    sql = f"{common.start} VALUES ({', '.join(values)}{common.defaults})"
    with connection.cursor() as cursor:
        if not connection.features.can_return_columns_from_insert:
            cursor.execute(sql, params)
            return {"id": cursor.lastrowid}
        cursor.execute(f"{sql}{returning(connection, rows.model)}, created_at", params)
        # The last row, for the reason given in told_ids().
        pk, created_at = cursor.fetchall()[-1]
    return {"id": pk, "created_at": read_time(created_at, connection)}


def insert_rows(
    rows: models.QuerySet[Model],
    new: Sequence[Mapping[str, Any]],
    texts: Collection[str] = (),
) -> list[int] | None:
    """Insert rows in this order; return their ids, or None where the database doesn't tell.

    See insert_row(). A field that one row gives and another does not is at its default in the
    other. Runs in the transaction at hand, in several statements if there are too many
    parameters. The id of a single row is always returned.
    """
    if not new:
        return []
    connection = connections[rows.db]
    columns = {}
    for name in set[str]().union(*new):
        field = get_field(rows.model, name)
        default = field.get_default()
        if name in texts:
            default = field.get_db_prep_save(default, connection)
        columns[name] = [row.get(name, default) for row in new]
    return insert_columns(rows, columns, texts)


def insert_columns(
    rows: models.QuerySet[Model],
    new: Mapping[str, list[Any]],
    texts: Collection[str],
) -> list[int] | None:
    """Do as insert_rows(), given for each field its value in every row."""
    connection = connections[rows.db]
    common = shape(connection, rows.model, tuple(sorted(new)))
    [total] = set(map(len, new.values()))
    columns = [
        _Column(field, new[field.name], field.name in texts)
        if field.name in new
        else _Column(field, [field.get_default()] * total, False)
        for field in common.fields
    ]
    ids: list[int] = []
    with connection.cursor() as cursor:
        for sql, params, count in _statements(connection, common, columns):
            returns_ids = _can_return_ids(connection, count)
            ending = returning(connection, rows.model) if returns_ids else ""
            cursor.execute(sql + ending, params)
            if returns_ids:
                ids += told_ids(cursor, count)
            elif count == 1:
                ids.append(cursor.lastrowid)
    return ids if len(ids) == total else None


def _can_return_ids(connection: BaseDatabaseWrapper, count: int) -> bool:
    features = connection.features
    return (
        features.can_return_columns_from_insert
        if count == 1
        else features.can_return_rows_from_bulk_insert
    )


class _Column:
    """A field and its value in each of the rows to insert."""

    def __init__(
        self, field: "models.Field[Any, Any]", values: list[Any], is_text: bool
    ) -> None:
        self.field, self.values, self.is_text = field, values, is_text
        first = values[0]
        # Equal lists may differ as JSON, as 1 and True do.
        unclear = isinstance(first, list | dict) and first
        self.same = not unclear and values.count(first) == len(values)
        some = values[:1] if self.same else values
        self.computed = any(
            hasattr(kind, "resolve_expression") for kind in set(map(type, some))
        )

    def shared(self, connection: BaseDatabaseWrapper) -> _Sql:
        """Return the one value of all rows."""
        value = self.values[0]
        if not self.computed:
            simple = word(connection, self.field, value, self.is_text)
            if simple is not None:
                return simple, []
        return parameter(connection, self.field, value, self.is_text)

    def stored(self, connection: BaseDatabaseWrapper) -> list[Any]:
        """Return what is stored in each row."""
        if self.is_text:
            return self.values
        return [stored(connection, self.field, value) for value in self.values]

    def cells(
        self, connection: BaseDatabaseWrapper
    ) -> tuple[list[str], list[list[Any]]]:
        """Return the SQL of each row's value, and the parameters of each."""
        count = len(self.values)
        if self.same:
            sql, params = self.shared(connection)
            return [sql] * count, [params] * count
        if self.computed:
            each = [parameter(connection, self.field, value) for value in self.values]
            return [sql for sql, _ in each], [params for _, params in each]
        return ["%s"] * count, [[value] for value in self.stored(connection)]


def _statements(
    connection: BaseDatabaseWrapper, common: Shape, columns: list[_Column]
) -> Iterator[tuple[str, list[Any], int]]:
    """Yield statements, their parameters and how many rows each inserts.

    What all rows share is a word of the statement. What differs goes to PostgreSQL as arrays and
    to SQLite as one JSON text, which they take apart faster than they parse rows of values. To
    MySQL and MariaDB it goes as rows of values, unless _suits_json_table().
    """
    differing = [column for column in columns if not column.same] or columns[:1]
    table_of = _TABLES.get(connection.vendor)
    if table_of is None and _suits_json_table(connection, differing):
        table_of = _json_table
    if table_of is None or any(column.computed for column in differing):
        yield from _of_values(connection, common, columns)
        return
    table, names, own = table_of(connection, differing)
    name_of = dict(zip(map(id, differing), names, strict=True))
    selected, params = [], []
    for column in columns:
        if id(column) in name_of:
            selected.append(name_of[id(column)])
        else:
            value, shared = column.shared(connection)
            selected.append(value)
            params += shared
    sql = f"{common.start} SELECT {', '.join(selected)}{common.defaults} FROM {table}"
    yield sql, params + own, len(columns[0].values)


def _arrays(
    connection: BaseDatabaseWrapper, columns: list[_Column]
) -> tuple[str, list[str], list[Any]]:
    arrays: list[str] = []
    params: list[Any] = []
    for column in columns:
        if column.is_text:
            # One text is written out far faster than an array of a thousand.
            arrays.append("STRING_TO_ARRAY(%s, CHR(10))")
            params.append("\n".join(column.values))
        else:
            kind, *_ = (column.field.db_type(connection) or "").split("(")
            arrays.append(f"%s::{kind}[]")
            params.append(column.stored(connection))
    names = [f"given.c{number}" for number in range(len(columns))]
    aliases = ", ".join(name.partition(".")[2] for name in names)
    return f"UNNEST({', '.join(arrays)}) AS given({aliases})", names, params


def _json(
    connection: BaseDatabaseWrapper, columns: list[_Column]
) -> tuple[str, list[str], list[Any]]:
    in_rows = zip(*(column.stored(connection) for column in columns), strict=True)
    names = [f"JSON_EXTRACT(value, '$[{number}]')" for number in range(len(columns))]
    return "JSON_EACH(%s)", names, [json.dumps(list(in_rows))]


def _suits_json_table(connection: BaseDatabaseWrapper, columns: list[_Column]) -> bool:
    """Whether these are many short JSON texts, and MySQL takes them without holding up others.

    It parses rows of values slowly. But its INSERT ... SELECT leaves gaps between ids, and blocks
    all other inserts unless innodb_autoinc_lock_mode is 2: MySQL's default, not MariaDB's.
    """
    if connection.display_name == "MariaDB" or len(columns[0].values) < _MANY_ROWS:
        return False
    if not is_read_committed(connection):
        # The binary log may then hold the statement instead of its rows. A replica would number
        # them without the gaps, and so give the jobs other ids.
        return False
    for column in columns:
        if not column.is_text or max(map(len, column.values)) > _SHORT_TEXT:
            return False
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@innodb_autoinc_lock_mode")
        return cursor.fetchone()[0] == 2


def _json_table(
    connection: BaseDatabaseWrapper, columns: list[_Column]
) -> tuple[str, list[str], list[Any]]:
    in_rows = zip(*(column.values for column in columns), strict=True)
    names = [f"c{number}" for number in range(len(columns))]
    declared = ", ".join(
        f"{name} VARCHAR({_SHORT_TEXT}) CHARACTER SET ascii PATH '$[{number}]'"
        for number, name in enumerate(names)
    )
    table = f"JSON_TABLE(%s, '$[*]' COLUMNS(place FOR ORDINALITY, {declared})) AS given"
    return f"{table} ORDER BY place", names, [json.dumps(list(in_rows))]


# By vendor: the function that makes a table of the columns that differ. It returns the table's
# SQL, the names of its columns, and its parameters. Rows come from it, and get their ids, in the
# order of the values.
_TABLES = {"postgresql": _arrays, "sqlite": _json}


def _of_values(
    connection: BaseDatabaseWrapper, common: Shape, columns: list[_Column]
) -> Iterator[tuple[str, list[Any], int]]:
    cells = [column.cells(connection) for column in columns]
    in_rows = zip(*(sql for sql, _ in cells), strict=True)
    words = [f"({', '.join(row)}{common.defaults})" for row in in_rows]
    given = [params for _, params in cells if any(params)]
    widest = sum(max(map(len, column)) for column in given)
    most = max(1, _most_parameters(connection) // max(1, widest))
    for start in range(0, len(words), most):
        some = words[start : start + most]
        by_row = zip(*(column[start : start + most] for column in given), strict=True)
        params = [one for row in by_row for own in row for one in own]
        yield f"{common.start} VALUES {', '.join(some)}", params, len(some)


def _most_parameters(connection: BaseDatabaseWrapper) -> int:
    if connection.vendor in _PARAMETERS:
        return _PARAMETERS[connection.vendor]
    import sqlite3  # a Python without it has another database

    return connection.connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)


_shapes: dict[tuple[Any, ...], Shape] = {}


def shape(
    connection: BaseDatabaseWrapper, model: type[models.Model], names: tuple[str, ...]
) -> Shape:
    """Return the parts of an INSERT that gives the fields of these names, in any order."""
    key = (model, connection.vendor, names)
    if key not in _shapes:
        quote = connection.ops.quote_name
        fields, rest = [], {}
        for field in model._meta.concrete_fields:
            if field.name in names:
                fields.append(field)
            elif not field.primary_key and field.get_default() is not None:
                default = word(connection, field, field.get_default())
                if default is None:
                    fields.append(field)
                else:
                    rest[quote(str(field.column))] = default
        columns = ", ".join([*(quote(str(field.column)) for field in fields), *rest])
        start = f"INSERT INTO {quote(model._meta.db_table)} ({columns})"
        defaults = "".join(f", {default}" for default in rest.values())
        _shapes[key] = Shape(tuple(fields), start, defaults)
    return _shapes[key]


def stored(
    connection: BaseDatabaseWrapper, field: "models.Field[Any, Any]", value: Any
) -> Any:
    """Return a value as the parameter that stores it."""
    # What the field would return as it is, after a while.
    if value is None or isinstance(field, _AS_IT_IS.get(type(value), ())):
        return value
    return field.get_db_prep_save(value, connection)


def parameter(
    connection: BaseDatabaseWrapper,
    field: "models.Field[Any, Any]",
    value: Any,
    is_text: bool = False,
) -> tuple[str, list[Any]]:
    """Return the SQL of a value and its parameters."""
    if is_text or isinstance(field, _AS_IT_IS.get(type(value), ())):
        return "%s", [value]
    if hasattr(value, "resolve_expression"):
        return getattr(value, f"as_{connection.vendor}")(None, connection)
    return "%s", [stored(connection, field, value)]


def word(
    connection: BaseDatabaseWrapper,
    field: "models.Field[Any, Any]",
    value: Any,
    is_text: bool = False,
) -> str | None:
    """Return a value as a word of SQL; None if it is not so simple."""
    if value == [] or value == {}:
        return f"'{value}'"  # in whatever type the database keeps JSON
    if not is_text:
        value = field.get_db_prep_save(value, connection)
    if value is None:
        return "NULL"
    if isinstance(value, bool):
        return str(value).upper() if connection.vendor == "postgresql" else str(+value)
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, str) and _SIMPLE.fullmatch(value):
        return f"'{value}'"
    return None


def returning(connection: BaseDatabaseWrapper, model: type[models.Model]) -> str:
    """Return the clause by which an INSERT returns the ids."""
    return f" RETURNING {connection.ops.quote_name(get_column(model, 'pk'))}"


def told_ids(cursor: CursorWrapper, count: int) -> list[int]:
    """Return the ids that an INSERT of so many rows told by its RETURNING.

    The last ones, if there are more: a MariaDB of a Galera cluster runs a statement again by
    itself that another node has refused, and has sent the ids of the first try by then.
    """
    return [pk for (pk,) in cursor.fetchall()][-count:]


# --- Inserts that depend on another row, and the ids that rows get


def insert_from(
    rows: QuerySet[Model], source: QuerySet[Model], new: dict[str, Any]
) -> int:
    """Insert a row for each row of `source`, which is locked for it; return how many.

    One statement, for an insert that depends on another row. `source`: a queryset of another
    table, by primary key. Rows of it that another session has locked are passed over. `new`: all
    fields but the key, by name: values of the new row's fields, or expressions on the row of
    `source`.
    """
    connection = connections[rows.db]
    quote, features = connection.ops.quote_name, connection.features
    columns, values = [], {}
    for name, value in new.items():
        field = get_field(rows.model, name)
        columns.append(quote(get_column(rows.model, name)))
        if not hasattr(value, "resolve_expression"):
            value = Value(value, output_field=field)
        values[f"new_{name}"] = value
    found = force_index(source).order_by().annotate(**values).values_list(*values)
    sql, params = compile_select(found)
    lock = ""
    if features.has_select_for_update:
        can_skip = features.has_select_for_update_skip_locked
        lock = " FOR UPDATE SKIP LOCKED" if can_skip else " FOR UPDATE"
    table = quote(rows.model._meta.db_table)
    insert = f"INSERT INTO {table} ({', '.join(columns)}) {sql}{lock}"
    with connection.cursor() as cursor:
        cursor.execute(insert, params)
        return cursor.rowcount


def bulk_insert_returns_ids(rows: QuerySet[Model]) -> bool:
    """Whether bulk_create() sets the ids of what it has inserted."""
    features = connections[rows.db].features
    return features.can_return_rows_from_bulk_insert


def first_inserted_id(rows: QuerySet[Model]) -> int:
    """Return the first id that the connection's last multi-row INSERT made (MySQL only)."""
    with connections[rows.db].cursor() as cursor:
        cursor.execute("SELECT LAST_INSERT_ID()")
        return cursor.fetchone()[0]


def reserve_ids(rows: QuerySet[Model], count: int) -> list[int] | None:
    """Take ascending ids from the table's sequence (PostgreSQL only).

    Returns None if the role may not use the sequence. An INSERT needs no such privilege, so many
    roles lack it.
    """
    connection = connections[rows.db]
    meta = rows.model._meta
    names = [connection.ops.quote_name(meta.db_table), meta.pk.column]
    sequence = "PG_GET_SERIAL_SEQUENCE(%s, %s)"
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT NEXTVAL({sequence}) FROM GENERATE_SERIES(1, %s)"
            f" WHERE HAS_SEQUENCE_PRIVILEGE({sequence}, 'USAGE, UPDATE')",
            [*names, count, *names],
        )
        return sorted(number for (number,) in cursor.fetchall()) or None


def can_update_in_order(rows: QuerySet[Model]) -> bool:
    """Whether the database has UPDATE ... ORDER BY, which update_in_order() needs."""
    return connections[rows.db].vendor == "mysql"


def update_in_order(
    rows: QuerySet[Model], ids: Sequence[int], order: Sequence[str], **columns: Any
) -> None:
    """Update rows of these ids one after the other, in the order of columns (MySQL only).

    So that two callers that write the same unique values do so in one order.
    """
    with force_index_in_writes(rows):
        rows.filter(pk__in=ids).order_by(*order).update(**columns)


# --- Model instances of rows whose values are known


def inserted(rows: QuerySet[Row], values: dict[str, Any]) -> Row:
    """Return the instance of a row that was inserted with these values by attribute.

    Fields that are not among them are at their defaults. A time that is an expression is deferred:
    the database computed it, and it is read when it is first asked for.
    """
    return loaded(rows, _attributes(rows.model, values))


def inserted_alike(
    rows: QuerySet[Row], shared: dict[str, Any], own: dict[str, list[Any]]
) -> list[Row]:
    """Do as inserted() for many rows.

    `shared`: values that all rows have. `own`: by attribute, the value of each row.
    """
    model = rows.model
    [count] = set(map(len, own.values()))
    # A dict from which nothing was deleted is copied at once, not entry by entry.
    known = dict(_attributes(model, shared).items())
    each = [known.copy() for _ in range(count)]
    for name, column in own.items():
        for values, value in zip(each, column, strict=True):
            values[name] = value
    _, fresh, _ = _defaults(model)
    for name in fresh.keys() - shared.keys() - own.keys():
        for values in each:
            values[name] = fresh[name]()
    return _all_loaded(rows, each)


def _attributes(model: type[Model], values: dict[str, Any]) -> dict[str, Any]:
    defaults, fresh, times = _defaults(model)
    known = defaults | values
    for name, default in fresh.items():
        if name not in values:
            known[name] = default()
    for name in times:
        if name in values and isinstance(values[name], models.Expression):
            del known[name]
    return known


@lru_cache
def _defaults(
    model: type[Model],
) -> tuple[dict[str, Any], dict[str, Callable[[], Any]], list[str]]:
    """Return the defaults of all fields, what makes the mutable ones, and the names of times."""
    fields = model._meta.concrete_fields
    defaults = {field.attname: field.get_default() for field in fields}
    fresh = {
        field.attname: field.default
        for field in fields
        if field.has_default() and callable(field.default)
    }
    times = [one.attname for one in fields if isinstance(one, models.DateTimeField)]
    return defaults, fresh, times


def loaded(rows: QuerySet[Row], values: dict[str, Any]) -> Row:
    """Return the model instance of a row, as from_db() would, without the slow constructor.

    `values`: by attribute; becomes the instance's own dict. What is not among them is deferred.
    """
    return _all_loaded(rows, [values])[0]


def _all_loaded(rows: QuerySet[Row], each: list[dict[str, Any]]) -> list[Row]:
    model: Any = rows.model
    alias = rows.db
    if has_receivers(pre_init, model) or has_receivers(post_init, model):
        names = [field.attname for field in model._meta.concrete_fields]
        return [
            model.from_db(alias, names, [values.get(name, DEFERRED) for name in names])
            for values in each
        ]
    return build_instances(model, alias, each)
