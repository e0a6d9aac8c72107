"""Convert relative times in the options of `manage.py jobs`, such as `--until 2h`.

Each is converted to an exact time only once, using the database's clock. The command
therefore uses the same time that it showed the user, even if they take a while to
confirm.
"""

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from django.core.management.base import CommandError
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.clock import to_seconds
from django_leasequeue.utils.parsing import (
    AmbiguousInput,
    get_non_duration_meaning,
    is_duration,
    parse_duration,
    parse_time,
)
from django_leasequeue.utils.time_formats import format_duration, format_local_time

# The options that take a time or duration, keyed by argparse `dest`. Each value has:
#
# - the option's flag,
# - the flag to suggest if the user seems to mean an exact time,
# - the opening words of the message that shows the user the resulting time.
_TIME_OPTIONS = {
    "older_than": ("--older-than", "--until", "Only jobs dispatched before"),
    "since": ("--since", "--since", "Only jobs from"),
    "until": ("--until", "--until", "Only jobs before"),
    "new_delay": ("--delay", "--run-at", "Due at"),
    "new_run_at": ("--run-at", "--run-at", "Due at"),
}


def resolve_time_options(
    arguments: dict[str, Any],
    database: str,
    *,
    changes_jobs: bool,
    warn: Callable[[str], None],
) -> list[str]:
    """Parse the time options in `arguments` in place, and return a message describing each.

    --delay becomes a timedelta, and the other options become datetimes. Raise
    CommandError for an invalid value.

    A number such as 20490701 could be a date or a number of seconds. It is an error if
    the command changes jobs (`changes_jobs`) and a wrong guess would do harm, and only a
    warning otherwise.
    """
    values = {}
    for name, (flag, time_flag, _) in _TIME_OPTIONS.items():
        if (value := arguments.get(name)) is None:
            continue
        try:
            if isinstance(value, str | int | float):
                text = str(value).strip()
                ambiguity = _describe_time_ambiguity(text, flag, time_flag)
                if ambiguity and changes_jobs and not _is_safe_as_seconds(text, flag):
                    raise ValueError(ambiguity)
                value = (
                    _parse_absolute_or_relative_time(text)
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
            values[name] = _to_datetime_or_timedelta(value)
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


def _describe_time_ambiguity(text: str, flag: str, time_flag: str) -> str | None:
    """Return a message if `text` could be either a time or a number of seconds, else None."""
    # A value such as "1.5" is a plausible --delay in seconds, so accept it. For filters
    # such as --since, so short a duration is unlikely, and the user may have meant
    # something else.
    if flag == "--delay" and re.fullmatch(r"[0-9]\.[0-9]", text):
        return None
    reading = get_non_duration_meaning(text, may_be_time=flag == time_flag)
    if reading is None:
        return None
    return (
        f"{text!r} could be {reading} or a number of seconds. For a time, write {time_flag} "
        f"2049-07-01T08:00; for seconds, write {flag} {text}s."
    )


def _is_safe_as_seconds(text: str, flag: str) -> bool:
    """Return whether a command that changes jobs may read an ambiguous number as seconds.

    A script that computes its seconds can arrive at any number. But a date that is misread
    in --until or --older-than would select nearly every job, as would a long one in --since.
    """
    is_short = len(text.partition(".")[0]) < len("YYYYMMDD")
    return is_short and flag in ("--delay", "--since")


def _parse_timedelta(text: str) -> timedelta:
    return timedelta(seconds=parse_duration(text))


def _parse_absolute_or_relative_time(text: str) -> datetime | timedelta:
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


def _to_datetime_or_timedelta(value: Any) -> datetime | timedelta:
    """Convert an option's value to an aware datetime or a validated timedelta.

    The value can have any type if it was passed to call_command().
    """
    if isinstance(value, datetime):
        return timezone.make_aware(value) if timezone.is_naive(value) else value
    return timedelta(seconds=to_seconds(value, label="the duration"))


def _format_relative_time(at: datetime, now: datetime) -> str:
    ahead = (at - now).total_seconds()
    return (
        f"in {format_duration(ahead)}"
        if ahead >= 0
        else f"{format_duration(-ahead)} ago"
    )
