"""Build the column values that end a run, release or cancel a job, or start a new round.

Where the order of columns matters, it is said there: MySQL assigns from left to right, so a
later expression sees what an earlier one has written.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never
from uuid import UUID

from django.db.models import (
    Case,
    Expression,
    F,
    FloatField,
    QuerySet,
    SmallIntegerField,
    TextField,
    Value,
    When,
)
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.conf import conf
from django_leasequeue.db.expressions import ValueByKey, text_by_key
from django_leasequeue.fields import NOW, UTCDateTimeField
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.error_list import describe_death, errors_with
from django_leasequeue.jobs.events import (
    BY_HAND,
    CANCELLED,
    LEASE_LOST,
    RELEASED,
    RESULT_NOT_STORED,
    SUPERSEDED,
    append_event,
    event,
    event_by_user,
)
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Outcome,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.states import GROUP_WAITS, NO_DEPENDENCY_WAIT, Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_UNKNOWN_TASK = "django_leasequeue.exceptions.UnknownTask"
# The columns of a job that is not solo any more, since it has recorded something or starts anew.
NOT_SOLO: JobColumns = {"recoveries": 0, "lost_alone": 0, "suspect": 0}
# The columns that withdraw a request for another run.
NO_RERUN: JobColumns = {"rerun": False, "next_args": None, "next_kwargs": None}


# What the outcome of a run writes


class PendingRequests(NamedTuple):
    """What was asked of a job while it ran, and whether its row may be removed at its end."""

    rerun: bool
    cancel: bool
    superseded_by: int | None
    may_go: bool


def columns_of(job: ClaimedJob, outcome: Outcome, asked: PendingRequests) -> JobColumns:
    """Return the columns to write for this outcome, given what was asked meanwhile."""
    columns: JobColumns = _by_outcome(job, outcome)
    # A dispatch that asked for another run comes first: its work must not be lost. A cancel
    # that the task did not check for still ends the job as cancelled, unless it has succeeded.
    if asked.rerun:
        # Of the outcome only errors and events are kept. The columns of the new round come first,
        # since MySQL would otherwise read next arguments that are emptied already.
        of_outcome, columns = columns, new_round()
        if "errors" in of_outcome:
            columns["errors"] = of_outcome["errors"]
        if "events" in of_outcome:
            columns["events"] = of_outcome["events"]
        columns["status"] = Status.PENDING
    elif asked.cancel and not isinstance(outcome, Succeeded):
        columns = {**columns, **cancelled()}
        columns.pop("run_at", None)
    elif asked.superseded_by is not None and columns.get("status") is Status.PENDING:
        columns = _as_superseded(columns, asked.superseded_by, job.database_time())
        columns.pop("run_at", None)
    # In this order: MySQL reads the token before it is emptied.
    return {
        **columns,
        "last_token": F("processing_token"),
        "processing_until": None,
        "processing_token": None,
    }


def _by_outcome(job: ClaimedJob, outcome: Outcome) -> JobColumns:
    match outcome:
        case Succeeded(result, problem):
            columns: JobColumns = {"attempts": F("attempts") + 1, "result": result}
            if problem is not None:
                facts = {"round": job.round, "reason": problem}
                columns |= event(RESULT_NOT_STORED, job.database_time(), **facts)
            return {**columns, **_final(Status.SUCCEEDED)}
        case Failed(error, counted):
            return {**_failure(job, error, counted), **_final(Status.FAILED)}
        case RetryLater(delay, error, False) if (
            error.get("exception_class") == _UNKNOWN_TASK
        ):
            return {**_failure(job, error, False), **not_started(), **_pending(delay)}
        case RetryLater(delay, error, counted):
            return {**_failure(job, error, counted), **_pending(delay)}
        case Snoozed(delay):
            return _pending(delay)
        case Cancelled(reason=None):
            return cancelled()
        case Cancelled(reason):
            # Jobs that share an update have one worker and one reason.
            about = {"worker": job.worker, "reason": reason}
            return {**cancelled(), **event(CANCELLED, job.database_time(), **about)}
        case Released(lost=True):
            lost: JobColumns = {"recoveries": F("recoveries") + 1, "suspect": 1}
            return {**_released(job, LEASE_LOST), **lost, "status": Status.PENDING}
        case Released(why=str(why)):
            return {**_released(job, why), "status": Status.PENDING}
        case Released():
            return {**not_started(), "status": Status.PENDING}
        case _:
            assert_never(outcome)


def _failure(job: ClaimedJob, error: dict[str, Any], counted: bool) -> JobColumns:
    return {
        "attempts": F("attempts") + int(counted),
        "errors": errors_with(job.errors, error, conf.max_errors),
    }


def _released(job: ClaimedJob, why: str) -> JobColumns:
    # Jobs that share an update have one worker, but may differ in their claims: none is named.
    return event(RELEASED, job.database_time(), worker=job.worker, why=why)


def _final(status: Status) -> JobColumns:
    return {"finished_at": db.DatabaseNow(), "status": status}


def _pending(delay: timedelta) -> JobColumns:
    return {"run_at": db.DatabaseNow(delay), **NOT_SOLO, "status": Status.PENDING}


def results_of(group: list[tuple[ClaimedJob, Outcome]]) -> Expression | None:
    """Return one expression for the results of all these successes."""
    return text_by_key(
        {job.id: done.result for job, done in group if isinstance(done, Succeeded)}
    )


def progress_of(group: list[tuple[ClaimedJob, Outcome]]) -> Expression | None:
    """Return one expression for the progress of all these runs, each of which has some to store."""
    return text_by_key({job.id: job.unstored_progress for job, _ in group})


def run_times_of(group: list[tuple[ClaimedJob, Outcome]]) -> JobColumns:
    """Return the columns for the start and the length of these runs; none if no job ran."""
    starts, lengths = {}, {}
    for job, _ in group:
        if times := job.microseconds():
            starts[job.id] = job.claimed_at + timedelta(microseconds=times[0])
            lengths[job.id] = times[1] / 1e6
    if not starts:
        return {}
    return {
        "run_started_at": ValueByKey(starts, UTCDateTimeField()),
        "run_seconds": ValueByKey(lengths, FloatField()),
    }


# What follows a run without an outcome, and what ends or restarts a job


class RunningJobRow(NamedTuple):
    """The columns of a running job that release_columns() and its callers read."""

    pk: int
    queue: str
    processing_token: UUID
    claims: int
    rerun: bool
    cancel_requested_at: datetime | None
    superseded_by: int | None
    errors: Any
    attempts: int
    suspect: int
    worker: str
    concurrency_key: str | None
    limits: Any
    last_attempted_at: datetime | None
    # The database's time at the read.
    now: datetime


def rows_to_release(rows: QuerySet[Job]) -> QuerySet[Job, RunningJobRow]:
    """Return the jobs as named tuples with the fields of RunningJobRow."""
    return rows.annotate(now=NOW).values_list(*RunningJobRow._fields, named=True)


def requests_of(row: RunningJobRow) -> tuple[bool, bool, int | None]:
    """Return what was asked of a running job; jobs with equal requests are released alike."""
    return row.rerun, row.cancel_requested_at is not None, row.superseded_by


def release_columns(
    row: RunningJobRow, death: str | None, solo: bool = False, why: str | None = None
) -> JobColumns:
    """Return the columns of a job that is given back, after a stop or the loss of its worker.

    `death`: how the worker was lost, which is kept in the errors, and counted unless the job
    ends or starts a new round; None for a stop. `solo`: whether that worker ran nothing else;
    only then is the loss held against the job, see docs/workers.md. `why`: for a stop, a
    word for the job's events, or None for no event. A dispatch that asked for another run
    comes before a cancel: its work must not be lost.
    """
    superseded_by = None
    if row.rerun:
        # A new round has counts of its own.
        changes: JobColumns = {**new_round(), "status": Status.PENDING}
    elif row.cancel_requested_at is not None:
        changes = cancelled()
    elif row.superseded_by is not None:
        changes = {}
        superseded_by = row.superseded_by
    else:
        changes = {"status": Status.PENDING}
        if death is not None:
            changes["recoveries"] = F("recoveries") + 1
            changes["lost_alone"] = F("lost_alone") + int(solo)
            changes["suspect"] = 1
    if death is not None:
        entry = describe_death(
            death,
            attempt=row.attempts + 1,
            worker=row.worker,
            at=row.now,
            started_at=row.last_attempted_at,
        )
        changes["errors"] = errors_with(row.errors, entry, conf.max_errors)
    elif why == BY_HAND:
        changes |= event_by_user(RELEASED, row.now, why=why)
    elif why is not None:
        since = row.last_attempted_at and row.last_attempted_at.isoformat()
        changes |= event(
            RELEASED, row.now, worker=row.worker, started_at=since, why=why
        )
    if superseded_by is not None:
        changes = _as_superseded(changes, superseded_by, row.now)
    return {**changes, "processing_until": None, "processing_token": None}


def _as_superseded(columns: JobColumns, by: int, at: datetime) -> JobColumns:
    """Return the columns that end a run, changed so that they cancel the superseded job."""
    event_column = append_event(columns.get("events"), SUPERSEDED, at, job=by)
    return {**columns, **cancelled(), **event_column}


def not_started() -> JobColumns:
    """Return the column for a job that was claimed, but whose task was not called.

    If that was its first claim, `started_at` is emptied, so that the job can still expire.
    """
    first = When(started_at=F("last_attempted_at"), then=None)
    return {
        "started_at": Case(
            first, default=F("started_at"), output_field=UTCDateTimeField()
        )
    }


def new_round() -> JobColumns:
    """Return the columns that start a new round, due now, with the next arguments if there are any.

    In this order, since MySQL assigns from left to right: next_args is read before it is emptied.
    """
    text = TextField()
    return {
        "args": Coalesce(F("next_args"), F("args"), output_field=text),
        "kwargs": Coalesce(F("next_kwargs"), F("kwargs"), output_field=text),
        "next_args": None,
        "next_kwargs": None,
        **reset_columns(),
        "rerun": False,
        "cancel_requested_at": None,
        "superseded_by": None,
        "expires_at": None,
        "run_at": db.DatabaseNow(),
    }


def reset_columns() -> JobColumns:
    """Return the columns by which a new round starts with nothing of the last but its errors.

    Recorded steps need no change: each belongs to its own round.
    """
    return {
        "round": F("round") + 1,
        "attempts": 0,
        **NOT_SOLO,
        "result": None,
        "progress": None,
    }


def cancelled() -> JobColumns:
    """Return the columns that end a job as cancelled."""
    return {
        **NO_RERUN,
        "blocked": unblocked(),
        "finished_at": db.DatabaseNow(),
        "status": Status.CANCELLED,
    }


def unblocked() -> Case:
    """Return the column `blocked` of a job that waits for nothing."""
    return Case(
        When(limits__isnull=True, then=Value(Blocked.NO)),
        default=Value(Blocked.NO_BUT_LIMITED),
        output_field=SmallIntegerField(),
    )


def without_limit_wait(limits: object) -> Case:
    """Return the column `blocked` without the wait for a limit, and with any other wait.

    `limits`: that column, as the same update leaves it.
    """
    free = Blocked.NO if limits is None else Blocked.NO_BUT_LIMITED
    for_group = Blocked.AWAITS_GROUP if limits is None else Blocked.LIMITED_AWAITS_GROUP
    return Case(
        When(blocked__in=NO_DEPENDENCY_WAIT, then=Value(free)),
        When(blocked__in=GROUP_WAITS, then=Value(for_group)),
        default=F("blocked"),
        output_field=SmallIntegerField(),
    )
