"""now() for all waiting; durations as people give them, instants as people read them."""

import math
import time
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import Enum
from typing import Any, Final, TypeAlias

from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

# --- The clock for all waiting: it never steps, and it runs on while the machine sleeps

# A lease runs out while a laptop sleeps, but time.monotonic() stops then on Linux and macOS.
# CLOCK_BOOTTIME keeps running on Linux. macOS lacks that clock, and its CLOCK_MONOTONIC_RAW keeps
# running. On Windows, time.monotonic() itself keeps running.
_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC_RAW", None))


def now() -> float:
    """Return seconds since an arbitrary start; only differences mean anything."""
    if _CLOCK_ID is None:
        return time.monotonic()
    return time.clock_gettime(_CLOCK_ID)


# --- Durations as people give them: seconds as a number, or a timedelta

Duration = int | float | timedelta
# A century: no job waits longer on purpose, and "now" plus this is a date that Python
# (to the year 9999) and every database can hold.
LONGEST = timedelta(days=36_525).total_seconds()
_YEAR = LONGEST / 100


def seconds(value: Duration, *, what: str, minimum: float = 0) -> float:
    """Return a duration as float seconds.

    `what` names the value in messages ("delay", "LEASEQUEUE['LEASE']"). Raise TypeError
    if it is neither a number nor a timedelta, ValueError if it is not finite, below
    `minimum` seconds or above `LONGEST`.
    """
    if isinstance(value, timedelta):
        value = value.total_seconds()
    # True would pass for one second; it is a mistake.
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(
            f"{what} must be seconds (a number) or a timedelta, "
            f"not {type(value).__name__}."
        )
    # Compared before it becomes a float: an int of 400 digits would overflow.
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{what} must be a finite number of seconds, not {value}.")
    if value < minimum:
        raise ValueError(
            f"{what} must be at least {minimum:g} seconds, "
            f"not {max(value, -LONGEST):.6g}."
        )
    if value > LONGEST:
        raise ValueError(f"{what} must be at most {LONGEST:,.0f} seconds (a century).")
    return float(value)


def delay_seconds(value: Duration, *, what: str) -> float:
    """Return seconds() of a time from now. Raise ValueError for what looks like a timestamp."""
    delay = seconds(value, what=what)
    if not isinstance(value, timedelta) and abs(delay - time.time()) < _YEAR:
        raise ValueError(
            f"{what} is {value}, which could be a Unix timestamp or {delay / _YEAR:.0f} years "
            "from now. Subtract time.time() from a timestamp, or pass a timedelta."
        )
    return delay


# --- The options `timeout` and `expires`


class Inherit(Enum):
    """The default of options for which None means "off"."""

    INHERIT = "inherit"

    def __repr__(self) -> str:
        return self.name


INHERIT: Final = Inherit.INHERIT
# What a dispatch takes as `timeout` and as `expires`.
Timeout: TypeAlias = Duration | Inherit | None
Expires: TypeAlias = Duration | datetime | Inherit | None


def check_time_limit(option: str, value: Duration | None) -> float | None:
    """Return a limit of time in seconds, or None; raise unless it is a positive duration."""
    if value is None:
        return None
    limit = seconds(value, what=option)
    if limit == 0:
        raise ValueError(
            f"{option} must be more than 0 seconds; use None for no limit."
        )
    return limit


# --- Instants and spans as people read them, and as JSON has them

_MINUTE, _HOUR, _DAY = 60, 3600, 86400


def local_time(value: datetime) -> str:
    """Return an instant in the current time zone, to the second.

    Not by Django's own formats: without USE_TZ they would show UTC as if it were local.
    """
    try:
        value = timezone.localtime(value)
    except OverflowError:  # next to the ends of the calendar
        return value.isoformat(sep=" ")
    return value.strftime("%Y-%m-%d %H:%M:%S %Z")


def with_isoformat(values: dict[str, Any]) -> dict[str, Any]:
    """Return the values by their names, the instants among them as ISO 8601."""
    return {
        name: value.isoformat() if isinstance(value, datetime) else value
        for name, value in values.items()
    }


def span(seconds: float) -> str:
    """Return a rounded span: "89 seconds", "3 minutes", "1 h 29 min", "2 d 5 h"."""
    whole = max(0, int(seconds))
    if whole < 2 * _MINUTE and whole != _MINUTE:
        return ngettext("%(n)d second", "%(n)d seconds", whole) % {"n": whole}
    hours, minutes = divmod((whole + _MINUTE // 2) // _MINUTE, 60)
    if not hours:
        return ngettext("%(n)d minute", "%(n)d minutes", minutes) % {"n": minutes}
    if hours < 48 and minutes:
        return _("%(hours)d h %(minutes)d min") % {"hours": hours, "minutes": minutes}
    if hours < 48:
        return ngettext("%(n)d hour", "%(n)d hours", hours) % {"n": hours}
    days, hours = divmod((whole + _HOUR // 2) // _HOUR, 24)
    if days < 10 and hours:
        return _("%(days)d d %(hours)d h") % {"days": days, "hours": hours}
    days = (whole + _DAY // 2) // _DAY
    return ngettext("%(n)d day", "%(n)d days", days) % {"n": days}


# The upper bounds of a histogram's buckets, in seconds. Stored counts depend on them.
BOUNDS = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 21600)


@dataclass(slots=True)
class Histogram:
    """Durations in seconds. `counts`: how many are in each bucket of BOUNDS, and above the last."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    sum: float = 0.0

    @property
    def count(self) -> int:
        """How many durations there are."""
        return sum(self.counts)

    def merge(self, counts: list[int], seconds: float) -> None:
        """Add the counts and the sum of another histogram."""
        self.counts = [a + b for a, b in zip(self.counts, counts, strict=True)]
        self.sum += seconds

    def quantile(self, part: float) -> float | None:
        """Estimate a quantile, such as 0.95, as Prometheus does; None without durations."""
        rank, lower = part * self.count, 0.0
        for upper, count in zip(BOUNDS, self.counts, strict=False):
            if count and rank <= count:
                return lower + (upper - lower) * rank / count
            rank, lower = rank - count, upper
        return lower if self.count else None
