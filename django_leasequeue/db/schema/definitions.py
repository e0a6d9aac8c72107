"""Define columns, indexes and tables so that they behave the same on every database."""

from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor


def get_binary_collation(connection: Any) -> str | None:
    """Return the collation that compares strings exactly, including case and trailing spaces.

    Return None if the database's default collation already does that.
    """
    if connection.vendor != "mysql":
        return None
    return "utf8mb4_nopad_bin" if connection.mysql_is_mariadb else "utf8mb4_0900_bin"


class BinaryCollatedText(models.Func):
    """An expression that compares and groups strings exactly, whatever the column's collation."""

    arity = 1
    template = "%(expressions)s"

    def as_mysql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Any:
        return self.as_sql(
            compiler, connection, template="CAST(%(expressions)s AS BINARY)", **context
        )


def qualify_name(connection: BaseDatabaseWrapper, table: str, name: str) -> str:
    """Return the quoted name of a table's index or function, with its schema on PostgreSQL.

    A bare name means the first match on the search_path, which may belong to the queue
    of another schema.
    """
    quote = connection.ops.quote_name
    if connection.vendor != "postgresql":
        return quote(name)
    with connection.cursor() as cursor:
        # For sqlmigrate, the table may not exist yet.
        cursor.execute(
            "SELECT COALESCE((SELECT relnamespace::regnamespace::text FROM pg_class "
            "WHERE oid = TO_REGCLASS(%s)), QUOTE_IDENT(CURRENT_SCHEMA()))",
            [quote(table)],
        )
        return f"{cursor.fetchone()[0]}.{quote(name)}"


def drop_index_sql(connection: BaseDatabaseWrapper, table: str, name: str) -> str:
    """Return the SQL that drops a table's index on PostgreSQL or SQLite, if it exists."""
    concurrently = "CONCURRENTLY " if _can_index_concurrently(connection) else ""
    return f"DROP INDEX {concurrently}IF EXISTS {qualify_name(connection, table, name)}"


def keep_index_drops_in_schema(schema_editor: Any, table: str) -> None:
    """Make Django's own operations drop only indexes that are in the table's schema."""
    if schema_editor.connection.vendor == "postgresql":
        prefix = qualify_name(schema_editor.connection, table, "").removesuffix('""')
        schema_editor.sql_delete_index = f"DROP INDEX IF EXISTS {prefix}%(name)s"


class PartialIndex(models.Index):
    """An index on the rows that match `where`, with a fallback to a full index.

    Django's own `condition` isn't used, because MySQL and MariaDB have no partial
    indexes. They would get no index at all, and the warning models.W037.

    `where` is a dict of column values and `column__isnull` lookups. The fallback index
    puts the columns that are compared with a value in front of `fields`, sorted by
    name. For example, where={"status": "pending"} with fields=["queue"] becomes an
    index on (status, queue). Pass `leading=False` to leave out these extra columns, so
    that updating them doesn't write to the index.
    """

    def __init__(
        self, *, where: dict[str, Any], leading: bool = True, **kwargs: Any
    ) -> None:
        self.where, self.leading = where, leading
        super().__init__(**kwargs)

    def create_sql(
        self,
        model: type[models.Model],
        schema_editor: Any,
        using: str = "",
        **kwargs: Any,
    ) -> Any:
        if schema_editor.connection.features.supports_partial_indexes:
            index = models.Index(
                name=self.name, fields=self.fields, condition=models.Q(**self.where)
            )
        else:
            leading = sorted(
                name for name in self.where if self.leading and "__" not in name
            )
            index = models.Index(name=self.name, fields=[*leading, *self.fields])
        return index.create_sql(model, schema_editor, using=using, **kwargs)

    def deconstruct(self) -> tuple[str, Any, Any]:
        _, args, kwargs = super().deconstruct()
        kwargs["where"] = self.where
        if not self.leading:
            kwargs["leading"] = False
        return "django_leasequeue.db.PartialIndex", args, kwargs


def add_partial_index(
    schema_editor: Any,
    model: type[models.Model],
    index: models.Index,
) -> None:
    """Create an index if the database supports partial ones, concurrently on PostgreSQL."""
    # An interrupted concurrent build leaves an invalid index behind, so drop that first.
    drop_partial_index(schema_editor, model, index)
    if _can_index_concurrently(schema_editor.connection):
        schema_editor.add_index(model, index, concurrently=True)
    elif schema_editor.connection.features.supports_partial_indexes:
        schema_editor.add_index(model, index)


def drop_partial_index(
    schema_editor: BaseDatabaseSchemaEditor,
    model: type[models.Model],
    index: models.Index,
) -> None:
    """Drop an index that add_partial_index() has created, if it exists."""
    connection, table = schema_editor.connection, model._meta.db_table
    if connection.features.supports_partial_indexes:
        schema_editor.execute(drop_index_sql(connection, table, index.name))


def _can_index_concurrently(connection: BaseDatabaseWrapper) -> bool:
    return connection.vendor == "postgresql" and not connection.in_atomic_block


