"""Parse the numbers, times, durations and JSON that users enter in commands and in the admin.

Each parser raises ValueError for invalid input, or its subclass AmbiguousInput if the
input has two plausible meanings.
"""

import json
import re
from collections import Counter
from contextlib import suppress
from datetime import UTC, date, datetime, time
from typing import Any

from django.utils import timezone

from django_leasequeue import typed_json
from django_leasequeue.clock import to_seconds


class AmbiguousInput(ValueError):
    """The input has two plausible meanings. The error message lists both."""


def parse_whole_number(text: str) -> int:
    """Parse digits, which may be grouped as commands print them: "1,000"."""
    if not re.fullmatch(r"[0-9]+|[1-9][0-9]{0,2}(,[0-9]{3})+", text.strip()):
        raise ValueError(f"{text!r} is not a whole number; write only digits.")
    return int(text.replace(",", ""))


# --- Durations

# The units, in the order in which they are written. The words are those that commands print.
_SECONDS_PER_UNIT = {
    "w|weeks?": 7 * 86400,
    "d|days?": 86400,
    "h|hours?": 3600,
    "m|min|minutes?": 60,
    "s|seconds?": 1,
    "ms": 0.001,
}
_NUMBER_PATTERN = r"[0-9]+(?:\.[0-9]+)?"
_NUMBERS_WITH_UNITS_PATTERN = "(?=[0-9])" + "".join(
    f"(?:({_NUMBER_PATTERN}) ?(?:{unit}) ?)?" for unit in _SECONDS_PER_UNIT
)
_DURATION_RE = re.compile(f"{_NUMBERS_WITH_UNITS_PATTERN}|({_NUMBER_PATTERN})(M?)")


def parse_duration(text: str) -> float:
    """Return a duration such as "90", "90s", "1.5h", "1h30m" or "7 days" in seconds."""
    match = _DURATION_RE.fullmatch(text.strip())
    if match is None:
        raise ValueError(
            f"{text!r} is not a valid duration; write seconds, or 15m, 1h30m, 7d, 4w."
        )
    *counts, number, capital_m = match.groups("0")
    if capital_m == "M":
        raise AmbiguousInput(
            f"{text!r} could mean minutes or months; write {number}m for minutes, or "
            f"{float(number) * 30:g}d for months of 30 days."
        )
    parts = zip(counts, _SECONDS_PER_UNIT.values(), strict=True)
    seconds = float(number) + sum(float(count) * unit for count, unit in parts)
    return to_seconds(seconds, label="the duration")


def is_duration(text: str) -> bool:
    """Return whether the text has the form of a duration: a number, or numbers with units."""
    return _DURATION_RE.fullmatch(text.strip()) is not None


# --- Numbers that look like something other than seconds, such as a date

_YEAR_PATTERN = "(19[7-9][0-9]|20[0-9][0-9])"
_MONTH, _DAY = "(0[1-9]|1[0-2])", "(0[1-9]|[12][0-9]|3[01])"
_SHORT_MONTH, _SHORT_DAY = f"([1-9]|{_MONTH})", f"([1-9]|{_DAY})"
_HHMM_PATTERN = "([01][0-9]|2[0-3])[0-5][0-9]"
_AMBIGUOUS_NUMBER_PATTERNS = {
    "a year": [_YEAR_PATTERN],
    "a date": [
        rf"{_SHORT_DAY}\.{_SHORT_MONTH}",
        rf"{_SHORT_MONTH}\.{_SHORT_DAY}",
        rf"{_SHORT_MONTH}\.{_YEAR_PATTERN}",
        rf"{_YEAR_PATTERN}\.{_SHORT_MONTH}",
        rf"{_YEAR_PATTERN}{_MONTH}{_DAY}(\.?{_HHMM_PATTERN}([0-5][0-9])?)?",
        f"({_DAY}{_MONTH}|{_MONTH}{_DAY}){_YEAR_PATTERN}",
    ],
    "a time of day": [r"([1-9]|[01][0-9]|2[0-4])\.[0-5][0-9]"],
    "a Unix timestamp": [r"[1-9][0-9]{9,}(\.[0-9]+)?"],
    "a number with a thousands separator": [r"[1-9][0-9]{0,2}\.[0-9]{3}"],
}
# Patterns for dates and times without separators, such as "2412" (24 December) or
# "1830" (18:30). These could just as well be numbers of seconds, so they only count as
# ambiguous for options that accept both a duration and a time.
_SHORT_TIME_PATTERNS = {
    "a date": [
        f"({_DAY}{_MONTH}|{_MONTH}{_DAY})([0-9][0-9])?",
        f"[0-9][0-9]{_MONTH}{_DAY}",
        f"{_YEAR_PATTERN}{_MONTH}",
    ],
    "a time of day": [_HHMM_PATTERN],
}


