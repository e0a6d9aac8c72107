"""Write and read a job's `events` column, which records cancels, manual retries and the like.

The column holds one JSON object per line, the newest last, so an UPDATE can append an event
without reading the column. An ordinary claim, renewal or settle adds no event.
"""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from django.db.models import (
    Expression,
    F,
    TextField,
    Value,
)
from django.db.models.functions import Coalesce, Concat, Right

from django_leasequeue import origins
from django_leasequeue.db.expressions import text_by_key
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.states import Status

if TYPE_CHECKING:
    pass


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


def event(kind: str, at: datetime, **facts: Any) -> JobColumns:
    """Return the column by which an update adds an event to its rows.

    `at`: an aware datetime. `facts`: JSON values, short; those that are None are left out.
    """
    return append_event(None, kind, at, **facts)


def append_event(
    before: Expression | None, kind: str, at: datetime, /, **facts: Any
) -> JobColumns:
    """Return event() for an update that may already set the column to `before`."""
    line = Value(_event_line(kind, at, facts), output_field=TextField())
    return _with_line(line, before)


def _event_line(kind: str, at: datetime, facts: dict[str, Any]) -> str:
    known = {name: value for name, value in facts.items() if value is not None}
    return _line({"kind": kind, "at": at.astimezone(UTC).isoformat(), **known})


def _with_line(line: Expression | None, before: Expression | None = None) -> JobColumns:
    if before is None:
        before = Coalesce(F("events"), Value(""), output_field=TextField())
    return {"events": Right(Concat(before, line, output_field=TextField()), LONGEST)}


def _line(entry: dict[str, Any]) -> str:
    return json.dumps(entry, separators=(",", ":")) + "\n"


def event_by_user(kind: str, at: datetime, **facts: Any) -> JobColumns:
    """Return event() with the origin of the present action, if it is known."""
    return event(kind, at, by=origins.current_origin(), **facts)


def events_by_user(
    kind: str, at: datetime, facts: dict[int, dict[str, Any]]
) -> JobColumns:
    """Return event_by_user() for rows whose facts differ, by id; no other row may get it."""
    by = origins.current_origin()
    lines: dict[int, str | None] = {
        pk: _event_line(kind, at, {"by": by, **own}) for pk, own in facts.items()
    }
    return _with_line(text_by_key(lines))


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
