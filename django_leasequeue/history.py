"""Build a job's timeline: a chronological list of events, read from its Job and Step rows.

Not every detail is stored. Where information is missing, the timeline includes an event
that points this out.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from django.db.models import QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue.conf import conf
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.steps.reports import (
    MAX_STEP_RESULT_CHARS,
    format_loop_counts,
    get_loop_counts,
    get_steps_with_result_prefix,
    remove_kind_prefix,
)
from django_leasequeue.jobs.why.causes import (
    describe_predecessor_failure,
    get_last_error,
    summarize_error,
    truncate_to_first_line,
)
from django_leasequeue.jobs.why.sentences import Sentence
from django_leasequeue.states import Status, StepKind
from django_leasequeue.tasks import origins
from django_leasequeue.tasks.values.redaction import Redaction
from django_leasequeue.utils.storable_text import make_storable_text
from django_leasequeue.utils.time_formats import (
    format_duration,
    format_local_time,
    format_seconds,
    parse_aware_datetime,
    serialize_datetimes,
)

if TYPE_CHECKING:
    from django_leasequeue.jobs.steps.reports import StepWithResultPrefix
    from django_leasequeue.models import Job

    class JobWithReadTime(Job):
        """For type checkers: a Job annotated with the database's time when it was read."""

        read_at: datetime


# The timeline shows at most this many of the newest steps.
MAX_TIMELINE_STEPS = 100
# Even without a delay, `run_at` can be slightly later than `created_at`. A difference
# below this threshold isn't shown as a delay.
_MIN_DISPLAYED_DELAY = timedelta(milliseconds=100)
# The cause of death that the supervisor records when the kernel kills a worker process.
_SIGKILL_DESCRIPTION = "killed by SIGKILL"


class Kind(StrEnum):
    """The kinds of events in a job's timeline, such as `Kind.CLAIMED`."""

    DISPATCHED = "dispatched"
    SUPPRESSED = "suppressed"
    DUE = "due"
    CLAIMED = "claimed"
    MORE_CLAIMS = "more_claims"
    STEP = "step"
    MORE_STEPS = "more_steps"
    STEP_FAILED = "step_failed"
    LOOP_BEGAN = "loop_began"
    LOOP_ENDED = "loop_ended"
    SLEEP_BEGAN = "sleep_began"
    SLEEP_ENDED = "sleep_ended"
    WAIT_BEGAN = "wait_began"
    SIGNALLED = "signalled"
    SIGNAL_RECEIVED = "signal_received"
    WAIT_TIMED_OUT = "wait_timed_out"
    PROGRESS = "progress"
    ATTEMPT_FAILED = "attempt_failed"
    WORKER_LOST = "worker_lost"
    RELEASED = "released"
    MADE_DUE = "made_due"
    UNBLOCKED = "unblocked"
    CHANGED = "changed"
    RETRIED = "retried"
    RERUN_ASKED = "rerun_asked"
    CANCEL_REQUESTED = "cancel_requested"
    SUPERSEDED = "superseded"
    EXPIRES = "expires"
    EXPIRED = "expired"
    RESULT_NOT_STORED = "result_not_stored"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LEASE_ENDS = "lease_ends"


# These tuples order the events that have the same timestamp. Event kinds in neither
# tuple are sorted in between.
_KINDS_SORTED_FIRST = (
    Kind.DISPATCHED,
    Kind.SUPPRESSED,
    Kind.DUE,
    Kind.UNBLOCKED,
    Kind.CLAIMED,
)
_KINDS_SORTED_LAST = (Kind.SUCCEEDED, Kind.FAILED, Kind.CANCELLED, Kind.LEASE_ENDS)


