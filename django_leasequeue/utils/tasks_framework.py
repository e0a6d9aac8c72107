"""Names from django.tasks or its backport, with stand-ins if neither is installed.

The backend can't do without the framework, and imports it through backend/framework.py.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    TaskContext = object
    task_backends: Any = None
else:
    try:
        from django.tasks import TaskContext, task_backends
    except ImportError:  # django.tasks was added in Django 6.0.
        try:
            from django_tasks import TaskContext, task_backends
        except ImportError:
            TaskContext, task_backends = object, None
