"""Store the steps that stay open across runs: loops, sleeps and waits for a signal.

Each function locks the job's row, provided that the run still holds its lease, and only
then reads and writes the step. It returns None if another transaction has locked the row,
and raises JobRunAborted if the lease is lost. A call can safely be repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Exists, F, QuerySet

from django_leasequeue import db
from django_leasequeue.exceptions import StepRefused
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.lease_guard import row_with_valid_lease
from django_leasequeue.jobs.row_updates import RESET_CRASH_COUNTERS
from django_leasequeue.states import StepKind
from django_leasequeue.steps.lookups import filter_current_step, get_step_queryset
from django_leasequeue.steps.records import (
    STEP_RETRY_SECONDS,
    check_lease,
    delete_outdated_steps,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class StepState(NamedTuple):
    """The columns of a loop's, sleep's or signal's Step, as of the database's time `now`."""

    now: datetime
    recorded_at: datetime
    result: Any = None
    wake_at: datetime | None = None
    signalled_at: datetime | None = None
    ended_at: datetime | None = None


# Returns the columns to change in a step, given its state.
_GetChanges = Callable[[StepState], dict[str, Any]]


def advance_wait(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    stored_name: str,
    until: timedelta | datetime,
) -> StepState | None:
    """Begin a sleep or a wait for a signal, and end it if its time or its signal has come.

    `until` is used only by the first call, so that later runs don't prolong the wait.
    """

    def get_changes(step: StepState) -> dict[str, Any]:
        if step.signalled_at is not None:
            return {
                "recorded_at": step.recorded_at if step.wake_at else step.now,
                "ended_at": step.now,
            }
        changes = {}
        wake_at = step.wake_at
        if wake_at is None:
            wake_at = until if isinstance(until, datetime) else step.now + until
            changes["wake_at"] = wake_at
        if wake_at <= step.now:
            changes["ended_at"] = step.now
        return changes

    return _update_open_step(rows, job, kind, stored_name, get_changes)


def advance_loop(
    rows: QuerySet[Job],
    job: ClaimedJob,
    stored_name: str,
    position: dict[str, Any] | None = None,
    has_ended: bool = False,
) -> StepState | None:
    """Store the position of a loop. Without a `position`, only read the loop's state."""

    def get_changes(step: StepState) -> dict[str, Any]:
        if position is None:
            return {}
        return {"result": position, "ended_at": step.now if has_ended else None}

    return _update_open_step(rows, job, StepKind.LOOP, stored_name, get_changes)


def _update_open_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    stored_name: str,
    get_changes: _GetChanges,
) -> StepState | None:
    def lock_and_update() -> StepState | None:
        with db.write_transaction(rows):
            leased = row_with_valid_lease(rows, job).values_list("pk", DATABASE_NOW)
            if not (locked := db.lock_available_rows(leased)):
                return None
            pk, step = _read_step(rows, job, kind, stored_name, now=locked[0][1])
            if step.ended_at is None and (changes := get_changes(step)):
                step = step._replace(**changes)
                changes |= {"kind": kind.value, "name": stored_name}
                _write_step(rows, job, pk, step, changes)
            return step

    step = db.retry_transient(rows.db, STEP_RETRY_SECONDS, lock_and_update)
    if step is None:
        check_lease(rows, job)
    return step


def _read_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    stored_name: str,
    now: datetime,
) -> tuple[int | None, StepState]:
    """Return the step's primary key and state, or None and a blank state if it is new."""
    steps = filter_current_step(rows, job.id, job.round, kind, stored_name)
    # An ordinary step of this round must be found before a signal from an earlier one.
    for pk, stored_kind, *columns in steps.order_by("-round").values_list(
        "pk", "kind", *StepState._fields[1:]
    ):
        if stored_kind != kind:
            reason = "an ordinary step has the same name. Rename one of them"
            raise StepRefused(job.id, stored_name, reason)
        return pk, StepState(now, *columns)
    return None, StepState(now, recorded_at=now)


def _write_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    pk: int | None,
    step: StepState,
    changes: dict[str, Any],
) -> None:
    claimed_row = db.filter_by_ids(rows, [job.id], processing_token=job.token)
    # The job has made progress. This write also lets a sender with an older snapshot, or
    # on another node of a cluster, notice the conflict: see send_signal.py.
    claimed_row.update(**RESET_CRASH_COUNTERS)
    columns = {
        **changes,
        "round": job.round,
        "attempt": job.attempts + 1,
        "worker": job.worker,
        "recorded_at": step.recorded_at,
        "seconds": (
            (step.ended_at or step.recorded_at) - step.recorded_at
        ).total_seconds(),
    }
    steps = get_step_queryset(rows)
    if pk is None:
        delete_outdated_steps(rows, job)
        db.insert_from_select(steps, claimed_row, {"job": F("pk"), **columns})
    else:
        is_claimed = Exists(db.force_index(claimed_row))
        db.filter_by_ids(steps.filter(is_claimed), [pk]).update(**columns)