@dataclass(frozen=True, slots=True)
class Event:
    """An event in a job's timeline.

    `at` is an aware datetime, or None if the time wasn't recorded. `words` is a
    one-sentence description, and `detail` is longer text such as a traceback. `data`
    holds the event's values by name, with times as aware datetimes.
    """

    at: datetime | None
    kind: Kind
    words: str
    detail: str = ""
    data: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return str(self.words)

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, with times in ISO 8601."""
        return {
            "at": None if self.at is None else self.at.isoformat(),
            "kind": self.kind.value,
            "words": str(self),
            "detail": self.detail,
            "data": serialize_datetimes(self.data),
        }


def load_timeline(rows: QuerySet[Job], pk: int) -> list[Event]:
    """Load a job and return its timeline, or [] if it doesn't exist. Runs two queries."""
    job = rows.filter(pk=pk).annotate(read_at=DATABASE_NOW).order_by().first()
    return (
        []
        if job is None
        else build_timeline(cast("JobWithReadTime", job), load_recent_steps(job))
    )


def load_recent_steps(job: Job) -> list[StepWithResultPrefix]:
    """Return the job's most recent steps of all kinds, newest first.

    Steps from before a manual retry are included. One step more than MAX_TIMELINE_STEPS
    is read, so that the caller can tell whether there are more.

    Results can be large, so only the start of each result's JSON is loaded, as
    `result_prefix`.
    """
    if not job.claims and not events.may_have_been_signalled(job.events):
        return []
    steps = get_steps_with_result_prefix(job).order_by("-id")
    return list(steps[: MAX_TIMELINE_STEPS + 1])


def format_step_result(
    step: StepWithResultPrefix, redaction: Redaction | None = None
) -> str:
    """Return the start of a step's result as text, with the task's hidden values redacted."""
    head = json.dumps(None) if step.result_prefix is None else step.result_prefix
    if redaction is not None:
        head = redaction.redact_result_json(head, len(head) <= MAX_STEP_RESULT_CHARS)
    return make_storable_text(head, MAX_STEP_RESULT_CHARS)


def build_timeline(
    job: JobWithReadTime,
    step_rows: list[StepWithResultPrefix],
    format_result: Callable[[StepWithResultPrefix], str] = format_step_result,
) -> list[Event]:
    """Return a job's past and future events in chronological order, without running queries.

    `job` must have all fields loaded and be annotated with the database's time as
    `read_at`. `step_rows` is the result of load_recent_steps(). `format_result` returns
    the text to show for a step's result.
    """
    now = job.read_at
    sortable_events: list[tuple[datetime, int, Event]] = []
    for event_group in (
        _iter_dispatch_events(job, now),
        _iter_stored_events(job),
        _iter_claim_events(job, step_rows, now),
        _iter_failure_events(job),
        _iter_step_events(job, step_rows, format_result),
        _iter_progress_events(job),
        _iter_final_status_events(job, step_rows),
    ):
        previous_time = job.created_at
        for event in event_group:
            previous_time = event.at or _estimate_event_time(
                job, event.kind, previous_time, now
            )
            sortable_events.append((previous_time, _get_sort_rank(event.kind), event))
    # The sort is stable, so events with equal keys keep their order.
    return [event for *_, event in sorted(sortable_events, key=lambda item: item[:2])]


def _estimate_event_time(
    job: Job, kind: Kind, previous_time: datetime, now: datetime
) -> datetime:
    """Return the time to sort by for an event that has no timestamp.

    Fall back to `previous_time`, the time of the preceding event.
    """
    if kind == Kind.MORE_CLAIMS:
        return job.last_attempted_at or previous_time
    if kind == Kind.PROGRESS:
        return job.finished_at or now
    return previous_time


def _get_sort_rank(kind: Kind) -> int:
    """Return the sort position of an event kind among events with the same timestamp."""
    if kind == Kind.MORE_CLAIMS:
        return _KINDS_SORTED_FIRST.index(Kind.CLAIMED) - 1
    if kind in _KINDS_SORTED_FIRST:
        return _KINDS_SORTED_FIRST.index(kind)
    return len(_KINDS_SORTED_FIRST) + (
        1 + _KINDS_SORTED_LAST.index(kind) if kind in _KINDS_SORTED_LAST else 0
    )


# --- Dispatch, due time and expiry


