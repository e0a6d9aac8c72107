"""The names of Django's Tasks framework: from django.tasks, or on Django 5.2 from its backport.

Django's own framework is used wherever it exists. The backport's @task then creates
Django's tasks too, because it takes their class from the backend.
"""

import sys
from typing import TYPE_CHECKING

import django

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import Task, TaskResult, TaskResultStatus, task, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import TaskError
    from django.tasks.exceptions import (
        InvalidTask,
        InvalidTaskBackend,
        TaskResultDoesNotExist,
    )
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
else:
    try:
        # The backport registers its check of TASKS only if it is in INSTALLED_APPS.
        import django_tasks.checks  # noqa: F401
        from django_tasks import TaskResult, TaskResultStatus, task, task_backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.base import Task, TaskError
        from django_tasks.exceptions import (
            InvalidTaskBackendError as InvalidTaskBackend,
        )
        from django_tasks.exceptions import InvalidTaskError as InvalidTask
        from django_tasks.exceptions import TaskResultDoesNotExist
        from django_tasks.signals import task_enqueued, task_finished, task_started
        from django_tasks.utils import normalize_json

        if not hasattr(TaskResultStatus, "SUCCESSFUL"):
            raise ImportError("The installed django-tasks is older than 0.12.")
    except ImportError as error:
        raise ImportError(
            "django_leasequeue.backend needs Django 6.0 or newer, which introduced "
            f"django.tasks; this is Django {django.get_version()}. Install the backport, "
            "'django-tasks>=0.12', or use the decorator django_leasequeue.task."
        ) from error

__all__ = [
    "BaseTaskBackend",
    "InvalidTask",
    "InvalidTaskBackend",
    "Task",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultStatus",
    "get_task_classes",
    "normalize_json",
    "task",
    "task_backends",
    "task_enqueued",
    "task_finished",
    "task_started",
]


def get_task_classes() -> tuple[type, ...]:
    """Return the base classes of tasks, including the backport's if it is used beside Django's."""
    return Task, getattr(sys.modules.get("django_tasks.base"), "Task", Task)
