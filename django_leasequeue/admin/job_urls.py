"""The URLs that JobAdmin adds to Django's. Listing them imports none of their pages."""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.urls import URLPattern, path
from django.views.decorators.debug import sensitive_post_parameters

from django_leasequeue.admin.base import ReadOnlyAdmin
from django_leasequeue.db.transactions import never_atomic

# Each route's view, which is a method of JobAdmin, and its names without "leasequeue_".
# The admin's index links to a page by its second name. See index_links.py.
_PAGES = {
    "dashboard/": ("dashboard", "dashboard", "dashboard_changelist"),
    "errors/": ("errors_page", "job_errors", "errorlist_changelist"),
    "tasks/": ("task_list_page", "job_tasks", "tasklist_changelist"),
    "task/": ("task_page", "job_task"),
    "groups/": ("group_list_page", "job_groups", "grouplist_changelist"),
    "group/": ("group_page", "group"),
    "group/resume/": ("_resume_group_view", "group_resume"),
    "workflow/": ("workflow_page", "job_workflow"),
    "workflow/resume/": ("_resume_workflow_view", "job_workflow_resume"),
    "dispatch/": ("dispatch_page", "job_dispatch"),
    "<int:pk>/resume/": ("_resume_job_view", "job_resume"),
    "<int:pk>/signal/": ("signal_page", "job_signal"),
    "<int:pk>/stack/": ("stack_page", "job_stack"),
}
VIEW_NAMES = {"_single_job_action_view", *(page[0] for page in _PAGES.values())}


class JobUrlsAdmin(ReadOnlyAdmin):
    """Routes requests to the pages of JobAdmin, and to its actions on a single job."""

    def get_urls(self: Any) -> list[URLPattern]:
        urls = []
        for route, (method, *names) in _PAGES.items():
            view = _decorate(method, self.admin_site.admin_view(getattr(self, method)))
            urls += [path(route, view, name=f"leasequeue_{name}") for name in names]
        for verb in self._get_verb_names():
            view = partial(self._single_job_action_view, verb=verb)
            view = self.admin_site.admin_view(view)
            urls.append(path(f"<int:pk>/{verb}/", view, name=f"leasequeue_job_{verb}"))
        return [*urls, *super().get_urls()]


def _decorate(method: str, view: Callable[..., Any]) -> Callable[..., Any]:
    """Add the decorators that must apply even before the admin site checks the user."""
    if method == "dispatch_page":
        # Any field may hold a secret, so keep all of them out of error reports.
        return sensitive_post_parameters()(view)
    if method == "signal_page":
        # The value may be a secret, so keep it out of error reports. In a transaction
        # around the view, a conflict with a worker couldn't be retried.
        return never_atomic(sensitive_post_parameters("value")(view))
    if method == "stack_page":
        # On SQLite, a transaction around the view would wait for the lock that the
        # hanging job may hold, or fail at once when it writes after reading.
        return never_atomic(view)
    return view
