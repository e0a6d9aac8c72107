"""Compute the scheduled times of cron expressions and intervals, including across DST changes.

In this module, an "instant" is an aware datetime in UTC, and a "wall time" is a naive
datetime in a local time zone.
"""

import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import dropwhile, takewhile
from typing import Protocol
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

CRON, EVERY = "cron", "every"
SECOND = timedelta(seconds=1)
_MICROSECOND = timedelta(microseconds=1)
# To find a DST change, sample the zone's UTC offset at this interval. This assumes that
# no zone changes its clocks and changes them back in less time.
_UTC_OFFSET_SEARCH_STEP = timedelta(hours=12)
# The start date for validating a cron expression. Any date would do, but starting in a
# leap year finds 29 February quickly.
_CRON_VALIDATION_START_DATE = datetime(2000, 1, 1)  # noqa: DTZ001
_CRON_SHORTCUTS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class ScheduleTimes(Protocol):
    """A rule that yields a schedule's due times, in strictly ascending order."""

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all scheduled times later than `instant`, as aware datetimes in UTC."""
        ...


def build_schedule_times(
    kind: str,
    text: str,
    zone: str,
    anchor: datetime,
    starts: datetime | None = None,
    ends: datetime | None = None,
) -> ScheduleTimes:
    """Return the rule that yields a schedule's due times. Raise ValueError if `text` is invalid.

    An interval is counted from `starts` if that is given, and otherwise from `anchor`.
    The times are limited to the range from `starts` (inclusive) to `ends` (exclusive).
    """
    if kind == CRON:
        return _BoundedScheduleTimes(CronTimes(text, zone), starts, ends)
    if kind == EVERY:
        return _BoundedScheduleTimes(
            IntervalTimes(text, starts or anchor), starts, ends
        )
    raise ValueError(f"A schedule's kind must be 'cron' or 'every', not {kind!r}.")


def expand_cron_shortcut(text: str) -> str:
    """Return the five fields for a shortcut such as "@daily", and other lines unchanged.

    Only the fields are stored, so that the code that reads a schedule needs no shortcuts.
    """
    if text.startswith("@") and text.lower() not in _CRON_SHORTCUTS:
        raise ValueError(
            f"{text!r} is not a valid cron line: the only shortcuts are "
            f"{', '.join(_CRON_SHORTCUTS)}."
        )
    return _CRON_SHORTCUTS.get(text.lower(), text)


class CronTimes:
    """The times that match a cron expression in a time zone.

    The cronsim library parses the expression and finds the matching local times. This
    class handles DST changes, following the rules of Debian's cron; see
    docs/reference/schedules.md.
    """

    def __init__(self, text: str, zone: str) -> None:
        self.text, self.zone = text, get_time_zone(zone)
        *fields, weekday = text.split() or [""]
        # cronsim rejects the "+", so a release without this syntax reports the schedule as
        # broken instead of firing it on other days.
        self._requires_both_days = weekday.startswith("+")
        self._cronsim_text = " ".join([*fields, weekday.removeprefix("+")])
        self._validate_expression()
        minute, hour = text.split()[-5:-3]
        self._has_wildcard_time = minute.startswith("*") or hour.startswith("*")

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all scheduled times later than `instant`, as aware datetimes in UTC."""
        # OverflowError means that the local time has passed datetime.max.
        with contextlib.suppress(OverflowError):
            yield from (
                self._iter_wildcard_matches(instant)
                if self._has_wildcard_time
                else self._iter_fixed_time_matches(instant)
            )

    def _iter_fixed_time_matches(self, last: datetime) -> Iterator[datetime]:
        """Yield the due times of an expression with a fixed time, such as "30 2 * * *".

        It is due exactly once on each matching day, even if a DST change skips or
        repeats 02:30.
        """
        for wall_time in self._iter_matching_local_times(to_wall_time(last, self.zone)):
            instant = wall_time_to_utc(wall_time, self.zone)
            if instant > last:
                yield instant
                last = instant

    def _iter_wildcard_matches(self, last: datetime) -> Iterator[datetime]:
        """Yield the due times of an expression whose minute or hour starts with `*`.

        Such an expression is due whenever the local clock matches it, even in an hour
        that a DST change repeats.
        """
        offset = utc_offset(last, self.zone)
        wall_time = last.replace(tzinfo=None) + offset
        while True:
            for match in self._iter_matching_local_times(wall_time):
                instant = (match - offset).replace(tzinfo=UTC)
                change = find_utc_offset_change(last, instant, self.zone)
                if change is not None:
                    break
                yield instant
                last = instant
            else:
                return
            # The UTC offset changed, so restart the search from there with the new offset.
            last, offset = change, utc_offset(change, self.zone)
            wall_time = change.replace(tzinfo=None) + offset - SECOND

    def _iter_matching_local_times(self, wall_time: datetime) -> Iterator[datetime]:
        matches = CronSim(self._cronsim_text, wall_time)
        matches.day_and |= self._requires_both_days
        return matches

    def _validate_expression(self) -> None:
        try:
            matches = self._iter_matching_local_times(_CRON_VALIDATION_START_DATE)
            if next(matches, None) is not None:
                return
            problem = "it matches no day in fifty years"
        except CronSimError as error:
            text = str(error) or "it can't be read"
            problem = text[0].lower() + text[1:]
        except Exception as error:  # The parser may fail an assertion, for example.
            problem = f"it can't be read ({type(error).__name__})"
        raise ValueError(
            f"{self.text!r} is not a valid cron line: {problem}. Use five fields (minute, hour, "
            "day of month, month and day of week), as in '*/10 * * * *', or six with the "
            "seconds first."
        )


