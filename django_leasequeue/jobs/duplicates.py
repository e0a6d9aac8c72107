"""Handle duplicate dispatches: find the job that holds the dedup id, and apply the Dedup rules.

That job is called the holder. Changes to it are decided and written while its row is
locked. A skipped dispatch only increments a counter on the holder, so it never queues
for the row lock.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from django.db import connections, transaction
from django.db.models import F, Q, QuerySet, Value
from django.db.models.functions import Greatest

from django_leasequeue import db, dedup
from django_leasequeue.concurrency import slots
from django_leasequeue.dedup import (
    DispatchOutcome,
    annotate_dedup_state,
    release_dedup_id_values,
)
from django_leasequeue.exceptions import DedupConflict, UnknownTask
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.jobs import deferred, expiry, row_updates
from django_leasequeue.jobs.batching import RETRY_SECONDS
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import DedupKey, PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds that a skipped dispatch keeps trying to increment the counter on a locked row.
# This is much longer than a dispatch, claim or outcome write holds the lock, but too
# short to slow down a request.
COUNTER_LOCK_WAIT_SECONDS = 0.25
# Workers release a job that they can't start within two seconds. So a job that was
# claimed more than this long before its expiry has either started or is pending again
# when it expires.
_PREFETCH_EXPIRY_MARGIN = timedelta(seconds=10)
# Maximum number of ids in one IN list. Older SQLite versions allow only 999 parameters.
MAX_IDS_PER_QUERY = 500

Holders: TypeAlias = "dict[DedupKey, Job]"


# Finding the jobs that hold dedup ids


def group_by_key(batch: list[PreparedJob]) -> dict[DedupKey, list[PreparedJob]]:
    """Group the dispatches that have a dedup id by (queue, dedup id), keeping their order."""
    by_key: dict[DedupKey, list[PreparedJob]] = {}
    for prepared in batch:
        if (key := prepared.key) is not None:
            by_key.setdefault(key, []).append(prepared)
    return by_key


def find_holders(
    rows: QuerySet[Job], keys: Collection[DedupKey], *, locking: bool = False
) -> Holders:
    """Return the jobs that have these dedup ids, even if their hold on the id has ended.

    If `locking` is True, use a locking read, which on InnoDB sees rows that are hidden
    from the transaction's snapshot.
    """
    if len(keys) == 1:
        # For one row, building a query with the ORM takes longer than running it.
        [key] = keys
        holder = db.find_holder(rows, *key, locking=locking)
        return {} if holder is None else {key: holder}
    ids_by_queue = defaultdict(list)
    for queue, dedup_id in sorted(keys):
        ids_by_queue[queue].append(dedup_id)
    holders: list[Job] = []
    for queue, ids in ids_by_queue.items():
        for start in range(0, len(ids), MAX_IDS_PER_QUERY):
            chunk = ids[start : start + MAX_IDS_PER_QUERY]
            query = annotate_dedup_state(
                rows.filter(queue=queue, dedup_id__in=chunk)
            ).order_by()
            holders += query.select_for_update() if locking else query
    return _index_by_key(holders)


def lock_holders(
    rows: QuerySet[Job], holders: list[Job], is_fresh: bool
) -> Holders | None:
    """Lock the holders in primary key order, and return their current rows.

    `is_fresh` is whether they were read as last committed, rather than from an older
    snapshot.

    If a holder has changed since it was read, roll back the current transaction or
    savepoint and return None. That leaves no lock on a row that a worker may have
    claimed.
    """
    annotated = annotate_dedup_state(rows)
    holders = sorted(holders, key=lambda holder: holder.pk)
    locked: list[Job] = []
    for start in range(0, len(holders), MAX_IDS_PER_QUERY):
        chunk = holders[start : start + MAX_IDS_PER_QUERY]
        ids = [holder.pk for holder in chunk]
        if not is_fresh:
            # The holders may come from an old snapshot. A locking read returns their
            # current state.
            locked += db.lock_rows(annotated.filter(pk__in=ids))
            continue
        unchanged = Q()
        for status in {holder.status for holder in chunk}:
            with_status = [holder.pk for holder in chunk if holder.status == status]
            # A changed dedup id or queue needn't be detected here: such a row is
            # returned under its new key.
            unchanged |= Q(pk__in=with_status, status=status, dedup_id__isnull=False)
        locked_chunk = db.lock_if_unchanged(annotated, ids, unchanged)
        if len(locked_chunk) < len(ids):
            transaction.set_rollback(True, using=rows.db)
            return None
        locked += locked_chunk
    ids = [holder.pk for holder in locked]
    if deferred.apply_now(rows, ids):
        locked = db.lock_rows(db.with_ids(annotated, ids))
    return _index_by_key(locked)


def _index_by_key(jobs: list[Job]) -> Holders:
    return {(job.queue, job.dedup_id): job for job in jobs if job.dedup_id is not None}


def check_tasks(holders: Holders, by_key: dict[DedupKey, list[PreparedJob]]) -> None:
    """Raise DedupConflict if a dedup id is dispatched for two tasks, or held by another
    task's job.
    """
    for (queue, dedup_id), dispatches in by_key.items():
        holder = holders.get((queue, dedup_id))
        first_task = dispatches[0].values["task"]
        for prepared in dispatches:
            if holder is not None and dedup.holds_dedup_id(holder):
                check_task(holder, prepared)
            elif (task := prepared.values["task"]) != first_task:
                raise DedupConflict(dedup_id, queue, task, None, first_task)


def check_task(holder: Job, prepared: PreparedJob) -> None:
    """Raise DedupConflict if the job that holds the dedup id belongs to a different task."""
    try:
        name = registry.get(holder.task).name
    except UnknownTask:
        name = holder.task
    if name != prepared.values["task"]:
        raise DedupConflict(
            prepared.required_dedup.id,
            prepared.values["queue"],
            prepared.values["task"],
            holder.pk,
            holder.task,
        )


# Applying a duplicate dispatch to the existing job


class DuplicateAction(NamedTuple):
    """The effect of a duplicate dispatch: its outcome, and the columns to update
    besides the counter.
    """

    outcome: DispatchOutcome
    columns: dict[str, Any]


def action_for(prepared: PreparedJob, holder: Job) -> DuplicateAction:
    """Return the effect of a duplicate dispatch on the existing job, according to its Dedup rules.

    Every rule that applies takes effect. The outcome is the first that applies of
    RERUN, REPLACED, EXTENDED and SKIPPED.
    """
    rules = prepared.required_dedup
    outcome = DispatchOutcome.SKIPPED
    columns: dict[str, Any] = {}
    if rules.extend and holder.dedup_ttl is not None:
        outcome = DispatchOutcome.EXTENDED
        columns["dedup_until"] = db.DatabaseNow(holder.dedup_ttl)
    if holder.status == Status.PENDING and rules.replace:
        outcome = DispatchOutcome.REPLACED
        columns |= {
            "args": prepared.values["args"],
            "kwargs": prepared.values["kwargs"],
        }
        columns |= _changed_limit_columns(prepared, holder)
        # The new arguments come with the expiry of their own dispatch.
        columns["expires_at"] = prepared.expires_at
        if holder.claims and holder.steps.filter(round=holder.round).exists():
            # Start a new round, because the recorded steps belong to the old arguments.
            columns |= row_updates.reset_round_columns()
        if rules.postpone:
            columns["run_at"] = prepared.run_at or db.DatabaseNow(prepared.delay)
            if holder.concurrency_key is not None or holder.limits is not None:
                # The postponed job needn't wait for a concurrency or rate limit until it is due.
                columns["blocked"] = row_updates.without_limit_wait(prepared.limits)
    if holder.status == Status.RUNNING and rules.rerun:
        outcome = DispatchOutcome.RERUN
        columns["rerun"] = True
        if holder.superseded_by is not None:
            # The rerun request is newer than the superseding job.
            columns["superseded_by"] = None
        if rules.replace:
            columns |= {
                "next_args": prepared.values["args"],
                "next_kwargs": prepared.values["kwargs"],
            }
    elif holder.expires_at is not None and _may_expire_while_claimed(holder):
        # The existing job replaces this dispatch, so it must not expire earlier.
        columns["expires_at"] = _later_expiry(prepared)
    return DuplicateAction(outcome, columns)


def _may_expire_while_claimed(holder: Job) -> bool:
    """Return whether a worker might release this claimed job unstarted after it has expired.

    The row doesn't show whether the task has started, so the job keeps its dedup id
    meanwhile.
    """
    return (
        holder.status == Status.RUNNING
        and holder.started_at is not None
        and holder.expires_at is not None
        and holder.started_at == holder.last_attempted_at
        and holder.expires_at - holder.started_at < _PREFETCH_EXPIRY_MARGIN
    )


def _later_expiry(prepared: PreparedJob) -> Greatest | None:
    """Return an expression for the later of the job's and the dispatch's expiry. None
    means never.
    """
    expires_at, field = prepared.expires_at, UTCDateTimeField()
    if expires_at is None:
        return None
    new = Value(expires_at, field) if isinstance(expires_at, datetime) else expires_at
    return Greatest("expires_at", new, output_field=field)


def _changed_limit_columns(prepared: PreparedJob, holder: Job) -> dict[str, Any]:
    """Return the concurrency and rate limit columns for the new arguments, or {} if unchanged."""
    names = ("concurrency_key", "concurrency_limit")
    columns = {name: prepared.values[name] for name in names}
    columns["limits"] = prepared.limits
    if all(getattr(holder, name) == value for name, value in columns.items()):
        return {}
    # The job no longer needs to wait for its old limits.
    return {**columns, "blocked": row_updates.without_limit_wait(columns["limits"])}


def needs_lock(
    holder: Job, dispatches: list[PreparedJob], in_caller_transaction: bool
) -> bool:
    """Return whether these dispatches must lock the existing job, to change it or take
    its dedup id.

    Every change is made under the lock, with one exception. Inside the caller's
    transaction, the dedup window of a running job is extended after the commit, so that
    its worker can keep renewing the lease.
    """
    if not dedup.holds_dedup_id(holder):
        return True
    columns = {
        name for prepared in dispatches for name in action_for(prepared, holder).columns
    }
    if not in_caller_transaction:
        return bool(columns)
    if holder.status == Status.RUNNING:
        return bool(columns - {"dedup_until"})
    # Lock a pending job even without a change, so that it can't start before the
    # caller's writes are committed.
    return bool(columns) or holder.status not in FINAL


def update_locked_holder(
    rows: QuerySet[Job], holder: Job, prepared: PreparedJob, action: DuplicateAction
) -> None:
    """Apply a duplicate dispatch to the existing job, which must be locked, and count it."""
    if (
        action.outcome is DispatchOutcome.REPLACED
        and not prepared.required_dedup.postpone
    ):
        expiry.check_holder_due_before_expiry(rows.db, holder, prepared)
    if "blocked" in action.columns and holder.concurrency_key is not None:
        # Other jobs with the same concurrency key may be blocked behind this one, so wake them.
        slots.wake_waiting_on_commit(rows, {holder.concurrency_key: 1})
    db.with_ids(rows, [holder.pk]).update(
        **action.columns, **_suppressed_count_columns()
    )
    if "expires_at" in action.columns and prepared.expires is not None:
        expiry.schedule_checks(rows, {holder.pk: prepared.expires})
    _update_instance(holder, action.columns | _suppressed_count_columns())


def extend_window_on_commit(rows: QuerySet[Job], holder: Job) -> None:
    """Restart a running job's dedup window from now, deferring the write until the commit."""
    now, field = db.database_now(rows.db), UTCDateTimeField()
    end = Value(now + holder.dedup_ttl, field)
    columns = _suppressed_count_columns() | {
        "last_suppressed_at": Value(now, field),
        # Another dispatch may extend the window further before this write runs, so
        # never shorten it.
        "dedup_until": Greatest("dedup_until", end, output_field=field),
    }
    same_id = {"queue": holder.queue, "dedup_id": holder.dedup_id}

    def write(ids: set[int]) -> None:
        with (
            db.write_transaction(rows),
            db.atomic_with_lock_timeout(rows.db, RETRY_SECONDS),
        ):
            db.with_ids(rows, ids, **same_id).update(**columns)

    def extend(ids: set[int]) -> None:
        db.retry_transient(rows.db, RETRY_SECONDS, write, ids)

    deferred.defer(rows, extend, [holder.pk])
    _update_instance(holder, columns)


