"""Maintain a job's `errors` column, a bounded list with the newest error last."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from django_leasequeue.jobs.errors.stored_logs import drop_oldest_logs

WORKERS_LOST_CLASS_PATH = "django_leasequeue.exceptions.WorkersLost"
UNKNOWN_TASK_CLASS_PATH = "django_leasequeue.exceptions.UnknownTask"
type ErrorEntry = dict[str, Any]


def append_error(
    errors: object, entry: ErrorEntry, max_errors: int
) -> list[ErrorEntry]:
    """Return `errors` with `entry` appended, keeping only the newest `max_errors` entries.

    If `entry` has a "times" counter and repeats the previous error, the two are merged
    and their counters are added. Repeats can thus be counted even if `max_errors` is
    small. An error is a repeat if it has the same exception class and the job wasn't
    restarted in between.
    """
    # Store the new error even if the column was edited manually and is no longer a list.
    earlier = list(errors) if isinstance(errors, list) else []
    if earlier and "times" in entry and _is_same_error(earlier[-1], entry):
        entry = {**entry, "times": earlier.pop()["times"] + entry["times"]}
    return drop_oldest_logs([*earlier, entry][-max_errors:]) if max_errors else []


def add_repeat_count_to_error(entry: ErrorEntry, round: int) -> ErrorEntry:
    """Return a copy of the error entry that counts how often the error occurs in a row.

    Some errors, such as a database outage, don't count towards `max_attempts`, so the
    job could be retried forever. The "times" counter lets the caller give up after too
    many repeats.
    """
    return {**entry, "round": round, "times": 1}


def count_consecutive_errors(errors: object, entry: ErrorEntry) -> int:
    """Return how many times in a row the error in `entry` occurred at the end of `errors`."""
    last = get_last_entry(errors)
    return last["times"] if _is_same_error(last, entry) else 0


def get_last_entry(errors: object) -> ErrorEntry:
    """Return the newest entry of `errors`, or {} if there is none or it is malformed."""
    last = errors[-1] if isinstance(errors, list) and errors else None
    return last if isinstance(last, dict) else {}


def awaits_expiring_retry(errors: object, claims: int) -> bool:
    """Return whether a pending job's next run is a retry that must start before its expiry."""
    return get_last_entry(errors).get("retry_claim") == claims + 1


def _is_same_error(last: object, entry: ErrorEntry) -> bool:
    return (
        isinstance(last, dict)
        and isinstance(last.get("times"), int)
        and last.get("exception_class") == entry["exception_class"]
        and last.get("round") == entry["round"]
    )


def build_worker_lost_entry(
    how: str,
    *,
    attempt: int,
    worker: str,
    at: datetime,
    started_at: datetime | None = None,
) -> ErrorEntry:
    """Return the error entry for a worker that died or disappeared while running the job.

    `how` is what the supervisor observed, such as "killed by SIGKILL". `at` is when
    that was observed, and `started_at` is when the job was claimed. Both are aware
    datetimes.
    """
    entry: ErrorEntry = {
        "exception_class": WORKERS_LOST_CLASS_PATH,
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
