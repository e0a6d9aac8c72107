"""The job that already has a dispatch's dedup id: find it, decide what is done to it, write that.

A change is decided and written under the lock of the holder's row. The count of a skipped
dispatch never waits for a lock, since such a dispatch has nothing else to do.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import transaction
from django.db.models import F, QuerySet, Value
from django.db.models.functions import Greatest

from django_leasequeue import db
from django_leasequeue.concurrency import slots
from django_leasequeue.dedup import DispatchOutcome, released
from django_leasequeue.exceptions import DedupConflict, UnknownTask
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.jobs import deferred, expiry, row_updates
from django_leasequeue.jobs.actions import RERUN_FOR
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import PreparedJob

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds for which a skipped dispatch tries to count itself on a locked row: many times what a
# rival dispatch, a claim or a settle takes, and too short to slow a request down.
COUNTING = 0.25
# A job that was claimed longer than this before its expiry has started or is pending again by then:
# workers give back within two seconds what they can't start.
_CLAIMED_AHEAD = timedelta(seconds=10)


# Which job has the id


def find_holder(
    rows: QuerySet[Job], wanted: PreparedJob, *, locking: bool = False
) -> Any:
    """Return the job that has the wanted id, whether it still holds it or not; else None.

    `locking`: by a locking read, which on InnoDB sees rows that the transaction's snapshot
    hides.
    """
    queue, dedup_id = wanted.values["queue"], wanted.rules.id
    return db.find_holder(rows, queue, dedup_id, locking=locking)


def check_task(holder: Job, wanted: PreparedJob) -> None:
    """Raise DedupConflict if the holder is a job of another task."""
    try:
        name = registry.get(holder.task).name
    except UnknownTask:
        name = holder.task
    if name != wanted.values["task"]:
        raise DedupConflict(
            wanted.rules.id,
            wanted.values["queue"],
            wanted.values["task"],
            holder.pk,
            holder.task,
        )


# What the dispatch does to it


class DuplicateAction(NamedTuple):
    """What a dispatch does to the holder: its name, and the columns to set beside the count."""

    outcome: DispatchOutcome
    columns: dict[str, Any]


def action_for(wanted: PreparedJob, holder: Job) -> DuplicateAction:
    """Return what the rules of the dispatch do to this holder.

    All that is asked for and possible is done; the outcome names the first that applies of
    rerun, replaced, extended, skipped.
    """
    asked = wanted.rules
    outcome = DispatchOutcome.SKIPPED
    columns: dict[str, Any] = {}
    if asked.extend and holder.dedup_ttl is not None:
        outcome = DispatchOutcome.EXTENDED
        columns["dedup_until"] = db.DatabaseNow(holder.dedup_ttl)
    if holder.status == Status.PENDING and asked.replace:
        outcome = DispatchOutcome.REPLACED
        columns |= {"args": wanted.values["args"], "kwargs": wanted.values["kwargs"]}
        columns |= _key_columns(wanted, holder)
        # The new arguments are good for as long as their own dispatch says.
        columns["expires_at"] = wanted.expires_at
        if holder.claims and holder.steps.filter(round=holder.round).exists():
            # The steps were recorded with the old arguments.
            columns |= row_updates.reset_columns()
        if asked.postpone:
            columns["run_at"] = wanted.run_at or db.DatabaseNow(wanted.delay)
            if holder.concurrency_key is not None or holder.limits is not None:
                # It need not wait for a limit before it is due.
                columns["blocked"] = row_updates.without_limit_wait(
                    wanted.values["limits"]
                )
    if holder.status == Status.RUNNING and asked.rerun:
        outcome = DispatchOutcome.RERUN
        columns["rerun"] = True
        if holder.superseded_by is not None:
            columns["superseded_by"] = None  # the rerun is newer than that job
        if asked.replace:
            columns |= {
                "next_args": wanted.values["args"],
                "next_kwargs": wanted.values["kwargs"],
            }
    elif holder.expires_at is not None and _may_expire_while_claimed(holder):
        # It stands in for this dispatch, whose work would be lost with it.
        columns["expires_at"] = _later_expiry(wanted)
    return DuplicateAction(outcome, columns)


def _may_expire_while_claimed(holder: Job) -> bool:
    """Whether a worker may give the job back unstarted after its expiry.

    Its row does not tell whether it has started, so it keeps its dedup id.
    """
    return (
        holder.status == Status.RUNNING
        and holder.expires_at is not None
        and holder.started_at is not None
        and holder.started_at == holder.last_attempted_at
        and holder.expires_at - holder.started_at < _CLAIMED_AHEAD
    )


def _later_expiry(wanted: PreparedJob) -> Greatest | None:
    """Return the later of the row's expiry and that of the dispatch; None is never."""
    new, field = wanted.expires_at, UTCDateTimeField()
    if new is None:
        return None
    if isinstance(new, datetime):
        new = Value(new, field)
    return Greatest("expires_at", new, output_field=field)


