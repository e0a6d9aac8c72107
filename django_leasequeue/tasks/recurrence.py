"""When a task runs by itself: cron(...), every(...), and which missed ticks are run."""

import json
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from typing import Any, NamedTuple, Never

from django.conf import settings

from django_leasequeue.clock import INHERIT, Duration, Inherit, check_time_limit
from django_leasequeue.concurrency import (
    Concurrencies,
    Concurrency,
    Rate,
    Rates,
    as_concurrencies,
    as_rates,
    from_json,
)
from django_leasequeue.dedup import Dedup, as_dedup
from django_leasequeue.schedules.cron import CRON, EVERY, Ticks, make_ticks
from django_leasequeue.tasks import serialization
from django_leasequeue.validation import LARGEST, check_text, check_whole

LONGEST_SCHEDULE = 255
LONGEST_EXPRESSION = 255
SKIP, ALLOW = "skip", "allow"
OVERLAP = (SKIP, ALLOW)
LATEST, ALL, NONE = "latest", "all", "none"
MISSED = (LATEST, ALL, NONE)
# How many jobs `missed="all"` makes at the most: the default, and the largest cap.
CAP, LARGEST_CAP = 100, 1000
# Workers are late by milliseconds, and by seconds while they restart. A tick that is later than
# this was missed.
TOO_LATE = timedelta(minutes=1)
_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, kw_only=True)
class Recurrence:
    """What `cron` and `every` return. The options are those of `cron`."""

    kind: str
    text: str
    # IANA name; the project's TIME_ZONE unless given.
    tz: str | None = None
    name: str | None = None
    args: Sequence[Any] = ()
    kwargs: dict[str, Any] = field(default_factory=dict, hash=False)
    queue: str | None = None
    priority: int | None = None
    max_attempts: int | None = None
    timeout: Duration | Inherit | None = INHERIT
    expires: Duration | Inherit | None = INHERIT
    group: str | None = None
    meta: dict[str, Any] | None = field(default=None, hash=False)
    dedup: str | Dedup | None = None
    concurrency: Concurrencies | None = None
    rate: Rates | None = None
    missed: str = LATEST
    cap: int = CAP
    overlap: str = SKIP
    starts: datetime | None = None
    ends: datetime | None = None
    limit: int | None = None

    def __post_init__(self) -> None:
        if self.name is not None:
            check_text("name of a schedule", self.name, LONGEST_SCHEDULE)
        check_text("expression", self.text, LONGEST_EXPRESSION)
        _choice("missed", self.missed, MISSED)
        _choice("overlap", self.overlap, OVERLAP)
        _whole("cap", self.cap, LARGEST_CAP)
        if self.limit is not None:
            _whole("limit", self.limit, LARGEST)
        if not isinstance(self.args, list | tuple):
            raise TypeError(
                f"args must be a list or tuple, not {type(self.args).__name__}."
            )
        object.__setattr__(self, "args", tuple(self.args))
        for what in ("kwargs", "meta"):
            value = getattr(self, what)
            if value is not None and not isinstance(value, dict):
                raise TypeError(f"{what} must be a dict, not {type(value).__name__}.")
        for what in ("starts", "ends"):
            _check_instant(what, getattr(self, what))
        if self.starts and self.ends and self.starts >= self.ends:
            raise ValueError("starts must be before ends.")
        # Raises for values that are no JSON, such as callables: arguments that are computed for
        # each tick are set by a receiver of before_schedule.
        for what in ("args", "kwargs", "meta"):
            value = getattr(self, what)
            value = list(value) if what == "args" else value or {}
            serialization.dump(value, what=what, max_bytes=LARGEST)
        self._time_limits()
        _dedup_as_json(self.dedup)
        if self.concurrency is not None:
            keys = as_concurrencies(from_json(Concurrency, self.concurrency))
            object.__setattr__(self, "concurrency", keys)
        if self.rate is not None:
            object.__setattr__(self, "rate", as_rates(from_json(Rate, self.rate)))
        make_ticks(self.kind, self.text, self.zone, _EPOCH, self.starts, self.ends)

    @property
    def zone(self) -> str:
        """The time zone whose clock counts."""
        if self.tz is not None:
            return self.tz
        return settings.TIME_ZONE if self.kind == CRON else "UTC"

    def called(self, name: str) -> "Recurrence":
        """Return the recurrence with this name, unless it has one."""
        return self if self.name else replace(self, name=name)

    @property
    def options(self) -> dict[str, Any]:
        """The options of its dispatches, as JSON."""
        options = {
            "queue": self.queue,
            "priority": self.priority,
            "max_attempts": self.max_attempts,
            "group": self.group,
            "meta": self.meta,
            "dedup": _dedup_as_json(self.dedup),
            "concurrency": _limits_as_json(self.concurrency),
            "rate": _limits_as_json(self.rate),
        }
        chosen = {key: value for key, value in options.items() if value is not None}
        return chosen | self._time_limits()

    def _time_limits(self) -> dict[str, float | None]:
        """Return `timeout` and `expires` in seconds, checked, as far as they are given."""
        limits = {"timeout": self.timeout, "expires": self.expires}
        return {
            name: check_time_limit(name, value)
            for name, value in limits.items()
            if value is not INHERIT
        }

    def columns(self, task: str) -> dict[str, Any]:
        """Return the columns of a schedule's row that the code decides."""
        return {
            "task": task,
            "kind": self.kind,
            "expression": self.text,
            "tz": self.zone,
            # As they will be read from the row.
            "args": json.loads(json.dumps(list(self.args))),
            "kwargs": json.loads(json.dumps(self.kwargs)),
            "options": self.options,
            "missed": self.missed,
            "cap": self.cap,
            "overlap": self.overlap,
            "starts_at": self.starts and self.starts.astimezone(UTC),
            "ends_at": self.ends and self.ends.astimezone(UTC),
            "limit": self.limit,
        }


