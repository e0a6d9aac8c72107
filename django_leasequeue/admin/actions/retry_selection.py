"""Find the jobs that a retry leaves out although they were selected in the list.

The confirmation page must not count them.
"""

from collections.abc import Mapping
from typing import Any

from django.http import HttpRequest

from django_leasequeue.admin.actions.action_descriptions import JobAction
from django_leasequeue.admin.base import get_job_table
from django_leasequeue.jobs.actions.outdated import find_outdated_jobs
from django_leasequeue.states import Status


def find_outdated_ids(job_action: JobAction, statuses: Mapping[int, str]) -> set[int]:
    """Return the jobs that the action skips because they expired or were replaced."""
    # find_outdated_jobs() assumes that a successor among the ids is retried too.
    skipped = Status.SUCCEEDED if job_action.skips_succeeded_jobs else None
    ids = [pk for pk, status in statuses.items() if status != skipped]
    return find_outdated_jobs(get_job_table(), ids if job_action.retries_jobs else ())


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