def _iter_dispatch_events(job: Job, now: datetime) -> Iterator[Event]:
    """Yield events for the job's dispatch, duplicate dispatches, due time and expiry."""
    yield _build_dispatched_event(job)
    if job.suppressed:
        message_template = ngettext(
            "%(count)d later dispatch had the same dedup id and created no new job.",
            "%(count)d later dispatches had the same dedup id and created no new job; this was "
            "the last.",
            job.suppressed,
        )
        data = {"count": job.suppressed}
        yield Event(
            job.last_suppressed_at, Kind.SUPPRESSED, message_template % data, data=data
        )
    if job.rerun:
        yield _build_rerun_event(job, now)
    yield from _iter_due_time_events(job, now)
    if job.status == Status.PENDING and job.expires_at and job.started_at is None:
        if job.expires_at <= now:
            yield _build_expired_event(max(job.expires_at, job.created_at))
        else:
            message_template = _("Expires, unless it has started.")
            yield Event(job.expires_at, Kind.EXPIRES, message_template)


def _build_rerun_event(job: Job, now: datetime) -> Event:
    words = _("Another run was requested. It begins when this one ends.")
    if job.next_run_at is not None and job.next_run_at > now:
        words = _(
            "Another run was requested. It begins after this one, but not before %(time)s."
        ) % {"time": format_local_time(job.next_run_at)}
    return Event(job.last_suppressed_at, Kind.RERUN_ASKED, words)


def _build_expired_event(at: datetime | None) -> Event:
    return Event(at, Kind.EXPIRED, _("Expired before it started."))


def _build_dispatched_event(job: Job) -> Event:
    by, schedule, tick = job.dispatched_by, job.schedule, job.tick
    data = {
        "by": by,
        "job": origins.parse_dispatching_job_id(by),
        "schedule": schedule,
        "tick": tick,
    }
    params: dict[str, Any] = {
        "by": by,
        "schedule": schedule,
        "tick": tick and format_local_time(tick),
    }
    if schedule is None:
        message_template = _("Dispatched by %(by)s.") if by else _("Dispatched.")
    elif tick is not None:
        message_template = _(
            "Dispatched by the schedule “%(schedule)s”, for its tick at %(tick)s."
        )
    else:
        message_template = _(
            "Dispatched from the schedule “%(schedule)s” as an extra run."
        )
        if by:
            message_template = _(
                "Dispatched from the schedule “%(schedule)s” as an extra run, by %(by)s."
            )
    if job.share is not None:
        share = {"share": job.share, "weight": job.share_weight}
        data, params = data | share, params | share
        message_template += " " + _("Share: “%(share)s”, with weight %(weight)s.")
    return Event(
        job.created_at,
        Kind.DISPATCHED,
        message_template % params,
        data=_without_none_values(data),
    )


def _iter_due_time_events(job: Job, now: datetime) -> Iterator[Event]:
    if job.expires_at and job.started_at is None and job.expires_at <= job.due_at:
        return  # The job expires before it becomes due.
    if job.due_at > now and job.status == Status.PENDING:
        message_template = _("Next run is due.") if job.claims else _("Becomes due.")
        yield Event(job.due_at, Kind.DUE, message_template)
    elif (
        job.created_at + _MIN_DISPLAYED_DELAY < job.due_at <= (job.finished_at or now)
        and (job.due_at <= job.started_at if job.started_at else not job.claims)
        and not any(
            entry["kind"] == events.MADE_DUE
            for entry in events.parse_events(job.events)
        )
    ):
        # Only show "Became due" while `run_at` is still the job's original due time. If
        # `run_at` is later than the job's first start, a retry or snooze has
        # overwritten it.
        yield Event(job.due_at, Kind.DUE, _("Became due."))


# --- Entries of the `events` column: manual actions, cancellations and releases


