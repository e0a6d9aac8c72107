"""The admin pages that list groups of jobs, and that show the progress of one."""

from collections import Counter
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from django.core.exceptions import BadRequest
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_leasequeue.admin import display
from django_leasequeue.admin.base import get_job_table
from django_leasequeue.admin.sentence_links import get_group_url
from django_leasequeue.admin.workflows.job_resume import JobResumeAdmin
from django_leasequeue.admin.workflows.workflow_picture import (
    format_status_count,
    render_progress,
    render_workflow,
    render_workflow_progress,
)
from django_leasequeue.monitoring.workflows import group_list
from django_leasequeue.monitoring.workflows.workflow_stages import get_workflow
from django_leasequeue.states import Status
from django_leasequeue.tasks.job_spec import CELERY_PREFIX, MAX_GROUP_LABEL_LENGTH
from django_leasequeue.utils.time_formats import format_local_time


class GroupPageAdmin(JobResumeAdmin):
    """Adds the list of groups and the page of a group to JobAdmin."""

    def group_page(self, request: HttpRequest) -> HttpResponse:
        """Render the progress and the workflow of the group given by `?label=`.

        The label is a query parameter, not a part of the path, because it may contain
        any character.
        """
        self._check_access(request, permission="summary")
        label = request.GET.get("label", "")
        rows, site = get_job_table(), self.admin_site.name
        try:
            group = group_list.get_group_progress(rows, label)
        except ValueError as error:
            raise BadRequest("Invalid group label.") from error
        workflow = get_workflow(rows, label)
        context = self.get_page_context(
            request,
            _("Group “%(label)s”") % {"label": label},
            (capfirst(_("groups")), self._url("job_groups")),
        )
        context |= {
            **self._get_group_row(group),
            "group": group,
            "jobs_url": self._url("job_changelist", group=label),
            "resume_url": self.get_group_resume_url(request, label, group.counts),
            "picture": not workflow.is_empty and render_workflow(workflow, site),
        }
        if outside := Counter(
            job.status for job in workflow.graph.jobs.values() if job.group != label
        ):
            context["unsuccessful_outside"] = ", ".join(
                format_status_count(status, outside[status])
                for status in (Status.FAILED, Status.CANCELLED)
                if outside[status]
            )
            context["workflow_progress"] = render_workflow_progress(workflow, site)
        return TemplateResponse(request, "admin/leasequeue/group.html", context)

    def group_list_page(self, request: HttpRequest) -> HttpResponse:
        """Render a page of groups, with the parameters `q`, `status` and `from`."""
        self._check_access(request, permission="summary")
        prefix, status = request.GET.get("q", ""), request.GET.get("status") or None
        try:
            page = group_list.list_groups(
                get_job_table(),
                prefix,
                status,
                request.GET.get("from", ""),
            )
        except ValueError as error:
            raise BadRequest("Invalid search, status or start.") from error

        def get_link(**changes: str | None) -> str:
            query = {"q": prefix, "status": status, **changes}
            return f"?{urlencode({key: text for key, text in query.items() if text})}"

        filters = {
            None: _("All groups"),
            Status.FAILED.value: _("With failed jobs"),
            Status.CANCELLED.value: _("With cancelled jobs"),
            group_list.ACTIVE: _("With unfinished jobs"),
        }
        context = self.get_page_context(request, capfirst(_("groups")))
        context |= {
            "page": page,
            "groups": [self._get_group_row(group) for group in page.groups],
            "has_partial_counts": any(group.is_partial for group in page.groups),
            "prefix": prefix,
            "max_length": str(MAX_GROUP_LABEL_LENGTH),
            "status": status,
            "filters": [
                (text, get_link(status=value), value == status)
                for value, text in filters.items()
            ],
            "first_url": "from" in request.GET and get_link(),
            "next_url": page.next_start and get_link(**{"from": page.next_start}),
            "celery_url": get_link(q=CELERY_PREFIX),
        }
        return TemplateResponse(request, "admin/leasequeue/groups.html", context)

    def _get_group_row(self, group: group_list.GroupProgress) -> dict[str, Any]:
        return {
            "label": display.truncate_name(group.label),
            "url": get_group_url(group.label, self.admin_site.name),
            "progress": self._render_group_progress(group.label, group.counts),
            "total": display.format_count(group.total),
            "is_partial": group.is_partial,
            "began": group.first_dispatch and format_local_time(group.first_dispatch),
            "last_end": group.last_end and format_local_time(group.last_end),
        }

    def _render_group_progress(self, label: str, counts: Mapping[str, int]) -> str:
        return render_progress(
            counts,
            lambda status: self._url(
                "job_changelist", group=label, status__exact=status
            ),
        )
