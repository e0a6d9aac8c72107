"""A misspelt column is a type error, and each column has its own type.

Only mypy finds the misspelt names in queries, through the plugin of django-stubs.
"""

from datetime import datetime
from typing import Any, assert_type
from uuid import UUID

from django.db.models import F, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.rows import row_updates
from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.limits import slots
from django_leasequeue.models import Job, Queue, Schedule, Worker


def misspelt_columns(rows: QuerySet[Job], job: Job) -> None:
    rows.filter(statsu="pending")  # type: ignore[misc]
    rows.exclude(statsu="pending")  # type: ignore[misc]
    rows.order_by("-prioritty")  # type: ignore[misc]
    rows.values("statsu")  # type: ignore[misc]
    rows.values_list("statsu")  # type: ignore[misc]
    rows.update(statsu="running")  # type: ignore[misc]
    print(job.statsu)  # type: ignore[attr-defined]


def managers_keep_annotations() -> None:
    Job.objects.annotate(number=F("pk")).values_list("number")
    Queue.objects.annotate(number=F("pk")).values_list("number")
    Schedule.objects.annotate(number=F("pk")).values_list("number")
    Worker.objects.annotate(number=F("pk")).values_list("number")


def helpers_keep_the_model(rows: QuerySet[Job]) -> None:
    db.filter_by_ids(rows, [1]).update(statsu="running")  # type: ignore[misc]
    db.force_index(rows).filter(statsu="pending")  # type: ignore[misc]
    slots.slots_queryset(rows).filter(status="pending")  # type: ignore[misc]
    assert_type(db.lock_available_rows(rows), list[Job])
    pairs = db.lock_rows(rows.values_list("pk", "group"))
    assert_type(pairs, list[tuple[int, str | None]])  # pyright: ignore[reportAssertTypeFailure]


def dictionaries_of_columns() -> JobColumns:
    return {**row_updates.build_cancelled_columns(), "attemps": 0}  # type: ignore[typeddict-unknown-key]


def custom_fields(job: Job) -> None:
    assert_type(job.queue, str)
    assert_type(job.group, str | None)
    assert_type(job.run_at, datetime)
    assert_type(job.finished_at, datetime | None)
    assert_type(job.processing_token, UUID | None)
    assert_type(job.args, Any)
    assert_type(job.errors[-1]["message"], Any)


def claims(rows: QuerySet[Job], target: db.ClaimTarget) -> None:
    [row] = db.start_due_jobs(rows, target, 1)
    print(row.prioritty)  # type: ignore[attr-defined]
    assert_type(row.concurrency_key, str | None)
