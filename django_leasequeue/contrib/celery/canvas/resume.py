"""Warn that resuming a task of a chord's header doesn't revive a chord that has failed."""

from collections.abc import Iterator

from django.db.models import QuerySet
from django.utils.translation import gettext_noop

from django_leasequeue.contrib.celery.messages import is_in_chord_header
from django_leasequeue.extensions import add_resume_warning
from django_leasequeue.models import Job


def _select_header_jobs(jobs: QuerySet[Job]) -> Iterator[int]:
    for pk, meta in jobs.values_list("pk", "meta"):
        if is_in_chord_header(meta):
            yield pk


add_resume_warning(
    gettext_noop(
        "A Celery chord that has already failed won't run its body, so send it again. "
        "Jobs in the header of a chord:"
    ),
    _select_header_jobs,
)