class IntervalTimes:
    """Scheduled times at a fixed interval.

    They are all counted from `anchor`, in both directions, so that delays don't accumulate.
    """

    def __init__(self, text: str, anchor: datetime) -> None:
        if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 3_155_760_000):
            raise ValueError(
                "An interval must be a whole number of seconds, from 1 second to a century, "
                f"not {text!r}."
            )
        self._interval, self._start_time = timedelta(seconds=int(text)), anchor

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all scheduled times later than `instant`, as aware datetimes in UTC."""
        number = (instant - self._start_time) // self._interval + 1
        try:
            while True:
                yield self._start_time + number * self._interval
                number += 1
        except OverflowError:  # The time is past datetime.max.
            return


class _BoundedScheduleTimes:
    """Restricts a schedule's times to the range from `starts` (inclusive) to `ends` (exclusive)."""

    def __init__(
        self, ticks: ScheduleTimes, starts: datetime | None, ends: datetime | None
    ) -> None:
        self._unbounded_times, self._starts_at, self._ends_at = ticks, starts, ends

    def after(self, instant: datetime) -> Iterator[datetime]:
        ticks = self._unbounded_times.after(instant)
        if self._starts_at is not None and self._starts_at > instant:
            starts = self._starts_at
            ticks = self._unbounded_times.after(starts - _MICROSECOND)
            ticks = dropwhile(lambda tick: tick < starts, ticks)
        if self._ends_at is None:
            return ticks
        ends = self._ends_at
        return takewhile(lambda tick: tick < ends, ticks)


# Time zones and UTC offset changes


def get_time_zone(name: str) -> ZoneInfo:
    """Return the time zone with this IANA name, or raise ValueError."""
    try:
        return ZoneInfo(name)
    # ZoneInfo looks the name up as a file path, which can fail in several ways.
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        raise ValueError(
            f"{name!r} is not a known time zone. Use an IANA name such as 'Europe/Paris'. If "
            "the system has no time zone database, install tzdata."
        ) from error


def utc_offset(instant: datetime, zone: ZoneInfo) -> timedelta:
    """Return the zone's UTC offset at this instant."""
    offset = instant.astimezone(zone).utcoffset()
    assert offset is not None
    return offset


def to_wall_time(instant: datetime, zone: ZoneInfo) -> datetime:
    """Convert an instant to a naive datetime in the given zone."""
    return instant.astimezone(zone).replace(tzinfo=None, fold=0)


def wall_time_to_utc(wall_time: datetime, zone: ZoneInfo) -> datetime:
    """Convert a naive local time to UTC, handling DST changes.

    A time that occurs twice maps to its first occurrence. A time that the clock skips
    maps to the moment of the clock change.
    """
    instant = wall_time.replace(tzinfo=zone, fold=0).astimezone(UTC)
    if to_wall_time(instant, zone) == wall_time:
        return instant
    # This local time doesn't exist, because a DST change skipped it. Return the moment
    # when the clocks changed. Converting the time with the new UTC offset (fold=1) and
    # with the old one (fold=0) gives a range that contains that moment.
    early = wall_time.replace(tzinfo=zone, fold=1).astimezone(UTC)
    return find_utc_offset_change(early, instant, zone) or instant


def find_utc_offset_change(
    start: datetime, end: datetime, zone: ZoneInfo
) -> datetime | None:
    """Return the first UTC offset change after `start` and up to `end`, or None."""
    before = utc_offset(start, zone)
    while start < end:
        after = (
            end
            if end - start <= _UTC_OFFSET_SEARCH_STEP
            else start + _UTC_OFFSET_SEARCH_STEP
        )
        if utc_offset(after, zone) != before:
            return _bisect_offset_change(start, after, zone)
        start = after
    return None


def _bisect_offset_change(start: datetime, end: datetime, zone: ZoneInfo) -> datetime:
    before = utc_offset(start, zone)
    # Offsets change at whole seconds. With a fraction, the range could stop shrinking.
    start, end = start.replace(microsecond=0), end.replace(microsecond=0)
    while end - start > SECOND:
        middle = start + (end - start) // 2
        middle = middle.replace(microsecond=0)
        if utc_offset(middle, zone) == before:
            start = middle
        else:
            end = middle
    return end


def is_dst_change_day(instant: datetime, zone: ZoneInfo) -> bool:
    """Return whether the UTC offset changes on the local day that contains this instant."""
    day = to_wall_time(instant, zone).replace(hour=0, minute=0, second=0, microsecond=0)
    start, end = (
        wall_time_to_utc(day, zone),
        wall_time_to_utc(day + timedelta(days=1), zone),
    )
    return find_utc_offset_change(start - SECOND, end - SECOND, zone) is not None
