"""Track the jobs of a queryset that a bulk action, such as retry(), will change.

The queryset is read without a lock, and a large one is changed in batches. Jobs can
change in the meantime: `filter(status="failed").remove()` must not delete a job that
has just been retried. So an action locks its jobs by primary key, then applies the
filter again to those that changed.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, TypeVar

from django.db import connections
from django.db.models import Model, QuerySet

from django_leasequeue import clock, db
from django_leasequeue.jobs.rows import deferred_writes
from django_leasequeue.private_api.querysets import (
    get_filter_values,
    has_distinct_fields,
    is_sliced,
    without_slice,
)
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Comparing these columns shows whether a job has changed since it was selected. Every
# operation on a job, whether by a worker, a duplicate dispatch or a user, modifies at
# least one of them.
_CHANGE_DETECTION_COLUMNS = (
    "nonce",
    "status",
    "round",
    "claims",
    "suppressed",
    "events",
)
# Seconds to keep trying to lock due jobs that have a share, and the pause between tries. A
# sweep briefly locks such jobs, even if they are far from starting.
SWEEP_WAIT_SECONDS, _SWEEP_POLL_SECONDS = 0.5, 0.01

ModelT = TypeVar("ModelT", bound=Model)
RowT = TypeVar("RowT", bound=tuple[Any, ...])


class JobSelection:
    """The jobs that matched a queryset when it was evaluated.

    `rows` is the whole job table, `ids` holds the selected ids in ascending order, and
    `ids_with_expiry` holds the ids of the selected jobs that have an `expires_at`.
    """

    def __init__(self, rows: QuerySet[Job], queryset: QuerySet[Job]) -> None:
        self.rows = rows
        self._queryset = without_ordering(queryset).using(rows.db)
        # False if plain reads in the caller's transaction see an older snapshot than
        # its locking reads.
        self._sees_latest_commits = db.reads_see_latest_commits(connections[rows.db])
        self._state_hash_by_job_id: dict[int, int] = {}
        self.ids_with_expiry: list[int] = []
        self.succeeded_ids: list[int] = []
        jobs = self._queryset.values_list(
            "pk", "expires_at", "share", *_CHANGE_DETECTION_COLUMNS
        )
        self._should_wait_for_sweep = False
        for pk, expires_at, share, *version in jobs:
            self._should_wait_for_sweep |= share is not None
            self._state_hash_by_job_id[pk] = hash(tuple(version))
            if expires_at is not None:
                self.ids_with_expiry.append(pk)
            if version[_CHANGE_DETECTION_COLUMNS.index("status")] == Status.SUCCEEDED:
                self.succeeded_ids.append(pk)
        self.ids = sorted(self._state_hash_by_job_id)

    def get_named_ids(self) -> set[int]:
        """Return the ids that the queryset asks for explicitly, with `pk` or `pk__in`."""
        return get_filter_values(self._queryset, "id")

    def asks_for_status(self, status: Status) -> bool:
        """Return whether the queryset's filter names this status."""
        return status in get_filter_values(self._queryset, "status")

    def lock(self, candidates: QuerySet[Job, RowT]) -> list[RowT]:
        """Lock and return the rows of `candidates` that are still selected, skipping locked rows.

        `candidates` is a values_list() of selected jobs whose first column is the
        primary key.
        """
        if not self._sees_latest_commits:
            # Find the matching ids with a plain read first. At REPEATABLE READ, InnoDB
            # would otherwise keep a lock on every row that it examines, even those that
            # don't match.
            candidates = candidates.filter(pk__in=[row[0] for row in candidates])
        locked = db.lock_available_rows(candidates)
        if self._should_wait_for_sweep:
            locked = self._lock_after_sweep(candidates, locked)
        ids = {row[0] for row in locked}
        ids -= self.find_ids_no_longer_matching(ids, locked=True)
        if deferred_writes.apply_deferred_writes(self.rows, ids):
            self.record_own_changes(db.filter_by_ids(self.rows, ids))
            locked = db.lock_available_rows(candidates.all())
        return [row for row in locked if row[0] in ids]

    def _lock_after_sweep(
        self, candidates: QuerySet[Job, RowT], locked: list[RowT]
    ) -> list[RowT]:
        """Try again while a sweep may hold the candidates that are missing from `locked`."""
        deadline = clock.now() + SWEEP_WAIT_SECONDS
        is_swept = {
            "status": Status.PENDING,
            "share__isnull": False,
            "run_at__lte": db.DatabaseNow(),
        }
        while missing := {row[0] for row in candidates.all()} - {
            row[0] for row in locked
        }:
            if not db.filter_by_ids(self.rows, missing, **is_swept).exists():
                break
            if clock.now() > deadline:
                # Another transaction holds them, so don't wait again for each batch.
                self._should_wait_for_sweep = False
                break
            time.sleep(_SWEEP_POLL_SECONDS)
            locked = db.lock_available_rows(candidates.all())
        return locked

    def find_ids_no_longer_matching(
        self, ids: Collection[int], *, locked: bool = False
    ) -> set[int]:
        """Return the ids of the jobs that have changed and no longer match the queryset's filter.

        `locked` is whether the current transaction has locked these jobs.
        """
        read = db.lock_rows if locked and not self._sees_latest_commits else list
        # Apply the filter again only to jobs that have changed. A filter can refer to
        # other jobs, and this bulk action may already have modified those. Unchanged
        # jobs would then wrongly drop out of the selection.
        current = read(
            db.filter_by_ids(self.rows, ids)
            .order_by()
            .values_list("pk", *_CHANGE_DETECTION_COLUMNS)
        )
        changed = {
            row[0]
            for row in current
            if hash(row[1:]) != self._state_hash_by_job_id[row[0]]
        }
        if not changed:
            return changed
        unsliced = without_slice(self._queryset)
        return changed.difference(
            read(unsliced.filter(pk__in=changed).values_list("pk", flat=True))
        )

    def record_own_changes(self, jobs: QuerySet[Job]) -> None:
        """Keep `jobs` in the selection, although the caller has just modified them.

        A job that changes after it was selected is dropped if it no longer matches the
        queryset. That is meant for changes by other processes, so record the current
        state of these jobs as if they had been selected with it.
        """
        for pk, *version in jobs.order_by().values_list(
            "pk", *_CHANGE_DETECTION_COLUMNS
        ):
            self._state_hash_by_job_id[pk] = hash(tuple(version))


def split_by_status(
    rows: QuerySet[Job], ids: set[int], status: Status
) -> tuple[set[int], set[int], set[int]]:
    """Return the ids that have this status, another status, and no row. No lock is taken."""
    statuses = dict(rows.filter(pk__in=ids).values_list("pk", "status"))
    matching = {pk for pk in statuses if statuses[pk] == status}
    return matching, statuses.keys() - matching, ids - statuses.keys()


def without_ordering(queryset: QuerySet[ModelT]) -> QuerySet[ModelT]:
    """Return the queryset without its ordering, unless a slice or DISTINCT ON depends on it."""
    if is_sliced(queryset) or has_distinct_fields(queryset):
        return queryset
    return queryset.order_by()
