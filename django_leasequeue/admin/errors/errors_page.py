"""The admin page that groups failures by cause."""

from datetime import datetime, timedelta
from typing import Any
from urllib.parse import urlencode

from django.contrib import messages
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_leasequeue import db
from django_leasequeue.admin import display
from django_leasequeue.admin.base import ReadOnlyAdmin, get_job_table
from django_leasequeue.admin.errors.cause_descriptions import describe_causes
from django_leasequeue.admin.job_list.job_range import (
    InvalidTimeParameter,
    get_queue_names,
    parse_url_datetime,
)
from django_leasequeue.admin.limits.limit_links import get_task_controls
from django_leasequeue.monitoring.errors.error_groups import (
    DEFAULT_PERIOD,
    ErrorGroup,
    read_error_groups,
)
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.utils.storable_text import find_unstorable_character
from django_leasequeue.utils.time_formats import format_local_time

MAX_SHOWN_CAUSES = 200
# The values of `?since=` that stand for a time before now, with their labels.
_PERIOD_LABELS = {
    "hour": gettext_lazy("Last hour"),
    "midnight": gettext_lazy("Since midnight"),
    "day": gettext_lazy("Last 24 hours"),
    "week": gettext_lazy("Last 7 days"),
}
_PERIOD_LENGTHS = {
    "hour": timedelta(hours=1),
    "day": DEFAULT_PERIOD,
    "week": timedelta(days=7),
}


class ErrorsPageAdmin(ReadOnlyAdmin):
    """Adds the page of errors to JobAdmin."""

    def response_action(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        """Run an action of the job list. After one on a cause, remove the period's end.

        The links of this page end the period at the time of their counts, which would
        hide the retried jobs that fail again.
        """
        response = super().response_action(request, *args, **kwargs)
        is_confirmed = "jobs" in request.POST
        if is_confirmed and isinstance(response, HttpResponseRedirect):
            params = request.GET.copy()
            if params.get("error") and params.pop("ended_until", None):
                return HttpResponseRedirect(f"{request.path}?{params.urlencode()}")
        return response

    def errors_page(self, request: HttpRequest) -> HttpResponse:
        """Render the causes of errors, filtered by `since`, `until`, `queue` and `task`."""
        self._check_access(request, permission="summary")
        jobs = get_job_table().order_by()
        params: dict[str, str] = {
            name: value
            for name in ("since", "until", "queue", "task")
            if (value := request.GET.get(name)) and not find_unstorable_character(value)
        }
        try:
            since, until = _parse_period(params, db.database_now(jobs.db))
        except InvalidTimeParameter as error:
            self.message_user(request, str(error), messages.ERROR)
            return HttpResponseRedirect(request.path)
        scope = {name: params[name] for name in params if name in ("queue", "task")}
        report = read_error_groups(
            jobs,
            since,
            until,
            includes_waiting="until" not in params,
            queue=params.get("queue"),
            tasks=[params["task"]] if "task" in params else (),
        )
        jobs_url = self._url("job_changelist")
        # Fix both ends of the period, so that a link keeps leading to the counted jobs.
        period = {"ended_since": since.isoformat(), "ended_until": until.isoformat()}
        groups = report.groups[:MAX_SHOWN_CAUSES]
        descriptions = describe_causes(self, request, groups)
        tasks = [group.latest.error.task for group in groups]
        controls = get_task_controls(self.admin_site.name, request, tasks)
        # A subclass may have removed actions, or may decide on permissions differently.
        actions = self.get_actions(request)
        context = {
            **self.get_page_context(request, _("Errors"), *self._get_breadcrumbs()),
            "params": params,
            "since": format_local_time(since),
            "until": format_local_time(until),
            "form": {
                "since": f"{timezone.localtime(since):%Y-%m-%dT%H:%M}",
                "until": "until" in params
                and f"{timezone.localtime(until):%Y-%m-%dT%H:%M}",
                "queues": _build_options(get_queue_names(jobs), params.get("queue")),
                "tasks": _build_options(
                    [*registry.get_task_names(), *tasks],
                    params.get("task"),
                ),
            },
            "periods": [
                {
                    "label": label,
                    "url": f"?{urlencode({**scope, 'since': name})}",
                    "is_selected": "until" not in params
                    and params.get("since", "day") == name,
                }
                for name, label in _PERIOD_LABELS.items()
            ],
            "report": report,
            "truncated_tasks": [
                (display.truncate_name(task), f"?{urlencode({**params, 'task': task})}")
                for task in report.truncated_tasks
            ],
            "causes": [
                description
                | _build_cause_row(group, jobs_url, scope, period)
                | {"control": controls.get(group.latest.error.task)}
                for group, description in zip(groups, descriptions, strict=True)
            ],
            "omitted_count": len(report.groups) - len(groups),
            "failed_buttons": {"retry": _("Retry these")} if "retry" in actions else {},
            "waiting_buttons": {
                name: label
                for name, label in (
                    ("run", _("Run now")),
                    ("cancel", _("Cancel these")),
                )
                if name in actions
            },
        }
        return TemplateResponse(request, "admin/leasequeue/job/causes.html", context)


def _parse_period(params: dict[str, str], now: datetime) -> tuple[datetime, datetime]:
    """Return the start and the end of the period that the URL asks for."""
    until = parse_url_datetime(params["until"]) if "until" in params else now
    text = params.get("since", "day")
    try:
        if text in _PERIOD_LENGTHS:
            since = until - _PERIOD_LENGTHS[text]
        elif text == "midnight":
            since = timezone.localtime(until).replace(
                hour=0, minute=0, second=0, microsecond=0, fold=0
            )
        else:
            since = parse_url_datetime(text)
    except OverflowError:
        since = until
    if since >= until:
        raise InvalidTimeParameter(_("The period must begin before it ends."))
    return since, until


def _build_options(names: list[str], selected: str | None) -> list[dict[str, Any]]:
    """Return the options of a <select>, which always include the selected one."""
    return [
        {
            "value": name,
            "label": display.truncate_and_escape(name, display.MAX_NAME_LENGTH),
            "is_selected": name == selected,
        }
        for name in sorted({*names, selected or ""} - {""})
    ]


def _build_cause_row(
    group: ErrorGroup,
    jobs_url: str,
    scope: dict[str, str],
    period: dict[str, str],
) -> dict[str, Any]:
    error = group.latest.error
    query = {**scope, "task": error.task, "error": error.cause_id}
    failed = {"status__exact": Status.FAILED, **query, **period}
    waiting = {"status__exact": Status.PENDING, **query}
    return {
        "is_new": group.is_new,
        "first": format_local_time(group.first_at),
        "may_be_older": group.failed_more,
        "last": format_local_time(group.latest.at),
        "failed": group.failed
        and display.format_count(group.failed, group.failed_more),
        "failed_url": f"{jobs_url}?{urlencode(failed)}",
        "waiting": group.waiting
        and display.format_count(group.waiting, group.waiting_more),
        "waiting_url": f"{jobs_url}?{urlencode(waiting)}",
    }
