"""The job that already has a dispatch's dedup id: find it, decide what is done to it, write that.

A change is decided and written under the lock of the holder's row. The count of a skipped
dispatch never waits for a lock, since such a dispatch has nothing else to do.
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
from django_leasequeue.dedup import DispatchOutcome, released, with_window
from django_leasequeue.exceptions import DedupConflict, UnknownTask
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.jobs import deferred, expiry, row_updates
from django_leasequeue.jobs.batching import RERUN_FOR
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import DedupKey, PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a skipped dispatch tries to count itself on a locked row: many times what a
# rival dispatch, a claim or a settle takes, and too short to slow a request down.
COUNTING = 0.25
# A job that was claimed longer than this before its expiry has started or is pending again by then:
# workers give back within two seconds what they can't start.
_CLAIMED_AHEAD = timedelta(seconds=10)
# Ids in one IN list: below SQLite's former limit of 999 parameters.
MAX_IDS_PER_QUERY = 500

Holders: TypeAlias = "dict[DedupKey, Job]"


# Which job has the id


def group_by_key(batch: list[PreparedJob]) -> dict[DedupKey, list[PreparedJob]]:
    """Return the dispatches that have a dedup id, in order, by queue and id."""
    by_key: dict[DedupKey, list[PreparedJob]] = {}
    for prepared in batch:
        if (key := prepared.key) is not None:
            by_key.setdefault(key, []).append(prepared)
    return by_key


def find_holders(
    rows: QuerySet[Job], keys: Collection[DedupKey], *, locking: bool = False
) -> Holders:
    """Return the jobs that have these dedup ids, whether they still hold them or not.

    `locking`: use a locking read, which on InnoDB sees rows that the transaction's snapshot hides.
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
            query = with_window(rows.filter(queue=queue, dedup_id__in=chunk)).order_by()
            holders += query.select_for_update() if locking else query
    return _index_by_key(holders)


def lock_holders(
    rows: QuerySet[Job], holders: list[Job], is_fresh: bool
) -> Holders | None:
    """Lock holders by ascending primary key and return them as they are now.

    `is_fresh`: whether they were read as last committed, rather than from an older snapshot.
    Returns None if one has changed since; then the current transaction, or its savepoint, is
    rolled back, so that no lock stays on a row that a worker may have claimed.
    """
    annotated = with_window(rows)
    holders = sorted(holders, key=lambda holder: holder.pk)
    locked: list[Job] = []
    for start in range(0, len(holders), MAX_IDS_PER_QUERY):
        chunk = holders[start : start + MAX_IDS_PER_QUERY]
        ids = [holder.pk for holder in chunk]
        if not is_fresh:
            # The snapshot may be old; a locked row is read as it is now.
            locked += db.lock_rows(annotated.filter(pk__in=ids))
            continue
        unchanged = Q()
        for status in {holder.status for holder in chunk}:
            with_status = [holder.pk for holder in chunk if holder.status == status]
            # A row whose id or queue was changed has another key, by which it is returned.
            unchanged |= Q(pk__in=with_status, status=status, dedup_id__isnull=False)
        found = db.lock_if_unchanged(annotated, ids, unchanged)
        if len(found) < len(ids):
            transaction.set_rollback(True, using=rows.db)
            return None
        locked += found
    ids = [holder.pk for holder in locked]
    if deferred.apply_now(rows, ids):
        locked = db.lock_rows(db.with_ids(annotated, ids))
    return _index_by_key(locked)


def _index_by_key(jobs: list[Job]) -> Holders:
    return {(job.queue, job.dedup_id): job for job in jobs if job.dedup_id is not None}


def check_tasks(holders: Holders, by_key: dict[DedupKey, list[PreparedJob]]) -> None:
    """Raise DedupConflict if an id is dispatched for two tasks, or held by another task's job."""
    for (queue, dedup_id), dispatches in by_key.items():
        holder = holders.get((queue, dedup_id))
        first_task = dispatches[0].values["task"]
        for prepared in dispatches:
            if holder is not None and dedup.holds(holder):
                check_task(holder, prepared)
            elif (task := prepared.values["task"]) != first_task:
                raise DedupConflict(dedup_id, queue, task, None, first_task)