def count_skipped_on_locked(rows: QuerySet[Job], skipped: Counter[Job]) -> None:
    """Add the skipped dispatches to the `suppressed` counters of jobs that are already locked."""
    for times, ids in _group_by_count(skipped).items():
        db.with_ids(rows, ids).update(**_suppressed_count_columns(times))
    for holder in skipped:
        _update_instance(holder, _suppressed_count_columns())


def count_skipped_on_commit(rows: QuerySet[Job], skipped: Counter[Job]) -> None:
    """Add the skipped dispatches to the jobs' `suppressed` counters after the commit.

    Outside a transaction, do it immediately. Rows that stay locked aren't updated.
    """
    if not skipped:
        return
    # Read the ids now, because the caller may delete an instance before the commit,
    # which clears its pk.
    ids_by_count = _group_by_count(skipped)

    def write_counts() -> None:
        if skipped.total() == 1:
            # A single increment takes one statement, whereas the general case below
            # needs a transaction.
            [pk] = ids_by_count[1]
            if not db.count_skipped(rows, pk, COUNTER_LOCK_WAIT_SECONDS):
                return
        else:
            for times, ids in ids_by_count.items():
                db.update_when_unlocked(
                    rows,
                    ids,
                    _suppressed_count_columns(times),
                    COUNTER_LOCK_WAIT_SECONDS,
                )
        for holder in skipped:
            _update_instance(holder, _suppressed_count_columns())

    if connections[rows.db].in_atomic_block:
        db.on_commit(write_counts, using=rows.db)
    else:
        write_counts()


def _group_by_count(skipped: Counter[Job]) -> dict[int, list[int]]:
    ids_by_count = defaultdict(list)
    for holder, times in skipped.items():
        ids_by_count[times].append(holder.pk)
    return ids_by_count


def _suppressed_count_columns(times: int = 1) -> dict[str, Any]:
    return {
        "suppressed": F("suppressed") + times,
        "last_suppressed_at": db.DatabaseNow(),
    }


def _update_instance(holder: Job, columns: dict[str, Any]) -> None:
    """Update the model instance to match the column values that were written."""
    for name, value in columns.items():
        if hasattr(value, "resolve_expression"):
            # The database computed this value, so defer the field to load it on first access.
            vars(holder).pop(name, None)
        else:
            setattr(holder, name, value)


def release_dedup_ids(rows: QuerySet[Job], holders: list[Job]) -> None:
    """Remove the dedup ids from jobs whose hold has ended. The caller must have locked the jobs."""
    expiry.cancel_expired_holders(rows, holders)
    db.with_ids(rows, [holder.pk for holder in holders]).update(
        **release_dedup_id_values()
    )