def get_non_duration_meaning(text: str, *, may_be_time: bool = False) -> str | None:
    """Return what else a number without a unit could mean, such as "a date", or None.

    For example, "20490701" is more likely a date than a number of seconds. Round
    numbers such as "1800" are taken as seconds.

    Pass `may_be_time` if the option accepts a time as well as a duration. Then "2412"
    (a date), "1830" (a time of day) and "2000" (a year) are ambiguous too.
    """
    text = text.strip()
    if _is_round_number(text) and not (
        may_be_time and re.fullmatch(_YEAR_PATTERN, text)
    ):
        return None
    tables = (
        [_AMBIGUOUS_NUMBER_PATTERNS, _SHORT_TIME_PATTERNS]
        if may_be_time
        else [_AMBIGUOUS_NUMBER_PATTERNS]
    )
    for table in tables:
        for meaning, patterns in table.items():
            if any(re.fullmatch(pattern, text) for pattern in patterns):
                return meaning
    return None


def _is_round_number(text: str) -> bool:
    """Return whether a number is a multiple of 100, or a multiple of 60 with under 8 digits."""
    if not re.fullmatch("[1-9][0-9]{0,7}", text):
        return False
    return int(text) % 100 == 0 or (len(text) < 8 and int(text) % 60 == 0)


# --- Times