def check_task(holder: Job, prepared: PreparedJob) -> None:
    """Raise DedupConflict if the holder is a job of another task."""
    try:
        name = registry.get(holder.task).name
    except UnknownTask:
        name = holder.task
    if name != prepared.values["task"]:
        raise DedupConflict(
            prepared.rules.id,
            prepared.values["queue"],
            prepared.values["task"],
            holder.pk,
            holder.task,
        )


# What the dispatch does to it


class DuplicateAction(NamedTuple):
    """What a dispatch does to the holder: its name, and the columns to set beside the count."""

    outcome: DispatchOutcome
    columns: dict[str, Any]


def action_for(prepared: PreparedJob, holder: Job) -> DuplicateAction:
    """Return what the rules of the dispatch do to this holder.

    All that is asked for and possible is done; the outcome names the first that applies of
    rerun, replaced, extended, skipped.
    """
    rules = prepared.rules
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
        columns |= _key_columns(prepared, holder)
        # The new arguments are good for as long as their own dispatch says.
        columns["expires_at"] = prepared.expires_at
        if holder.claims and holder.steps.filter(round=holder.round).exists():
            # The steps were recorded with the old arguments.
            columns |= row_updates.reset_columns()
        if rules.postpone:
            columns["run_at"] = prepared.run_at or db.DatabaseNow(prepared.delay)
            if holder.concurrency_key is not None or holder.limits is not None:
                # It need not wait for a limit before it is due.
                columns["blocked"] = row_updates.without_limit_wait(prepared.limits)
    if holder.status == Status.RUNNING and rules.rerun:
        outcome = DispatchOutcome.RERUN
        columns["rerun"] = True
        if holder.superseded_by is not None:
            columns["superseded_by"] = None  # the rerun is newer than that job
        if rules.replace:
            columns |= {
                "next_args": prepared.values["args"],
                "next_kwargs": prepared.values["kwargs"],
            }
    elif holder.expires_at is not None and _may_expire_while_claimed(holder):
        # It stands in for this dispatch, whose work would be lost with it.
        columns["expires_at"] = _later_expiry(prepared)
    return DuplicateAction(outcome, columns)


def _may_expire_while_claimed(holder: Job) -> bool:
    """Whether a worker may give the job back unstarted after its expiry.

    Its row does not tell whether it has started, so it keeps its dedup id.
    """
    return (
        holder.status == Status.RUNNING
        and holder.started_at is not None
        and holder.expires_at is not None
        and holder.started_at == holder.last_attempted_at
        and holder.expires_at - holder.started_at < _CLAIMED_AHEAD
    )


def _later_expiry(prepared: PreparedJob) -> Greatest | None:
    """Return the later of the row's expiry and that of the dispatch; None is never."""
    expires_at, field = prepared.expires_at, UTCDateTimeField()
    if expires_at is None:
        return None
    new = Value(expires_at, field) if isinstance(expires_at, datetime) else expires_at
    return Greatest("expires_at", new, output_field=field)


def _key_columns(prepared: PreparedJob, holder: Job) -> dict[str, Any]:
    """Return the columns of the limits that the new arguments make, if they differ."""
    names = ("concurrency_key", "concurrency_limit")
    columns = {name: prepared.values[name] for name in names}
    columns["limits"] = prepared.limits
    if all(getattr(holder, name) == value for name, value in columns.items()):
        return {}
    # It need not wait for the old limits any more.
    return {**columns, "blocked": row_updates.without_limit_wait(columns["limits"])}


def needs_lock(
    holder: Job, dispatches: list[PreparedJob], in_caller_transaction: bool
) -> bool:
    """Return whether these dispatches have to lock the holder, to change it or to take its id.

    Every change is made under the lock, with one exception inside the caller's transaction: the
    window of a running job is extended after the commit, so that its worker can go on renewing.
    """
    if not dedup.holds(holder):
        return True
    columns = {
        name for prepared in dispatches for name in action_for(prepared, holder).columns
    }
    if not in_caller_transaction:
        return bool(columns)
    if holder.status == Status.RUNNING:
        return bool(columns - {"dedup_until"})
    # A pending job must not start before it can see what the caller has written.
    return bool(columns) or holder.status not in FINAL


