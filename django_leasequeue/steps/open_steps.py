"""Store the records that a later run may change: loops, sleeps, waits and caught errors.

Each function locks the job's row, provided that the run still holds its lease, and only
then reads and writes the step. It returns None if another transaction has locked the row,
and raises JobRunAborted if the lease is lost. A call can safely be repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db.models import Exists, F, QuerySet

from django_leasequeue import db
from django_leasequeue.exceptions import StepRefused
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.leases.lease_guard import row_with_valid_lease
from django_leasequeue.jobs.rows.row_updates import RESET_CRASH_COUNTERS
from django_leasequeue.private_api.querysets import raw_delete
from django_leasequeue.states import StepKind
from django_leasequeue.steps.lookups import (
    REPEATED_WAIT_PREFIX,
    UNRECEIVED_SIGNAL,
    filter_current_step,
    get_step_queryset,
    get_stored_name,
)
from django_leasequeue.steps.records import (
    STEP_RETRY_SECONDS,
    Record,
    check_lease,
    delete_outdated_steps,
)
from django_leasequeue.steps.reports import remove_kind_prefix

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Step

T = TypeVar("T")


class StepState(NamedTuple):
    """The columns of a loop's, sleep's or signal's Step, as of the database's time `now`."""

    now: datetime
    recorded_at: datetime
    result: Any = None
    wake_at: datetime | None = None
    signalled_at: datetime | None = None
    ended_at: datetime | None = None


def advance_wait(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    stored_name: str,
    until: timedelta | datetime,
    details: dict[str, Any] | None = None,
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

    def update(now: datetime) -> StepState:
        pk, step = _read_step(rows, job, kind, stored_name, now)
        signal = {}
        if step.ended_at is None and stored_name.startswith(REPEATED_WAIT_PREFIX):
            signal = _take_signal(rows, job, remove_kind_prefix(stored_name))
            step = step._replace(**signal)
        if step.ended_at is None and (changes := get_changes(step)):
            step = step._replace(**changes)
            changes |= {"kind": kind.value, "name": stored_name, "details": details}
            _write_step(rows, job, pk, step, changes | signal)
        return step

    return _with_locked_job(rows, job, update)


def _take_signal(rows: QuerySet[Job], job: ClaimedJob, name: str) -> dict[str, Any]:
    """Delete an unreceived signal and return its columns, or {} if there is none."""
    signals = get_step_queryset(rows).filter(
        UNRECEIVED_SIGNAL, job_id=job.id, name=get_stored_name(name, StepKind.SIGNAL)
    )
    for pk, result, signalled_at in signals.values_list("pk", "result", "signalled_at"):
        raw_delete(_filter_claimed_steps(rows, job, [pk]))
        return {"result": result, "signalled_at": signalled_at}
    return {}


def advance_loop(
    rows: QuerySet[Job],
    job: ClaimedJob,
    stored_name: str,
    position: dict[str, Any],
    details: dict[str, Any],
    has_ended: bool,
) -> StepState | None:
    """Store the position of a loop."""

    def update(now: datetime) -> StepState:
        pk, step = _read_step(rows, job, StepKind.LOOP, stored_name, now)
        step = step._replace(ended_at=(step.ended_at or now) if has_ended else None)
        changes = {"result": position, "details": details, "ended_at": step.ended_at}
        _write_step(
            rows,
            job,
            pk,
            step,
            {"kind": StepKind.LOOP.value, "name": stored_name, **changes},
        )
        return step

    return _with_locked_job(rows, job, update)


def replace_records(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    columns_by_name: dict[str, dict[str, Any] | None],
) -> bool | None:
    """Insert or update errors or pages of items. A record whose columns are None is deleted."""

    def replace(now: datetime) -> bool:
        existing = get_step_queryset(rows).filter(
            job_id=job.id, round=job.round, name__in=list(columns_by_name)
        )
        ids = dict(existing.values_list("name", "pk"))
        if deleted := [pk for name, pk in ids.items() if columns_by_name[name] is None]:
            raw_delete(_filter_claimed_steps(rows, job, deleted))
        for name, columns in columns_by_name.items():
            if columns is not None:
                values = {"kind": kind.value, "name": name, "ended_at": now, **columns}
                _write_step(rows, job, ids.get(name), StepState(now, now), values)
        return True

    return _with_locked_job(rows, job, replace)


def set_details(rows: QuerySet[Job], job: ClaimedJob, record: Record) -> bool | None:
    """Store the new `details` of an existing record."""

    def update(now: datetime) -> bool:
        _filter_claimed_steps(rows, job, [record.pk]).update(details=record.details)
        return True

    return _with_locked_job(rows, job, update)


def _with_locked_job(
    rows: QuerySet[Job], job: ClaimedJob, write: Callable[[datetime], T]
) -> T | None:
    """Lock the job's row, and call `write` with the database's time."""

    def lock_and_write() -> T | None:
        with db.write_transaction(rows):
            leased = row_with_valid_lease(rows, job).values_list("pk", DATABASE_NOW)
            locked = db.lock_available_rows(leased)
            return write(locked[0][1]) if locked else None

    result = db.retry_transient(rows.db, STEP_RETRY_SECONDS, lock_and_write)
    if result is None:
        check_lease(rows, job)
    return result


def _filter_claimed_job(rows: QuerySet[Job], job: ClaimedJob) -> QuerySet[Job]:
    return db.filter_by_ids(rows, [job.id], processing_token=job.token)


def _filter_claimed_steps(
    rows: QuerySet[Job], job: ClaimedJob, ids: list[int]
) -> QuerySet[Step]:
    is_claimed = Exists(db.force_index(_filter_claimed_job(rows, job)))
    return db.filter_by_ids(get_step_queryset(rows).filter(is_claimed), ids)


def _read_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    kind: StepKind,
    stored_name: str,
    now: datetime,
) -> tuple[int | None, StepState]:
    """Return the step's primary key and state, or None and a blank state if it is new."""
    steps = filter_current_step(rows, job.id, job.round, kind, stored_name)
    # An ordinary step or a timed-out wait must be found before a signal of a lower round.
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
    # The job has made progress, so its crashes no longer count. A wait for a signal always
    # writes to the job's row, so that a sender with an older snapshot, or on another node
    # of a cluster, notices the conflict: see send_signal.py.
    if job.recoveries or changes["kind"] == StepKind.SIGNAL:
        _filter_claimed_job(rows, job).update(**RESET_CRASH_COUNTERS)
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
        claimed_row = _filter_claimed_job(rows, job)
        db.insert_from_select(steps, claimed_row, {"job": F("pk"), **columns})
    else:
        _filter_claimed_steps(rows, job, [pk]).update(**columns)
