"""The timeline of a job: the events recorded in its row and steps, in chronological order.

A row does not keep every detail. Where something is missing, an event says so.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from django.db.models import F, QuerySet, TextField
from django.db.models.functions import Left
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue import origins
from django_leasequeue.conf import conf
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import events
from django_leasequeue.jobs.causes import (
    cancelled_after,
    first_line,
    in_short,
    last_error,
)
from django_leasequeue.states import Status
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks.redaction import Redaction
from django_leasequeue.time_formats import local_time, span, with_isoformat

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Step

    class TimedJob(Job):
        """For type checkers: a job annotated with the database's time at the read."""

        read_at: datetime

    class StepWithHead(Step):
        """For type checkers: a step annotated with the beginning of its result."""

        head: str | None


# How many steps are read, the newest, and how many characters of each result.
MOST_STEPS = 100
LONGEST_RESULT = 1_000
# A job without a delay may still be due some microseconds after it was made.
_AT_ONCE = timedelta(milliseconds=100)
# What the supervisor stores of a process that the kernel has killed.
_KILLED = "killed by SIGKILL"


class Kind(StrEnum):
    """The kinds of events in a job's timeline. docs/troubleshooting.md lists their data."""

    DISPATCHED = "dispatched"
    SUPPRESSED = "suppressed"
    DUE = "due"
    CLAIMED = "claimed"
    MORE_CLAIMS = "more_claims"
    STEP = "step"
    MORE_STEPS = "more_steps"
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


# The order of events that have the same time; kinds that are not named come in between.
_FIRST = (Kind.DISPATCHED, Kind.SUPPRESSED, Kind.DUE, Kind.UNBLOCKED, Kind.CLAIMED)
_LAST = (Kind.SUCCEEDED, Kind.FAILED, Kind.CANCELLED, Kind.LEASE_ENDS)


@dataclass(frozen=True, slots=True)
class Event:
    """One thing that happened to a job. `at`: an aware datetime, None if the time is not kept.

    `words`: a sentence. `detail`: longer text, such as a traceback. `data`: the facts by name;
    times are aware datetimes.
    """

    at: datetime | None
    kind: Kind
    words: str
    detail: str = ""
    data: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.words

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, with times in ISO 8601."""
        return {
            "at": None if self.at is None else self.at.isoformat(),
            "kind": self.kind.value,
            "words": self.words,
            "detail": self.detail,
            "data": with_isoformat(self.data),
        }


def read(rows: QuerySet[Job], pk: int) -> list[Event]:
    """Return the timeline of the job of this id, empty if it has no row. Two statements."""
    job = rows.filter(pk=pk).annotate(read_at=NOW).order_by().first()
    return [] if job is None else timeline(cast("TimedJob", job), steps_of(job))


def steps_of(job: Job) -> list[StepWithHead]:
    """Return the newest steps of all rounds of a job, one more than are shown.

    Instances, newest first, with the beginning of the result's JSON as `head`, so that a long
    result is neither read nor parsed as a whole. Costs a statement if the job was ever claimed.
    """
    if not job.claims:
        return []
    head = Left(F("result"), LONGEST_RESULT + 1, output_field=TextField())
    steps = job.steps.using(job._state.db).annotate(head=head).defer("result")
    return cast("list[StepWithHead]", list(steps.order_by("-id")[: MOST_STEPS + 1]))


def result_of(step: StepWithHead, redaction: Redaction | None = None) -> str:
    """Return the beginning of a step's result as text, without what its task hides."""
    head = json.dumps(None) if step.head is None else step.head
    if redaction is not None:
        head = redaction.head_of_result(head, len(head) <= LONGEST_RESULT)
    return clean_text(head, LONGEST_RESULT)


