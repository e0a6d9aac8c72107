"""List the pages of JobAdmin that have no model of their own in the admin's index and sidebar."""

from typing import Any

from django.db.models import Model
from django.http import HttpRequest
from django.urls import URLPattern, path

from django_leasequeue.admin.base import ReadOnlyAdmin
from django_leasequeue.models import Job
from django_leasequeue.models.index_links import (
    Dashboard,
    ErrorList,
    GroupList,
    TaskList,
)

# Maps the name of a page's URL to the proxy model that stands for the page.
MODELS_BY_URL_NAME: dict[str | None, type[Model]] = {
    "leasequeue_dashboard": Dashboard,
    "leasequeue_job_errors": ErrorList,
    "leasequeue_job_groups": GroupList,
    "leasequeue_job_tasks": TaskList,
}


class IndexUrlNamesAdmin(ReadOnlyAdmin):
    """Gives those pages a second URL name, which the index reverses to link to them."""

    def get_urls(self) -> list[URLPattern]:
        urls = super().get_urls()
        aliases = [
            path(
                str(url.pattern),
                url.callback,
                name=f"leasequeue_{model._meta.model_name}_changelist",
            )
            for url in urls
            if (model := MODELS_BY_URL_NAME.get(url.name))
        ]
        return [*urls, *aliases]


class IndexLinkAdmin(ReadOnlyAdmin):
    """The admin of a proxy model that only serves as a link."""

    def get_urls(self) -> list[URLPattern]:
        return []

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return whether this admin site has the linked page and the user may view it."""
        site = self.admin_site
        jobs = site.get_model_admin(Job) if site.is_registered(Job) else None
        return isinstance(jobs, IndexUrlNamesAdmin) and jobs.has_view_permission(
            request
        )
