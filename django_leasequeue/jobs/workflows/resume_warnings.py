"""Warnings that other apps, such as the Celery bridge, add to the confirmation of a resume."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.jobs.rows.batching import filter_in_batches

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maps each untranslated warning to a function that returns the ids of the affected jobs.
selectors_by_message: dict[str, Callable[[QuerySet[Job]], Iterable[int]]] = {}


def get_resume_warnings(
    rows: QuerySet[Job], ids: Collection[int]
) -> dict[str, list[int]]:
    """Return the warnings that apply to any of these jobs, with the ids of the affected jobs."""
    warnings: dict[str, list[int]] = {}
    for message, select in selectors_by_message.items():
        for jobs in filter_in_batches(rows, ids):
            for pk in select(jobs):
                warnings.setdefault(message, []).append(pk)
    return warnings