def _iter_stored_events(job: Job) -> Iterator[Event]:
    """Yield the events stored in `job.events`, such as manual actions and releases.

    Entries of unknown kinds, written by a newer version of this package, are skipped.
    """
    has_cancel_request = False
    for entry in events.parse_events(job.events):
        kind, at = entry["kind"], parse_aware_datetime(entry.get("at"))
        data = {name: entry[name] for name in entry if name not in ("kind", "at")}
        has_cancel_request = has_cancel_request or kind == events.CANCEL_REQUESTED
        if kind == events.RELEASED:
            yield Event(at, Kind.RELEASED, _describe_job_release(data), data=data)
        elif kind == events.EXPIRED:
            yield _build_expired_event(at)
        elif kind == events.RESULT_NOT_STORED:
            message_template = _("Its result could not be stored.")
            yield Event(
                at, Kind(kind), message_template, str(data.get("reason", "")), data
            )
        elif kind == events.SIGNALLED:
            yield _build_signalled_event(at, data.get("name"), data.get("by"))
        elif kind == events.UNBLOCKED:
            yield Event(
                at, Kind.UNBLOCKED, _("The jobs that it follows have finished.")
            )
        elif kind == events.CANCELLED and data.keys() & {"predecessor", "group"}:
            yield Event(
                at, Kind.CANCELLED, describe_predecessor_failure(data), data=data
            )
        elif kind in _get_message_templates():
            plain, with_name = _get_message_templates()[kind]
            if data.get("kept_steps") and not data.get("resumed"):
                plain = _("Manually retried, keeping its steps.")
                with_name = _("Manually retried by %(by)s, keeping its steps.")
            elif data.get("kept_steps"):
                plain = _("Resumed, keeping its steps.")
                with_name = _("Resumed by %(by)s, keeping its steps.")
            elif kind == events.RETRIED and data.get("resumed"):
                plain = _("Resumed, for a new round of attempts.")
                with_name = _("Resumed by %(by)s, for a new round of attempts.")
            elif kind == events.CANCEL_REQUESTED and "terminate" in data:
                plain = _("Termination requested.")
                with_name = _("Termination requested by %(by)s.")
            params = {
                "by": data.get("by"),
                "was": _format_previous_values(job, data.get("was")),
            }
            message_template = (with_name if data.get("by") else plain) % params
            detail = ""
            if kind == events.SUPERSEDED and "job" in data:
                message_template = Sentence(_("Superseded by job %(job)s."), data)
            elif isinstance(reason := data.get("reason"), str):
                message_template, detail = _describe_self_cancellation(reason)
            yield Event(at, Kind(kind), message_template, detail, data)
    if job.cancel_requested_at is not None and not has_cancel_request:
        at = job.cancel_requested_at
        yield Event(at, Kind.CANCEL_REQUESTED, _("Cancel requested."))


def _get_message_templates() -> dict[str, tuple[str, str]]:
    """Return two message templates per event kind: without and with the actor's name."""
    return {
        events.CANCELLED: (_("Cancelled."), _("Cancelled by %(by)s.")),
        events.CANCEL_REQUESTED: (
            _("Cancel requested."),
            _("Cancel requested by %(by)s."),
        ),
        events.SUPERSEDED: (
            _("Superseded by a newer job of its concurrency key."),
            _(
                "Superseded by a newer job of its concurrency key, dispatched by %(by)s."
            ),
        ),
        events.RETRIED: (
            _("Manually retried, for a new round of attempts."),
            _("Manually retried by %(by)s, for a new round of attempts."),
        ),
        events.MADE_DUE: (
            _("Rescheduled to run immediately."),
            _("Rescheduled to run immediately by %(by)s."),
        ),
        events.CHANGED: (
            _("Changed. Previous values: %(was)s."),
            _("Changed by %(by)s. Previous values: %(was)s."),
        ),
    }


def _describe_self_cancellation(reason: str) -> tuple[str, str]:
    """Return (message, detail) for a job that its own task cancelled.

    The detail is the full reason if the message only contains part of it, otherwise "".
    """
    if not reason:
        return _("Cancelled by its own task."), ""
    params = {"reason": truncate_to_first_line(reason)}
    detail = "" if params["reason"] == reason else reason
    return _("Cancelled by its own task: %(reason)s") % params, detail


def _format_previous_values(job: Job, previous_values: object) -> str:
    """Format the values that a job had before a change, using the fields' verbose names."""
    values = previous_values if isinstance(previous_values, dict) else {}
    names = {field.name: field.verbose_name for field in job._meta.concrete_fields}
    return ", ".join(
        f"{names.get(name, name)} {_format_value(value)}"
        for name, value in values.items()
    )