_ISO_DATE_PATTERN = r"(?:\d{4}-\d\d-\d\d|\d{8}|\d{4}-?W\d\d(?:-?\d)?)"
# fromisoformat() alone is too lenient. It treats a fraction of an hour or minute as a
# fraction of a second, and accepts any character after the date as the separator, even
# a digit or "+".
_ISO_TIME_PATTERN = (
    r"(?:\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?)"
    r"(?: ?(?:Z|[+-]\d\d(?::?[0-5]\d){0,2}))?"
)
# The pattern and an example for each class.
_ISO_FORMATS: dict[type, tuple[str, str]] = {
    date: (_ISO_DATE_PATTERN, "2049-07-01"),
    time: (f"T?{_ISO_TIME_PATTERN}", "08:00"),
    datetime: (
        f"{_ISO_DATE_PATTERN}(?:[T _-]{_ISO_TIME_PATTERN})?",
        "2049-07-01T08:00, or 2049-07-01T08:00+02:00",
    ),
}
_DOTTED_TIME_RE = re.compile(
    rf"({_ISO_DATE_PATTERN}[T ])(\d\d?)[.,]([0-5]\d)", re.ASCII
)
_ABBREVIATED_ZONE_RE = re.compile(r"(.+\d) ([A-Za-z]{3,})", re.ASCII)
_SLASHED_DATE_RE = re.compile(r"(\d\d?)/(\d\d?)/(\d{4}|\d\d)\b", re.ASCII)


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time into an aware datetime, by default in the current time zone.

    A date without a time means the start of that day.
    """
    value = parse_iso(datetime, text)
    if timezone.is_aware(value):
        return value
    if not re.fullmatch(_ISO_DATE_PATTERN, text.strip().upper()):
        reject_ambiguous_local_time(value)
    return timezone.make_aware(value)


def parse_pause_end(text: str) -> datetime | float:
    """Parse a time, or a duration from now."""
    if meaning := get_non_duration_meaning(text, may_be_time=True):
        raise ValueError(
            f"{text!r} could be {meaning} or a number of seconds. For a time, write "
            f"2049-07-01T08:00; for seconds, write {text}s."
        )
    if is_duration(text):
        return parse_duration(text)
    try:
        return parse_time(text)
    except ValueError as error:
        raise ValueError(f"{error} For a duration, write 15m or 2h.") from None


def parse_iso(cls: type[date | time], text: str) -> Any:
    """Parse an ISO 8601 date, time or datetime. Without an offset, the value is naive.

    As in the output of commands, a datetime may have "UTC" or "CEST" in place of an offset.
    """
    stripped, abbreviation = text.strip(), None
    if cls is datetime and (match := _ABBREVIATED_ZONE_RE.fullmatch(stripped)):
        stripped, abbreviation = match.groups()
    if dotted := _DOTTED_TIME_RE.match(stripped):
        day, hour, digits = dotted.groups()
        clock = f"{hour:0>2}:{digits}"
        raise AmbiguousInput(
            f"{text!r} could mean {clock} or {hour}.{digits} hours after midnight; write "
            f"{day}{clock}."
        )
    reject_ambiguous_day_month(stripped)
    pattern, example = _ISO_FORMATS[cls]
    value: Any = None
    if re.fullmatch(pattern, stripped, re.ASCII | re.IGNORECASE):
        with suppress(ValueError):
            value = cls.fromisoformat(stripped.upper())
    if value is None or (abbreviation and timezone.is_aware(value)):
        raise ValueError(f"{text!r} is not a valid time; write {example}.")
    return _apply_abbreviation(value, abbreviation) if abbreviation else value


def _apply_abbreviation(value: datetime, abbreviation: str) -> datetime:
    """Give a naive datetime the offset of "UTC", or of an abbreviation of the current zone.

    Other abbreviations aren't looked up, since "CST" and "IST" each stand for several offsets.
    """
    zone = timezone.get_current_timezone()
    readings = [
        value.replace(tzinfo=tzinfo, fold=fold)
        for tzinfo in (UTC, zone)
        for fold in (0, 1)
    ]
    matches = {
        at.isoformat()
        for at in readings
        if str(at.tzname()).upper() == abbreviation.upper()
    }
    if not matches:
        raise ValueError(
            f"{zone} doesn't use {abbreviation} at {value}; write UTC, or an offset such "
            "as +02:00."
        )
    if len(matches) > 1:
        reject_ambiguous_local_time(value)
    # Return a fixed offset, because Python ignores `fold` when it compares times of one zone.
    return datetime.fromisoformat(matches.pop())


def reject_ambiguous_day_month(text: str) -> None:
    """Raise AmbiguousInput for a date such as "01/02/2049", whose day and month could
    be swapped.
    """
    match = _SLASHED_DATE_RE.match(text.strip())
    if match is None:
        return
    first, second, year = int(match[1]), int(match[2]), match[3]
    if first != second and 1 <= first <= 12 and 1 <= second <= 12:
        year = year if len(year) == 4 else f"20{year}"
        raise AmbiguousInput(
            f"{text!r} could mean {year}-{first:02}-{second:02} or "
            f"{year}-{second:02}-{first:02}; write one of these."
        )


def reject_ambiguous_local_time(value: datetime) -> None:
    """Raise AmbiguousInput if the current time zone skips or repeats this naive datetime."""
    zone = timezone.get_current_timezone()
    first, second = (value.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    if first.utcoffset() == second.utcoffset():
        return
    is_repeated = first.astimezone(UTC) < second.astimezone(UTC)
    raise AmbiguousInput(
        f"{value} {'occurs twice' if is_repeated else 'does not exist'} in {zone}, because the "
        f"clocks change; write {first.isoformat()} or {second.isoformat()}."
    )


# --- JSON


def parse_json(text: str, *, may_quote: bool = False) -> Any:
    """Parse plain or typed JSON. Raise AmbiguousInput for a duplicate key or an unclear time."""
    try:
        return typed_json.loads(text, _reject_duplicate_keys, _clean_typed_time)
    except AmbiguousInput:
        raise
    except (ValueError, RecursionError) as error:
        # The text may hold an argument that its task redacts.
        subject = repr(text) if may_quote else "The text"
        prefix = f"{subject} is not valid JSON"
        if isinstance(error, json.JSONDecodeError):
            raise json.JSONDecodeError(
                f"{prefix}: {error.msg}", text, error.pos
            ) from None
        raise ValueError(f"{prefix}: {str(error).rstrip('.')}.") from None


def format_position(error: ValueError) -> str:
    """Return " at line 1, column 9" for an error of parse_json(), or "" if it has no position."""
    if isinstance(error, json.JSONDecodeError):
        return f" at line {error.lineno}, column {error.colno}"
    return ""


# The unambiguous ones among Django's formats: ISO 8601, "1 02:30:00", "2 days" and seconds.
_TIMEDELTA_RE = re.compile(
    rf"[-+]?PT?\d.*|[^:]+:\d+:[^:]+|-?\d+ days?|-?{_NUMBER_PATTERN}"
)


def _clean_typed_time(type_name: str, text: str) -> str:
    """Apply the rules above to the string of a typed value, such as time("18:30")."""
    if type_name == "timedelta" and not _TIMEDELTA_RE.fullmatch(text):
        return f"{parse_duration(text):f}"
    cls = next((cls for cls in _ISO_FORMATS if cls.__name__ == type_name), None)
    if cls is None:
        return text
    iso, bracket, suffix = text.partition("[")
    value, zone_name = parse_iso(cls, iso), suffix.removesuffix("]")
    is_local = suffix and cls is datetime and timezone.is_naive(value)
    if is_local and zone_name in typed_json.get_zone_names():
        with timezone.override(zone_name):
            parse_time(iso)  # Rejects a time that the clocks skip or repeat.
    return f"{value.isoformat()}{bracket}{suffix}"


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            values = (typed_json.dumps(value) for name, value in pairs if name == key)
            raise AmbiguousInput(
                f"The key {json.dumps(key)} is repeated, with {' and '.join(values)}; keep one."
            )
    return dict(pairs)