def _key_columns(wanted: PreparedJob, holder: Job) -> dict[str, Any]:
    """Return the columns of the limits that the new arguments make, if they differ."""
    names = ("concurrency_key", "concurrency_limit", "limits")
    columns = {name: wanted.values[name] for name in names}
    if all(getattr(holder, name) == value for name, value in columns.items()):
        return {}
    # It need not wait for the old limits any more.
    return {**columns, "blocked": row_updates.without_limit_wait(columns["limits"])}


def needs_lock(holder: Job, wanted: PreparedJob, inside: bool) -> bool:
    """Whether the dispatch has to lock this holder, which still holds its id.

    Every change is made under the lock, with one exception `inside` the caller's transaction: the
    window of a running job is extended after the commit, so that its worker can go on renewing.
    """
    columns = action_for(wanted, holder).columns
    if not inside:
        return bool(columns)
    if holder.status == Status.RUNNING:
        return bool(columns.keys() - {"dedup_until"})
    # A pending job must not start before it can see what the caller has written.
    return bool(columns) or holder.status not in FINAL


def write_locked(
    rows: QuerySet[Job], holder: Job, wanted: PreparedJob, answer: DuplicateAction
) -> None:
    """Change a holder that the transaction has locked, and count the dispatch."""
    if answer.outcome is DispatchOutcome.REPLACED and not wanted.rules.postpone:
        expiry.refuse_if_holder_is_due_too_late(rows.db, holder, wanted)
    if "blocked" in answer.columns and holder.concurrency_key is not None:
        # Other jobs of the key may have waited for this one to try first.
        slots.freed_on_commit(rows, {holder.concurrency_key: 1})
    db.with_ids(rows, [holder.pk]).update(**answer.columns, **_counted())
    if "expires_at" in answer.columns and wanted.expires is not None:
        expiry.plan_checks(rows, {holder.pk: wanted.expires})
    _show(holder, answer.columns | _counted())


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


def count_on_commit(rows: QuerySet[Job], holder: Job) -> None:
    """Count a skipped dispatch after the caller's commit, if any, unless the row stays locked."""

    def count() -> None:
        if db.count_skipped(rows, holder.pk, COUNTING):
            _show(holder, _counted())

    if transaction.get_connection(rows.db).in_atomic_block:
        db.on_commit(count, using=rows.db)
    else:
        count()


def count_many(
    rows: QuerySet[Job], skipped: Counter[Any], *, unlocked: set[int]
) -> None:
    """Count skipped dispatches by job: of locked jobs now, of the others after the commit."""
    now: dict[int, list[int]] = defaultdict(list)
    later: dict[int, list[int]] = defaultdict(list)
    for holder, times in skipped.items():
        (later if holder.pk in unlocked else now)[times].append(holder.pk)
        _show(holder, _counted())
    for times, ids in now.items():
        db.with_ids(rows, ids).update(**_counted(times))

    def count_free() -> None:
        for times, ids in later.items():
            db.update_free(rows, ids, _counted(times), COUNTING)

    if later:
        db.on_commit(count_free, using=rows.db)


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
            holder.__dict__.pop(name, None)
        else:
            setattr(holder, name, value)


def release_ids(rows: QuerySet[Job], holders: list[Any]) -> None:
    """Take the dedup ids from jobs that hold them no longer, and that the caller has locked."""
    expiry.cancel_holders(rows, holders)
    db.with_ids(rows, [holder.pk for holder in holders]).update(**released())