def _format_value(value: object) -> str:
    at = parse_aware_datetime(value)
    if at is not None:
        return format_local_time(at)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _describe_job_release(data: dict[str, Any]) -> str:
    params = {"worker": data.get("worker"), "by": data.get("by")}
    match data.get("why"):
        case events.WORKER_SHUTDOWN:
            message_template = _("Released by %(worker)s, which was stopped.")
        case events.OTHER_JOB_TIMED_OUT:
            message_template = _(
                "Released: %(worker)s was killed because another of its jobs did not stop at its "
                "time limit."
            )
        case events.TERMINATED:
            message_template = _("Terminated while running on %(worker)s.")
        case events.OTHER_JOB_TERMINATED:
            message_template = _(
                "Released: %(worker)s was stopped to terminate another of its jobs."
            )
        case events.WORKER_STALLED:
            message_template = _("Released: %(worker)s had stalled and was replaced.")
        case events.LEASE_LOST:
            message_template = _(
                "Released by %(worker)s, which could not confirm its lease."
            )
        case events.PROCESS_REPLACED:
            message_template = _(
                "Released by %(worker)s, to continue in a new process."
            )
        case events.ISOLATION:
            message_template = _(
                "Released by %(worker)s, to free the process after a crash."
            )
        case events.TIMEOUT_NEAR:
            message_template = _(
                "Released by %(worker)s before its time limit, to continue in a new run."
            )
        case events.RELEASED_MANUALLY if data.get("by"):
            message_template = _("Released from its worker by %(by)s.")
        case events.RELEASED_MANUALLY:
            message_template = _("Released from its worker manually.")
        case _:
            message_template = _("Released.")
    return message_template % params


# --- Claims and the lease


class _RecordedClaim(NamedTuple):
    """The worker and attempt number of a claim. Each is None if it wasn't recorded."""

    worker: str | None
    attempt: int | None


def _iter_claim_events(
    job: Job, step_rows: list[StepWithResultPrefix], now: datetime
) -> Iterator[Event]:
    """Yield an event for each time a worker claimed the job, and one for its lease's expiry.

    Not all claims are recorded. The unrecorded ones are summarized in a single event.
    """
    claims_by_time = _get_recorded_claims(job)
    _add_claims_after_waits(job, step_rows, claims_by_time)
    for at, claim in claims_by_time.items():
        params = {"worker": claim.worker, "attempt": claim.attempt}
        message_template = (
            _("Claimed by %(worker)s.") if claim.worker else _("Claimed.")
        )
        if claim.worker and claim.attempt:
            message_template = _("Claimed by %(worker)s, for attempt %(attempt)s.")
        yield Event(
            at,
            Kind.CLAIMED,
            message_template % params,
            data=_without_none_values(params),
        )
    unrecorded_count = job.claims - len(claims_by_time)
    if unrecorded_count > 0:
        # Releasing a job that has never started clears `started_at`. So no claim before
        # `started_at` called the task. For later claims, nothing shows whether they did.
        is_unstarted = job.started_at in (None, job.last_attempted_at)
        if is_unstarted:
            message_template = ngettext(
                "Claimed %(count)d time and released without starting its task.",
                "Claimed %(count)d times and released without starting its task.",
                unrecorded_count,
            )
        else:
            message_template = ngettext(
                "Claimed %(count)d more time; no details were recorded. The task may "
                "have snoozed, or a busy worker may have released the job unstarted.",
                "Claimed %(count)d more times; no details were recorded. The task may "
                "have snoozed, or a busy worker may have released the job unstarted.",
                unrecorded_count,
            )
        data: dict[str, Any] = {"count": unrecorded_count, "unstarted": is_unstarted}
        workers = sorted(set(job.worker_ids.split("\n")) - {""})
        data["workers"] = workers
        yield Event(
            None, Kind.MORE_CLAIMS, message_template % data, ", ".join(workers), data
        )
    if job.status == Status.RUNNING and job.processing_until is not None:
        yield _build_lease_expiry_event(job, job.processing_until, now)


