"""The jobs of a queryset that an action such as retry() is to change.

The queryset is read without a lock, and a large one is changed batch by batch. A job can change
meanwhile: `filter(status="failed").remove()` must not remove a job that has just been retried. So
an action locks its jobs by primary key, and then checks the filter again for those that changed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, TypeVar

from django.db import connections
from django.db.models import Model, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs import deferred
from django_leasequeue.private_api.querysets import (
    has_distinct_fields,
    is_sliced,
    without_slice,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Every claim, outcome, duplicate dispatch and action changes at least one of these columns.
_VERSION = ("nonce", "status", "round", "claims", "suppressed", "events")

M = TypeVar("M", bound=Model)
Row = TypeVar("Row", bound=tuple[Any, ...])


class Selection:
    """The jobs that a queryset had when it was read.

    `rows`: the whole table. `ids`: ascending. `expiring`: the ids of those with an expiry.
    """

    def __init__(self, rows: QuerySet[Job], queryset: QuerySet[Job]) -> None:
        self.rows = rows
        self._queryset = unordered(queryset).using(rows.db)
        # False if the caller's transaction reads from a snapshot, unlike its locking reads.
        self._is_fresh = db.reads_are_fresh(connections[rows.db])
        self._versions: dict[int, int] = {}
        self.expiring: list[int] = []
        found = self._queryset.values_list("pk", "expires_at", *_VERSION)
        for pk, expires_at, *version in found:
            self._versions[pk] = hash(tuple(version))
            if expires_at is not None:
                self.expiring.append(pk)
        self.ids = sorted(self._versions)

    def lock(self, found: QuerySet[Job, Row]) -> list[Row]:
        """Lock and return the rows of `found` that are not locked, and are still selected.

        `found`: a values_list() of some of the selected jobs that begins with the primary key.
        """
        if not self._is_fresh:
            # Filter first: at REPEATABLE READ, InnoDB keeps the lock of every row it reads.
            found = found.filter(pk__in=[row[0] for row in found])
        locked = db.lock_available(found)
        ids = {row[0] for row in locked}
        ids -= self.no_longer_selected(ids, locked=True)
        if deferred.apply_now(self.rows, ids):
            self.accept_changes(db.with_ids(self.rows, ids))
            locked = db.lock_available(found.all())
        return [row for row in locked if row[0] in ids]

    def no_longer_selected(
        self, ids: Collection[int], *, locked: bool = False
    ) -> set[int]:
        """Return those of these jobs that have changed and no longer match the filter.

        `locked`: whether the transaction has locked them.
        """
        read = db.lock_rows if locked and not self._is_fresh else list
        # The filter is not repeated for the others: it may depend on jobs of earlier batches.
        found = read(
            db.with_ids(self.rows, ids).order_by().values_list("pk", *_VERSION)
        )
        changed = {row[0] for row in found if hash(row[1:]) != self._versions[row[0]]}
        if not changed:
            return changed
        unsliced = without_slice(self._queryset)
        return changed.difference(
            read(unsliced.filter(pk__in=changed).values_list("pk", flat=True))
        )

    def accept_changes(self, jobs: QuerySet[Job]) -> None:
        """Keep these jobs selected, which the action itself has changed."""
        for pk, *version in jobs.order_by().values_list("pk", *_VERSION):
            self._versions[pk] = hash(tuple(version))


def unordered(queryset: QuerySet[M]) -> QuerySet[M]:
    """Return the queryset without its ordering, unless that decides which rows it has."""
    if is_sliced(queryset) or has_distinct_fields(queryset):
        return queryset
    return queryset.order_by()
