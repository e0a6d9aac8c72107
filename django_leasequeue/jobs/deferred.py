"""Defer writes to running jobs until the caller's transaction has committed, and keep their order.

A write locks its row until the transaction ends, and a worker can't renew the lease of a locked
job. So a cancel request, the extension of a dedup window and the mark of a superseded job are
written right after the commit. Two rules keep them in order with the caller's other calls:

- A later call in the transaction that locks such a job applies its deferred writes first.
- The remaining ones run before the project's own on_commit() callbacks, which could otherwise
  overtake them, or drop them by raising an exception.

The writes are kept in Django's list of on_commit() callbacks, so that the rollback of a savepoint
discards exactly those that were deferred, or applied early, inside it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextvars import copy_context
from itertools import count
from typing import TYPE_CHECKING

from django.db import connections
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.private_api.transactions import (
    get_commit_callbacks,
    will_commit_on_exit,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

Write = Callable[[set[int]], None]
# Gives each callback a sequence number, in the order in which the callbacks are created.
_sequence_numbers = count(1)


class _Callback:
    """Base class for this module's on_commit() callbacks."""

    def __init__(self, using: str) -> None:
        self.using, self.number = using, next(_sequence_numbers)
        first = next(iter(_get_callbacks(using)), None)
        # Maps a job id to the sequence number up to which the job's deferred writes are
        # already applied. All callbacks of a transaction share this dict, and
        # _AppliedEarly callbacks fill it at commit.
        self.applied: dict[int, int] = {} if first is None else first.applied


class _DeferredWrite(_Callback):
    """A write that runs after the commit, for the jobs to which it wasn't applied earlier."""

    def __init__(
        self,
        using: str,
        write: Write,
        ids: set[int],
        find_more: Callable[[], Iterable[int]],
    ) -> None:
        super().__init__(using)
        self.write, self.ids, self.find_more = write, ids, find_more
        # Copy the context variables, so that the job's events record the origin (user
        # or request) of the original call rather than that of the commit.
        self.context = copy_context()
        # Django 5.2 uses __qualname__ when it logs a failed callback.
        self.__qualname__ = db.callback_name(write)

    def __call__(self) -> None:
        # TestCase leaves executed callbacks in the list. Clear the ids so that this
        # write isn't applied twice, and take into account the later _AppliedEarly
        # callbacks, which haven't run yet.
        ids, self.ids = self.ids.union(self.find_more()), set()
        uncalled = _applied_up_to(_get_callbacks(self.using), ids)
        self.apply(self.unapplied_ids(self.unapplied_ids(ids, self.applied), uncalled))

    def unapplied_ids(self, ids: set[int], applied: dict[int, int]) -> set[int]:
        """Return the ids of the jobs to which this write hasn't been applied yet."""
        return {pk for pk in ids if applied.get(pk, 0) < self.number}

    def apply(self, ids: set[int]) -> None:
        if ids:
            self.context.run(self.write, ids)


class _AppliedEarly(_Callback):
    """A marker that all earlier deferred writes have already been applied to these jobs."""

    def __init__(self, using: str, ids: set[int]) -> None:
        super().__init__(using)
        self.ids = ids

    def __call__(self) -> None:
        for pk in self.ids:
            self.applied[pk] = max(self.number, self.applied.get(pk, 0))


def defer(
    rows: QuerySet[Job],
    write: Write,
    ids: Iterable[int],
    find_more: Callable[[], Iterable[int]] = set,
) -> None:
    """Call `write(ids)` after the current atomic block commits, or now if there will be no commit.

    `find_more` is called after the commit, and returns further job ids that the
    transaction couldn't see. An error after the commit is logged rather than raised.
    """
    deferred = _DeferredWrite(rows.db, write, set(ids), find_more)
    if will_commit_on_exit(connections[rows.db]):
        db.on_commit_before(
            deferred,
            lambda callback: not isinstance(callback, _Callback),
            using=rows.db,
        )
    else:
        deferred()


def apply_now(rows: QuerySet[Job], locked: Collection[int]) -> bool:
    """Apply outstanding deferred writes to the `locked` jobs. Return whether there were any."""
    callbacks = _get_callbacks(rows.db)
    if not callbacks or not locked:
        return False
    outstanding = _outstanding_writes(callbacks, set(locked))
    # Add the marker even if no write is outstanding, so that these jobs are skipped if
    # a write's find_more() returns them at commit.
    applied = _AppliedEarly(rows.db, set(locked))
    db.on_commit_before(applied, lambda _: True, using=rows.db)
    for write, ids in outstanding:
        write.apply(ids)
    return bool(outstanding)


def ids_with_deferred_writes(rows: QuerySet[Job], ids: Iterable[int]) -> set[int]:
    """Return the ids in `ids` for which the current transaction has a deferred write."""
    return {
        pk
        for _, job_ids in _outstanding_writes(_get_callbacks(rows.db), set(ids))
        for pk in job_ids
    }


def _outstanding_writes(
    callbacks: list[_Callback], ids: set[int]
) -> list[tuple[_DeferredWrite, set[int]]]:
    """Return the outstanding writes to these jobs, in order, as (write, job ids) pairs."""
    writes = [
        callback
        for callback in callbacks
        if isinstance(callback, _DeferredWrite) and not callback.ids.isdisjoint(ids)
    ]
    applied = _applied_up_to(callbacks, ids) if writes else {}
    outstanding = [
        (callback, callback.unapplied_ids(callback.ids & ids, applied))
        for callback in writes
    ]
    return [(write, job_ids) for write, job_ids in outstanding if job_ids]


def _applied_up_to(callbacks: list[_Callback], ids: set[int]) -> dict[int, int]:
    """Map each job id to the sequence number of the latest _AppliedEarly that includes it."""
    applied: dict[int, int] = {}
    for callback in callbacks:
        if isinstance(callback, _AppliedEarly):
            for pk in callback.ids & ids:
                applied[pk] = max(callback.number, applied.get(pk, 0))
    return applied


def _get_callbacks(using: str) -> list[_Callback]:
    callbacks = get_commit_callbacks(connections[using])
    return [callback for callback in callbacks if isinstance(callback, _Callback)]
