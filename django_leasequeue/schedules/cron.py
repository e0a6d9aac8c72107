"""Compute the ticks (due times) of cron expressions and intervals, including across DST changes.

An "instant" is an aware datetime in UTC. A "wall time" is a naive datetime in a local
time zone.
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
# The step for scanning for UTC offset changes. Two changes that cancel each other out
# are assumed to be further apart than this.
_OFFSET_SCAN_STEP = timedelta(hours=12)
# The start date for validating a cron expression. Any date would do, but starting in a
# leap year finds 29 February quickly.
_VALIDATION_START = datetime(2000, 1, 1)  # noqa: DTZ001


class Ticks(Protocol):
    """A strictly ascending sequence of times at which a schedule is due."""

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all ticks later than `instant`, as aware datetimes in UTC."""
        ...


def make_ticks(
    kind: str,
    text: str,
    zone: str,
    anchor: datetime,
    starts: datetime | None = None,
    ends: datetime | None = None,
) -> Ticks:
    """Return the ticks of a schedule. Raise ValueError for an invalid expression.

    An interval is counted from `starts` if that is given, and otherwise from `anchor`.
    Ticks are limited to the range from `starts` (inclusive) to `ends` (exclusive).
    """
    if kind == CRON:
        return _BoundedTicks(CronTicks(text, zone), starts, ends)
    if kind == EVERY:
        return _BoundedTicks(IntervalTicks(text, starts or anchor), starts, ends)
    raise ValueError(f"A schedule's kind must be 'cron' or 'every', not {kind!r}.")


class CronTicks:
    """The ticks of a cron expression, evaluated in a time zone.

    The cronsim library parses the fields and finds the matching wall times. This class
    handles DST changes, following the rules of Debian's cron; see docs/schedules.md.
    """

    def __init__(self, text: str, zone: str) -> None:
        self.text, self.zone = text, find_zone(zone)
        self._validate()
        minute, hour = text.split()[-5:-3]
        self._has_wildcard_time = minute.startswith("*") or hour.startswith("*")

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all ticks later than `instant`, as aware datetimes in UTC."""
        # OverflowError means that the local time has passed datetime.max.
        with contextlib.suppress(OverflowError):
            yield from (
                self._wildcard_ticks(instant)
                if self._has_wildcard_time
                else self._fixed_time_ticks(instant)
            )

    def _fixed_time_ticks(self, last: datetime) -> Iterator[datetime]:
        """Yield ticks for fixed times of day: each exactly once a day, even if DST skips it."""
        for wall_time in self._matching_wall_times(to_wall_time(last, self.zone)):
            instant = wall_time_to_utc(wall_time, self.zone)
            if instant > last:
                yield instant
                last = instant

    def _wildcard_ticks(self, last: datetime) -> Iterator[datetime]:
        """Yield ticks when the minute or hour is `*`: every time the local clock matches."""
        offset = utc_offset(last, self.zone)
        wall_time = last.replace(tzinfo=None) + offset
        while True:
            for match in self._matching_wall_times(wall_time):
                instant = (match - offset).replace(tzinfo=UTC)
                change = find_offset_change(last, instant, self.zone)
                if change is not None:
                    break
                yield instant
                last = instant
            else:
                return
            # The UTC offset changed, so restart the search from there with the new offset.
            last, offset = change, utc_offset(change, self.zone)
            wall_time = change.replace(tzinfo=None) + offset - SECOND

    def _matching_wall_times(self, wall_time: datetime) -> Iterator[datetime]:
        return CronSim(self.text, wall_time)

    def _validate(self) -> None:
        try:
            if next(iter(CronSim(self.text, _VALIDATION_START)), None) is not None:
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


class IntervalTicks:
    """Ticks at a fixed interval, counted from an anchor so that delays don't accumulate."""

    def __init__(self, text: str, anchor: datetime) -> None:
        if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 3_155_760_000):
            raise ValueError(
                "An interval must be a whole number of seconds, from 1 second to a century, "
                f"not {text!r}."
            )
        self._step, self._anchor = timedelta(seconds=int(text)), anchor

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all ticks later than `instant`, as aware datetimes in UTC."""
        number = max((instant - self._anchor) // self._step + 1, 0)
        try:
            while True:
                yield self._anchor + number * self._step
                number += 1
        except OverflowError:  # Past datetime.max.
            return


class _BoundedTicks:
    """Restricts ticks to the range from `starts` (inclusive) to `ends` (exclusive)."""

    def __init__(
        self, ticks: Ticks, starts: datetime | None, ends: datetime | None
    ) -> None:
        self._ticks, self._starts, self._ends = ticks, starts, ends

    def after(self, instant: datetime) -> Iterator[datetime]:
        ticks = self._ticks.after(instant)
        if self._starts is not None and self._starts > instant:
            starts = self._starts
            ticks = self._ticks.after(starts - _MICROSECOND)
            ticks = dropwhile(lambda tick: tick < starts, ticks)
        if self._ends is None:
            return ticks
        ends = self._ends
        return takewhile(lambda tick: tick < ends, ticks)


# Time zones and UTC offset changes


def find_zone(name: str) -> ZoneInfo:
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
    """Return the first instant at which the zone's clock reaches or skips past this wall time."""
    instant = wall_time.replace(tzinfo=zone, fold=0).astimezone(UTC)
    if to_wall_time(instant, zone) == wall_time:
        return instant
    # This wall time falls in a DST gap. Interpreted with the offset after the gap, it
    # lies before the change; with the offset before the gap, it lies after. Search
    # between the two.
    early = wall_time.replace(tzinfo=zone, fold=1).astimezone(UTC)
    return find_offset_change(early, instant, zone) or instant


def find_offset_change(
    start: datetime, end: datetime, zone: ZoneInfo
) -> datetime | None:
    """Return the first UTC offset change after `start` and up to `end`, or None."""
    before = utc_offset(start, zone)
    while start < end:
        after = end if end - start <= _OFFSET_SCAN_STEP else start + _OFFSET_SCAN_STEP
        if utc_offset(after, zone) != before:
            return _bisect_offset_change(start, after, zone)
        start = after
    return None


def _bisect_offset_change(start: datetime, end: datetime, zone: ZoneInfo) -> datetime:
    before = utc_offset(start, zone)
    start = start.replace(microsecond=0)
    while end - start > SECOND:
        middle = start + (end - start) // 2
        middle = middle.replace(microsecond=0)
        if utc_offset(middle, zone) == before:
            start = middle
        else:
            end = middle
    return end.replace(microsecond=0)


def offset_changes_on_day(instant: datetime, zone: ZoneInfo) -> bool:
    """Return whether the UTC offset changes on the local day that contains this instant."""
    day = to_wall_time(instant, zone).replace(hour=0, minute=0, second=0, microsecond=0)
    start, end = (
        wall_time_to_utc(day, zone),
        wall_time_to_utc(day + timedelta(days=1), zone),
    )
    return find_offset_change(start - SECOND, end - SECOND, zone) is not None