def timeline(
    job: TimedJob,
    found: list[StepWithHead],
    result: Callable[[StepWithHead], str] = result_of,
) -> list[Event]:
    """Return the events of a job, the earliest first; future ones come last.

    `job`: an instance with all columns, and the database's time as `read_at`. `found`: what
    steps_of() returned. `result`: returns what is shown of a step's result. Sends no statement.
    """
    now = job.read_at
    timed: list[tuple[datetime, int, Event]] = []
    for part in (
        begun(job, now),
        by_hand(job),
        claims(job, now),
        failures(job),
        steps(job, found, result),
        progress(job),
        ended(job),
    ):
        before = job.created_at
        for event in part:
            before = event.at or _guess(job, event.kind, before, now)
            timed.append((before, _rank(event.kind), event))
    # The sort is stable: events with the same key stay in their order.
    return [event for *_, event in sorted(timed, key=lambda one: one[:2])]


def _guess(job: Job, kind: Kind, before: datetime, now: datetime) -> datetime:
    """Return a time by which to sort an event without one: `before`, if no better is known."""
    if kind == Kind.MORE_CLAIMS:
        return job.last_attempted_at or before
    if kind == Kind.PROGRESS:
        return job.finished_at or now
    return before


def _rank(kind: Kind) -> int:
    if kind == Kind.MORE_CLAIMS:
        return _FIRST.index(Kind.CLAIMED) - 1
    if kind in _FIRST:
        return _FIRST.index(kind)
    return len(_FIRST) + (1 + _LAST.index(kind) if kind in _LAST else 0)


# How a job came to be, and when it was due


def begun(job: Job, now: datetime) -> Iterator[Event]:
    """Yield the dispatch, later ones that made no job because of it, and when it was due."""
    yield _dispatched(job)
    if job.suppressed:
        sentence = ngettext(
            "%(count)d later dispatch had the same dedup id and created no new job.",
            "%(count)d later dispatches had the same dedup id and created no new job; this was "
            "the last.",
            job.suppressed,
        )
        data = {"count": job.suppressed}
        yield Event(job.last_suppressed_at, Kind.SUPPRESSED, sentence % data, data=data)
    if job.rerun:
        sentence = _("Another run was requested. It begins when this one ends.")
        yield Event(job.last_suppressed_at, Kind.RERUN_ASKED, sentence)
    yield from _due(job, now)
    if job.status == Status.PENDING and job.expires_at and job.started_at is None:
        if job.expires_at <= now:
            yield _expired(max(job.expires_at, job.created_at))
        else:
            sentence = _("Expires, unless it has started.")
            yield Event(job.expires_at, Kind.EXPIRES, sentence)


def _expired(at: datetime | None) -> Event:
    return Event(at, Kind.EXPIRED, _("Expired before it started."))


def _dispatched(job: Job) -> Event:
    by, schedule, tick = job.dispatched_by, job.schedule, job.tick
    data = {"by": by, "job": origins.job_of(by), "schedule": schedule, "tick": tick}
    words = {"by": by, "schedule": schedule, "tick": tick and local_time(tick)}
    if schedule is None:
        sentence = _("Dispatched by %(by)s.") if by else _("Dispatched.")
    elif tick is not None:
        sentence = _(
            "Dispatched by the schedule “%(schedule)s”, for its tick at %(tick)s."
        )
    else:
        sentence = _("Dispatched from the schedule “%(schedule)s” as an extra run.")
        if by:
            sentence = _(
                "Dispatched from the schedule “%(schedule)s” as an extra run, by %(by)s."
            )
    return Event(
        job.created_at, Kind.DISPATCHED, sentence % words, data=_known_of(data)
    )


def _due(job: Job, now: datetime) -> Iterator[Event]:
    if job.expires_at and job.started_at is None and job.expires_at <= job.run_at:
        return  # it expires before its time comes
    if job.run_at > now and job.status == Status.PENDING:
        sentence = _("Next run is due.") if job.claims else _("Becomes due.")
        yield Event(job.run_at, Kind.DUE, sentence)
    elif (
        job.run_at > job.created_at + _AT_ONCE
        and (job.run_at <= job.started_at if job.started_at else not job.claims)
        and not any(one["kind"] == events.MADE_DUE for one in events.read(job.events))
    ):
        # A retry or a snooze would have moved run_at past the first claim: this is the first time.
        yield Event(job.run_at, Kind.DUE, _("Became due."))


# What people or its own task did to a job, and its being given back


