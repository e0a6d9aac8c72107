"""Check the Celery app's tasks, and the code that hooks into Celery's worker."""

import inspect
import weakref
from collections.abc import Iterator
from functools import partial
from typing import Any

from celery import Celery, Task, signals
from celery.utils.dispatch import Signal
from celery.utils.imports import symbol_by_name
from django.core.checks import CheckMessage, Error, Warning

SENT_SIGNALS = frozenset(
    {
        "after_setup_logger",
        "after_setup_task_logger",
        "after_task_publish",
        "before_task_publish",
        "import_modules",
        "setup_logging",
        "task_failure",
        "task_internal_error",
        "task_postrun",
        "task_prerun",
        "task_received",
        "task_retry",
        "task_revoked",
        "task_sent",
        "task_success",
        "worker_process_init",
        "worker_process_shutdown",
        "worker_ready",
        "worker_shutdown",
    }
)
_OWN_MODULES = ("celery.", "django_leasequeue.")
_STARTUP_HINT = (
    "Use worker_process_init to set up each process that runs jobs, as for Sentry, or "
    "worker_ready for code that must run once."
)
_SIGNAL_HINTS = {
    "celeryd_after_setup": _STARTUP_HINT,
    "celeryd_init": _STARTUP_HINT,
    "heartbeat_sent": "For a liveness probe, use 'manage.py checkjobs --host'.",
    "task_unknown": "The job of an unknown task fails, and stays in the admin.",
    "worker_init": _STARTUP_HINT,
    "worker_shutting_down": "Use worker_shutdown, which is sent after the last task.",
}


def check_tasks(app: Celery) -> Iterator[CheckMessage]:
    """Report the attributes of each task that are not honoured."""
    for name, task in sorted(app.tasks.items()):
        for problem, hint in _iter_task_problems(task):
            message = f"The Celery task {name!r} {problem}."
            yield Error(message, hint=hint, id="leasequeue.E511")


def _iter_task_problems(task: Task) -> Iterator[tuple[str, str]]:
    if task.Strategy not in (Task.Strategy, symbol_by_name(Task.Strategy)):
        yield (
            "has a Strategy, which is not honoured",
            "Each message is run by itself. A custom Request class or before_start() can "
            "act before the task.",
        )
    for name in ("max_retries", "default_retry_delay"):
        if isinstance(getattr(task, name), str) and not task.name.startswith("celery."):
            yield f"has text as its {name}, so Celery can't retry it", "Use a number."
    # A base class may run the coroutine in its __call__().
    if inspect.iscoroutinefunction(task.run) and type(task).__call__ is Task.__call__:
        yield (
            "is an `async def` function, which Celery calls but doesn't await",
            "Wrap it in async_to_sync(), or convert it to a task of django_leasequeue.",
        )


def check_signal_receivers(app: Celery) -> Iterator[CheckMessage]:
    """Warn about the project's receivers of signals that the bridge never sends."""
    for name, signal in sorted(vars(signals).items()):
        if not isinstance(signal, Signal) or name in SENT_SIGNALS:
            continue
        paths = filter(None, (_get_path(receiver) for _, receiver in signal.receivers))
        if others := sorted(
            {path for path in paths if not path.startswith(_OWN_MODULES)}
        ):
            yield Warning(
                f"Celery's signal {name} is never sent, so nothing calls {', '.join(others)}.",
                hint=_SIGNAL_HINTS.get(
                    name, "Disconnect the receiver, or move its code."
                ),
                id="leasequeue.W512",
            )


def check_bootsteps(app: Celery) -> Iterator[CheckMessage]:
    """Warn about the steps that the app adds to Celery's worker."""
    for blueprint, steps in sorted(app.steps.items()):
        for path in sorted(filter(None, map(_get_path, steps))):
            yield Warning(
                f"The {blueprint} bootstep {path} is never run.",
                hint=_STARTUP_HINT,
                id="leasequeue.W513",
            )


def _get_path(value: Any) -> str | None:
    """Return the dotted path of a receiver or step, or None for a dead weak reference."""
    if isinstance(value, weakref.ReferenceType):
        value = value()
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, partial):
        value = value.func
    # connect(retry=True) wraps the receiver in a function of Celery's.
    if inspect.isfunction(value) and value.__module__ == Signal.__module__:
        value = inspect.getclosurevars(value).nonlocals.get("retry_fun", value)
    if not hasattr(value, "__qualname__"):
        value = type(value)
    # The qualified name of a bootstep already starts with its module.
    prefix = f"{value.__module__}."
    return prefix + value.__qualname__.removeprefix(prefix)
