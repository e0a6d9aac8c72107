"""The columns that several changes of a job's row write: outcome, new round, cancel, event, error.

Where the order of columns matters, it is said there: MySQL assigns from left to right, so a
later expression sees what an earlier one has written.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never
from uuid import UUID

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import (
    Case,
    Expression,
    F,
    Field,
    FloatField,
    Func,
    QuerySet,
    SmallIntegerField,
    TextField,
    Value,
    When,
)
from django.db.models.functions import Coalesce, Concat, Right
from django.db.models.sql.compiler import SQLCompiler

from django_leasequeue import db, origins
from django_leasequeue.conf import conf
from django_leasequeue.fields import NOW, UTCDateTimeField
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.loggers import PackageLogger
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

WORKERS_LOST = "django_leasequeue.exceptions.WorkersLost"
_UNKNOWN_TASK = "django_leasequeue.exceptions.UnknownTask"
# Characters of the name of a step.
LONGEST_STEP = 255
# The columns of a job that is not solo any more, since it has recorded something or starts anew.
NOT_SOLO = {"recoveries": 0, "lost_alone": 0, "suspect": 0}
# The columns that withdraw a request for another run.
NO_RERUN = {"rerun": False, "next_args": None, "next_kwargs": None}
Entry = dict[str, Any]
logger = PackageLogger("django_leasequeue.jobs")


# What the outcome of a run writes


class PendingRequests(NamedTuple):
    """What was asked of a job while it ran, and whether its row may be removed at its end."""

    rerun: bool
    cancel: bool
    superseded_by: int | None
    may_go: bool


def columns_of(
    job: ClaimedJob, outcome: Outcome, asked: PendingRequests
) -> dict[str, Any]:
    """Return the columns to write for this outcome, given what was asked meanwhile."""
    columns = _by_outcome(job, outcome)
    # A dispatch that asked for another run comes first: its work must not be lost. A cancel
    # that the task did not check for still ends the job as cancelled, unless it has succeeded.
    if asked.rerun:
        # Of the outcome only errors and events are kept. The columns of the new round come first,
        # since MySQL would otherwise read next arguments that are emptied already.
        carried_over = {"errors", "events"} & columns.keys()
        columns = new_round() | {name: columns[name] for name in carried_over}
        columns["status"] = Status.PENDING
    elif asked.cancel and not isinstance(outcome, Succeeded):
        columns = {**columns, **cancelled()}
        columns.pop("run_at", None)
    elif asked.superseded_by is not None and columns["status"] is Status.PENDING:
        columns = _as_superseded(columns, asked.superseded_by, job.database_time())
        columns.pop("run_at", None)
    # In this order: MySQL reads the token before it is emptied.
    return {
        **columns,
        "last_token": F("processing_token"),
        "processing_until": None,
        "processing_token": None,
    }


def _by_outcome(job: ClaimedJob, outcome: Outcome) -> dict[str, Any]:
    match outcome:
        case Succeeded(result, problem):
            columns = {"attempts": F("attempts") + 1, "result": result}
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
            lost = {"recoveries": F("recoveries") + 1, "suspect": 1}
            return {**_released(job, LEASE_LOST), **lost, "status": Status.PENDING}
        case Released(why=str(why)):
            return {**_released(job, why), "status": Status.PENDING}
        case Released():
            return {**not_started(), "status": Status.PENDING}
        case _:
            assert_never(outcome)


def _failure(job: ClaimedJob, error: dict[str, Any], counted: bool) -> dict[str, Any]:
    return {
        "attempts": F("attempts") + int(counted),
        "errors": errors_with(job.errors, error, conf.max_errors),
    }


def _released(job: ClaimedJob, why: str) -> dict[str, Any]:
    # Jobs that share an update have one worker, but may differ in their claims: none is named.
    return event(RELEASED, job.database_time(), worker=job.worker, why=why)


def _final(status: Status) -> dict[str, Any]:
    return {"finished_at": db.DatabaseNow(), "status": status}


def _pending(delay: timedelta) -> dict[str, Any]:
    return {"run_at": db.DatabaseNow(delay), **NOT_SOLO, "status": Status.PENDING}


def results_of(group: list[tuple[ClaimedJob, Outcome]]) -> Expression | None:
    """Return one expression for the results of all these successes."""
    return _by_job(
        {job.id: done.result for job, done in group if isinstance(done, Succeeded)}
    )


def progress_of(group: list[tuple[ClaimedJob, Outcome]]) -> Expression | None:
    """Return one expression for the progress of all these runs, each of which has some to store."""
    return _by_job({job.id: job.unstored_progress for job, _ in group})


def run_times_of(group: list[tuple[ClaimedJob, Outcome]]) -> dict[str, Any]:
    """Return the columns for the start and the length of these runs; none if no job ran."""
    starts, lengths = {}, {}
    for job, _ in group:
        if times := job.microseconds():
            starts[job.id] = job.claimed_at + timedelta(microseconds=times[0])
            lengths[job.id] = times[1] / 1e6
    if not starts:
        return {}
    return {
        "run_started_at": _ValueByKey(starts, UTCDateTimeField()),
        "run_seconds": _ValueByKey(lengths, FloatField()),
    }


def _by_job(texts: dict[int, str | None]) -> Expression | None:
    """Return one expression for the texts of jobs by id; a text that is None becomes NULL."""
    if len(set(texts.values())) > 1:
        return _ValueByKey(texts, TextField())
    [text] = set(texts.values())
    return None if text is None else Value(text, output_field=TextField())


class _ValueByKey(Func):
    """The value that belongs to the row's primary key, else NULL.

    Django takes longer to compile a When() than a worker takes to run a short job.
    """

    def __init__(self, values: Mapping[int, object], field: Field[Any, Any]) -> None:
        super().__init__(F("pk"), output_field=field)
        self._values = {pk: value for pk, value in values.items() if value is not None}

    def as_sql(
        self, compiler: SQLCompiler, connection: BaseDatabaseWrapper, *_: Any, **__: Any
    ) -> tuple[str, Any]:
        key, _ = compiler.compile(self.source_expressions[0])
        cases = " ".join(f"WHEN {int(pk)} THEN %s" for pk in self._values)
        prepare = self.output_field.get_db_prep_value
        values = [prepare(value, connection) for value in self._values.values()]
        return f"CASE {key} {cases} END", values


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
) -> dict[str, Any]:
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
        changes: dict[str, Any] = {**new_round(), "status": Status.PENDING}
    elif row.cancel_requested_at is not None:
        changes = cancelled()
    elif row.superseded_by is not None:
        changes, superseded_by = {}, row.superseded_by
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


def _as_superseded(columns: dict[str, Any], by: int, at: datetime) -> dict[str, Any]:
    """Return the columns that end a run, changed so that they cancel the superseded job."""
    line = Value(_event_line(SUPERSEDED, at, {"job": by}), output_field=TextField())
    return {**columns, **cancelled(), **_with_line(line, columns.get("events"))}


def not_started() -> dict[str, Any]:
    """Return the column for a job that was claimed, but whose task was not called.

    If that was its first claim, `started_at` is emptied, so that the job can still expire.
    """
    first = When(started_at=F("last_attempted_at"), then=None)
    return {
        "started_at": Case(
            first, default=F("started_at"), output_field=UTCDateTimeField()
        )
    }


def new_round() -> dict[str, Any]:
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


def reset_columns() -> dict[str, Any]:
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


def cancelled() -> dict[str, Any]:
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


# The list of errors on a job's row


def errors_with(errors: object, entry: Entry, cap: int) -> list[Entry]:
    """Return `errors` with `entry` added as the newest, and of these the `cap` newest.

    An entry from repeatable() replaces one of its kind right before it and adds up their
    "times", so that these are counted however small the cap is.
    """
    # The newest error is stored even where the list was broken by hand.
    earlier = list(errors) if isinstance(errors, list) else []
    if earlier and "times" in entry and _alike(earlier[-1], entry):
        entry = {**entry, "times": earlier.pop()["times"] + entry["times"]}
    return [*earlier, entry][-cap:] if cap else []


def repeatable(entry: Entry, round: int) -> Entry:
    """Return the entry as one that is counted together with its kind in the same round.

    For errors that use up no attempt, and so need a limit of their own: see times_in_a_row().
    """
    return {**entry, "round": round, "times": 1}


def times_in_a_row(errors: object, entry: Entry) -> int:
    """Return how many of the newest errors in a row are of a repeatable entry's kind."""
    last = errors[-1] if isinstance(errors, list) and errors else {}
    return last["times"] if _alike(last, entry) else 0


