"""The type of the dictionaries that are passed to update() on jobs.

django-stubs checks the keywords of update(), but not the keys of an unpacked dictionary.
Merge two of them with `|`: mypy 2.5 crashes on update(**first, **second).
"""

from datetime import datetime
from typing import Any, TypedDict

from django.db.models.expressions import Combinable, Expression

from django_leasequeue.states import Status


class JobColumns(TypedDict, total=False):
    """Column values for an UPDATE that ends a job's run, or finishes or restarts the job."""

    status: Status
    blocked: int | Combinable
    round: int | Combinable
    attempts: int | Combinable
    recoveries: int | Combinable
    lost_alone: int | Combinable
    suspect: int | Combinable
    redelivered: bool | Expression | None
    rerun: bool
    superseded_by: int | None

    processing_token: None
    processing_until: None
    last_token: Combinable

    run_at: datetime | Combinable
    next_run_at: None
    unblocked_at: Combinable
    started_at: Combinable
    finished_at: Combinable | None
    cancel_requested_at: Combinable | None
    expires_at: None
    run_started_at: Combinable
    run_seconds: Combinable

    args: Any
    kwargs: Any
    next_args: Any
    next_kwargs: Any
    result: Any
    progress: Any
    errors: Any
    events: Expression
