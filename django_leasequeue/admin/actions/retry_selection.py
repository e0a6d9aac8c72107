"""Find the jobs that a retry leaves out although they were selected in the list.

The confirmation page must not count them.
"""

from collections.abc import Mapping
from typing import Any

from django.http import HttpRequest

from django_leasequeue.admin.actions.action_descriptions import JobAction
from django_leasequeue.admin.base import get_job_table
from django_leasequeue.jobs.actions.outdated import find_outdated_jobs
from django_leasequeue.jobs.rows.batching import filter_in_batches
from django_leasequeue.states import Status


def find_outdated_ids(job_action: JobAction, ids: list[int]) -> set[int]:
    """Return the jobs that the action skips because they expired or were replaced."""
    if not job_action.retries_jobs:
        return set()
    rows = get_job_table()
    if job_action.skips_succeeded_jobs:
        # find_outdated_jobs() assumes that a successor among the ids is retried too.
        ids = [
            pk
            for jobs in filter_in_batches(rows, ids)
            for pk, status in jobs.values_list("pk", "status")
            if status != Status.SUCCEEDED
        ]
    return find_outdated_jobs(rows, ids)


def find_unnamed_cancelled_ids(
    request: HttpRequest, job_action: JobAction, jobs_by_id: Mapping[int, Any]
) -> set[int]:
    """Return the cancelled jobs that a retry skips because only "Select all" included them.

    retry() can't tell, because the admin passes it the confirmed ids.
    """
    if (
        not job_action.retries_jobs
        or request.POST.get("select_across") != "1"
        or request.GET.get("status__exact") == Status.CANCELLED
    ):
        return set()
    return {pk for pk, job in jobs_by_id.items() if job.status == Status.CANCELLED}
