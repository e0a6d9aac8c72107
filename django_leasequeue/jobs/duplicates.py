"""The job that already has a dispatch's dedup id: find it, decide what is done to it, write that.

Changes that must be seen as a whole are written under the row's lock. The count of a skipped
dispatch never waits for a lock, since such a dispatch has nothing else to do.
"""

from collections import Counter, defaultdict
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from django.db.models import F, Q, QuerySet, Value
from django.db.models.functions import Greatest

from django_leasequeue import db
from django_leasequeue.dedup import DispatchOutcome, expired, released
from django_leasequeue.exceptions import DedupConflict, UnknownTask
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.jobs import changes, expiry
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import PreparedJob

# Seconds for which a skipped dispatch tries to count itself on a locked row: many times what a
# rival dispatch, a claim or a settle takes, and too short to slow a request down.
COUNTING = 0.25
# Seconds for which a change that waited for the caller's commit is repeated through passing
# trouble.
RERUN_FOR = 10.0
# A job that was claimed longer than this before its expiry has started or is pending again by then:
# workers give back within two seconds what they can't start.
_CLAIMED_AHEAD = timedelta(seconds=10)


# Which job has the id


def find_holder(
    rows: QuerySet[Any], wanted: PreparedJob, *, locking: bool = False
) -> Any:
    """Return the job that has the wanted id, whether it still holds it or not; else None.

    `locking`: by a locking read, which on InnoDB sees rows that the transaction's snapshot
    hides.
    """
    queue, dedup_id = wanted.values["queue"], wanted.rules.id
    return db.find_holder(rows, queue, dedup_id, locking=locking)


def check_task(holder: Any, wanted: PreparedJob) -> None:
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


def action_for(wanted: PreparedJob, holder: Any) -> DuplicateAction:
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
            columns |= changes.reset_columns()
        if asked.postpone:
            columns["run_at"] = wanted.run_at or db.DatabaseNow(wanted.delay)
            if holder.concurrency_key is not None or holder.limits is not None:
                # It need not wait for a limit before it is due.
                columns["blocked"] = changes.without_limit_wait(wanted.values["limits"])
    if holder.status == Status.RUNNING and asked.rerun:
        outcome = DispatchOutcome.RERUN
        columns["rerun"] = True
        if asked.replace:
            columns |= {
                "next_args": wanted.values["args"],
                "next_kwargs": wanted.values["kwargs"],
            }
    elif holder.expires_at is not None and _may_expire_while_claimed(holder):
        # It stands in for this dispatch, whose work would be lost with it.
        columns["expires_at"] = _later_expiry(wanted)
    return DuplicateAction(outcome, columns)


