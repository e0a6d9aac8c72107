"""Resolve the options of `manage.py jobs` that are relative to now, such as `--until 2h`.

The parser leaves them as text. They are resolved once, by the database's clock, so a verb uses the
very instant that it reports, however long the user takes to confirm.
"""

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from django.core.management.base import CommandError
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.clock import seconds
from django_leasequeue.parsing import (
    Ambiguous,
    is_duration,
    other_reading,
    parse_duration,
    parse_time,
)
from django_leasequeue.time_formats import local_time, span

# By destination: each option's flag, the flag that takes a time in its place, and its meaning.
_OPTIONS = {
    "older_than": ("--older-than", "--until", "Only jobs dispatched before"),
    "since": ("--since", "--since", "Only jobs from"),
    "until": ("--until", "--until", "Only jobs before"),
    "new_delay": ("--delay", "--run-at", "Due at"),
    "new_run_at": ("--run-at", "--run-at", "Due at"),
}


def resolve_times(
    arguments: dict[str, Any],
    database: str,
    *,
    changes_jobs: bool,
    warn: Callable[[str], None],
) -> list[str]:
    """Replace the options in `arguments` by their values; return a sentence about each.

    The delay becomes a timedelta, and the others become datetimes. A bare number that looks like a
    date is an error if the verb changes jobs, and a warning otherwise. Raises CommandError.
    """
    values = {}
    for name, (flag, time_flag, _) in _OPTIONS.items():
        if (value := arguments.get(name)) is None:
            continue
        try:
            if isinstance(value, str | int | float):
                text = str(value).strip()
                ambiguity = _ambiguity(text, flag, time_flag)
                if ambiguity and changes_jobs:
                    raise ValueError(ambiguity)
                value = _time(text) if flag == time_flag else _duration(text)
                if ambiguity:
                    taken = "seconds" if isinstance(value, timedelta) else "a date"
                    warn(f"Warning: {flag}: {ambiguity} It is read as {taken}.")
            values[name] = _checked(value)
        except (TypeError, ValueError) as error:
            raise CommandError(f"{flag}: {error}", returncode=2) from None
    if not values:
        return []
    now, sentences = db.database_now(database), []
    for name, value in values.items():
        if isinstance(value, timedelta):
            at = now + value if name == "new_delay" else now - value
        else:
            at = value
        arguments[name] = value if name == "new_delay" else at
        flag, _, meaning = _OPTIONS[name]
        sentences.append(f"{meaning} {local_time(at)}, {_relative(at, now)} ({flag}).")
    return sentences


def _ambiguity(text: str, flag: str, time_flag: str) -> str | None:
    # Tenths of a second are plausible in a short delay, though not in the age of a job.
    if flag == "--delay" and re.fullmatch(r"[0-9]\.[0-9]", text):
        return None
    reading = other_reading(text, may_be_time=flag == time_flag)
    if reading is None:
        return None
    return (
        f"{text!r} could be {reading} or a number of seconds. For a time, write {time_flag} "
        f"2049-07-01T08:00; for seconds, write {flag} {text}s."
    )


def _duration(text: str) -> timedelta:
    return timedelta(seconds=parse_duration(text))


def _time(text: str) -> datetime | timedelta:
    """Return an instant, or how long ago it is."""
    if text == "midnight":
        today = datetime.now(timezone.get_current_timezone()).date()
        return parse_time(today.isoformat())
    try:
        return parse_time(text)
    except Ambiguous:
        raise
    except ValueError as error:
        if is_duration(text):
            return _duration(text)
        raise ValueError(
            f"{error} You can also write midnight, or 2h for two hours ago."
        ) from None


def _checked(value: Any) -> datetime | timedelta:
    """Check a value, which call_command() may have passed as a keyword."""
    if isinstance(value, datetime):
        return timezone.make_aware(value) if timezone.is_naive(value) else value
    return timedelta(seconds=seconds(value, what="the duration"))


def _relative(at: datetime, now: datetime) -> str:
    ahead = (at - now).total_seconds()
    return f"in {span(ahead)}" if ahead >= 0 else f"{span(-ahead)} ago"
