"""Store a running job's progress and completed steps.

Both are written only while the worker holds the job's lease, so a worker that has lost
the job records nothing. Reads check the run's claim token too, so they never return the
steps of another job that has reused the id.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import IntegrityError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Exists, OuterRef, Q, QuerySet, TextField
from django.db.models.functions import Cast

from django_leasequeue import db
from django_leasequeue.db.index_hints import force_index_in_writes
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.fields import JSONTextField, decode_json_column
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.leases.lease_guard import (
    check_claim_token,
    get_lease_loss_reason,
    read_leases,
    row_with_claim_token,
    row_with_valid_lease,
)
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.jobs.rows.row_updates import RESET_CRASH_COUNTERS
from django_leasequeue.jobs.steps.lookups import UNRECEIVED_SIGNAL, get_step_queryset
from django_leasequeue.states import Status, StepKind
from django_leasequeue.utils.private_api.querysets import raw_delete

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Seconds that a progress update retries after transient errors.
# This is short because another update follows soon.
PROGRESS_RETRY_SECONDS = 1.0
# Seconds for which one attempt to record a step is retried after transient database
# errors. The error is then raised to the caller.
STEP_RETRY_SECONDS = 1.0
RECORDS_PER_QUERY = 5000
encode_json = JSONTextField().get_prep_value


def store_progress(rows: QuerySet[Job], job: ClaimedJob, text: str) -> bool:
    """Store a running job's progress, given as a JSON string.

    Return False and write nothing if the job is locked, has another token or its lease is
    about to end.
    """
    return bool(_update_progress(rows, {job: text}))


def _update_progress(rows: QuerySet[Job], texts: dict[ClaimedJob, str]) -> int:
    reports = [get_lease_values(job) | {"text": text} for job, text in texts.items()]
    return db.retry_transient(
        rows.db, PROGRESS_RETRY_SECONDS, db.update_progress, rows, reports
    )


def store_progress_reports(
    rows: QuerySet[Job], texts: dict[ClaimedJob, str]
) -> dict[ClaimedJob, bool]:
    """Like store_progress(), for several jobs.

    Return whether each report was stored. Leave out the jobs whose rows no longer belong to
    their runs.
    """
    # A process may still hold a lost run of a job that it has claimed again.
    latest = {
        job.id: job for job in sorted(texts, key=lambda job: job.claim_received_at)
    }
    count = _update_progress(rows, {job: texts[job] for job in latest.values()})
    if count == len(texts):
        return dict.fromkeys(texts, True)
    running = db.filter_by_ids(rows, latest, status=Status.RUNNING)
    columns = running.values_list(
        "pk", "processing_token", Cast("progress", TextField())
    )
    stored = {(pk, token): text for pk, token, text in columns}
    return {
        job: stored[job.id, job.token] == text
        for job, text in texts.items()
        if (job.id, job.token) in stored
    }


class Record(NamedTuple):
    """The columns of a Step that a run needs to skip it. `size` is the length of its result."""

    pk: int
    name: str
    kind: str | None = None
    signalled_at: datetime | None = None
    ended_at: datetime | None = None
    details: Any = None
    size: int | None = None
    wake_at: datetime | None = None

    @property
    def place(self) -> dict[str, Any]:
        """The steps and loop items inside which the record was made. See worker/steps/places.py."""
        place: dict[str, Any] = (self.details or {}).get("place", {})
        return place

    @property
    def has_timed_out(self) -> bool:
        """Whether the record is a wait that has ended without its signal."""
        return (
            self.kind == StepKind.SIGNAL
            and bool(self.ended_at)
            and not self.signalled_at
        )


def delete_inherited_steps(rows: QuerySet[Job], job_id: int) -> bool:
    """Delete the steps of an earlier job with the same id, and return whether there were any.

    No constraint ties a step to its job, so steps outlast a TRUNCATE of the job table. To save
    a query, a run calls this only when it meets such a step, or reads a signal.
    """
    ids = db.find_inherited_steps(rows, job_id)
    for batch in sorted_id_batches(ids):
        raw_delete(db.filter_by_ids(get_step_queryset(rows), batch))
    return bool(ids)


def read_records(rows: QuerySet[Job], job: ClaimedJob, after: str) -> list[Record]:
    """Return the next records that runs have made in the job's round, in the order of names.

    Raise JobRunAborted if the job no longer belongs to this run.
    """
    values = get_lease_values(job) | {"round": job.round, "after": after}
    connection = connections[rows.db]
    page = db.read_step_records(rows, values, RECORDS_PER_QUERY)
    if any(row[-1] for row in page) and delete_inherited_steps(rows, job.id):
        return read_records(rows, job, after)
    records = [_parse_record(Record(*row[:-1]), connection) for row in page]
    if not records:
        check_claim_token(rows, job)
    return records


def _parse_record(raw: Record, connection: BaseDatabaseWrapper) -> Record:
    """Convert the driver's values, as the fields of Step would."""
    times: dict[str, Any] = {
        name: db.parse_db_datetime(value, connection)
        for name in ("signalled_at", "ended_at", "wake_at")
        if (value := getattr(raw, name)) is not None
    }
    details = raw.details and decode_json_column(raw.details)
    return raw._replace(details=details, **times)


