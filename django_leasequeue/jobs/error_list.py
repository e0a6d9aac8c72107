"""Maintain a job's `errors` column, a bounded list with the newest error last."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    pass


WORKERS_LOST = "django_leasequeue.exceptions.WorkersLost"
Entry = dict[str, Any]


def errors_with(errors: object, entry: Entry, cap: int) -> list[Entry]:
    """Return `errors` with `entry` added as the newest, and of these the `cap` newest.

    An entry from repeatable() replaces one of its kind right before it and adds up their
    "times", so that these are counted however small the cap is.
    """
    # The newest error is stored even where the list was broken by hand.
    earlier = list(errors) if isinstance(errors, list) else []
    if earlier and "times" in entry and _alike(earlier[-1], entry):
        entry = {**entry, "times": earlier.pop()["times"] + entry["times"]}
    return [*earlier, entry][-cap:] if cap else []


def repeatable(entry: Entry, round: int) -> Entry:
    """Return the entry as one that is counted together with its kind in the same round.

    For errors that use up no attempt, and so need a limit of their own: see times_in_a_row().
    """
    return {**entry, "round": round, "times": 1}


def times_in_a_row(errors: object, entry: Entry) -> int:
    """Return how many of the newest errors in a row are of a repeatable entry's kind."""
    last = errors[-1] if isinstance(errors, list) and errors else {}
    return last["times"] if _alike(last, entry) else 0


def _alike(last: object, entry: Entry) -> bool:
    return (
        isinstance(last, dict)
        and isinstance(last.get("times"), int)
        and last.get("exception_class") == entry["exception_class"]
        and last.get("round") == entry["round"]
    )


def describe_death(
    how: str,
    *,
    attempt: int,
    worker: str,
    at: datetime,
    started_at: datetime | None = None,
) -> Entry:
    """Return the error entry for a worker that died or vanished while it ran the job.

    `how`: what its supervisor saw, such as "killed by SIGKILL". `at`: when
    that was seen; `started_at`: when it had claimed the job; aware datetimes.
    """
    entry: Entry = {
        "exception_class": WORKERS_LOST,
        "message": f"The worker was lost: {how}.",
        "traceback": "",
        "attempt": attempt,
        "at": at.astimezone(UTC).isoformat(),
        "worker": worker,
        "death": how,
    }
    if started_at is not None:
        entry["started_at"] = started_at.astimezone(UTC).isoformat()
    return entry
