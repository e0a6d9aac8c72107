"""Find the steps that store a job's loops, sleeps and signals. See the Step model."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from django.db import connections
from django.db.models import Count, F, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.states import StepKind
from django_leasequeue.utils.storable_text import find_unstorable_character

if TYPE_CHECKING:
    from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
    from django_leasequeue.models import Job, Step

# Maximum number of characters in the stored name of a step.
MAX_STEP_NAME_LENGTH = 255
# The same for the name of a loop, sleep or signal, which is stored with a prefix.
MAX_PREFIXED_NAME_LENGTH = 200
# A signal shares its row only with the first wait for it. The later waits have rows
# of their own, whose names have this prefix.
REPEATED_WAIT_PREFIX = f"{StepKind.SIGNAL}#"

#: Matches a sleep or a wait for a signal that a run has begun, and that none has passed.
OPEN_WAIT = Q(wake_at__isnull=False, ended_at__isnull=True)
#: Matches a signal that was sent, and that no run has received. Unlike other steps, such
#: a signal stays valid when its job starts a new round.
UNRECEIVED_SIGNAL = Q(signalled_at__isnull=False, ended_at__isnull=True)


def get_stored_name(name: object, kind: StepKind | None = None) -> str:
    """Validate the name of a step, loop, sleep or signal, and return it as in `Step.name`."""
    noun = "step" if kind is None else kind.value
    max_length = MAX_STEP_NAME_LENGTH if kind is None else MAX_PREFIXED_NAME_LENGTH
    if not isinstance(name, str):
        raise TypeError(f"The name of a {noun} must be a str, not {name!r}.")
    if not 0 < len(name) <= max_length:
        raise ValueError(
            f"The name of a {noun} must have 1 to {max_length} characters, not {len(name)}."
        )
    if invalid_text := find_unstorable_character(name):
        raise ValueError(f"The name of a {noun} contains {invalid_text}: {name!r}.")
    # The prefix keeps the sender of a signal from making a run skip a step of that name.
    return name if kind is None else kind.value + ":" + name


def get_repeated_wait_name(signal: str, timeouts: int) -> str:
    """Return the stored name of a wait for a signal, after this many waits have timed out."""
    return f"{REPEATED_WAIT_PREFIX}{timeouts + 1}:{signal}"


def get_step_queryset(rows: QuerySet[Job]) -> QuerySet[Step]:
    """Return all steps in the database of `rows`, unordered."""
    model: type[Step] = db.get_model_from_same_app(rows.model, "Step")
    return model._base_manager.using(rows.db).order_by()


def filter_current_signal(
    rows: QuerySet[Job], job_id: int, round: int, stored_name: str
) -> QuerySet[Step]:
    """Return a queryset of the job's step with a signal's name that is valid in this round."""
    is_current = Q(round=round) | UNRECEIVED_SIGNAL
    return get_step_queryset(rows).filter(is_current, job_id=job_id, name=stored_name)


def needs_locking_read(using: str) -> bool:
    """Return whether this transaction sees the latest steps only with FOR UPDATE."""
    connection = connections[using]
    can_bypass_snapshot = db.locking_read_bypasses_snapshot(connection)
    return can_bypass_snapshot and not db.reads_see_latest_commits(connection)


def filter_recorded_steps(rows: QuerySet[Job], ids: Collection[int]) -> QuerySet[Step]:
    """Return the steps that runs of these jobs have recorded in the current round."""
    steps = get_step_queryset(rows)
    return steps.filter(job_id__in=ids, round=F("job__round"), attempt__gt=0)


def find_jobs_with_steps(rows: QuerySet[Job], ids: Collection[int]) -> dict[int, bool]:
    """Find the jobs whose runs have recorded steps in the current round.

    Map the id of each to whether the job is in a sleep or a wait for a signal. If the caller
    has locked the jobs, steps that are newer than its snapshot are found too.
    """
    if not ids:
        return {}
    steps = filter_recorded_steps(rows, ids)
    if needs_locking_read(rows.db):
        locked = db.force_index(steps.select_for_update(), "leasequeue_step_name")
        found = set(locked.annotate(is_open=OPEN_WAIT).values_list("job_id", "is_open"))
        return {pk: (pk, True) in found for pk, _ in found}
    counts = steps.values_list("job_id").annotate(waits=Count("pk", filter=OPEN_WAIT))
    return {pk: waits > 0 for pk, waits in counts}


def find_signalled_jobs(
    rows: QuerySet[Job], awaited: dict[ClaimedJob, str]
) -> set[ClaimedJob]:
    """Return the jobs whose signal has been sent. `awaited` maps jobs to signal names."""
    if not awaited:
        return set()
    keys = {
        job: (job.id, get_stored_name(name, StepKind.SIGNAL))
        for job, name in awaited.items()
    }
    signals = get_step_queryset(rows).filter(
        UNRECEIVED_SIGNAL, job_id__in=[job.id for job in awaited]
    )
    sent = set(signals.values_list("job_id", "name"))
    return {job for job, key in keys.items() if key in sent}