def read_results(
    rows: QuerySet[Job], job: ClaimedJob, names: list[str]
) -> dict[str, Any]:
    """Return the results of these records by name. The first record must exist.

    Raise JobRunAborted if the job no longer belongs to this run.
    """
    is_claimed = Exists(row_with_claim_token(rows, job))
    steps = get_step_queryset(rows).filter(
        is_claimed, job_id=job.id, round=job.round, name__in=names
    )
    results = dict(steps.values_list("name", "result"))
    if names[0] not in results:
        check_claim_token(rows, job)
        raise steps.model.DoesNotExist(
            f"Step {names[0]!r} of job {job.id} was deleted."
        )
    return results


class CompletedStep(NamedTuple):
    """The columns of a new ordinary step. `result` is a JSON string."""

    name: str
    result: str
    seconds: float
    details: dict[str, Any] | None


def record_step(
    rows: QuerySet[Job],
    job: ClaimedJob,
    name: str,
    result: str,
    seconds: float,
    first: bool,
    details: dict[str, Any] | None = None,
) -> bool:
    """Record a completed step. Return False if another transaction has locked the job's row.

    `result` is a JSON string, and `seconds` is the step's duration. Pass `first=True`
    for the first step that this run records. This resets the job's crash counters, and
    deletes the steps from before the job was last restarted.

    Recording a step twice has no effect, so the call can safely be repeated if the
    database's response is lost.

    Raise JobRunAborted if this run has lost the lease. Raise the database's error if a
    transient error lasts longer than a second.
    """
    step = CompletedStep(name, result, seconds, details)
    write = partial(_write_step, rows, job, step, first)
    if db.in_transaction(connections[rows.db]):
        write = partial(_call_in_savepoint, rows, write)
    try:
        if db.retry_transient(rows.db, STEP_RETRY_SECONDS, write):
            return True
    except IntegrityError as error:
        if not db.is_unique_violation(
            error, get_step_queryset(rows).model, "job", "round", "name"
        ):
            raise
        if delete_inherited_steps(rows, job.id):
            return record_step(rows, job, name, result, seconds, first, details)
        if not name.startswith(f"{StepKind.SIGNAL}:"):
            return True
        write = partial(_insert_step_beside_signal, rows, job, step)
        if db.retry_transient(rows.db, STEP_RETRY_SECONDS, write):
            return True
    check_lease(rows, job)
    return False


def record_step_in_transaction(
    rows: QuerySet[Job], job: ClaimedJob, step: CompletedStep, first: bool
) -> bool:
    """Like record_step(), but raise IntegrityError if the step is already recorded."""
    if not (is_recorded := _write_step(rows, job, step, first)):
        check_lease(rows, job)
    return is_recorded


