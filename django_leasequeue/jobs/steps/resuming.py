"""Find the steps that starting over would discard, and prepare those of a job that continues.

A job that continues stays in its round. Workers of every release therefore find its steps,
and compute the same idempotency key.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.db.index_hints import force_index_in_writes
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.jobs.errors.error_list import get_last_entry
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.jobs.steps.lookups import (
    OPEN_WAIT,
    filter_recorded_steps,
    find_jobs_with_steps,
    get_step_queryset,
)
from django_leasequeue.jobs.steps.reports import remove_kind_prefix
from django_leasequeue.states import StepKind
from django_leasequeue.utils.private_api.querysets import raw_delete

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_TIMED_OUT = Q(kind=StepKind.SIGNAL.value, signalled_at=None, ended_at__isnull=False)


def list_jobs_with_steps(rows: QuerySet[Job], ids: Collection[int]) -> list[int]:
    """Return the sorted ids of those jobs that would lose records by starting over."""
    batches = sorted_id_batches(ids)
    return sorted(pk for batch in batches for pk in find_jobs_with_steps(rows, batch))


def list_completed_step_names(
    rows: QuerySet[Job], ids: Collection[int], limit: int
) -> list[str]:
    """Return the distinct names among the first `limit` completed steps of these jobs."""
    steps = filter_recorded_steps(rows, ids).filter(kind=None)
    return [*dict.fromkeys(steps.order_by("pk").values_list("name", flat=True)[:limit])]


def delete_fatal_timeouts(rows: QuerySet[Job], ids: Collection[int]) -> None:
    """Delete the waits whose timeout failed these jobs, so that the jobs wait again.

    Lock the jobs' rows first.
    """
    timeouts = filter_recorded_steps(rows, ids).filter(_TIMED_OUT)
    jobs = db.filter_by_ids(rows, set(timeouts.values_list("job_id", flat=True)))
    fatal = [
        pk
        for job in jobs.order_by().values_list("pk", "errors")
        for pk in _find_fatal_timeouts(rows, *job)
    ]
    steps = get_step_queryset(rows)
    with force_index_in_writes(steps, "PRIMARY"):
        for batch in sorted_id_batches(fatal):
            raw_delete(steps.filter(pk__in=batch))


def _find_fatal_timeouts(rows: QuerySet[Job], job_id: int, errors: object) -> set[int]:
    """Return the ids of the timeouts that failed the job, unless a step has followed them."""
    records, error = filter_recorded_steps(rows, [job_id]), get_last_entry(errors)
    waits = records.filter(kind=StepKind.SIGNAL.value).order_by("pk")
    # A task has moved past a timeout if it has waited for the signal again.
    latest = {
        remove_kind_prefix(name): pk for pk, name in waits.values_list("pk", "name")
    }
    timeouts = waits.filter(_TIMED_OUT, pk__in=latest.values())
    fatal = {
        pk
        for pk, name, ended_at in timeouts.values_list("pk", "name", "ended_at")
        if str(SignalTimeout(job_id, remove_kind_prefix(name))) == error.get("message")
        and not records.filter(kind=None, pk__gt=pk, recorded_at__gte=ended_at).exists()
    }
    if fatal:
        # Include the waits that ran in parallel, or that the run had no time to end.
        began_at = min(waits.filter(pk__in=fatal).values_list("recorded_at", flat=True))
        overdue = Q(OPEN_WAIT, signalled_at=None, wake_at__lte=db.DatabaseNow())
        parallel = waits.filter(overdue | _TIMED_OUT & Q(ended_at__gt=began_at))
        fatal.update(parallel.values_list("pk", flat=True))
    return fatal