def _alike(last: object, entry: Entry) -> bool:
    return (
        isinstance(last, dict)
        and isinstance(last.get("times"), int)
        and last.get("exception_class") == entry["exception_class"]
        and last.get("round") == entry["round"]
    )


def describe_death(
    how: str,
    *,
    attempt: int,
    worker: str,
    at: datetime,
    started_at: datetime | None = None,
) -> Entry:
    """Return the error entry for a worker that died or vanished while it ran the job.

    `how`: what its supervisor saw, such as "killed by SIGKILL". `at`: when
    that was seen; `started_at`: when it had claimed the job; aware datetimes.
    """
    entry: Entry = {
        "exception_class": WORKERS_LOST,
        "message": f"The worker was lost: {how}.",
        "traceback": "",
        "attempt": attempt,
        "at": at.astimezone(UTC).isoformat(),
        "worker": worker,
        "death": how,
    }
    if started_at is not None:
        entry["started_at"] = started_at.astimezone(UTC).isoformat()
    return entry


# The events on a job's row: what happened to it by hand or by accident
#
# One JSON object a line, the newest last. An update adds its line without reading the column.
# Claims, settles and renewals add none, except where a job is given back.

# Characters that are kept, some thirty entries. The oldest are cut off, if need be in the middle
# of one.
LONGEST = 4000
# Characters, and bytes as JSON, of the reason in an event.
LONGEST_REASON = (500, 1500)
# Kinds of events. An event by a person has the origin besides.
CANCELLED = "cancelled"
CANCEL_REQUESTED = "cancel_requested"
SUPERSEDED = "superseded"
EXPIRED = "expired"
RETRIED = "retried"
MADE_DUE = "made_due"
# The jobs that it follows have ended, so it may start.
UNBLOCKED = "unblocked"
# The task succeeded in this `round`, but its return value was dropped for this `reason`.
RESULT_NOT_STORED = "result_not_stored"
# With what it was before, by column, as `was`.
CHANGED = "changed"
# Given back unfinished by its worker; the values after it say why.
RELEASED = "released"
WORKER_STOPS = "worker_stops"
NEIGHBOUR_TIMEOUT = "neighbour_timeout"
WORKER_STALLED = "worker_stalled"
LEASE_LOST = "lease_lost"
BY_HAND = "by_hand"


