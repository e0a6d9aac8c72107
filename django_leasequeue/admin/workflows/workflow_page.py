"""The admin page that shows a workflow, and the smaller picture on a job's page."""

from typing import Any

from django.contrib import admin
from django.core.exceptions import BadRequest
from django.core.paginator import Paginator
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_leasequeue import db
from django_leasequeue.admin import display
from django_leasequeue.admin.base import AnnotatedJob, get_job_table
from django_leasequeue.admin.sentence_links import get_change_url, get_group_url
from django_leasequeue.admin.workflows.job_resume import (
    BUTTON_READ_LIMIT,
    JobResumeAdmin,
)
from django_leasequeue.admin.workflows.workflow_picture import (
    get_status_label,
    get_workflow_url,
    render_workflow,
    render_workflow_progress,
)
from django_leasequeue.jobs.workflows.dependencies import REMOVED_STATUS
from django_leasequeue.jobs.workflows.resume_plan import Workflow
from django_leasequeue.models import Job
from django_leasequeue.monitoring.workflows.workflow_graph import (
    Node,
    SearchLimits,
    WorkflowGraph,
    read_workflow_graph,
)
from django_leasequeue.monitoring.workflows.workflow_stages import (
    FoldedWorkflow,
    get_exception_classes,
    get_workflow,
)
from django_leasequeue.states import Status

# A job's page only links to a workflow that exceeds these limits.
JOB_PAGE_LIMITS = SearchLimits(
    rows_per_read=1_000, rows=3_000, rounds=16, allow_partial=False
)
JOBS_PER_PAGE = 100


class WorkflowPageAdmin(JobResumeAdmin):
    """Adds the workflow view, and the field `workflow` of a job's page, to JobAdmin."""

    class Media:  # pyright: ignore[reportIncompatibleVariableOverride]
        css = {"all": ["leasequeue/workflows.css"]}

    @admin.display(description=gettext_lazy("workflow"))
    def workflow(self, job: AnnotatedJob) -> str:
        """Show the picture of the job's workflow or, if that is large, only a link to it."""
        if not job.admin_urls.can_view_summaries:
            return display.EMPTY_VALUE_DISPLAY
        site = self.admin_site.name
        workflow = get_workflow(
            Job.objects.using(job._state.db), job.pk, JOB_PAGE_LIMITS, status=job.status
        )
        url = get_workflow_url(site, job.pk)
        if not workflow.graph.is_complete:
            return display.render_link(url, _("Show this large workflow"))
        return format_html(
            "{}{}",
            render_workflow(workflow, site),
            display.render_link(url, _("Show the workflow on its own page")),
        )

    def workflow_page(self, request: HttpRequest) -> HttpResponse:
        """Render the workflow of the job `?job=` or of the group `?group=`.

        Below the picture, list the jobs of the box that holds the job `?box=`, those in
        the status `?status=`, or those that match both.
        """
        self._check_access(request, permission="summary")
        rows, site = get_job_table(), self.admin_site.name
        try:
            start = _parse_start(request)
            box = int(request.GET["box"]) if "box" in request.GET else None
            workflow = get_workflow(rows, start)
        except ValueError as error:
            raise BadRequest("Invalid job id or group label.") from error
        if workflow.is_empty:
            raise Http404(_("This workflow has no jobs."))
        if isinstance(start, int):
            title = _("Workflow of job %(id)s") % {"id": start}
            parent = capfirst(_("job %s") % start), get_change_url(site, "job", start)
        else:
            title = _("Workflow of the group “%(label)s”") % {"label": start}
            parent = start, get_group_url(start, site)
        context = self.get_page_context(
            request, title, *self._get_breadcrumbs(), parent
        )
        context["progress"] = render_workflow_progress(workflow, site)
        context["picture"] = render_workflow(workflow, site)
        context["resume_url"] = self._get_resume_url(request, workflow)
        if box is not None or "status" in request.GET:
            context |= self._list_jobs(request, rows, workflow, box)
        return TemplateResponse(request, "admin/leasequeue/workflow.html", context)

    def _get_resume_url(
        self, request: HttpRequest, workflow: FoldedWorkflow
    ) -> str | None:
        """Return the URL of the button that resumes a workflow, or None for no button."""
        graph = workflow.graph
        if isinstance(graph.start, str) and not graph.is_complete:
            # The picture may lack the group's failed jobs.
            return self.get_group_resume_url(request, graph.start, workflow.counts)
        if not self.has_retry_permission(request):
            return None
        ids = _get_unsuccessful_ids(graph)
        stopped = Workflow(get_job_table(), ids, BUTTON_READ_LIMIT)
        if not (stopped.is_truncated or stopped.plan().to_retry):
            return None
        key = "job" if isinstance(graph.start, int) else "group"
        return self._url("job_workflow_resume", **{key: graph.start})

    def _resume_workflow_view(self, request: HttpRequest) -> HttpResponse:
        """Confirm (GET) or resume (POST) every branch in the picture of a workflow.

        Resuming one of its jobs would miss the branches that only share a successful
        predecessor with that job.
        """
        self._check_access(request, permission="summary")
        self._check_access(request, permission="retry")
        rows = get_job_table()
        try:
            start = _parse_start(request)
            graph = read_workflow_graph(rows, start)
        except ValueError as error:
            raise BadRequest("Invalid job id or group label.") from error
        back_url = get_workflow_url(self.admin_site.name, start)
        if request.method == "POST":
            self._resume_confirmed_jobs(request)
            return HttpResponseRedirect(back_url)
        selected = db.filter_by_ids(rows, _get_unsuccessful_ids(graph))
        return self._confirm_resume(request, selected, back_url=back_url)

    def _list_jobs(
        self,
        request: HttpRequest,
        rows: QuerySet[Job],
        workflow: FoldedWorkflow,
        box_member: Node | None,
    ) -> dict[str, Any]:
        """Return the context for a page of the jobs that the URL selects."""
        jobs, status = workflow.graph.jobs, request.GET.get("status")
        ids = sorted(
            pk
            for box in workflow.boxes
            if box_member is None or box_member in box.nodes
            for pk in box.job_ids
            if status in (None, jobs[pk].status)
        )
        page = Paginator(ids, JOBS_PER_PAGE).get_page(request.GET.get("p"))
        classes = get_exception_classes(
            rows, (pk for pk in page if jobs[pk].status == Status.FAILED)
        )
        site = self.admin_site.name
        return {
            "page": page,
            "jobs": [
                {
                    "id": str(pk),
                    "url": jobs[pk].status != REMOVED_STATUS
                    and get_change_url(site, "job", pk),
                    "task": display.truncate_name(jobs[pk].task),
                    "badge": display.render_status_badge(
                        jobs[pk].status, get_status_label(jobs[pk].status)
                    ),
                    "exception_class": classes.get(pk, ""),
                }
                for pk in page
            ],
        }


def _parse_start(request: HttpRequest) -> Node:
    """Return the group label or job id in the URL. Raise ValueError if it has neither."""
    return request.GET.get("group") or int(request.GET.get("job", ""))


def _get_unsuccessful_ids(graph: WorkflowGraph) -> list[int]:
    statuses = Status.FAILED, Status.CANCELLED
    return [pk for pk, job in graph.jobs.items() if job.status in statuses]
