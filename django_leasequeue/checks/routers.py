"""The system check for routers that spread queues over several databases."""

import contextlib
from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage, register
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from django_leasequeue import routing
from django_leasequeue.checks import make_check_message
from django_leasequeue.jobs.queues import get_declared_queues
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry


@register("leasequeue")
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