def by_hand(job: Job) -> Iterator[Event]:
    """Yield what people or its own task did to it, and when it was given back, from its events.

    Entries of kinds that only a newer release knows are left out.
    """
    asked = False
    for entry in events.read(job.events):
        kind, at = entry["kind"], instant(entry.get("at"))
        data = {name: entry[name] for name in entry if name not in ("kind", "at")}
        asked = asked or kind == events.CANCEL_REQUESTED
        if kind == events.RELEASED:
            yield Event(at, Kind.RELEASED, _released(data), data=data)
        elif kind == events.EXPIRED:
            yield _expired(at)
        elif kind == events.RESULT_NOT_STORED:
            sentence = _("Its result could not be stored.")
            yield Event(at, Kind(kind), sentence, str(data.get("reason", "")), data)
        elif kind == events.UNBLOCKED:
            yield Event(
                at, Kind.UNBLOCKED, _("The jobs that it follows have finished.")
            )
        elif kind == events.CANCELLED and data.keys() & {"predecessor", "group"}:
            yield Event(at, Kind.CANCELLED, cancelled_after(data), data=data)
        elif kind in _words():
            plain, with_name = _words()[kind]
            words = {"by": data.get("by"), "was": _former(job, data.get("was"))}
            sentence = (with_name if data.get("by") else plain) % words
            detail = ""
            if kind == events.SUPERSEDED and "job" in data:
                sentence = _("Superseded by job %(job)s.") % {"job": data["job"]}
            elif isinstance(reason := data.get("reason"), str):
                sentence, detail = _cancelled_by_task(reason)
            yield Event(at, Kind(kind), sentence, detail, data)
    if job.cancel_requested_at is not None and not asked:
        at = job.cancel_requested_at
        yield Event(at, Kind.CANCEL_REQUESTED, _("Cancel requested."))


def _words() -> dict[str, tuple[str, str]]:
    """Return two sentences for each kind: without and with the name of who did it."""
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
            _("Requeued for a new round of attempts."),
            _("Requeued by %(by)s for a new round of attempts."),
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


def _cancelled_by_task(reason: str) -> tuple[str, str]:
    """Return the sentence, and the whole reason if it has only a part of that."""
    if not reason:
        return _("Cancelled by its own task."), ""
    words = {"reason": first_line(reason)}
    detail = "" if words["reason"] == reason else reason
    return _("Cancelled by its own task: %(reason)s") % words, detail


def _former(job: Job, was: object) -> str:
    """Return what a job was before a change, by the names of the columns for people."""
    values = was if isinstance(was, dict) else {}
    names = {field.name: field.verbose_name for field in job._meta.concrete_fields}
    return ", ".join(
        f"{names.get(name, name)} {_shown(value)}" for name, value in values.items()
    )


def _shown(value: object) -> str:
    at = instant(value)
    if at is not None:
        return local_time(at)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _released(data: dict[str, Any]) -> str:
    words = {"worker": data.get("worker"), "by": data.get("by")}
    match data.get("why"):
        case events.WORKER_STOPS:
            sentence = _("Released by %(worker)s, which was stopped.")
        case events.NEIGHBOUR_TIMEOUT:
            sentence = _(
                "Released: %(worker)s was killed because another of its jobs did not stop at its "
                "time limit."
            )
        case events.WORKER_STALLED:
            sentence = _("Released: %(worker)s had stalled and was replaced.")
        case events.LEASE_LOST:
            sentence = _("Released by %(worker)s, which could not confirm its lease.")
        case events.BY_HAND if data.get("by"):
            sentence = _("Released from its worker by %(by)s.")
        case events.BY_HAND:
            sentence = _("Released from its worker manually.")
        case _:
            sentence = _("Released.")
    return sentence % words


# Claims and the lease


class _Claim(NamedTuple):
    """What is known of one claim."""

    worker: str | None
    attempt: int | None


