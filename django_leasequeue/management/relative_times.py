"""Resolve the options of `manage.py jobs` that are relative to now, such as `--until 2h`.

The parser leaves them as strings. They are resolved once, by the database's clock, so a
subcommand uses exactly the time that it prints, however long the user takes to confirm.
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
    AmbiguousInput,
    get_alternative_meaning,
    is_duration,
    parse_duration,
    parse_time,
)
from django_leasequeue.time_formats import format_duration, format_local_time

# Maps each argparse destination to its flag, the equivalent flag that accepts an
# absolute time, and the start of the message that reports the resolved value.
_TIME_OPTIONS = {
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
    """Replace the time options in `arguments` with parsed values; return a message for each.

    The delay becomes a timedelta, and the others become datetimes. A bare number that
    looks like a date is an error if the subcommand changes jobs, and a warning
    otherwise. Raise CommandError for an invalid value.
    """
    values = {}
    for name, (flag, time_flag, _) in _TIME_OPTIONS.items():
        if (value := arguments.get(name)) is None:
            continue
        try:
            if isinstance(value, str | int | float):
                text = str(value).strip()
                ambiguity = _describe_ambiguity(text, flag, time_flag)
                if ambiguity and changes_jobs:
                    raise ValueError(ambiguity)
                value = (
                    _parse_time_or_age(text)
                    if flag == time_flag
                    else _parse_timedelta(text)
                )
                if ambiguity:
                    interpretation = (
                        "seconds" if isinstance(value, timedelta) else "a date"
                    )
                    warn(
                        f"Warning: {flag}: {ambiguity} It is read as {interpretation}."
                    )
            values[name] = _normalize_value(value)
        except (TypeError, ValueError) as error:
            raise CommandError(f"{flag}: {error}", returncode=2) from None
    if not values:
        return []
    now, notes = db.database_now(database), []
    for name, value in values.items():
        if isinstance(value, timedelta):
            at = now + value if name == "new_delay" else now - value
        else:
            at = value
        arguments[name] = value if name == "new_delay" else at
        flag, _, meaning = _TIME_OPTIONS[name]
        notes.append(
            f"{meaning} {format_local_time(at)}, {_format_relative_time(at, now)} ({flag})."
        )
    return notes


def _describe_ambiguity(text: str, flag: str, time_flag: str) -> str | None:
    """Return a message if `text` could be either a time or a number of seconds, else None."""
    # A value such as "1.5" is a plausible number of seconds for a delay, but not for a job's age.
    if flag == "--delay" and re.fullmatch(r"[0-9]\.[0-9]", text):
        return None
    reading = get_alternative_meaning(text, may_be_time=flag == time_flag)
    if reading is None:
        return None
    return (
        f"{text!r} could be {reading} or a number of seconds. For a time, write {time_flag} "
        f"2049-07-01T08:00; for seconds, write {flag} {text}s."
    )


def _parse_timedelta(text: str) -> timedelta:
    return timedelta(seconds=parse_duration(text))


def _parse_time_or_age(text: str) -> datetime | timedelta:
    """Parse an absolute time into a datetime, or a relative one such as "2h" into a timedelta."""
    if text == "midnight":
        today = datetime.now(timezone.get_current_timezone()).date()
        return parse_time(today.isoformat())
    try:
        return parse_time(text)
    except AmbiguousInput:
        raise
    except ValueError as error:
        if is_duration(text):
            return _parse_timedelta(text)
        raise ValueError(
            f"{error} You can also write midnight, or 2h for two hours ago."
        ) from None


def _normalize_value(value: Any) -> datetime | timedelta:
    """Return an aware datetime or a valid timedelta. call_command() may pass any value."""
    if isinstance(value, datetime):
        return timezone.make_aware(value) if timezone.is_naive(value) else value
    return timedelta(seconds=seconds(value, label="the duration"))


def _format_relative_time(at: datetime, now: datetime) -> str:
    ahead = (at - now).total_seconds()
    return (
        f"in {format_duration(ahead)}"
        if ahead >= 0
        else f"{format_duration(-ahead)} ago"
    )
