"""Django admin pages for viewing and managing jobs, queues, schedules and workers.

Begin with job_urls.py, which lists the pages. lazy.py imports them on their first use.
"""

from typing import TYPE_CHECKING, Any

from django.contrib import admin

from django_leasequeue.admin import lazy
from django_leasequeue.admin.index_links import LINK_MODELS, IndexLinkAdmin
from django_leasequeue.models import Job, Queue, Schedule, Worker

if TYPE_CHECKING:
    from django_leasequeue.admin.model_admins import (
        JobAdmin,
        QueueAdmin,
        ScheduleAdmin,
        WorkerAdmin,
    )

__all__ = ["JobAdmin", "QueueAdmin", "ScheduleAdmin", "WorkerAdmin"]

admin.site.register(LINK_MODELS, IndexLinkAdmin)
admin.site.register(Job, lazy.JobAdmin)
admin.site.register(Queue, lazy.QueueAdmin)
admin.site.register(Schedule, lazy.ScheduleAdmin)
admin.site.register(Worker, lazy.WorkerAdmin)


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(lazy.load(), name)
