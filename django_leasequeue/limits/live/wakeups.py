"""Unblock the jobs of a key whose pause has ended, or whose limit has changed.

The caller of resume() can't do that: its transaction would keep the jobs and lines
locked, and a timed pause has no caller. So a change sets the row's `wake_at`, and a
worker whose poll finds that time passed does the work.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db.models import Case, Q, QuerySet, When

from django_leasequeue import db
from django_leasequeue.limits import slots
from django_leasequeue.limits.limit_keys import (
    FOREVER,
    IS_ACTIVE,
    IS_PAUSED,
    limit_keys_queryset,
)
from django_leasequeue.limits.live.task_keys import detach_from_waiting_jobs

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def wake_jobs_of_changed_keys(rows: QuerySet[Job]) -> bool:
    """Handle one batch of the LimitKey rows that are due. Return False if none could be.

    Locked rows are skipped, so that a claim never waits for a caller's transaction.
    """
    table, is_due = limit_keys_queryset(rows), {"wake_at__lte": db.DatabaseNow()}
    due = table.filter(**is_due).order_by("wake_at").values_list("pk", flat=True)
    ids = list(due[: slots.KEY_BATCH_SIZE])
    with db.write_transaction(rows):
        # The lock keeps another change from slipping in before `wake_at` is cleared.
        due_rows = db.filter_by_ids(table, ids, **is_due).annotate(is_active=IS_ACTIVE)
        locked = db.lock_available_rows(due_rows.order_by("pk"))
        keys = {row.key for row in locked}
        # One backlog at a time, to keep the transaction short.
        has_detached = False
        for row in locked:
            if row.task and row.per is None and not row.is_active:  # pyright: ignore[reportAttributeAccessIssue]
                has_detached = has_detached or detach_from_waiting_jobs(rows, row.key)
                keys -= {row.key} if has_detached else set()
        if keys:
            slots.wake_jobs_for_free_slots(rows, keys)
            keys -= _mark_lines_as_due(rows, keys)
        if finished := [row.pk for row in locked if row.key in keys]:
            is_timed = IS_PAUSED & Q(paused_until__lt=FOREVER)
            end = Case(When(is_timed, then="paused_until"))
            db.filter_by_ids(table, finished).update(wake_at=end)
        if finished or has_detached:
            db.notify_workers(rows.db, rows.model._meta.db_table)
    return bool(finished) or has_detached


def _mark_lines_as_due(rows: QuerySet[Job], keys: set[str]) -> set[str]:
    """Make the next claim check all lines of these keys. Return the keys with a locked line.

    The claim that has locked a line may have read the key before its change.
    """
    table = slots.waiting_lines_queryset(rows)
    keys_by_id = dict(table.filter(key__in=sorted(keys)).values_list("pk", "key"))
    locked_ids = db.lock_available_ids(db.filter_by_ids(table, keys_by_id))
    awaited = db.filter_by_ids(table, locked_ids, wake_at__isnull=False)
    awaited.update(wake_at=db.DatabaseNow())
    return {keys_by_id[pk] for pk in keys_by_id.keys() - locked_ids}
