"""The monotonic clock that measures all waits, and the validation of durations."""

import math
import time
from datetime import datetime, timedelta
from enum import Enum
from typing import Final, TypeAlias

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
