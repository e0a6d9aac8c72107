"""Describe causes of errors, for the page of errors and for the confirmation of an action."""

from collections.abc import Iterable
from typing import Any

from django.http import HttpRequest

from django_leasequeue.admin import display
from django_leasequeue.admin.base import ReadOnlyAdmin, get_job_table
from django_leasequeue.monitoring.errors.error_groups import (
    ErrorGroup,
    group_jobs_by_cause,
)

MAX_CAUSES_IN_CONFIRMATION = 5


def describe_causes(
    model_admin: ReadOnlyAdmin, request: HttpRequest, groups: list[ErrorGroup]
) -> list[dict[str, Any]]:
    """Return the context of job/cause.html for each group.

    A message is only included if the user may see it on the page of its newest job.
    """
    readable_ids = set[int]()
    if model_admin.has_see_arguments_permission(request):
        ids = [m.job_id for group in groups for m in group.get_frequent_messages()]
        rows = model_admin.get_queryset(request).filter(pk__in=ids).order_by()
        readable_ids.update(rows.values_list("pk", flat=True))
    return [_describe_cause(group, readable_ids) for group in groups]


def describe_selected_causes(
    model_admin: ReadOnlyAdmin, request: HttpRequest, ids: Iterable[int]
) -> dict[str, Any]:
    """Return the context that names the jobs' causes, if the list is filtered by error."""
    if not (request.GET.get("error") or request.GET.get("message")):
        return {}
    groups = group_jobs_by_cause(get_job_table(), ids)
    shown = groups[:MAX_CAUSES_IN_CONFIRMATION]
    return {
        "causes": describe_causes(model_admin, request, shown),
        "other_causes_count": sum(group.total for group in groups[len(shown) :]),
    }


def _describe_cause(group: ErrorGroup, readable_ids: set[int]) -> dict[str, Any]:
    error = group.latest.error
    messages = [m for m in group.get_frequent_messages() if m.job_id in readable_ids]
    other_count = group.total - sum(message.jobs for message in messages)
    return {
        "id": error.cause_id,
        "exception_class": display.truncate_and_escape(error.exception_class),
        "name": display.truncate_name(error.exception_class.rpartition(".")[2]),
        "messages": [
            (display.truncate_and_escape(m.text), display.format_count(m.jobs))
            for m in messages
        ],
        "has_one_message": len(group.job_ids_by_message) == 1,
        "other_messages_count": other_count and display.format_count(other_count),
        "task": display.truncate_name(error.task),
        "place": error.place and display.truncate_and_escape(str(error.place), 200),
        "job": str(group.latest.job_id),
        "total": group.total,
    }