def cron(text: str, tz: str | None = None, **options: Any) -> Recurrence:
    """Run a task on a cron schedule: `cron("30 2 * * MON-FRI", tz="Europe/Paris")`.

    - `text`: minute, hour, day of month, month and day of week, as in crontab(5). Names, `L`,
      `LW` and `MON#2` are supported. With six fields, the seconds come first.
    - `tz`: an IANA time zone name, by default the project's TIME_ZONE.
    - `name`: the schedule's name, by default the task's.
    - `args`, `kwargs`: JSON values, the same for each tick. To vary them, use
      signals.before_schedule.
    - `queue`, `priority`, `max_attempts`, `group`, `meta`, `dedup`, `concurrency`, `rate`: see
      `Job.objects.dispatch`.
    - `timeout`, `expires`: as for a task; `expires` counts from the tick.
    - `missed`: how to handle ticks that passed while no worker ran. "latest" (default) runs the
      last one, "all" runs the last `cap` (default 100), and "none" skips any that is over a
      minute late.
    - `overlap`: "skip" (default) creates no job while the previous one is unfinished; "allow"
      creates it anyway.
    - `starts`, `ends`: aware datetimes that bound the ticks; `ends` is exclusive.
    - `limit`: the maximum total number of jobs.

    Raises TypeError or ValueError for invalid values.
    """
    if not isinstance(text, str):
        raise TypeError(f"A cron line must be a str, not {type(text).__name__}.")
    return Recurrence(kind=CRON, text=" ".join(text.split()), tz=tz, **options)


def every(
    *positional: Never,
    weeks: float = 0,
    days: float = 0,
    hours: float = 0,
    minutes: float = 0,
    seconds: float = 0,
    **options: Any,
) -> Recurrence:
    """Run a task at an interval: `every(minutes=10)`. Options as for `cron`, without `tz`.

    Counted from `starts`, or else from the time at which the schedule was first stored: tick n
    is n intervals after that, however late any run was. The interval must be a whole number of
    seconds, at least one. Pass it by keyword; a positional argument raises TypeError.
    """
    if positional:
        raise TypeError(
            "every() needs the interval's unit as a keyword, such as every(seconds=60) "
            "or every(minutes=10)."
        )
    try:
        step = timedelta(
            weeks=weeks, days=days, hours=hours, minutes=minutes, seconds=seconds
        )
    except OverflowError:
        raise ValueError("every() takes at most a century.") from None
    if step < timedelta(seconds=1) or step.microseconds:
        raise ValueError(
            f"every() takes whole seconds, at least one, not {step.total_seconds():g} s."
        )
    if "tz" in options:
        raise TypeError(
            "every() does not accept tz: an interval is the same in every time zone."
        )
    return Recurrence(kind=EVERY, text=str(step // timedelta(seconds=1)), **options)


def _dedup_as_json(dedup: str | Dedup | None) -> Any:
    rules = as_dedup(dedup)
    if rules is None:
        return None
    found = asdict(rules) | {"ttl": rules.window and rules.window.total_seconds()}
    return {key: value for key, value in found.items() if value}


def _limits_as_json(limits: Any) -> Any:
    if limits is None:
        return None
    found = [asdict(one) for one in limits]
    # Workers of 0.1.0 read a single concurrency key, but no list.
    return found[0] if len(found) == 1 else found


def _choice(what: str, value: Any, known: tuple[str, ...]) -> None:
    if value not in known:
        raise ValueError(
            f"{what} must be one of {', '.join(map(repr, known))}, not {value!r}."
        )


def _whole(what: str, value: Any, most: int) -> None:
    check_whole(what, value, most=most, bounds=f"1 to {most:,}, not {value}")


def _check_instant(what: str, value: Any) -> None:
    if value is None:
        return
    if not isinstance(value, datetime):
        raise TypeError(f"{what} must be a datetime, not {type(value).__name__}.")
    if value.utcoffset() is None:
        raise ValueError(f"{what} must be an aware datetime, and {value!r} is naive.")
    try:
        value.astimezone(UTC)
    except OverflowError:
        raise ValueError(f"{what} {value} does not exist in UTC.") from None


# Which of the ticks that have passed are run


class Due(NamedTuple):
    """The ticks to run, oldest first, and the last one that has passed, run or not."""

    ticks: list[datetime]
    passed: datetime | None
    # Whether the last one that has passed came too late to be run.
    missed: bool


def due(ticks: Ticks, since: datetime, now: datetime, rule: str, cap: int) -> Due:
    """Return which ticks after `since` are to be run at `now`.

    `rule`: "latest" runs the last of those that have passed, "all" the last `cap` of them,
    "none" the last unless it is more than a minute late.
    """
    found = _newest(ticks, since, now, cap if rule == ALL else 1)
    if not found:
        return Due([], None, False)
    if rule == NONE and now - found[-1] > TOO_LATE:
        return Due([], found[-1], True)
    return Due(found, found[-1], False)


def _newest(ticks: Ticks, since: datetime, now: datetime, count: int) -> list[datetime]:
    """Return the last `count` ticks after `since` and up to `now`.

    It searches further and further back, so that a year of missed minutes costs no more than an
    hour of them.
    """
    window = timedelta(minutes=1)
    while True:
        start = max(since, now - window)
        passed = takewhile(lambda tick: tick <= now, ticks.after(start))
        found = deque(passed, maxlen=count)
        if len(found) == count or start == since:
            return list(found)
        window *= 4