class PartialUnique(models.UniqueConstraint):
    """A unique constraint on the rows that match `where`, with a fallback to all rows.

    `where` is a dict of column values and `column__isnull` lookups. On databases
    without partial indexes the constraint covers all rows, so `where` may only exclude
    rows that can never violate it: those with a NULL in one of `fields`.

    Django's own `condition` isn't used, because MySQL would then silently get no
    constraint.
    """

    def __init__(self, *, where: dict[str, Any], **kwargs: Any) -> None:
        self.where = where
        super().__init__(**kwargs)

    def constraint_sql(
        self, model: type[models.Model] | None, schema_editor: Any
    ) -> Any:
        return self._as_unique_constraint(schema_editor).constraint_sql(
            model, schema_editor
        )

    def create_sql(self, model: type[models.Model] | None, schema_editor: Any) -> Any:
        return self._as_unique_constraint(schema_editor).create_sql(
            model, schema_editor
        )

    def remove_sql(self, model: type[models.Model] | None, schema_editor: Any) -> Any:
        return self._as_unique_constraint(schema_editor).remove_sql(
            model, schema_editor
        )

    def deconstruct(self) -> tuple[str, Any, Any]:
        _, args, kwargs = super().deconstruct()
        return (
            "django_leasequeue.db.PartialUnique",
            args,
            {**kwargs, "where": self.where},
        )

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PartialUnique):
            return NotImplemented
        return super().__eq__(other) and self.where == other.where

    def _as_unique_constraint(
        self, schema_editor: BaseDatabaseSchemaEditor
    ) -> models.UniqueConstraint:
        has_partial = schema_editor.connection.features.supports_partial_indexes
        condition = models.Q(**self.where) if has_partial else None
        return models.UniqueConstraint(
            fields=self.fields, name=self.name, condition=condition
        )


# PostgreSQL storage parameters for the job table. Each row is usually updated twice:
# when the job is claimed and when it finishes. The fillfactor leaves room in each page
# for these two row versions. An update that stays in its page writes a third less WAL,
# and the space of the old version is reused sooner. See benchmarks/README.md for
# measurements.
STORAGE_PARAMETERS = {"fillfactor": 50}


def set_storage_parameters_sql(
    connection: BaseDatabaseWrapper, table: str
) -> list[str]:
    """Return the SQL that sets the job table's storage parameters. Empty except on PostgreSQL."""
    assignments = ", ".join(
        f"{name} = {value}" for name, value in STORAGE_PARAMETERS.items()
    )
    return _alter_table_sql(connection, table, f"SET ({assignments})")


def reset_storage_parameters_sql(
    connection: BaseDatabaseWrapper, table: str
) -> list[str]:
    """Return the SQL that resets the job table's storage parameters to their defaults."""
    return _alter_table_sql(
        connection, table, f"RESET ({', '.join(STORAGE_PARAMETERS)})"
    )


# Autovacuum normally waits until a fifth of a table's rows are dead. Every poll reads
# past their index entries, and they are many in a table that keeps millions of jobs. A
# lower value than this gains nothing, because VACUUM leaves the indexes alone until about
# 2% of a table's pages have dead rows. See benchmarks/README.md for measurements.
_SCALE_FACTOR_NAME, _SCALE_FACTOR = "autovacuum_vacuum_scale_factor", 0.02

# Only the table's owner may change it, and tuning isn't worth failing a deploy.
_ALTER_TABLE_IF_SQL = """
DO $$ DECLARE
    table_value float8 := (
        SELECT option_value FROM pg_class, PG_OPTIONS_TO_TABLE(reloptions)
        WHERE oid = '{table}'::regclass AND option_name = '{name}'
    );
BEGIN
    IF {condition} THEN {statement}; END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'Only the owner of {table} can change its {name}.';
END $$
"""


def set_autovacuum_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that makes PostgreSQL vacuum a table sooner.

    It keeps any value that the table has already, and a lower one of the server.
    """
    condition = (
        "table_value IS NULL "
        f"AND CURRENT_SETTING('{_SCALE_FACTOR_NAME}')::float8 > {_SCALE_FACTOR}"
    )
    change = f"SET ({_SCALE_FACTOR_NAME} = {_SCALE_FACTOR})"
    return _alter_scale_factor_sql(connection, table, condition, change)


def reset_autovacuum_sql(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that undoes set_autovacuum_sql(), unless the value was changed since."""
    condition, change = (
        f"table_value = {_SCALE_FACTOR}",
        f"RESET ({_SCALE_FACTOR_NAME})",
    )
    return _alter_scale_factor_sql(connection, table, condition, change)


def _alter_scale_factor_sql(
    connection: BaseDatabaseWrapper, table: str, condition: str, change: str
) -> list[str]:
    return [
        _ALTER_TABLE_IF_SQL.format(
            table=connection.ops.quote_name(table),
            name=_SCALE_FACTOR_NAME,
            condition=condition,
            statement=statement,
        ).strip()
        for statement in _alter_table_sql(connection, table, change)
    ]


def _alter_table_sql(
    connection: BaseDatabaseWrapper, table: str, change: str
) -> list[str]:
    if connection.vendor != "postgresql":
        return []
    return [f"ALTER TABLE {connection.ops.quote_name(table)} {change}"]
