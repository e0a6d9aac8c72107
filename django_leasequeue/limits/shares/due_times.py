"""Tell when a job is or was really due, in Python and for the ORM.

A job has a turn only while its `run_at` equals its `turn_at`. So any write to `run_at`
ends the turn, even if it comes from code that doesn't know about shares.
"""

from datetime import datetime
from typing import Any

from django.db.models import Case, F, When

from django_leasequeue.fields import UTCDateTimeField

#: The columns that get_due_time() reads.
DUE_TIME_COLUMNS = ("run_at", "turn_at", "run_at_before_turn")
#: An expression for the due time. In raw SQL, use DUE_AT_SQL of db/vendors/base.py.
DUE_AT = Case(
    When(turn_at=F("run_at"), then=F("run_at_before_turn")),
    default=F("run_at"),
    output_field=UTCDateTimeField(),
)


def get_due_time(job: Any) -> datetime:
    """Return the due time of a Job, or of a named row that has DUE_TIME_COLUMNS."""
    # `run_at` is read first, because loading it as a deferred field reloads the others.
    due: datetime = job.run_at_before_turn if job.run_at == job.turn_at else job.run_at
    return due