def claims(job: Job, now: datetime) -> Iterator[Event]:
    """Yield each claim that is known, how many others there were, and the lease."""
    known = _known(job)
    for at, claim in known.items():
        words = {"worker": claim.worker, "attempt": claim.attempt}
        sentence = _("Claimed by %(worker)s.") if claim.worker else _("Claimed.")
        if claim.worker and claim.attempt:
            sentence = _("Claimed by %(worker)s, for attempt %(attempt)s.")
        yield Event(at, Kind.CLAIMED, sentence % words, data=_known_of(words))
    others = job.claims - len(known)
    if others > 0:
        sentence = ngettext(
            "In between it was claimed %(count)d more time. The time was not recorded.",
            "In between it was claimed %(count)d more times. The times were not recorded.",
            others,
        )
        data: dict[str, Any] = {"count": others}
        workers = sorted(set(job.worker_ids.split("\n")) - {""})
        data["workers"] = workers
        yield Event(None, Kind.MORE_CLAIMS, sentence % data, ", ".join(workers), data)
    if job.status == Status.RUNNING and job.processing_until is not None:
        yield _lease(job, job.processing_until, now)


def _known(job: Job) -> dict[datetime, _Claim]:
    """Return by time the claims of which the row tells: the first, the last, and failed ones."""
    found: dict[datetime, _Claim] = {}
    if job.started_at is not None:
        names = job.worker_ids.split("\n")[:-1]
        first = names[0] if len(names) == job.claims else None
        found[job.started_at] = _Claim(first, None)
    errors = job.errors if isinstance(job.errors, list) else []
    failed = [entry for entry in errors if isinstance(entry, dict)]
    for entry in [*failed, *events.read(job.events)]:
        at = instant(entry.get("started_at"))
        if at is not None:
            worker, attempt = entry.get("worker"), entry.get("attempt")
            found[at] = _Claim(
                worker if isinstance(worker, str) else None,
                attempt if isinstance(attempt, int) else None,
            )
    last = job.last_attempted_at
    if last is not None:
        attempt = found[last].attempt if last in found else None
        if attempt is None and job.status in (Status.RUNNING, Status.SUCCEEDED):
            attempt = job.attempts + (job.status == Status.RUNNING)
        found[last] = _Claim(job.worker or None, attempt)
    return found


def _known_of(words: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in words.items() if value is not None}


def _lease(job: Job, until: datetime, now: datetime) -> Event:
    since = job.last_attempted_at
    held = (until - since).total_seconds() if since else 0.0
    renewed = held > conf.lease(job.queue) + 1
    data = {"worker": job.worker, "until": until, "renewed": renewed}
    words = {"worker": job.worker, "until": local_time(until), "held": span(held)}
    if until <= now:
        sentence = _("The lease of %(worker)s expired without a renewal.")
    elif renewed:
        sentence = _("The lease of %(worker)s expires, unless it is renewed again.")
    else:
        sentence = _("The lease of %(worker)s expires, unless it is renewed.")
    return Event(until, Kind.LEASE_ENDS, sentence % words, data=data)


# Failed attempts and lost workers


def failures(job: Job) -> Iterator[Event]:
    """Yield failed attempts, with their tracebacks, and workers that were lost."""
    found = job.errors if isinstance(job.errors, list) else [job.errors]
    for entry in found:
        if not isinstance(entry, dict):
            yield Event(None, Kind.ATTEMPT_FAILED, _("An error occurred."), str(entry))
        elif isinstance(how := entry.get("death"), str):
            yield _lost(entry, how)
        else:
            yield _failed(entry)


def _lost(entry: dict[str, Any], how: str) -> Event:
    words = {"worker": entry.get("worker"), "how": how}
    sentence = _("Its worker %(worker)s was lost: %(how)s.")
    if how == _KILLED:
        sentence = _(
            "Its worker %(worker)s was lost: %(how)s. The system may have run out of memory."
        )
    data = {**_facts(entry), "how": how}
    return Event(
        instant(entry.get("at")), Kind.WORKER_LOST, sentence % words, data=data
    )


def _failed(entry: dict[str, Any]) -> Event:
    error = in_short(last_error([entry]))
    words = {"attempt": entry.get("attempt"), "error": error}
    sentence = _("Attempt %(attempt)s failed: %(error)s")
    times = entry.get("times")
    if isinstance(times, int) and times > 1:
        words["times"] = times
        sentence = _("Released %(times)s times in a row: %(error)s")
    detail, message = entry.get("traceback") or "", entry.get("message")
    if not detail and isinstance(message, str) and message not in error:
        detail = message  # of several lines
    data = _facts(entry)
    data["exception_class"] = last_error([entry])["exception_class"]
    at = instant(entry.get("at"))
    return Event(at, Kind.ATTEMPT_FAILED, sentence % words, str(detail), data)


