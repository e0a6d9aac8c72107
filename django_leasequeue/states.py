"""The statuses of a job, and the changes between them that exist."""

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


# Values of the column `blocked`, which says what a pending job waits for; 0 is nothing.
# A free slot of its concurrency key.
AWAITS_SLOT = 1
# The end of the group that its `after_group` names.
AWAITS_GROUP = 2
# The jobs that its `after` names.
AWAITS_JOBS = 3
# Nothing. A limited job, which has a rate or several concurrency keys, has this instead of 0 in
# every status: workers of release 0.1.0 don't know these limits, and claim only jobs with 0.
LIMITED = 4
# Its turn in the line of one of its limits.
AWAITS_TURN = 5
# As AWAITS_GROUP, for a limited job. Workers of release 0.1.0 would turn AWAITS_GROUP into 0.
LIMITED_AWAITS_GROUP = 6
GROUP_WAITS = (AWAITS_GROUP, LIMITED_AWAITS_GROUP)
BLOCKED_VALUES = range(LIMITED_AWAITS_GROUP + 1)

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