def _get_recorded_claims(job: Job) -> dict[datetime, _RecordedClaim]:
    """Return the known occasions on which a worker claimed the job, keyed by time.

    The job's row only records its first claim, its latest claim, and those mentioned in
    its `errors` or `events`.
    """
    claims_by_time: dict[datetime, _RecordedClaim] = {}
    if job.started_at is not None:
        names = job.worker_ids.split("\n")[:-1]
        first = names[0] if len(names) == job.claims else None
        claims_by_time[job.started_at] = _RecordedClaim(first, None)
    errors = job.errors if isinstance(job.errors, list) else []
    failed = [entry for entry in errors if isinstance(entry, dict)]
    for entry in [*failed, *events.parse_events(job.events)]:
        at = parse_aware_datetime(entry.get("started_at"))
        if at is not None:
            worker, attempt = entry.get("worker"), entry.get("attempt")
            claims_by_time[at] = _RecordedClaim(
                worker if isinstance(worker, str) else None,
                attempt if isinstance(attempt, int) else None,
            )
    last = job.last_attempted_at
    if last is not None:
        attempt = claims_by_time[last].attempt if last in claims_by_time else None
        if attempt is None and job.status in (Status.RUNNING, Status.SUCCEEDED):
            attempt = job.attempts + (job.status == Status.RUNNING)
        claims_by_time[last] = _RecordedClaim(job.worker or None, attempt)
    return claims_by_time


def _add_claims_after_waits(
    job: Job,
    step_rows: list[StepWithResultPrefix],
    claims_by_time: dict[datetime, _RecordedClaim],
) -> None:
    """Add the claims that continued the job after a sleep or a wait for a signal.

    Their times aren't stored, so each gets the time at which its run got past the wait.
    """
    waits = sorted(
        (step.ended_at, step.recorded_at, _RecordedClaim(step.worker, step.attempt))
        for step in step_rows
        if step.wake_at and step.ended_at and step.ended_at > step.recorded_at
    )
    for ended_at, began_at, claim in waits:
        is_known = any(began_at < at <= ended_at for at in claims_by_time)
        if not is_known and len(claims_by_time) < job.claims:
            claims_by_time[ended_at] = claim