def _facts(entry: dict[str, Any]) -> dict[str, Any]:
    names = ("attempt", "worker", "times")
    return {name: entry[name] for name in names if entry.get(name) is not None}


# Steps, progress and the end


def steps(
    job: Job, found: list[StepWithHead], result: Callable[[StepWithHead], str]
) -> Iterator[Event]:
    """Yield the newest steps of the job, and whether there are earlier ones."""
    if len(found) > MOST_STEPS:
        yield Event(None, Kind.MORE_STEPS, _("Earlier steps are not shown."))
    for step in reversed(found[:MOST_STEPS]):
        names = ("name", "round", "attempt", "worker", "seconds")
        data = {name: getattr(step, name) for name in names}
        sentence = _("Step “%(name)s” completed in %(seconds)s seconds.")
        if step.round != job.round:
            sentence = _(
                "Step “%(name)s” of round %(round)s completed in %(seconds)s seconds."
            )
        words = {**data, "seconds": f"{step.seconds:.3g}"}
        yield Event(step.recorded_at, Kind.STEP, sentence % words, result(step), data)


def progress(job: Job) -> Iterator[Event]:
    """Yield its latest progress, whose time is not kept."""
    said = job.progress
    if said is None:
        return
    if not isinstance(said, dict):
        yield Event(None, Kind.PROGRESS, _("Progress:"), str(said))
        return
    words = {name: said.get(name) for name in ("done", "total", "text")}
    sentence = _("Progress: %(done)s of %(total)s.")
    if words["total"] is None:
        sentence = _("Progress: %(done)s.")
    yield Event(
        None, Kind.PROGRESS, sentence % words, str(words["text"] or ""), dict(words)
    )


def run_time(job: Job) -> timedelta | None:
    """Return how long the last run of a finished job took; None if it never ran."""
    claimed_at = job.last_attempted_at
    if claimed_at is None:
        return None
    if job.run_started_at is not None and job.run_started_at >= claimed_at:
        return timedelta(seconds=job.run_seconds or 0)
    # Workers of release 0.1.0 store no run time, nor does a worker that dies.
    return None if job.finished_at is None else job.finished_at - claimed_at


def fine_span(seconds: float) -> str:
    """Return a rounded span; in milliseconds below a second, which most runs take."""
    seconds = max(seconds, 0)
    return span(seconds) if seconds >= 1 else _("%(n)d ms") % {"n": seconds * 1000}


def ended(job: Job) -> Iterator[Event]:
    """Yield the end of a job that has ended, unless its events have that already."""
    if job.finished_at is None:
        return
    ran = run_time(job)
    words = {
        "span": "" if ran is None else fine_span(ran.total_seconds()),
        "attempts": job.attempts,
        "max": job.max_attempts,
    }
    data = {"attempts": job.attempts, "max_attempts": job.max_attempts}
    if job.status == Status.SUCCEEDED:
        sentence = _("Succeeded after %(span)s.")
        yield Event(job.finished_at, Kind.SUCCEEDED, sentence % words, data=data)
    elif job.status == Status.FAILED:
        sentence = _("Failed permanently after %(attempts)s of %(max)s attempts.")
        yield Event(job.finished_at, Kind.FAILED, sentence % words, data=data)
    elif job.status == Status.CANCELLED and not _has_cancel_event(job):
        yield Event(job.finished_at, Kind.CANCELLED, _("Cancelled."), data=data)


def _has_cancel_event(job: Job) -> bool:
    entries = events.read(job.events)
    return bool(entries) and entries[-1]["kind"] in (
        events.CANCELLED,
        events.SUPERSEDED,
    )


def instant(text: Any) -> datetime | None:
    """Return the time in an entry as a datetime; None if it is no time with a zone."""
    try:
        at = datetime.fromisoformat(text)
    except (TypeError, ValueError):
        return None
    return None if at.utcoffset() is None else at
