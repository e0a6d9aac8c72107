"""The statuses of a job, and the changes between them that exist."""

from enum import IntEnum

from django.db import models
from django.utils.translation import gettext_lazy as _


class Status(models.TextChoices):
    """What a job is doing now; the value is what the status column holds."""

    # It waits for its time, for a worker, or for its next attempt.
    PENDING = "pending", _("Pending")
    # A worker has it on a lease, which may be past.
    RUNNING = "running", _("Running")
    # Ended well; its result is kept.
    SUCCEEDED = "succeeded", _("Succeeded")
    # Ended badly, with no attempt left.
    FAILED = "failed", _("Failed")
    # Ended by a cancel.
    CANCELLED = "cancelled", _("Cancelled")


class Blocked(IntEnum):
    """The values of the column `blocked`: what a pending job waits for, apart from its time.

    A limited job (one with a rate or several concurrency keys) has values of its own for "not
    blocked" and "awaits a group". They hide it from workers of release 0.1.0, which would ignore
    its limits: these claim any job with NO, and change AWAITS_GROUP to NO.
    """

    # The job is not blocked.
    NO = 0
    # It waits for a free slot of its concurrency key.
    AWAITS_SLOT = 1
    # It waits for the end of the group that its `after_group` names.
    AWAITS_GROUP = 2
    # It waits for the jobs that its `after` names.
    AWAITS_JOBS = 3
    # A limited job is not blocked. It has this value instead of NO in every status.
    NO_BUT_LIMITED = 4
    # A limited job waits for its turn in the waiting line of one of its limits.
    AWAITS_TURN = 5
    # A limited job waits for the end of a group.
    LIMITED_AWAITS_GROUP = 6


NOT_BLOCKED = (Blocked.NO, Blocked.NO_BUT_LIMITED)
GROUP_WAITS = (Blocked.AWAITS_GROUP, Blocked.LIMITED_AWAITS_GROUP)
# The job waits for no group and no predecessor, so at most for a concurrency or rate limit.
NO_DEPENDENCY_WAIT = (
    Blocked.NO,
    Blocked.AWAITS_SLOT,
    Blocked.NO_BUT_LIMITED,
    Blocked.AWAITS_TURN,
)


def sql_list(values: tuple[Blocked, ...]) -> str:
    """Return values of `blocked` as the contents of an IN list in SQL."""
    return ", ".join(map(str, values))


FINAL = frozenset({Status.SUCCEEDED, Status.FAILED, Status.CANCELLED})

# Each change with the statuses it starts from and those in which it may leave a job.
# tests/database/test_every_edge.py tries every change in every status.
TRANSITIONS = {
    # Leases that are past first make their jobs pending, or cancelled if that was asked for.
    "claim": (
        {Status.PENDING, Status.RUNNING},
        {Status.PENDING, Status.RUNNING, Status.CANCELLED},
    ),
    "cancel": ({Status.PENDING, Status.RUNNING}, {Status.RUNNING, Status.CANCELLED}),
    # By hand. After a failed attempt it is settle that makes the job pending for the next one.
    "retry": (FINAL, {Status.PENDING}),
    # Only the time of a delayed job changes.
    "run_now": ({Status.PENDING}, {Status.PENDING}),
    # What it is: its priority, queue, time, attempts and arguments.
    "change": ({Status.PENDING}, {Status.PENDING}),
    "progress": ({Status.RUNNING}, {Status.RUNNING}),
    "step": ({Status.RUNNING}, {Status.RUNNING}),
    "renew": ({Status.RUNNING}, {Status.RUNNING}),
    "settle": ({Status.RUNNING}, {Status.PENDING, *FINAL}),
    "release": ({Status.RUNNING}, {Status.PENDING, Status.CANCELLED}),
    # The same for a person, of any worker's jobs.
    "force_release": ({Status.RUNNING}, {Status.PENDING, Status.CANCELLED}),
    # These remove the row: by the rules of retention, and because a person wants it.
    "prune": (FINAL, set()),
    "remove": ({Status.PENDING, *FINAL}, set()),
}
