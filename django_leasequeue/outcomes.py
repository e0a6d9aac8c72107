"""The outcomes of a run: values that say how it ended. `jobs.settle` stores them."""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any


@dataclass(frozen=True, slots=True)
class Succeeded:
    """The task returned.

    `result`: JSON text of its return value. None if that can't be stored; `problem` then says why.
    """

    result: str | None = None
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class Failed:
    """The job has failed permanently. `error`: an entry for the job's list of errors."""

    error: dict[str, Any]
    # False where no run took place: the job was given up before its task was called.
    counted: bool = True
    # For the log. None where another process ended the job.
    exception: BaseException | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class RetryLater:
    """The run failed and the job goes back to pending, due after `delay`.

    `counted`: whether this run is one of the job's attempts.
    """

    delay: timedelta
    error: dict[str, Any]
    counted: bool = True


@dataclass(frozen=True, slots=True)
class Snoozed:
    """The task asked to be run after `delay`; no attempt is counted."""

    delay: timedelta


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The run stopped because the job was cancelled.

    `reason`: the task's message (possibly "") if it cancelled its own job, or None if the
    request came from outside.
    """

    reason: str | None = None


@dataclass(frozen=True, slots=True)
class Released:
    """The run did not start or was interrupted. The job is due again, with no attempt counted.

    `lost`: whether the run started and then stopped because it assumed that its lease was lost.
    This counts as a recovery even if the lease was still valid, because the run's side effects
    remain. `why`: an optional short reason for the job's events.
    """

    lost: bool = False
    why: str | None = None


Outcome = Succeeded | Failed | RetryLater | Snoozed | Cancelled | Released
# What metrics and traces call the outcomes. None stands for one that was refused.
NAMES: dict[type, str] = {
    Succeeded: "succeeded",
    Failed: "failed",
    RetryLater: "retried",
    Snoozed: "snoozed",
    Cancelled: "cancelled",
    Released: "released",
    type(None): "lost",
}
