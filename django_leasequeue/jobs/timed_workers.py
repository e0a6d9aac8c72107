"""Record when timed workers start, and estimate when they will start again.

A timed worker is one that a cron service starts, with `runjobs --for` or RunJobsView.
No worker is alive between two starts, and this record distinguishes that from an outage.
"""

from __future__ import annotations

import hashlib
import json
from datetime import datetime
from itertools import pairwise
from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.db import Error, connections
from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.tasks.queue_selection import QueueSelection, worker_serves_queue
from django_leasequeue.utils.private_api.querysets import raw_delete
from django_leasequeue.utils.time_formats import format_duration

if TYPE_CHECKING:
    from django_leasequeue.models import TimedWorker

# Seconds to keep a timed worker's row after its last start. Some hosts offer
# only one cron call a day.
_RETENTION_SECONDS = 3 * 24 * 3600.0
# Starts within this many seconds count as one, as when several hosts share a crontab.
_MIN_INTERVAL_SECONDS = 20.0
# Six starts give five intervals, whose median ignores an outage or an extra start.
_MAX_RECORDED_STARTS = 6
# A worker is overdue after two intervals and this many seconds.
_GRACE_SECONDS = 60.0
_MAX_WORKERS_TO_READ = 100


class TimedWorkerStatus(NamedTuple):
    """A timed worker's last start. `interval` is in seconds, and 0 until its second start."""

    queues: list[str]
    exclude: list[str]
    last_started_at: datetime
    seconds_since_start: float
    interval: float

    @property
    def is_overdue(self) -> bool:
        """Whether the worker has missed two starts, plus a grace period."""
        return self.seconds_since_start > 2 * self.interval + _GRACE_SECONDS

    def takes(self, queue: str) -> bool:
        """Return whether the worker serves the queue."""
        return worker_serves_queue(self.queues, self.exclude, queue)

    def describe(self) -> str:
        """Return translated sentences about the last start, with advice if it is overdue."""
        if self.interval:
            sentence = _(
                "A timed worker (runjobs --for or RunJobsView) starts about every "
                "%(interval)s, and last started %(span)s ago."
            )
        else:
            sentence = _(
                "A timed worker (runjobs --for or RunJobsView) last started %(span)s ago."
            )
        if self.is_overdue:
            sentence += " " + _("Check the cron service that should start it.")
        return sentence % {
            "interval": format_duration(round(self.interval)),
            "span": format_duration(self.seconds_since_start),
        }


def filter_recent_timed_workers(using: str) -> QuerySet[TimedWorker]:
    """Return the rows of the timed workers that started within the retention period."""
    return _get_rows(using).filter(
        last_started_at__gt=db.DatabaseNow(-_RETENTION_SECONDS)
    )


def get_timed_workers(using: str) -> list[TimedWorkerStatus]:
    """Return the recently started timed workers, latest first, but overdue ones last."""
    rows = (
        filter_recent_timed_workers(using)
        .order_by("-last_started_at")
        .values_list(
            "queues", "exclude", "last_started_at", "recent_starts", DATABASE_NOW
        )
    )
    workers = [
        TimedWorkerStatus(
            queues,
            exclude,
            started_at,
            max((now - started_at).total_seconds(), 0),
            _estimate_interval(starts),
        )
        for queues, exclude, started_at, starts, now in rows[:_MAX_WORKERS_TO_READ]
    ]
    return sorted(workers, key=lambda worker: worker.is_overdue)


def record_start(using: str, selection: QueueSelection) -> float:
    """Record a timed worker's start; return the usual seconds between its starts, or 0.

    No lock is needed: if two starts overwrite each other, they count as one anyway.
    """
    rows, now = _get_rows(using), db.database_now(using)
    queues, exclude = list(selection.queues), sorted(selection.exclude)
    key = hashlib.sha256(json.dumps([queues, exclude]).encode()).hexdigest()[:32]
    own_row = rows.filter(key=key)
    stored = own_row.values_list("recent_starts", flat=True).first() or []
    starts = [at for at in stored if now.timestamp() - at < _RETENTION_SECONDS]
    if not starts or now.timestamp() - starts[-1] >= _MIN_INTERVAL_SECONDS:
        starts = [*starts, now.timestamp()][-_MAX_RECORDED_STARTS:]
    columns = {"last_started_at": now, "recent_starts": starts}
    try:
        if not own_row.update(**columns):
            row = rows.model(key=key, queues=queues, exclude=exclude, **columns)
            rows.bulk_create([row], ignore_conflicts=True)
            raw_delete(
                rows.filter(last_started_at__lt=db.DatabaseNow(-_RETENTION_SECONDS))
            )
    except Error as error:
        # On SQLite, a job of an overlapping worker may hold the write lock.
        if not db.is_transient(error, connections[using]):
            raise
    return _estimate_interval(starts)


def _estimate_interval(starts: list[float]) -> float:
    return median_low([later - earlier for earlier, later in pairwise(starts)] or [0.0])


def _get_rows(using: str) -> QuerySet[TimedWorker]:
    return QuerySet(apps.get_model("leasequeue", "TimedWorker"), using=using)