def write_locked(
    rows: QuerySet[Job], holder: Job, prepared: PreparedJob, action: DuplicateAction
) -> None:
    """Change a holder that the transaction has locked, and count the dispatch."""
    if action.outcome is DispatchOutcome.REPLACED and not prepared.rules.postpone:
        expiry.refuse_if_holder_is_due_too_late(rows.db, holder, prepared)
    if "blocked" in action.columns and holder.concurrency_key is not None:
        # Other jobs of the key may have waited for this one to try first.
        slots.freed_on_commit(rows, {holder.concurrency_key: 1})
    db.with_ids(rows, [holder.pk]).update(**action.columns, **_counted())
    if "expires_at" in action.columns and prepared.expires is not None:
        expiry.plan_checks(rows, {holder.pk: prepared.expires})
    _show(holder, action.columns | _counted())


def extend_on_commit(rows: QuerySet[Job], holder: Job) -> None:
    """Restart a running holder's window now, but write that once the caller has committed."""
    now, field = db.database_now(rows.db), UTCDateTimeField()
    end = Value(now + holder.dedup_ttl, field)
    columns = _counted() | {
        "last_suppressed_at": Value(now, field),
        # Another dispatch may extend the window further before then.
        "dedup_until": Greatest("dedup_until", end, output_field=field),
    }
    same_id = {"queue": holder.queue, "dedup_id": holder.dedup_id}

    def write(ids: set[int]) -> None:
        with db.write_transaction(rows), db.bounded_transaction(rows.db, RERUN_FOR):
            db.with_ids(rows, ids, **same_id).update(**columns)

    def extend(ids: set[int]) -> None:
        db.retry_transient(rows.db, RERUN_FOR, write, ids)

    deferred.defer(rows, extend, [holder.pk])
    _show(holder, columns)


def count_locked(rows: QuerySet[Job], skipped: Counter[Job]) -> None:
    """Count the skipped dispatches of holders that the transaction has locked."""
    for times, ids in _group_by_count(skipped).items():
        db.with_ids(rows, ids).update(**_counted(times))
    for holder in skipped:
        _show(holder, _counted())


def count_on_commit(rows: QuerySet[Job], skipped: Counter[Job]) -> None:
    """Count skipped dispatches after the commit, if any, except on rows that stay locked."""
    if not skipped:
        return
    # Read now: the caller may delete an instance before the commit, which clears its pk.
    ids_by_count = _group_by_count(skipped)

    def count() -> None:
        if skipped.total() == 1:
            # This takes one statement, where update_free() needs a transaction.
            [pk] = ids_by_count[1]
            if not db.count_skipped(rows, pk, COUNTING):
                return
        else:
            for times, ids in ids_by_count.items():
                db.update_free(rows, ids, _counted(times), COUNTING)
        for holder in skipped:
            _show(holder, _counted())

    if connections[rows.db].in_atomic_block:
        db.on_commit(count, using=rows.db)
    else:
        count()


def _group_by_count(skipped: Counter[Job]) -> dict[int, list[int]]:
    ids_by_count = defaultdict(list)
    for holder, times in skipped.items():
        ids_by_count[times].append(holder.pk)
    return ids_by_count


def _counted(times: int = 1) -> dict[str, Any]:
    return {
        "suppressed": F("suppressed") + times,
        "last_suppressed_at": db.DatabaseNow(),
    }


def _show(holder: Job, columns: dict[str, Any]) -> None:
    """Let the instance show what was written."""
    for name, value in columns.items():
        if hasattr(value, "resolve_expression"):
            # It is read from the database when it is first used.
            vars(holder).pop(name, None)
        else:
            setattr(holder, name, value)


def release_ids(rows: QuerySet[Job], holders: list[Job]) -> None:
    """Take the dedup ids from jobs that hold them no longer, and that the caller has locked."""
    expiry.cancel_holders(rows, holders)
    db.with_ids(rows, [holder.pk for holder in holders]).update(**released())