def check_lease(rows: QuerySet[Job], job: ClaimedJob) -> None:
    """Raise JobRunAborted if a step wasn't recorded because the run has lost its lease."""
    row = read_leases(rows, [job.id], job.safety_buffer).get(job.id)
    why = get_lease_loss_reason(job, row, "the step was recorded")
    if why is not None:
        raise JobRunAborted(job.id, why)


def _write_step(
    rows: QuerySet[Job], job: ClaimedJob, step: CompletedStep, first: bool
) -> bool:
    # Earlier runs may have left crash counters and outdated steps to clean up. Skip
    # that if this is the job's first run, or if this run's first step has already done
    # it.
    if not first or job.claims == 1:
        return _insert_step(rows, job, step)
    with db.write_transaction(rows):
        if not _lock_job(rows, job):
            return False
        clean_up_after_earlier_runs(rows, job)
        return _insert_step(rows, job, step)


def _insert_step_beside_signal(
    rows: QuerySet[Job], job: ClaimedJob, step: CompletedStep
) -> bool:
    """Insert a step whose name conflicts with an unreceived signal.

    An unreceived signal is valid in every round, so moving it to round 0 loses nothing.
    """
    steps = get_step_queryset(rows)
    signals = steps.filter(
        UNRECEIVED_SIGNAL, job_id=job.id, round=job.round, name=step.name
    )
    with db.write_transaction(rows):
        if not _lock_job(rows, job):
            return False
        if not (ids := list(signals.values_list("pk", flat=True))):
            return True  # The step itself is already recorded.
        is_leased = Exists(db.force_index(row_with_valid_lease(rows, job)))
        db.filter_by_ids(steps.filter(is_leased), ids).update(round=0)
        # The failed INSERT may have rolled back this cleanup.
        clean_up_after_earlier_runs(rows, job)
        return _insert_step(rows, job, step)


def _lock_job(rows: QuerySet[Job], job: ClaimedJob) -> bool:
    """Lock the job's row. Return False if it is already locked or the lease is lost."""
    leased = row_with_valid_lease(rows, job).values_list("pk", flat=True)
    return bool(db.lock_available_rows(leased))


def clean_up_after_earlier_runs(rows: QuerySet[Job], job: ClaimedJob) -> None:
    """Reset the crash counters and delete the outdated steps. Lock the job's row first."""
    if job.recoveries:
        row_with_valid_lease(rows, job).update(**RESET_CRASH_COUNTERS)
    delete_outdated_steps(rows, job)


def delete_outdated_steps(rows: QuerySet[Job], job: ClaimedJob) -> None:
    """Delete the steps from before the job was last restarted. Lock the job's row first."""
    if job.round > 1:
        claimed_row = rows.filter(pk=OuterRef("job_id"), processing_token=job.token)
        # After a range of rounds, InnoDB would lock the next entry of the index, and so wait
        # for another job's uncommitted signal. Search by the job alone.
        is_outdated = db.prevent_index_use(
            Q(round__lt=job.round) & ~UNRECEIVED_SIGNAL, using=rows.db
        )
        steps = get_step_queryset(rows)
        with force_index_in_writes(steps, "leasequeue_step_name"):
            raw_delete(steps.filter(Exists(claimed_row), is_outdated, job_id=job.id))


def _call_in_savepoint(rows: QuerySet[Job], write: Callable[[], bool]) -> bool:
    # The IntegrityError for an already recorded step must not break the caller's transaction.
    with transaction.atomic(using=rows.db):
        return write()


def _insert_step(rows: QuerySet[Job], job: ClaimedJob, step: CompletedStep) -> bool:
    """Insert the step with a single statement that also checks the lease and locks the
    job's row.
    """
    values = {**step._asdict(), "details": encode_json(step.details)}
    return db.insert_step(rows, get_lease_values(job) | values)


def get_lease_values(job: ClaimedJob) -> dict[str, Any]:
    """Return the parameters with which db/queries/steps.py checks the job's lease."""
    return {"id": job.id, "token": job.token.hex, "buffer": job.safety_buffer}
