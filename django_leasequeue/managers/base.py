"""The base class and method decorators of this package's querysets."""

from collections.abc import Callable
from typing import Any, TypeVar

from django.db import models, router

from django_leasequeue.jobs.selection import unordered
from django_leasequeue.private_api.querysets import (
    get_explicit_alias,
    is_filtered,
    is_sliced,
)

Verb = TypeVar("Verb", bound=Callable[..., Any])


def queryset_only(verb: Verb) -> Verb:
    """Keep this method off the manager, where it would mean all rows by mistake."""
    verb.queryset_only = True  # type: ignore[attr-defined]
    return alters_data(verb)


def alters_data(verb: Verb) -> Verb:
    """Forbid templates to call this method, of a queryset or of a row that they are handed."""
    verb.alters_data = True  # type: ignore[attr-defined]
    return verb


Row = TypeVar("Row", bound=models.Model)


class VerbQuerySet(models.QuerySet[Row]):
    """A queryset with methods for the whole table, such as dispatch()."""

    def _rows(self) -> models.QuerySet[Row]:
        """Return the whole table's rows, where they are written."""
        if is_filtered(self) or is_sliced(self):
            raise TypeError(
                "This method acts on the whole table and would ignore the filter. Call it on "
                f"{self.model.__name__}.objects or {self.model.__name__}.objects.using(alias)."
            )
        # It reads where it writes: a replica may not have the row yet.
        alias = get_explicit_alias(self) or router.db_for_write(self.model)
        return models.QuerySet(self.model, using=alias)

    def _everything(self) -> models.QuerySet[Row]:
        """Return the whole table's rows, where they are written, whatever the filter is."""
        return type(self)(self.model, using=get_explicit_alias(self))._rows()

    def _chosen(self) -> tuple[models.QuerySet[Row], list[int]]:
        """Return the whole table's rows, and the ids of those in this queryset."""
        rows = self._everything()
        ids = unordered(self).using(rows.db).values_list("pk", flat=True)
        return rows, sorted(set(ids))
