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
    get_on_commit_callbacks,
    will_commit_on_exit,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

JobWriteFunction = Callable[[set[int]], None]
# Gives each callback a sequence number, in the order in which the callbacks are created.
_callback_sequence_numbers = count(1)


class _OrderedCommitCallback:
    """Base class for the on_commit() callbacks that keep deferred writes to jobs in order."""

    def __init__(self, using: str) -> None:
        self.using, self.sequence_number = using, next(_callback_sequence_numbers)
        first = next(iter(_get_ordered_commit_callbacks(using)), None)
        # For each job id, the sequence number of the last deferred write that was
        # applied before the commit. All callbacks of a transaction share this dict, and
        # the _AppliedEarlyMarker callbacks fill it at commit.
        self.applied_sequence_by_job: dict[int, int] = (
            {} if first is None else first.applied_sequence_by_job
        )


class _DeferredWrite(_OrderedCommitCallback):
    """A write to jobs that runs after the commit, skipping jobs that already received it."""

    def __init__(
        self,
        using: str,
        write: JobWriteFunction,
        ids: set[int],
        find_more_ids: Callable[[], Iterable[int]],
    ) -> None:
        super().__init__(using)
        self.write, self.job_ids, self.find_more_ids = write, ids, find_more_ids
        # Copy the context variables, so that the job's events record the origin (user
        # or request) of the original call rather than that of the commit.
        self.caller_context = copy_context()
        # Django 5.2 uses __qualname__ when it logs a failed callback.
        self.__qualname__ = db.get_callback_name(write)

    def __call__(self) -> None:
        # Django's TestCase leaves executed callbacks in the list, so clear the ids to
        # avoid applying this write twice. Also skip the jobs covered by
        # _AppliedEarlyMarker callbacks that haven't run yet.
        ids, self.job_ids = self.job_ids.union(self.find_more_ids()), set()
        uncalled = _get_applied_sequence_numbers(
            _get_ordered_commit_callbacks(self.using), ids
        )
        self.apply(
            self.get_unwritten_job_ids(
                self.get_unwritten_job_ids(ids, self.applied_sequence_by_job), uncalled
            )
        )

    def get_unwritten_job_ids(self, ids: set[int], applied: dict[int, int]) -> set[int]:
        """Return the ids of the jobs to which this write hasn't been applied yet."""
        return {pk for pk in ids if applied.get(pk, 0) < self.sequence_number}

    def apply(self, ids: set[int]) -> None:
        if ids:
            self.caller_context.run(self.write, ids)


class _AppliedEarlyMarker(_OrderedCommitCallback):
    """An on_commit() callback that marks the earlier deferred writes to some jobs as done."""

    def __init__(self, using: str, ids: set[int]) -> None:
        super().__init__(using)
        self.job_ids = ids

    def __call__(self) -> None:
        for pk in self.job_ids:
            self.applied_sequence_by_job[pk] = max(
                self.sequence_number, self.applied_sequence_by_job.get(pk, 0)
            )


def defer_until_commit(
    rows: QuerySet[Job],
    write: JobWriteFunction,
    ids: Iterable[int],
    find_more_ids: Callable[[], Iterable[int]] = set,
) -> None:
    """Call `write(ids)` after the current atomic block commits, or now if there will be no commit.

    `find_more_ids` is called after the commit, and returns further job ids that the
    transaction couldn't see. An error after the commit is logged rather than raised.
    """
    deferred = _DeferredWrite(rows.db, write, set(ids), find_more_ids)
    if will_commit_on_exit(connections[rows.db]):
        db.insert_on_commit_callback(
            deferred,
            lambda callback: not isinstance(callback, _OrderedCommitCallback),
            using=rows.db,
        )
    else:
        deferred()


def apply_deferred_writes(rows: QuerySet[Job], locked: Collection[int]) -> bool:
    """Apply the writes that were waiting for the commit to the `locked` jobs immediately.

    Return whether there were any.
    """
    callbacks = _get_ordered_commit_callbacks(rows.db)
    if not callbacks or not locked:
        return False
    outstanding = _get_unapplied_writes(callbacks, set(locked))
    # Add the marker even if no write is waiting. A write's find_more_ids() may return
    # these jobs at commit, and must then skip them.
    applied = _AppliedEarlyMarker(rows.db, set(locked))
    db.insert_on_commit_callback(applied, lambda _: True, using=rows.db)
    for write, ids in outstanding:
        write.apply(ids)
    return bool(outstanding)


def ids_with_deferred_writes(rows: QuerySet[Job], ids: Iterable[int]) -> set[int]:
    """Return the ids in `ids` for which the current transaction has a deferred write."""
    return {
        pk
        for _, job_ids in _get_unapplied_writes(
            _get_ordered_commit_callbacks(rows.db), set(ids)
        )
        for pk in job_ids
    }


def _get_unapplied_writes(
    callbacks: list[_OrderedCommitCallback], ids: set[int]
) -> list[tuple[_DeferredWrite, set[int]]]:
    """Return the deferred writes not yet applied to the jobs in `ids`, as ordered
    (write, ids) pairs.
    """
    writes = [
        callback
        for callback in callbacks
        if isinstance(callback, _DeferredWrite) and not callback.job_ids.isdisjoint(ids)
    ]
    applied = _get_applied_sequence_numbers(callbacks, ids) if writes else {}
    outstanding = [
        (callback, callback.get_unwritten_job_ids(callback.job_ids & ids, applied))
        for callback in writes
    ]
    return [(write, job_ids) for write, job_ids in outstanding if job_ids]


def _get_applied_sequence_numbers(
    callbacks: list[_OrderedCommitCallback], ids: set[int]
) -> dict[int, int]:
    """Return, for each job id, the sequence number up to which deferred writes were applied."""
    applied: dict[int, int] = {}
    for callback in callbacks:
        if isinstance(callback, _AppliedEarlyMarker):
            for pk in callback.job_ids & ids:
                applied[pk] = max(callback.sequence_number, applied.get(pk, 0))
    return applied


def _get_ordered_commit_callbacks(using: str) -> list[_OrderedCommitCallback]:
    callbacks = get_on_commit_callbacks(connections[using])
    return [
        callback
        for callback in callbacks
        if isinstance(callback, _OrderedCommitCallback)
    ]