def _may_expire_while_claimed(holder: Any) -> bool:
    """Whether a worker may give the job back unstarted after its expiry.

    Its row does not tell whether it has started, so it keeps its dedup id.
    """
    return (
        holder.status == Status.RUNNING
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


def _key_columns(wanted: PreparedJob, holder: Any) -> dict[str, Any]:
    """Return the columns of the limits that the new arguments make, if they differ."""
    names = ("concurrency_key", "concurrency_limit", "limits")
    columns = {name: wanted.values[name] for name in names}
    if all(getattr(holder, name) == value for name, value in columns.items()):
        return {}
    # It need not wait for the old limits any more.
    return {**columns, "blocked": changes.without_limit_wait(columns["limits"])}


def can_wait_for_commit(answer: DuplicateAction, holder: Any) -> bool:
    """Whether the holder may stay unlocked while the caller's transaction lasts.

    A slow caller must not hold up the worker that runs the job, nor other dispatches that find
    a finished job holding the id.
    """
    if holder.status == Status.RUNNING:
        # The worker has to see these before it lets the job go.
        return not answer.columns.keys() & {"rerun", "expires_at"}
    return holder.status in FINAL and not answer.columns


def write(
    rows: QuerySet[Any], holder: Any, answer: DuplicateAction, seconds: float
) -> bool:
    """Outside a transaction: change the holder and count the dispatch.

    Returns False if it holds the id no longer, so that the dispatch has to decide again.
    """
    if not answer.columns:
        count(rows, holder)
        return True
    still = db.with_ids(rows, [holder.pk]).filter(
        db.without_index(still_holding(holder), using=rows.db)
    )
    changed = db.waiting_at_most(still, seconds).update(**answer.columns, **_counted())
    if changed:
        _show(holder, answer)
    return bool(changed)


def write_locked(rows: QuerySet[Any], holder: Any, answer: DuplicateAction) -> None:
    """Change a holder that the transaction has locked, and count the dispatch."""
    db.with_ids(rows, [holder.pk]).update(**answer.columns, **_counted())
    _show(holder, answer)


def write_on_commit(rows: QuerySet[Any], holder: Any, answer: DuplicateAction) -> None:
    """Change the holder, and count the dispatch, once the caller's transaction has committed."""

    def extend() -> None:
        still = db.with_ids(rows, [holder.pk]).filter(
            db.without_index(same_id(holder), using=rows.db)
        )
        bounded = db.waiting_at_most(still, RERUN_FOR)
        columns = answer.columns | _counted()
        db.retry_transient(rows.db, RERUN_FOR, bounded.update, **columns)

    later = extend if answer.columns else partial(count, rows, holder)
    db.on_commit(later, using=rows.db)


def count(rows: QuerySet[Any], holder: Any) -> None:
    """Count a skipped dispatch, unless the row stays locked."""
    if db.count_skipped(rows, holder.pk, COUNTING):
        # They are read from the database when they are first used.
        for name in ("suppressed", "last_suppressed_at"):
            holder.__dict__.pop(name, None)


def count_many(rows: QuerySet[Any], skipped: Counter[int], *, locked: set[int]) -> None:
    """Count skipped dispatches by job: of locked jobs now, of the others after the commit."""
    now: dict[int, list[int]] = defaultdict(list)
    later: dict[int, list[int]] = defaultdict(list)
    for pk, times in skipped.items():
        (now if pk in locked else later)[times].append(pk)
    for times, ids in now.items():
        db.with_ids(rows, ids).update(**_counted(times))

    def count_free() -> None:
        for times, ids in later.items():
            db.update_free(rows, ids, _counted(times), COUNTING)

    db.on_commit(count_free, using=rows.db)


def _counted(times: int = 1) -> dict[str, Any]:
    return {
        "suppressed": F("suppressed") + times,
        "last_suppressed_at": db.DatabaseNow(),
    }


def _show(holder: Any, answer: DuplicateAction) -> None:
    """Let the instance show what was written."""
    for name, value in (answer.columns | _counted()).items():
        if hasattr(value, "resolve_expression"):
            # It is read from the database when it is first used.
            holder.__dict__.pop(name, None)
        else:
            setattr(holder, name, value)


# Whether it still has the id


def same_id(holder: Any) -> Q:
    """Return the condition that a row still has the id that it had when it was read."""
    return Q(queue=holder.queue, dedup_id=holder.dedup_id)


def still_holding(holder: Any) -> Q:
    """Return the condition that the holder is as it was read, and still holds its id."""
    same = same_id(holder) & Q(status=holder.status, claims=holder.claims)
    if holder.expires_at is not None:
        same &= ~expired()
    if holder.dedup_hold == "removed":
        return same
    if holder.dedup_hold == "finished" and holder.status not in FINAL:
        return same
    return same & Q(dedup_until__gt=db.DatabaseNow())


def release_ids(rows: QuerySet[Any], holders: list[Any]) -> None:
    """Take the dedup ids from jobs that hold them no longer, and that the caller has locked."""
    expiry.cancel_holders(rows, holders)
    db.with_ids(rows, [holder.pk for holder in holders]).update(**released())