def event(kind: str, at: datetime, **facts: Any) -> dict[str, Any]:
    """Return the column by which an update adds an event to its rows.

    `at`: an aware datetime. `facts`: JSON values, short; those that are None are left out.
    """
    return _with_line(Value(_event_line(kind, at, facts), output_field=TextField()))


def _event_line(kind: str, at: datetime, facts: dict[str, Any]) -> str:
    known = {name: value for name, value in facts.items() if value is not None}
    return _line({"kind": kind, "at": at.astimezone(UTC).isoformat(), **known})


def _with_line(
    line: Expression | None, before: Expression | None = None
) -> dict[str, Any]:
    if before is None:
        before = Coalesce(F("events"), Value(""), output_field=TextField())
    return {"events": Right(Concat(before, line, output_field=TextField()), LONGEST)}


def _line(entry: dict[str, Any]) -> str:
    return json.dumps(entry, separators=(",", ":")) + "\n"


def log_changes(using: str, **ids_by_change: Collection[int]) -> None:
    """Log a line for each job that was changed outside of a run, once that is committed."""
    if not logger.isEnabledFor(logging.INFO):
        return
    by = origins.current_origin()

    def write() -> None:
        for change, ids in ids_by_change.items():
            for pk in sorted(ids):
                facts = {"job_id": pk, "change": change, "changed_by": by}
                logger.info("Job %s: %s", pk, change.replace("_", " "), extra=facts)

    if not db.on_commit(write, using=using):
        write()


