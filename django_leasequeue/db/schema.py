"""Define columns, indexes and tables so that they behave alike on every database."""

from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor


def exact_collation(connection: Any) -> str | None:
    """Return the collation under which texts are equal only if every character is.

    None where the database's own default is exact already.
    """
    if connection.vendor != "mysql":
        return None
    return "utf8mb4_nopad_bin" if connection.mysql_is_mariadb else "utf8mb4_0900_bin"


class Exactly(models.Func):
    """A text by which rows are told apart exactly, whatever the column's collation is."""

    arity = 1
    template = "%(expressions)s"

    def as_mysql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Any:
        return self.as_sql(
            compiler, connection, template="CAST(%(expressions)s AS BINARY)", **context
        )


class PartialIndex(models.Index):
    """An index over the rows that meet `where`, a dict of column values or `column__isnull`.

    Where the database has no partial indexes, it is a full one, which the columns with a value in
    `where` lead, sorted: it serves the same queries. With `leading` False they are left out, so
    that statements that change them have one index less to write. The condition is not given as
    Django's own `condition`, under which such databases would get no index, and a models.W037.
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

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PartialIndex):
            return NotImplemented
        return self.deconstruct() == other.deconstruct()


def add_partial_index(
    schema_editor: Any,
    model: type[models.Model],
    index: models.Index,
) -> None:
    """Make an index where the database has partial ones; on PostgreSQL while writes go on."""
    # A build that was interrupted leaves an invalid index behind.
    drop_partial_index(schema_editor, index)
    if _is_concurrent(schema_editor.connection):
        schema_editor.add_index(model, index, concurrently=True)
    elif schema_editor.connection.features.supports_partial_indexes:
        schema_editor.add_index(model, index)


def drop_partial_index(
    schema_editor: BaseDatabaseSchemaEditor, index: models.Index
) -> None:
    """Undo add_partial_index()."""
    if schema_editor.connection.features.supports_partial_indexes:
        how = "CONCURRENTLY " if _is_concurrent(schema_editor.connection) else ""
        name = schema_editor.quote_name(index.name)
        schema_editor.execute(f"DROP INDEX {how}IF EXISTS {name}")


def _is_concurrent(connection: BaseDatabaseWrapper) -> bool:
    return connection.vendor == "postgresql" and not connection.in_atomic_block


class PartialUnique(models.UniqueConstraint):
    """Unique over the rows that meet `where`, a dict of column values or `column__isnull`.

    Where the database has no partial indexes it is over all rows, so `where` may leave out
    only such rows as never violate it: those with a null among `fields`. The condition is not
    given as Django's own `condition`, under which MySQL silently gets no constraint at all.
    """

    def __init__(self, *, where: dict[str, Any], **kwargs: Any) -> None:
        self.where = where
        super().__init__(**kwargs)

    def constraint_sql(
        self, model: type[models.Model] | None, schema_editor: Any
    ) -> Any:
        return self._made_for(schema_editor).constraint_sql(model, schema_editor)

    def create_sql(self, model: type[models.Model] | None, schema_editor: Any) -> Any:
        return self._made_for(schema_editor).create_sql(model, schema_editor)

    def remove_sql(self, model: type[models.Model] | None, schema_editor: Any) -> Any:
        return self._made_for(schema_editor).remove_sql(model, schema_editor)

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

    def _made_for(
        self, schema_editor: BaseDatabaseSchemaEditor
    ) -> models.UniqueConstraint:
        has_partial = schema_editor.connection.features.supports_partial_indexes
        condition = models.Q(**self.where) if has_partial else None
        return models.UniqueConstraint(
            fields=self.fields, name=self.name, condition=condition
        )


# PostgreSQL's settings for the job table, each of whose rows is changed twice, by claim and settle,
# and then left alone. They leave room in each page for these two versions of its rows: a version
# beside its predecessor costs a third less of the log than one on another page, and takes the
# place of a dead one sooner. docs/performance.md has the figures.
SETTINGS = {"fillfactor": 50}


def storage_statements(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that sets how PostgreSQL stores the job table; nothing elsewhere."""
    words = ", ".join(f"{name} = {value}" for name, value in SETTINGS.items())
    return _altered(connection, table, f"SET ({words})")


def usual_storage_statements(connection: BaseDatabaseWrapper, table: str) -> list[str]:
    """Return the SQL that undoes storage_statements()."""
    return _altered(connection, table, f"RESET ({', '.join(SETTINGS)})")


def _altered(connection: BaseDatabaseWrapper, table: str, change: str) -> list[str]:
    if connection.vendor != "postgresql":
        return []
    return [f"ALTER TABLE {connection.ops.quote_name(table)} {change}"]
