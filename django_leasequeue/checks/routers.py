"""The system checks for routers that keep jobs in other databases."""

import contextlib
from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from django_leasequeue.checks import make_check_message, register
from django_leasequeue.checks.tasks import make_per_task_check
from django_leasequeue.db import routing
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.queue_selection import get_declared_queues


@register
def check_queue_routers(**kwargs: Any) -> list[CheckMessage]:
    """Report queues whose database the routers' other methods don't agree with."""
    if not routing.has_queue_router():
        return []
    queues: list[str] = []
    # Other checks report task modules that fail to import, and invalid settings.
    with contextlib.suppress(Exception):
        registry.autodiscover()
        queues = sorted(get_declared_queues())
    hint = (
        "List the router with db_for_queue() first in DATABASE_ROUTERS, and give it the "
        "other methods of the documented example."
    )
    messages = []
    for queue in queues:
        try:
            problems = list(_find_problems(queue))
        except ImproperlyConfigured as error:
            messages.append(make_check_message("E124", str(error), "Fix the alias."))
        else:
            messages += [make_check_message("E124", text, hint) for text in problems]
    return messages


def _find_problems(queue: str) -> Iterator[str]:
    alias = routing.get_queue_database(queue)
    if alias == router.db_for_write(Job):
        return
    prefix = f"The queue {queue!r} is in the database {alias!r}, but"
    if not router.allow_migrate_model(alias, Job):
        yield f"{prefix} allow_migrate() keeps the queue's tables out of it."
    job = Job(queue=queue)
    job._state.db = alias
    if (other := router.db_for_write(Job, instance=job)) != alias:
        yield (
            f"{prefix} db_for_write() sends its jobs to {other!r}. There, job.delete() "
            "would delete another job with the same id."
        )


@register
@make_per_task_check
def check_atomic_task_databases(task: TaskOptions) -> Iterator[CheckMessage]:
    """Report an atomic task whose transaction covers none of the project's models."""
    alias = routing.get_queue_database(task.queue)
    if not task.atomic:
        return
    # A router for tenants or shards may be unable to answer outside a request.
    with contextlib.suppress(Exception):
        model_aliases = {
            router.db_for_write(model)
            for model in apps.get_models()
            if not model._meta.app_label.startswith(Job._meta.app_label)
        }
        if model_aliases and alias not in model_aliases:
            yield make_check_message(
                "E127",
                f"The transaction of the atomic task {task.name!r} is in the database "
                f"{alias!r}, so its writes to your models are never rolled back.",
                "Use transaction.atomic() in the task instead, and make the task safe to "
                "repeat. If the task only writes to that database, as by dispatching jobs, add "
                "'leasequeue.E127' to SILENCED_SYSTEM_CHECKS.",
            )
