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

from collections.abc import Callable, Collection, Iterable
from contextvars import copy_context
from typing import Any, TypeVar

from django.db import transaction
from django.db.models import QuerySet

from django_leasequeue import db

T = TypeVar("T")
Write = Callable[[set[int]], None]


class _DeferredWrite:
    """An on_commit() callback that writes to the jobs that no later call has locked."""

    def __init__(
        self,
        using: str,
        write: Write,
        ids: set[int],
        find_more: Callable[[], Iterable[int]],
    ) -> None:
        self.using, self.write, self.ids, self.find_more = using, write, ids, find_more
        # The origin that the job's events name is that of the call, not that of the commit.
        self.context = copy_context()
        self.applied: set[int] = set()
        # Django 5.2 logs a callback that fails by this name.
        self.__qualname__ = db.callback_name(write)

    def __call__(self) -> None:
        # A TestCase calls captured callbacks in the order in which they were added.
        applied = self.applied.union(
            *(
                one.ids
                for one in _callbacks(self.using, _AppliedEarly)
                if self in one.writes
            )
        )
        # It also leaves them in the list, where they must not be applied again.
        ids, self.ids = self.ids, set()
        self.apply(ids.union(self.find_more()) - applied)

    def apply(self, ids: set[int]) -> None:
        if ids:
            self.context.run(self.write, ids)


class _AppliedEarly:
    """An on_commit() callback that takes jobs out of the deferred writes that precede it."""

    def __init__(self, writes: set[_DeferredWrite], ids: set[int]) -> None:
        self.writes, self.ids = writes, ids

    def __call__(self) -> None:
        for write in self.writes:
            write.applied |= self.ids


def defer(
    rows: QuerySet[Any],
    write: Write,
    ids: Iterable[int],
    find_more: Callable[[], Iterable[int]] = set,
) -> None:
    """Call `write(ids)` after the commit, or at once outside an atomic block.

    `find_more`: called after the commit, for jobs that the transaction could not see. An error
    after the commit is logged and not raised.
    """
    deferred = _DeferredWrite(rows.db, write, set(ids), find_more)
    if transaction.get_connection(rows.db).in_atomic_block:
        db.on_commit_before(deferred, _is_not_a_write, using=rows.db)
    else:
        deferred()


def _is_not_a_write(callback: object) -> bool:
    return not isinstance(callback, _DeferredWrite | _AppliedEarly)


def apply_now(rows: QuerySet[Any], locked: Collection[int]) -> bool:
    """Apply the deferred writes to jobs that the transaction has locked; return whether any."""
    writes = _callbacks(rows.db, _DeferredWrite)
    if not writes or not locked:
        return False
    due = _due(rows.db, set(locked))
    # Also for a write that does not know these jobs yet: it must not find them at the commit.
    if concerned := {one for one in writes if one in due or one.find_more is not set}:
        applied = _AppliedEarly(concerned, set(locked))
        db.on_commit_before(applied, lambda _: True, using=rows.db)
    for write, ids in due.items():
        write.apply(ids)
    return bool(due)


def jobs_with_writes(rows: QuerySet[Any], ids: Iterable[int]) -> set[int]:
    """Return those of these jobs for which the transaction has deferred a write."""
    return set[int]().union(*_due(rows.db, set(ids)).values())


def _due(using: str, ids: set[int]) -> dict[_DeferredWrite, set[int]]:
    """Return the deferred writes to these jobs in order, each with the jobs that it concerns."""
    due = {one: one.ids & ids for one in _callbacks(using, _DeferredWrite)}
    for applied in _callbacks(using, _AppliedEarly):
        if not applied.ids.isdisjoint(ids):
            for write in applied.writes & due.keys():
                due[write] -= applied.ids
    return {write: some for write, some in due.items() if some}


def _callbacks(using: str, kind: type[T]) -> list[T]:
    return [one for one in db.commit_callbacks(using) if isinstance(one, kind)]
