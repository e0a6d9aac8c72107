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
# Numbers the callbacks in the order of the calls that added them.
_numbers = count(1)


class _Callback:
    """An on_commit() callback of this module."""

    def __init__(self, using: str) -> None:
        self.using, self.number = using, next(_numbers)
        first = next(iter(_callbacks(using)), None)
        # Shared by the transaction's callbacks, and filled by the _AppliedEarly that reach the
        # commit: by job id, the number up to which the job's deferred writes are done.
        self.applied: dict[int, int] = {} if first is None else first.applied


class _DeferredWrite(_Callback):
    """Writes to the jobs that no later call of the transaction has locked."""

    def __init__(
        self,
        using: str,
        write: Write,
        ids: set[int],
        find_more: Callable[[], Iterable[int]],
    ) -> None:
        super().__init__(using)
        self.write, self.ids, self.find_more = write, ids, find_more
        # The origin that the job's events name is that of the call, not that of the commit.
        self.context = copy_context()
        # Django 5.2 logs a callback that fails by this name.
        self.__qualname__ = db.callback_name(write)

    def __call__(self) -> None:
        # A TestCase leaves its callbacks in the list. So this one must not be applied again, and
        # the _AppliedEarly after it have not been called yet.
        ids, self.ids = self.ids.union(self.find_more()), set()
        uncalled = _applied_up_to(_callbacks(self.using), ids)
        self.apply(self.outstanding(self.outstanding(ids, self.applied), uncalled))

    def outstanding(self, ids: set[int], applied: dict[int, int]) -> set[int]:
        """Return the jobs among these for which no later call has applied this write."""
        return {pk for pk in ids if applied.get(pk, 0) < self.number}

    def apply(self, ids: set[int]) -> None:
        if ids:
            self.context.run(self.write, ids)


class _AppliedEarly(_Callback):
    """Takes jobs out of all writes that were deferred before it."""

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
    """Call `write(ids)` after the commit of the atomic block; at once if Django won't commit one.

    `find_more`: called after the commit, for jobs that the transaction could not see. An error
    after the commit is logged and not raised.
    """
    deferred = _DeferredWrite(rows.db, write, set(ids), find_more)
    if will_commit_on_exit(connections[rows.db]):
        db.on_commit_before(
            deferred, lambda one: not isinstance(one, _Callback), using=rows.db
        )
    else:
        deferred()


def apply_now(rows: QuerySet[Job], locked: Collection[int]) -> bool:
    """Apply the deferred writes to jobs that the transaction has locked; return whether any."""
    callbacks = _callbacks(rows.db)
    if not callbacks or not locked:
        return False
    due = _due(callbacks, set(locked))
    # Even if nothing is due: a write's find_more() must not find these jobs at the commit.
    applied = _AppliedEarly(rows.db, set(locked))
    db.on_commit_before(applied, lambda _: True, using=rows.db)
    for write, ids in due:
        write.apply(ids)
    return bool(due)


def jobs_with_writes(rows: QuerySet[Job], ids: Iterable[int]) -> set[int]:
    """Return those of these jobs for which the transaction has deferred a write."""
    return {pk for _, some in _due(_callbacks(rows.db), set(ids)) for pk in some}


def _due(
    callbacks: list[_Callback], ids: set[int]
) -> list[tuple[_DeferredWrite, set[int]]]:
    """Return the outstanding writes to these jobs in order, each with the jobs that it concerns."""
    writes = [
        one
        for one in callbacks
        if isinstance(one, _DeferredWrite) and not one.ids.isdisjoint(ids)
    ]
    applied = _applied_up_to(callbacks, ids) if writes else {}
    due = [(one, one.outstanding(one.ids & ids, applied)) for one in writes]
    return [(write, some) for write, some in due if some]


def _applied_up_to(callbacks: list[_Callback], ids: set[int]) -> dict[int, int]:
    """Return for these jobs the number of the last _AppliedEarly that has them, if any."""
    applied: dict[int, int] = {}
    for one in callbacks:
        if isinstance(one, _AppliedEarly):
            for pk in one.ids & ids:
                applied[pk] = max(one.number, applied.get(pk, 0))
    return applied


def _callbacks(using: str) -> list[_Callback]:
    callbacks = get_commit_callbacks(connections[using])
    return [callback for callback in callbacks if isinstance(callback, _Callback)]