def event_by_user(kind: str, at: datetime, **facts: Any) -> dict[str, Any]:
    """Return event() with the origin of the present action, if it is known."""
    return event(kind, at, by=origins.current_origin(), **facts)


def events_by_user(
    kind: str, at: datetime, facts: dict[int, dict[str, Any]]
) -> dict[str, Any]:
    """Return event_by_user() for rows whose facts differ, by id; no other row may get it."""
    by = origins.current_origin()
    lines: dict[int, str | None] = {
        pk: _event_line(kind, at, {"by": by, **own}) for pk, own in facts.items()
    }
    return _with_line(_by_job(lines))


def read(text: str | None) -> list[dict[str, Any]]:
    """Return the entries of a row's events, oldest first, without lines that can't be read."""
    found = []
    for line in text.splitlines() if isinstance(text, str) else ():
        try:
            entry = json.loads(line)
        except (ValueError, RecursionError):  # cut, or written by hand
            continue
        if isinstance(entry, dict) and isinstance(entry.get("kind"), str):
            found.append(entry)
    return found


def reason_of_task(events: str | None) -> str | None:
    """Return why a cancelled job's own task has cancelled it, "" for no reason; None if it did not.

    `events`: the column of the job's row.
    """
    entries = read(events)
    last = entries[-1] if entries else {}
    reason = last.get("reason") if last.get("kind") == CANCELLED else None
    return reason if isinstance(reason, str) else None


def why_result_not_stored(events: str | None, round: int) -> str:
    """Return why the result of this round was dropped; "" if the column `events` doesn't say."""
    for entry in read(events):
        if entry["kind"] == RESULT_NOT_STORED and entry.get("round") == round:
            return str(entry.get("reason", ""))
    return ""


def had_stalled_worker(events: str | None) -> bool:
    """Whether a job was ever released because its worker stalled. `events`: its row's column."""
    return any(entry.get("why") == WORKER_STALLED for entry in read(events))


def ended_by_expiry(events: str | None) -> bool:
    """Whether a cancelled job was cancelled because it expired. `events`: the column of its row."""
    return any(entry["kind"] == EXPIRED for entry in read(events)[-1:])


def failure_before(events: str | None) -> dict[str, Any] | None:
    """Return whose failure has cancelled a follower; None if something else has ended it.

    "job" and "status" are of the job that did not succeed. "predecessor" is the one that this job
    followed: the same, or a job further down the chain. If a job of a followed group was removed,
    "group" names the group, and "job" is None.
    """
    last = (read(events) or [{}])[-1]
    if last.get("kind") != CANCELLED or not last.keys() & {"predecessor", "group"}:
        return None
    failure = {name: last.get(name) for name in ("job", "status", "predecessor")}
    return {**failure, "group": last["group"]} if "group" in last else failure


def reason_of_cancel(events: str | None) -> str | None:
    """Return why a job was cancelled, for an exception's message; None if no reason is kept."""
    failure = failure_before(events)
    if failure is None:
        return EXPIRED if ended_by_expiry(events) else reason_of_task(events)
    if "group" in failure:
        return (
            f"it follows the group {failure['group']!r}, from which a job was removed"
        )
    verb = "has" if failure["status"] == Status.FAILED else "was"
    return f"it follows job {failure['job']}, which {verb} {failure['status']}"


def without_data(events: str | None, hidden: str) -> str | None:
    """Return the column `events` with `hidden` in place of a task's reasons and former arguments.

    Without lines that can't be read: one that was cut may be the end of a reason.
    """
    entries = read(events)
    for entry in entries:
        if entry.get("reason"):
            entry["reason"] = hidden
        if isinstance(was := entry.get("was"), dict):
            was.update(dict.fromkeys(was.keys() & {"args", "kwargs"}, hidden))
    return "".join(map(_line, entries)) or None