def _without_none_values(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def _build_lease_expiry_event(job: Job, until: datetime, now: datetime) -> Event:
    since = job.last_attempted_at
    held_seconds = (until - since).total_seconds() if since else 0.0
    renewed = held_seconds > conf.lease(job.queue) + 1
    data = {"worker": job.worker, "until": until, "renewed": renewed}
    if until <= now:
        message_template = _("The lease of %(worker)s expired without a renewal.")
    elif renewed:
        message_template = _(
            "The lease of %(worker)s expires, unless it is renewed again."
        )
    else:
        message_template = _("The lease of %(worker)s expires, unless it is renewed.")
    return Event(until, Kind.LEASE_ENDS, message_template % data, data=data)


# --- Failed attempts and lost workers


def _iter_failure_events(job: Job) -> Iterator[Event]:
    """Yield an event for each failed attempt (with its traceback) and each lost worker."""
    entries = job.errors if isinstance(job.errors, list) else [job.errors]
    for entry in entries:
        if not isinstance(entry, dict):
            yield Event(None, Kind.ATTEMPT_FAILED, _("An error occurred."), str(entry))
        elif isinstance(how := entry.get("death"), str):
            yield _build_worker_lost_event(entry, how)
        else:
            yield _build_attempt_failed_event(entry)


def _build_worker_lost_event(entry: dict[str, Any], cause: str) -> Event:
    params = {"worker": entry.get("worker"), "how": cause}
    message_template = _("Its worker %(worker)s was lost: %(how)s.")
    if cause == _SIGKILL_DESCRIPTION:
        message_template = _(
            "Its worker %(worker)s was lost: %(how)s. The system may have run out of memory."
        )
    data = {**_get_error_data(entry), "how": cause}
    return Event(
        parse_aware_datetime(entry.get("at")),
        Kind.WORKER_LOST,
        message_template % params,
        data=data,
    )


def _build_attempt_failed_event(entry: dict[str, Any]) -> Event:
    error = summarize_error(get_last_error([entry]))
    params = {"attempt": entry.get("attempt"), "error": error}
    message_template = _("Attempt %(attempt)s failed: %(error)s")
    times = entry.get("times")
    # Only errors that use no attempt have a repeat count.
    if times == 1:
        message_template = _("A run failed without using an attempt: %(error)s")
    elif isinstance(times, int):
        params["times"] = times
        message_template = _(
            "%(times)s runs in a row failed without using an attempt: %(error)s"
        )
    detail, message = entry.get("traceback") or "", entry.get("message")
    if not detail and isinstance(message, str) and message not in error:
        # The summary doesn't contain the whole message, e.g. because it has several lines.
        detail = message
    data = _get_error_data(entry)
    data["exception_class"] = get_last_error([entry])["exception_class"]
    at = parse_aware_datetime(entry.get("at"))
    return Event(at, Kind.ATTEMPT_FAILED, message_template % params, str(detail), data)


def _get_error_data(entry: dict[str, Any]) -> dict[str, Any]:
    names = ("attempt", "worker", "times")
    return {name: entry[name] for name in names if entry.get(name) is not None}


# --- Steps, progress and final status


def _iter_step_events(
    job: Job,
    step_rows: list[StepWithResultPrefix],
    format_result: Callable[[StepWithResultPrefix], str],
) -> Iterator[Event]:
    """Yield events for the job's newest steps, and a marker if older ones are omitted."""
    if len(step_rows) > MAX_TIMELINE_STEPS:
        yield Event(None, Kind.MORE_STEPS, _("Earlier steps are not shown."))
    for step in reversed(step_rows[:MAX_TIMELINE_STEPS]):
        if step.kind == StepKind.ERROR:
            caught = {"name": remove_kind_prefix(step.name), "round": step.round}
            words = _("Step “%(name)s” failed, and the task caught the error.") % caught
            yield Event(
                step.recorded_at, Kind.STEP_FAILED, words, format_result(step), caught
            )
            continue
        if step.kind is not None:
            yield from _iter_long_step_events(job, step, format_result)
            continue
        names = ("name", "round", "attempt", "worker", "seconds")
        data = {name: getattr(step, name) for name in names}
        message_template = _("Step “%(name)s” completed in %(seconds)s seconds.")
        if step.round != job.round:
            message_template = _(
                "Step “%(name)s” of round %(round)s completed in %(seconds)s seconds."
            )
        params = {**data, "seconds": format_seconds(step.seconds)}
        yield Event(
            step.recorded_at,
            Kind.STEP,
            message_template % params,
            format_result(step),
            data,
        )


def _iter_long_step_events(
    job: Job,
    step: StepWithResultPrefix,
    format_result: Callable[[StepWithResultPrefix], str],
) -> Iterator[Event]:
    """Yield the beginning and the end of a loop, a sleep or a wait for a signal."""
    name, began_at, ended_at = (
        remove_kind_prefix(step.name),
        step.recorded_at,
        step.ended_at,
    )
    data: dict[str, Any] = {"name": name, "round": step.round}
    data |= (
        get_loop_counts(step) if step.kind == StepKind.LOOP else {"until": step.wake_at}
    )
    params = {
        **data,
        **format_loop_counts(step),
        "until": step.wake_at and format_local_time(step.wake_at),
        "span": format_run_duration(step.seconds),
    }

    def build(at: datetime, kind: Kind, template: str, detail: str = "") -> Event:
        return Event(at, kind, Sentence(template, params), detail, dict(data))

    if step.kind == StepKind.LOOP and ended_at:
        yield build(began_at, Kind.LOOP_BEGAN, _("Loop “%(name)s” began."))
        template = _("Loop “%(name)s” ended with %(done)s done. Duration: %(span)s.")
        yield build(ended_at, Kind.LOOP_ENDED, template)
    elif step.kind == StepKind.LOOP:
        template = _("Loop “%(name)s” began, and has reached %(done)s of %(total)s.")
        yield build(began_at, Kind.LOOP_BEGAN, template)
    elif step.kind == StepKind.SLEEP:
        template = _("Sleep “%(name)s” began, to last until %(until)s.")
        yield build(began_at, Kind.SLEEP_BEGAN, template)
        if ended_at:
            yield build(ended_at, Kind.SLEEP_ENDED, _("Sleep “%(name)s” ended."))
    elif step.kind == StepKind.SIGNAL:
        if step.wake_at:
            template = _("Began to wait for the signal “%(name)s”, until %(until)s.")
            yield build(began_at, Kind.WAIT_BEGAN, template)
        if step.signalled_at and not _has_signalled_event(job, name):
            yield _build_signalled_event(step.signalled_at, name)
        if ended_at and step.signalled_at:
            template = _("Signal “%(name)s” received.")
            yield build(ended_at, Kind.SIGNAL_RECEIVED, template, format_result(step))
        elif ended_at:
            template = _("The wait for the signal “%(name)s” timed out.")
            yield build(ended_at, Kind.WAIT_TIMED_OUT, template)


def _has_signalled_event(job: Job, name: str) -> bool:
    """Return whether the `events` column, which drops old entries, still has the signal."""
    return any(
        entry["kind"] == events.SIGNALLED and entry.get("name") == name
        for entry in events.parse_events(job.events)
    )


def _build_signalled_event(
    at: datetime | None, name: object, by: object = None
) -> Event:
    data = {"name": name, "by": by}
    template = (
        _("Signal “%(name)s” sent by %(by)s.") if by else _("Signal “%(name)s” sent.")
    )
    return Event(
        at, Kind.SIGNALLED, Sentence(template, data), data=_without_none_values(data)
    )


def _iter_progress_events(job: Job) -> Iterator[Event]:
    """Yield the job's latest progress report as an event without a timestamp."""
    report = job.progress
    if report is None:
        return
    if not isinstance(report, dict):
        yield Event(None, Kind.PROGRESS, _("Progress:"), str(report))
        return
    params = {name: report.get(name) for name in ("done", "total", "text")}
    if params["done"] is None and "data" in report:
        if params["text"]:
            yield Event(None, Kind.PROGRESS, _("Progress:"), str(params["text"]))
        return
    message_template = _("Progress: %(done)s of %(total)s.")
    if params["total"] is None:
        message_template = _("Progress: %(done)s.")
    yield Event(
        None,
        Kind.PROGRESS,
        message_template % params,
        str(params["text"] or ""),
        dict(params),
    )


def get_run_duration(job: Job) -> timedelta | None:
    """Return the duration of a finished job's last run, or None if it never ran."""
    claimed_at = job.last_attempted_at
    if claimed_at is None:
        return None
    if job.run_started_at is not None and job.run_started_at >= claimed_at:
        return timedelta(seconds=job.run_seconds or 0)
    # The run's duration wasn't stored, because the worker died or ran version 0.1.0 of
    # this package. Use the time since the claim instead.
    return None if job.finished_at is None else job.finished_at - claimed_at


def format_run_duration(seconds: float) -> str:
    """Format a duration for display, in milliseconds if it is less than a second."""
    seconds = max(seconds, 0)
    return (
        format_duration(seconds)
        if seconds >= 1
        else _("%(n)d ms") % {"n": seconds * 1000}
    )


def _iter_final_status_events(
    job: Job, step_rows: list[StepWithResultPrefix]
) -> Iterator[Event]:
    """Yield the event for a finished job's final status, unless `job.events` already has it."""
    if job.finished_at is None:
        return
    duration = get_run_duration(job)
    params = {
        "span": ""
        if duration is None
        else format_run_duration(duration.total_seconds()),
        "attempts": job.attempts,
        "max": job.max_attempts,
    }
    data = {"attempts": job.attempts, "max_attempts": job.max_attempts}
    if job.status == Status.SUCCEEDED:
        message_template = _("Succeeded after %(span)s.")
        if job.claims > 1 and any(step.kind for step in step_rows):
            message_template = _("Succeeded. Its last run took %(span)s.")
        yield Event(
            job.finished_at, Kind.SUCCEEDED, message_template % params, data=data
        )
    elif job.status == Status.FAILED:
        message_template = _(
            "Failed permanently after %(attempts)s of %(max)s attempts."
        )
        yield Event(job.finished_at, Kind.FAILED, message_template % params, data=data)
    elif job.status == Status.CANCELLED and not _has_cancel_event(job):
        yield Event(job.finished_at, Kind.CANCELLED, _("Cancelled."), data=data)


def _has_cancel_event(job: Job) -> bool:
    entries = events.parse_events(job.events)
    return bool(entries) and entries[-1]["kind"] in (
        events.CANCELLED,
        events.SUPERSEDED,
    )
