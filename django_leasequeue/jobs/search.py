"""Find jobs by their state or by a text. The admin and `manage.py jobs` share these rules."""

from datetime import datetime

from django.db.models import Q, TextChoices
from django.utils.translation import gettext_lazy as _

from django_leasequeue import db
from django_leasequeue.states import BLOCKED_VALUES, LIMITED, Status

_UNBLOCKED = (0, LIMITED)


class State(TextChoices):
    """What a pending job waits for. Every pending job is in exactly one state."""

    # For a worker.
    READY = "ready", _("Ready")
    # For the time of its first attempt.
    SCHEDULED = "scheduled", _("Scheduled")
    # For the time of its next attempt.
    RETRYING = "retrying", _("Retrying")
    # For a slot, a rate, a group or its predecessors.
    BLOCKED = "blocked", _("Blocked")


def state_of(blocked: int, attempts: int, run_at: datetime, now: datetime) -> State:
    """Return the state of a pending job with these columns."""
    if blocked not in _UNBLOCKED:
        return State.BLOCKED
    if run_at <= now:
        return State.READY
    return State.RETRYING if attempts else State.SCHEDULED


def in_state(state: str) -> Q:
    """Return the condition that the jobs in this state meet."""
    pending = Q(status=Status.PENDING)
    if state == State.BLOCKED:
        return pending & Q(
            blocked__in=[n for n in BLOCKED_VALUES if n not in _UNBLOCKED]
        )
    free = pending & Q(blocked__in=_UNBLOCKED)
    if state == State.READY:
        return free & Q(run_at__lte=db.DatabaseNow())
    attempts = Q(attempts__gt=0) if state == State.RETRYING else Q(attempts=0)
    return free & attempts & Q(run_at__gt=db.DatabaseNow())
