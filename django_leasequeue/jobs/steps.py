"""Record what a running job reports: its progress, and the steps that it has done for good.

Both are written only while the lease is the run's: a worker that lost it records nothing. Steps
are read only while the job's row has the run's token, so they are never those of another job.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, connections, transaction
from django.db.models import (
    Exists,
    F,
    FilteredRelation,
    OuterRef,
    Q,
    QuerySet,
    TextField,
    Value,
)

from django_leasequeue import db
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.lease_guard import (
    check_claim,
    lease_of,
    own_row,
    read_leases,
    why_lost,
)
from django_leasequeue.jobs.row_updates import NOT_SOLO

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Step

# Characters of the name of a step.
LONGEST_STEP = 255

# Seconds for which a write of progress waits for a lock and is repeated through passing trouble;
# the next one comes soon.
RERUN_FOR = 1.0
# The same for a step; the run asks again while its lease lasts.
STEP_RERUN_FOR = 1.0


def progress(rows: QuerySet[Job], job: ClaimedJob, text: str) -> bool:
    """Store a running job's progress, a JSON text; return False if its lease is not this run's.

    Then nothing is written: the row has another token, or the lease is too close to its end.
    """
    write = db.waiting_at_most(lease_of(rows, job), RERUN_FOR)
    value = Value(text, output_field=TextField())
    return bool(db.retry_transient(rows.db, RERUN_FOR, write.update, progress=value))


def step_names(rows: QuerySet[Job], job: ClaimedJob) -> set[str]:
    """Return the names of the steps that the job's round has recorded. Raises JobRunAborted."""
    # An outer join: a job without steps returns None, and only a lost claim returns nothing.
    of_round = FilteredRelation("steps", condition=Q(steps__round=job.round))
    own = own_row(rows, job).annotate(step=of_round).order_by()
    names = set(own.values_list("step__name", flat=True))
    if not names:
        check_claim(rows, job)
    return names - {None}


def step_result(rows: QuerySet[Job], job: ClaimedJob, name: str) -> Any:
    """Return the result of a step that the job's round has recorded. Raises JobRunAborted."""
    recorded = own_row(rows, job).filter(steps__round=job.round, steps__name=name)
    for result in recorded.order_by().values_list("steps__result", flat=True):
        return result
    check_claim(rows, job)
    raise _steps(rows).model.DoesNotExist(f"Step {name!r} of job {job.id} was deleted.")


def record_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    name: str,
    result: str,
    seconds: float,
    first: bool,
) -> bool:
    """Record a step of a running job; return False if another transaction has locked its row.

    `result`: JSON text. `seconds`: how long the step ran. `first`: whether this run has
    recorded no other; then earlier losses of workers count no more, and the steps of earlier
    rounds are removed. A second call with the same name changes nothing: the answer to the
    first was lost. Raises JobRunAborted if the lease is not this run's any more, the database's
    error if passing trouble does not pass within a second.
    """
    write = partial(_record, rows, job, name, result, seconds, first)
    if db.in_transaction(connections[rows.db]):
        write = partial(_in_savepoint, rows, write)
    try:
        if db.retry_transient(rows.db, STEP_RERUN_FOR, write):
            return True
    except IntegrityError as error:
        if not db.is_violation(error, _steps(rows).model, "job", "round", "name"):
            raise
        return True
    row = read_leases(rows, [job.id], job.buffer).get(job.id)
    why = why_lost(job, row, "the step was recorded")
    if why is not None:
        raise JobRunAborted(job.id, why)
    return False


def _record(
    rows: QuerySet[Job],
    job: ClaimedJob,
    name: str,
    result: str,
    seconds: float,
    first: bool,
) -> bool:
    if not first or job.claims == 1:  # of a first claim there is nothing to clear
        return _insert(rows, job, name, result, seconds)
    with db.write_transaction(rows):
        if not db.lock_available(lease_of(rows, job).values_list("pk", flat=True)):
            return False
        if job.recoveries:
            lease_of(rows, job).update(**NOT_SOLO)
        if job.round > 1:
            mine = rows.filter(pk=OuterRef("job_id"), processing_token=job.token)
            of_job = _steps(rows).filter(job_id=job.id)
            of_job.filter(Exists(mine), round__lt=job.round).delete()
        return _insert(rows, job, name, result, seconds)


def _in_savepoint(rows: QuerySet[Job], write: Callable[[], bool]) -> bool:
    # The error for a step that is there already must not break the caller's transaction.
    with transaction.atomic(using=rows.db):
        return write()


def _insert(
    rows: QuerySet[Job], job: ClaimedJob, name: str, result: str, seconds: float
) -> bool:
    """Insert the step by one statement, which also checks the lease and locks the job's row."""
    new = {
        "job": F("pk"),
        "round": F("round"),
        "name": name,
        "result": Value(result),
        "seconds": seconds,
        "attempt": F("attempts") + 1,
        "worker": F("worker"),
        "recorded_at": db.DatabaseNow(),
    }
    return bool(db.insert_from(_steps(rows), lease_of(rows, job), new))


def _steps(rows: QuerySet[Job]) -> QuerySet[Step]:
    model: type[Step] = db.get_sibling_model(rows.model, "Step")
    return model._base_manager.using(rows.db)
