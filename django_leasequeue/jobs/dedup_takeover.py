"""Give a job a dedup id that another job may have, for a retry by hand or a change.

The rules are those of a dispatch: the other job keeps the id while its hold lasts, and loses it
after that.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, Any

from django.db import Error, IntegrityError, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, dedup
from django_leasequeue.jobs import deferred
from django_leasequeue.jobs.batching import RERUN_FOR
from django_leasequeue.jobs.duplicates import release_ids

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class Fate(Enum):
    """What became of a job that needs a dedup id."""

    DONE = "it has the id, and was changed"
    CONFLICT = "another job holds the id"
    BUSY = "another transaction is changing the job that has the id"
    UNFIT = "it is locked, gone or in another status"


# With the id of the job that holds the dedup id; None where the caller's transaction can't see it.
Answer = tuple[Fate, int | None]


def until_decided(
    rows: QuerySet[Job], change: Callable[..., Answer], *arguments: Any
) -> Answer:
    """Call `change(rows, *arguments)` in a transaction until no rival is in its way.

    `change` locks its job, calls take_over(), and changes the job if it gets the id. Returns the
    answer of `change`.
    """
    connection = connections[rows.db]
    # The same limit bounds the wait for a rival that has taken the id and does not commit.
    deadline = clock.now() + RERUN_FOR
    while True:
        try:
            return db.retry_transient(
                rows.db, RERUN_FOR, _pass, rows, change, *arguments
            )
        except IntegrityError:
            # A rival took the id first; the next pass finds it if this transaction can see it.
            if not db.reads_are_fresh(connection):
                return Fate.CONFLICT, None
            if clock.now() > deadline:
                raise
        except Error as error:
            if not db.is_lock_wait(error, connection):
                raise
            return Fate.BUSY, None


def _pass(
    rows: QuerySet[Job], change: Callable[..., Answer], *arguments: Any
) -> Answer:
    with db.write_transaction(rows), db.bounded_transaction(rows.db, RERUN_FOR):
        return change(rows, *arguments)


def take_over(rows: QuerySet[Job], queue: str, dedup_id: str) -> Answer:
    """Take the id from a job that has it but holds it no longer; a holder keeps it."""
    holder = db.find_holder(rows, queue, dedup_id)
    if holder is None:
        return Fate.DONE, None
    connection = connections[rows.db]
    # A job that holds the id for certain is not locked, since it may be running.
    if not (dedup.holds(holder) and db.reads_are_fresh(connection)):
        same = db.with_ids(rows, [holder.pk], queue=queue, dedup_id=dedup_id)
        locked = db.lock_available(dedup.with_window(same))
        if locked and deferred.apply_now(rows, [holder.pk]):
            locked = db.lock_available(dedup.with_window(same))
        if not locked:
            return Fate.BUSY, None
        holder = locked[0]
    if dedup.holds(holder):
        return Fate.CONFLICT, holder.pk
    release_ids(rows, [holder])
    return Fate.DONE, None
