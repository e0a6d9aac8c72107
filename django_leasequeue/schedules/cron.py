"""The ticks of cron lines and intervals, with what changes of the clock do to them.

An instant is an aware datetime in UTC. A reading is a naive datetime: what a local clock shows.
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
# Two changes of a clock that cancel each other are further apart than this.
_STEP = timedelta(hours=12)
# Any day would do to check a cron line; after the start of a leap year, 29 February is near.
_SOME_DAY = datetime(2000, 1, 1)  # noqa: DTZ001


class Ticks(Protocol):
    """Instants in ascending order, none twice."""

    def after(self, instant: datetime) -> Iterator[datetime]:
        """Yield all that are later than this, as aware datetimes in UTC."""
        ...


def make_ticks(
    kind: str,
    text: str,
    zone: str,
    anchor: datetime,
    starts: datetime | None = None,
    ends: datetime | None = None,
) -> Ticks:
    """Return the ticks of a schedule. Raises ValueError for a text that can't be read.

    `anchor`: the instant from which an interval is counted, unless there is `starts`. The ticks
    lie from `starts` on and before `ends`.
    """
    if kind == CRON:
        return _Bounded(CronLine(text, zone), starts, ends)
    if kind == EVERY:
        return _Bounded(Interval(text, starts or anchor), starts, ends)
    raise ValueError(f"A schedule's kind must be 'cron' or 'every', not {kind!r}.")


class CronLine:
    """The ticks of a cron line, by the local clock of a zone.

    The library cronsim reads the fields and finds the readings that match. What a change of the
    clock does to them is decided here, by the rules of Debian's cron: see docs/schedules.md.
    """

    def __init__(self, text: str, zone: str) -> None:
        self.text, self.zone = text, find_zone(zone)
        self._check()
        minute, hour = text.split()[-5:-3]
        self._is_repeated = minute.startswith("*") or hour.startswith("*")

    def after(self, instant: datetime) -> Iterator[datetime]:
        """See Ticks."""
        # Raised at the end of the calendar, by the clock of the zone.
        with contextlib.suppress(OverflowError):
            yield from (
                self._repeated(instant) if self._is_repeated else self._fixed(instant)
            )

    def _fixed(self, last: datetime) -> Iterator[datetime]:
        """Yield the ticks of fixed times of day: each once a day, even if the clock skips it."""
        for shown in self._matches(reading(last, self.zone)):
            instant = reached(shown, self.zone)
            if instant > last:
                yield instant
                last = instant

    def _repeated(self, last: datetime) -> Iterator[datetime]:
        """Yield the ticks of lines with `*` as minute or hour: whenever the clock matches."""
        offset = utc_offset(last, self.zone)
        shown = last.replace(tzinfo=None) + offset
        while True:
            for match in self._matches(shown):
                instant = (match - offset).replace(tzinfo=UTC)
                change = change_between(last, instant, self.zone)
                if change is not None:
                    break
                yield instant
                last = instant
            else:
                return
            # From this change on the clock has another offset.
            last, offset = change, utc_offset(change, self.zone)
            shown = change.replace(tzinfo=None) + offset - SECOND

    def _matches(self, shown: datetime) -> Iterator[datetime]:
        return CronSim(self.text, shown)

    def _check(self) -> None:
        try:
            if next(iter(CronSim(self.text, _SOME_DAY)), None) is not None:
                return
            problem = "it matches no day in fifty years"
        except CronSimError as error:
            text = str(error) or "it can't be read"
            problem = text[0].lower() + text[1:]
        except Exception as error:  # such as an assertion of the parser's
            problem = f"it can't be read ({type(error).__name__})"
        raise ValueError(
            f"{self.text!r} is not a valid cron line: {problem}. Use five fields (minute, hour, "
            "day of month, month and day of week), as in '*/10 * * * *', or six with the "
            "seconds first."
        )


class Interval:
    """Ticks every so many seconds, counted from an anchor, so that delays don't add up."""

    def __init__(self, text: str, anchor: datetime) -> None:
        if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 3_155_760_000):
            raise ValueError(
                "An interval must be a whole number of seconds, from 1 second to a century, "
                f"not {text!r}."
            )
        self._step, self._anchor = timedelta(seconds=int(text)), anchor

    def after(self, instant: datetime) -> Iterator[datetime]:
        """See Ticks."""
        number = max((instant - self._anchor) // self._step + 1, 0)
        try:
            while True:
                yield self._anchor + number * self._step
                number += 1
        except OverflowError:  # the end of the calendar
            return


class _Bounded:
    """Ticks from `starts` on and before `ends`."""

    def __init__(
        self, ticks: Ticks, starts: datetime | None, ends: datetime | None
    ) -> None:
        self._ticks, self._starts, self._ends = ticks, starts, ends

    def after(self, instant: datetime) -> Iterator[datetime]:
        found = self._ticks.after(instant)
        if self._starts is not None and self._starts > instant:
            starts = self._starts
            found = self._ticks.after(starts - _MICROSECOND)
            found = dropwhile(lambda tick: tick < starts, found)
        if self._ends is None:
            return found
        ends = self._ends
        return takewhile(lambda tick: tick < ends, found)


# Local clocks, and when they are put forward or back


def find_zone(name: str) -> ZoneInfo:
    """Return the time zone of this IANA name. Raises ValueError."""
    try:
        return ZoneInfo(name)
    # The name is looked for as a file, which can fail in several ways.
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        raise ValueError(
            f"{name!r} is not a known time zone. Use an IANA name such as 'Europe/Paris'. If "
            "the system has no time zone database, install tzdata."
        ) from error


def utc_offset(instant: datetime, zone: ZoneInfo) -> timedelta:
    """Return by how much the clock of the zone is ahead of UTC at this instant."""
    found = instant.astimezone(zone).utcoffset()
    assert found is not None
    return found


def reading(instant: datetime, zone: ZoneInfo) -> datetime:
    """Return what the clock of the zone shows at this instant."""
    return instant.astimezone(zone).replace(tzinfo=None, fold=0)


def reached(shown: datetime, zone: ZoneInfo) -> datetime:
    """Return the first instant at which the clock shows this reading, or has skipped it."""
    instant = shown.replace(tzinfo=zone, fold=0).astimezone(UTC)
    if reading(instant, zone) == shown:
        return instant
    # The clock skips it. Read with the offset after the gap it lies before the change, and with
    # the one before the gap after it.
    early = shown.replace(tzinfo=zone, fold=1).astimezone(UTC)
    return change_between(early, instant, zone) or instant


def change_between(start: datetime, end: datetime, zone: ZoneInfo) -> datetime | None:
    """Return when the clock's offset first changes after `start`, up to `end`; else None."""
    before = utc_offset(start, zone)
    while start < end:
        after = end if end - start <= _STEP else start + _STEP
        if utc_offset(after, zone) != before:
            return _change_within(start, after, zone)
        start = after
    return None


def _change_within(start: datetime, end: datetime, zone: ZoneInfo) -> datetime:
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


def changes_that_day(instant: datetime, zone: ZoneInfo) -> bool:
    """Whether the clock is put forward or back on the local day of this instant."""
    day = reading(instant, zone).replace(hour=0, minute=0, second=0, microsecond=0)
    start, end = reached(day, zone), reached(day + timedelta(days=1), zone)
    return change_between(start - SECOND, end - SECOND, zone) is not None
