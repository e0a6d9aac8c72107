"""The backend for Django's task framework, `django.tasks`. See docs/backend.md.

    TASKS = {"default": {"BACKEND": "django_leasequeue.backend.LeaseQueueBackend"}}

An enqueued task becomes an ordinary job, stored in the same table and run by the same
workers.
"""

import django

if django.VERSION < (6, 0):
    raise ImportError(
        "django_leasequeue.backend needs Django 6.0 or newer, which introduced django.tasks; "
        f"this is Django {django.get_version()}. Use the decorator django_leasequeue.task."
    )

from django_leasequeue.backend.lease_queue import (
    LeaseQueueBackend,
    register_tasks_of_other_backends,
)
from django_leasequeue.backend.typed import LeaseTask
from django_leasequeue.tasks import registry

__all__ = ["LeaseQueueBackend", "LeaseTask"]

registry.task_module_import_hooks.append(register_tasks_of_other_backends)
