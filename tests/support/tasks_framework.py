"""Django's Tasks framework for the tests: django.tasks, or on Django 5.2 its backport.

These are the names that a project would import, independently of the package's own choice.
"""

from importlib import import_module

import django

IS_BACKPORT = django.VERSION < (6, 0)
# The name of the framework's package, and of its logger.
PACKAGE = "django_tasks" if IS_BACKPORT else "django.tasks"
# Whether @task passes options that it doesn't know on to the backend's task class.
DECORATOR_TAKES_OPTIONS = IS_BACKPORT or django.VERSION >= (6, 1)
IMMEDIATE_BACKEND = f"{PACKAGE}.backends.immediate.ImmediateBackend"

_package = import_module(PACKAGE)
_base, _exceptions, _signals, _immediate = (
    import_module(f"{PACKAGE}.{name}")
    for name in ("base", "exceptions", "signals", "backends.immediate")
)
_suffix = "Error" if IS_BACKPORT else ""

task = _package.task
task_backends = _package.task_backends
default_task_backend = _package.default_task_backend
ImmediateBackend = _immediate.ImmediateBackend
Task = _base.Task
TaskContext = _base.TaskContext
TaskError = _base.TaskError
TaskResult = _base.TaskResult
TaskResultStatus = _base.TaskResultStatus
InvalidTask = getattr(_exceptions, f"InvalidTask{_suffix}")
InvalidTaskBackend = getattr(_exceptions, f"InvalidTaskBackend{_suffix}")
TaskResultDoesNotExist = _exceptions.TaskResultDoesNotExist
TaskResultMismatch = _exceptions.TaskResultMismatch
task_enqueued = _signals.task_enqueued
task_started = _signals.task_started
task_finished = _signals.task_finished
