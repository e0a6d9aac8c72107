"""The admin page that shows the progress of a group of jobs."""

from typing import Any
from urllib.parse import urlencode

from django.core.exceptions import BadRequest, PermissionDenied
from django.db import router
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_leasequeue.admin import display
from django_leasequeue.admin.base import BREADCRUMBS_USE_LIST_MARKUP, ReadOnlyAdmin
from django_leasequeue.models import Job
from django_leasequeue.time_formats import format_local_time
from django_leasequeue.workflows import groups


class GroupPageAdmin(ReadOnlyAdmin):
    """Adds the group progress view to JobAdmin."""

    def get_urls(self) -> list[URLPattern]:
        page = self.admin_site.admin_view(self.group_page)
        return [path("group/", page, name="leasequeue_group"), *super().get_urls()]

    def group_page(self, request: HttpRequest) -> HttpResponse:
        """Render the progress of the group given by `?label=`.

        The label is a query parameter, not a part of the path, because it may contain
        any character.
        """
        if not self.has_view_permission(request):
            raise PermissionDenied
        label = request.GET.get("label", "")
        try:
            group = groups.get_group_summary(
                Job.objects.using(router.db_for_write(Job)), label
            )
        except ValueError as error:
            raise BadRequest("Invalid group label.") from error
        site = request.current_app = self.admin_site.name
        jobs_url = reverse(f"{site}:leasequeue_job_changelist")
        context: dict[str, Any] = {
            **self.admin_site.each_context(request),
            "title": _("Group “%(label)s”") % {"label": label},
            "opts": self.opts,
            "breadcrumbs_use_list_markup": BREADCRUMBS_USE_LIST_MARKUP,
            "crumbs": [
                {"url": jobs_url, "label": capfirst(self.opts.verbose_name_plural)}
            ],
            "group": group,
            "began": group.first_dispatch and format_local_time(group.first_dispatch),
            "last_end": group.last_end and format_local_time(group.last_end),
            "jobs_url": f"{jobs_url}?{urlencode({'group': label})}",
            "counts": [
                (display.render_status_badge(status), status, count)
                for status, count in group.counts.items()
            ],
            "followers_title": _get_dependent_jobs_heading(len(group.followers)),
            "followers": [
                (str(pk), task, display.render_status_badge(status))
                for pk, task, status in group.followers
            ],
        }
        return TemplateResponse(request, "admin/leasequeue/group.html", context)


def _get_dependent_jobs_heading(count: int) -> str:
    title = capfirst(_("followed by"))
    if count < groups.MAX_DEPENDENT_JOBS_IN_SUMMARY:
        return title
    return _("%(title)s (the first %(count)d)") % {"title": title, "count": count}
