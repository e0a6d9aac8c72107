"""SQL expressions that Django lacks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import (
    Expression,
    F,
    Field,
    Func,
    TextField,
    Value,
)
from django.db.models.sql.compiler import SQLCompiler


def build_per_row_text_expression(texts: dict[int, str | None]) -> Expression | None:
    """Return an expression that gives each row its string from `texts`, by primary key.

    None is stored as NULL.
    """
    if len(set(texts.values())) > 1:
        return CaseByPrimaryKey(texts, TextField())
    [text] = set(texts.values())
    return None if text is None else Value(text, output_field=TextField())


class CaseByPrimaryKey(Func):
    """A CASE expression that maps each row's primary key to a value, or else to NULL.

    Case(When(...)) is avoided because compiling one When() takes Django longer than a
    worker takes to run a short job.
    """

    def __init__(self, values: Mapping[int, object], field: Field[Any, Any]) -> None:
        super().__init__(F("pk"), output_field=field)
        self._values_by_pk = {
            pk: value for pk, value in values.items() if value is not None
        }

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> tuple[str, Any]:
        key, _ = compiler.compile(self.get_source_expressions()[0])
        cases = " ".join(f"WHEN {int(pk)} THEN %s" for pk in self._values_by_pk)
        prepare = self.output_field.get_db_prep_value
        values = [prepare(value, connection) for value in self._values_by_pk.values()]
        return f"CASE {key} {cases} END", values


class TextAfterLast(Func):
    """The text after the last `delimiter`, or the whole text if there is none.

    This only saves transferring the rest. SQLite, which has no such function and no
    network, always returns the whole text.
    """

    def __init__(self, column: str, delimiter: str) -> None:
        super().__init__(F(column), Value(delimiter), output_field=TextField())

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> tuple[str, Any]:
        if connection.vendor == "sqlite":
            return compiler.compile(self.get_source_expressions()[0])
        function = "SUBSTRING_INDEX" if connection.vendor == "mysql" else "split_part"
        template = f"{function}(%(expressions)s, -1)"
        return super().as_sql(compiler, connection, template=template)
