"""Dedup ids: the rules by which one job has an id at a time, and whether a job still holds it.

Here too: the checks of values that every database has to store, such as names of queues.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Literal

from django.db import models
from django.db.models import F, Q
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.clock import Duration, seconds
from django_leasequeue.states import FINAL

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Characters of a dedup id.
MAX_LENGTH = 510
# Characters of a queue's name.
LONGEST_QUEUE = 100
# The largest that a PositiveIntegerField holds on every database.
LARGEST = 2_147_483_647
# The boolean options of a Dedup.
FLAGS = ("extend", "replace", "postpone", "rerun")


@dataclass(frozen=True, slots=True)
class Dedup:
    """A dedup id, which only one job holds at a time, and the rules for duplicate dispatches.

    - `id`: 1 to 510 characters, compared exactly.
    - `ttl`: a positive number of seconds or a timedelta. The job holds the id for this window
      after its dispatch, by the database's clock. Without `until`, the id is then free even if
      the job is still pending or running, so two jobs with the same id can exist.
    - `until`: "finished" (the default without `ttl`) holds the id until the job succeeds, fails
      permanently or is cancelled. "removed" holds it as long as the job's row exists. With
      `ttl`, the job holds the id until both have passed.
    - `extend`: a duplicate dispatch restarts the holder's window, keeping its length.
    - `replace`: a duplicate dispatch replaces a pending holder's arguments, but not its due
      time.
    - `postpone`: with `replace`, the holder also gets the duplicate's due time: its `delay` or
      `run_at`, or else now.
    - `rerun`: a duplicate dispatch makes a running holder run once more after it finishes. With
      `replace`, that run gets the newest arguments.

    Raises ValueError or TypeError for invalid values.
    """

    id: str
    ttl: Duration | None = None
    until: Literal["finished", "removed"] | None = None
    extend: bool = False
    replace: bool = False
    postpone: bool = False
    rerun: bool = False

    def __post_init__(self) -> None:
        check_text("dedup id", self.id, MAX_LENGTH)
        for name in FLAGS:
            check_flag(name, getattr(self, name))
        if self.window is not None and not self.window:
            raise ValueError(f"ttl must be more than 0, not {self.ttl}.")
        if self.until not in (None, "finished", "removed"):
            raise ValueError(
                f"until must be 'finished' or 'removed', not {self.until!r}."
            )
        if self.extend and self.ttl is None:
            raise ValueError(
                "extend needs a ttl: without one there is no window to extend."
            )
        if self.postpone and not self.replace:
            raise ValueError(
                "postpone needs replace=True: it reschedules the job whose arguments are "
                "replaced."
            )

    @property
    def window(self) -> timedelta | None:
        """How long the job holds the id regardless of its status; None without a window."""
        if self.ttl is None:
            return None
        return timedelta(seconds=seconds(self.ttl, what="ttl"))

    @property
    def hold(self) -> str:
        """Until when the job holds the id, besides the window: "finished", "removed", or ""."""
        if self.until is not None:
            return self.until
        return "" if self.ttl is not None else "finished"


class DispatchOutcome(StrEnum):
    """What a dispatch did: the `outcome` of the Dispatch that it returns."""

    ADDED = "added"
    SKIPPED = "skipped"
    EXTENDED = "extended"
    REPLACED = "replaced"
    RERUN = "rerun"


def as_dedup(wanted: str | Dedup | None) -> Dedup | None:
    """Return a dedup id, given as text or as Dedup, as Dedup."""
    if wanted is None or isinstance(wanted, Dedup):
        return wanted
    return Dedup(wanted)


def with_window(rows: models.QuerySet[Any]) -> models.QuerySet[Any]:
    """Return jobs with `in_window`: whether their dedup window lasts; and `has_expired`."""
    return rows.annotate(
        in_window=Q(dedup_until__gt=db.DatabaseNow()), has_expired=expired()
    )


def expired() -> Q:
    """Return the condition that a job has expired, whether it is cancelled yet or not."""
    end = Coalesce("finished_at", db.DatabaseNow(), output_field=models.DateTimeField())
    return Q(started_at__isnull=True, expires_at__isnull=False, expires_at__lte=end)


def has_expired(job: Job, now: datetime) -> bool:
    """Return expired() for an instance. `now`: the database's time."""
    if job.expires_at is None or job.started_at is not None:
        return False
    return job.expires_at <= (job.finished_at or now)


def holds(holder: Any) -> bool:
    """Whether the job whose row has an id still holds it; `holder` comes from `with_window`."""
    if holder.has_expired:
        return False
    if holder.in_window or holder.dedup_hold == "removed":
        return True
    return holder.dedup_hold == "finished" and holder.status not in FINAL


def released() -> dict[str, Any]:
    """Return the columns that take its dedup id from a job that holds it no longer.

    In this order, since MySQL assigns from left to right, and would copy the null otherwise.
    """
    return {"released_dedup_id": F("dedup_id"), "dedup_id": None}


def regained() -> dict[str, Any]:
    """Return the columns that give a job its dedup id back."""
    return {"dedup_id": F("released_dedup_id"), "released_dedup_id": None}


# Values that every database stores and compares exactly


def check_whole(
    what: str, value: Any, least: int = 1, most: int = LARGEST, bounds: str = ""
) -> None:
    """Raise TypeError or ValueError unless the value is a whole number within these bounds.

    `bounds`: how the error tells them both; otherwise it names the one that is passed.
    """
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{what} must be an int, not {type(value).__name__}.")
    if bounds and not least <= value <= most:
        raise ValueError(f"{what} must be {bounds}.")
    if value < least:
        raise ValueError(f"{what} must be at least {least}, not {value}.")
    if value > most:
        raise ValueError(f"{what} must be at most {most:,}.")


def check_flag(what: str, value: Any) -> None:
    """Raise TypeError unless the value is a bool, 0, 1 or None. The string "False" is true."""
    if value not in (True, False, None):
        raise TypeError(f"{what} must be True or False, not {value!r}.")


def as_names(names: str | Iterable[str]) -> tuple[str, ...]:
    """Return one name or several as a tuple, without splitting a string into its letters."""
    return (names,) if isinstance(names, str) else tuple(names)


def check_queue(name: str) -> str:
    """Return the name of a queue if every interface and `--queues` can use it; raise otherwise.

    Raises what check_text() raises, and ValueError for `*`, a comma, and white space at an end.
    """
    check_text("name of a queue", name, LONGEST_QUEUE)
    if name == "*":
        raise ValueError(
            "'*' is not a valid queue name: workers read it as all queues."
        )
    if "," in name or name != name.strip():
        raise ValueError(
            f"The name of a queue can't be {name!r}: `runjobs --queues` splits names at commas "
            "and strips the white space around them."
        )
    return name


def check_text(what: str, value: Any, longest: int) -> str:
    """Return `value` if every database can store and compare it as it is.

    Raises TypeError unless it is a str, ValueError if it is empty, longer than `longest`
    characters, or holds a NUL or half of a surrogate pair.
    """
    if not isinstance(value, str):
        raise TypeError(f"The {what} must be a str, not {type(value).__name__}.")
    if not value:
        raise ValueError(f"The {what} must not be empty.")
    if len(value) > longest:
        raise ValueError(
            f"The {what} has {len(value)} characters; at most {longest} are allowed. Shorten "
            "it, for example with a hash."
        )
    if "\x00" in value:
        raise ValueError(
            f"The {what} {value!r} contains a NUL, which PostgreSQL can't store."
        )
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise ValueError(
            f"The {what} {value!r} contains an unpaired surrogate, which is not valid Unicode."
        )
    return value
