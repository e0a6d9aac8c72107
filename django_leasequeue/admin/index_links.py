"""List the pages of JobAdmin that have no model of their own in the admin's index and sidebar."""

from typing import Any

from django.http import HttpRequest
from django.urls import URLPattern

from django_leasequeue.admin.base import ReadOnlyAdmin, can_view_summaries
from django_leasequeue.admin.jobs.job_admin import JobAdmin
from django_leasequeue.models import Job
from django_leasequeue.models.index_links import (
    Dashboard,
    ErrorList,
    GroupList,
    LimitList,
    TaskList,
)

# The proxy models that stand for the pages. JobAdmin.get_urls() has the URL of each.
LINK_MODELS = (Dashboard, ErrorList, GroupList, LimitList, TaskList)


class IndexLinkAdmin(ReadOnlyAdmin):
    """The admin of a proxy model that only serves as a link."""

    def get_urls(self) -> list[URLPattern]:
        return []

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return whether this admin site has the linked page and the user may view it."""
        site = self.admin_site
        jobs = site.get_model_admin(Job) if site.is_registered(Job) else None
        return isinstance(jobs, JobAdmin) and can_view_summaries(site, request)
