"""Access to the query behind a QuerySet, and to its compiler."""

from typing import Any, Self, TypeVar

from django.db.models import Model, QuerySet
from django.db.models.sql.datastructures import BaseTable

AnyQuerySet = TypeVar("AnyQuerySet", bound=QuerySet[Model, object])


def with_table_hint(queryset: AnyQuerySet, hint: str) -> AnyQuerySet:
    """Return a copy of the queryset that has the SQL `hint` after its table in the FROM clause.

    The hint stays when the queryset is filtered, combined by union() or used as a subquery.
    """
    hinted = queryset.all()
    query = hinted.query
    alias = query.get_initial_alias()
    query.alias_map[alias] = _HintedTable(queryset.model._meta.db_table, alias, hint)
    return hinted


class _HintedTable(BaseTable):
    """A table in a FROM clause, followed by a hint."""

    def __init__(self, table_name: str, alias: str, hint: str) -> None:
        super().__init__(table_name, alias)
        self.hint = hint

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, Any]:
        sql, params = super().as_sql(compiler, connection)
        return f"{sql} {self.hint}", params

    def relabeled_clone(self, change_map: Any) -> Self:
        alias = change_map.get(self.table_alias, self.table_alias)
        return type(self)(self.table_name, alias, self.hint)
