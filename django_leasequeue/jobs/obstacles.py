"""Determine what holds a pending job back.

get_obstacles() is the single source for `why()`, run_job(), the admin and `manage.py jobs`. It
runs no query, so a list can call it for each row. in_state() is the same rule as a filter.
"""

from __future__ import annotations

from collections.abc import Container
from datetime import datetime
from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db.models import Q, TextChoices
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.dedup import has_expired
from django_leasequeue.states import NOT_BLOCKED, Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class Obstacle(Enum):
    """A reason why no worker may claim a pending job now."""

    EXPIRED = auto()
    NOT_DUE = auto()
    QUEUE_PAUSED = auto()
    # All slots of the job's only concurrency key were taken when a worker last checked.
    SLOT = auto()
    # The job is in the waiting line of a rate limit, or of one of several concurrency keys.
    LIMIT = auto()
    GROUP = auto()
    PREDECESSORS = auto()
    # A newer release has written a value to `blocked` that this one doesn't know.
    UNKNOWN = auto()


class PendingState(TextChoices):
    """A summary of a pending job's obstacles. Every pending job is in exactly one state."""

    # The job is due and is only waiting for a worker.
    READY = "ready", _("Ready")
    # The job's first attempt isn't due yet.
    SCHEDULED = "scheduled", _("Scheduled")
    # The job's next attempt isn't due yet.
    RETRYING = "retrying", _("Retrying")
    # The job is waiting for a concurrency slot, a rate limit, a group or its predecessors.
    BLOCKED = "blocked", _("Blocked")


_OBSTACLE_BY_BLOCKED: dict[int, Obstacle] = {
    Blocked.AWAITS_SLOT: Obstacle.SLOT,
    Blocked.AWAITS_TURN: Obstacle.LIMIT,
    Blocked.AWAITS_GROUP: Obstacle.GROUP,
    Blocked.LIMITED_AWAITS_GROUP: Obstacle.GROUP,
    Blocked.AWAITS_JOBS: Obstacle.PREDECESSORS,
}
_BLOCKING = frozenset({*_OBSTACLE_BY_BLOCKED.values(), Obstacle.UNKNOWN})


def get_obstacles(
    job: Job, now: datetime, paused_queues: Container[str] = ()
) -> list[Obstacle]:
    """Return everything that holds the job back, in the order in which it is reported.

    `now` is the database's time. The list is empty if the job only waits for a worker, or isn't
    pending. A limit that is used up becomes an obstacle once a worker has tried to claim the job.
    """
    if job.status != Status.PENDING:
        return []
    obstacles = []
    if has_expired(job, now):
        obstacles.append(Obstacle.EXPIRED)
    if job.run_at > now:
        obstacles.append(Obstacle.NOT_DUE)
    if job.queue in paused_queues:
        obstacles.append(Obstacle.QUEUE_PAUSED)
    if job.blocked not in NOT_BLOCKED:
        obstacles.append(_OBSTACLE_BY_BLOCKED.get(job.blocked, Obstacle.UNKNOWN))
    return obstacles


def get_state(job: Job, now: datetime) -> PendingState | None:
    """Return the state of a pending job, or None if the job isn't pending."""
    if job.status != Status.PENDING:
        return None
    obstacles = get_obstacles(job, now)
    if _BLOCKING.intersection(obstacles):
        return PendingState.BLOCKED
    if Obstacle.NOT_DUE not in obstacles:
        return PendingState.READY
    return PendingState.RETRYING if job.attempts else PendingState.SCHEDULED


def in_state(state: str) -> Q:
    """Return a filter for the jobs in the given state."""
    pending = Q(status=Status.PENDING)
    if state == PendingState.BLOCKED:
        # List the values instead of negating NOT_BLOCKED, so that an index can be used.
        return pending & Q(blocked__in=sorted(_OBSTACLE_BY_BLOCKED))
    not_blocked = pending & Q(blocked__in=NOT_BLOCKED)
    if state == PendingState.READY:
        return not_blocked & Q(run_at__lte=db.DatabaseNow())
    attempts = Q(attempts__gt=0) if state == PendingState.RETRYING else Q(attempts=0)
    return not_blocked & attempts & Q(run_at__gt=db.DatabaseNow())


def ready_since(job: Job) -> datetime:
    """Return when a ready job began to wait for a worker. Time spent blocked doesn't count."""
    return max(job.run_at, job.unblocked_at or job.run_at)
