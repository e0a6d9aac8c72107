"""Expressions with which one UPDATE gives each row a different value."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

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

if TYPE_CHECKING:
    pass


def text_by_key(texts: dict[int, str | None]) -> Expression | None:
    """Return one expression for the texts of jobs by id; a text that is None becomes NULL."""
    if len(set(texts.values())) > 1:
        return ValueByKey(texts, TextField())
    [text] = set(texts.values())
    return None if text is None else Value(text, output_field=TextField())


class ValueByKey(Func):
    """The value that belongs to the row's primary key, else NULL.

    Django takes longer to compile a When() than a worker takes to run a short job.
    """

    def __init__(self, values: Mapping[int, object], field: Field[Any, Any]) -> None:
        super().__init__(F("pk"), output_field=field)
        self._values = {pk: value for pk, value in values.items() if value is not None}

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> tuple[str, Any]:
        key, _ = compiler.compile(self.get_source_expressions()[0])
        cases = " ".join(f"WHEN {int(pk)} THEN %s" for pk in self._values)
        prepare = self.output_field.get_db_prep_value
        values = [prepare(value, connection) for value in self._values.values()]
        return f"CASE {key} {cases} END", values
