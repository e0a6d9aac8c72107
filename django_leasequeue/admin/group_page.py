"""Show on a page of the admin how far a group of jobs is."""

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
from django_leasequeue.admin.base import HAS_LIST_OF_CRUMBS, ReadOnlyAdmin
from django_leasequeue.models import Job
from django_leasequeue.time_formats import local_time
from django_leasequeue.workflows import groups


class GroupPageAdmin(ReadOnlyAdmin):
    """Adds the page of a group to the admin of jobs."""

    def get_urls(self) -> list[URLPattern]:
        page = self.admin_site.admin_view(self.group_page)
        return [path("group/", page, name="leasequeue_group"), *super().get_urls()]

    def group_page(self, request: HttpRequest) -> HttpResponse:
        """Show the group that `?label=` names. A label may be any text, so it is no path."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        label = request.GET.get("label", "")
        try:
            group = groups.summary(Job.objects.using(router.db_for_write(Job)), label)
        except ValueError as error:
            raise BadRequest("Invalid group label.") from error
        site = request.current_app = self.admin_site.name
        jobs = reverse(f"{site}:leasequeue_job_changelist")
        context: dict[str, Any] = {
            **self.admin_site.each_context(request),
            "title": _("Group “%(label)s”") % {"label": label},
            "opts": self.opts,
            "has_list_of_crumbs": HAS_LIST_OF_CRUMBS,
            "crumbs": [{"url": jobs, "label": capfirst(self.opts.verbose_name_plural)}],
            "group": group,
            "began": group.first_dispatch and local_time(group.first_dispatch),
            "last_end": group.last_end and local_time(group.last_end),
            "all": f"{jobs}?{urlencode({'group': label})}",
            "counts": [
                (display.badge(status), status, count)
                for status, count in group.counts.items()
            ],
            "followers_title": _followers_title(len(group.followers)),
            "followers": [
                (str(pk), task, display.badge(status))
                for pk, task, status in group.followers
            ],
        }
        return TemplateResponse(request, "admin/leasequeue/group.html", context)


def _followers_title(count: int) -> str:
    title = capfirst(_("followed by"))
    if count < groups.MOST_FOLLOWERS:
        return title
    return _("%(title)s (the first %(count)d)") % {"title": title, "count": count}
