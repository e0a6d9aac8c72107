"""Find the jobs that compete for a concurrency slot from outside the lane being claimed.

Suspects and the jobs in a key's waiting line take longer to reach a freed slot than other
jobs, and would lose every race. A claim also misses any job that is recovered after the
claim has read its lane. So a claim leaves a slot for each rival that is earlier.

Jobs only yield to earlier jobs, so they can't deadlock. They only yield to jobs that the
same worker may run, so a queue without a worker holds up no other queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.db.claim_order import claim_sort_key
from django_leasequeue.limits.line_entries import MAX_WOKEN_JOBS
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job


# See claim_sort_key(). The times of one database have the same type, and so are comparable.
type SortKey = tuple[int, Any, int]


@dataclass(frozen=True, slots=True)
class RivalFinder:
    """Reads the rivals of one worker's claim, without locking them."""

    rows: QuerySet[Job]
    get_queue_position: Callable[[str], int | None]
    # The due jobs of each lane of suspects.
    suspect_lanes: list[QuerySet[Job]]

    def find(self, ids: Collection[int], queue: str) -> list[tuple[str, SortKey]]:
        """Return (concurrency key, sort key) for the rivals among `ids` and the suspects.

        `queue` is being claimed. The worker's less preferred queues have no rivals.
        """
        for lane in self.suspect_lanes:
            ids = {*ids, *lane.values_list("pk", flat=True)[:MAX_WOKEN_JOBS]}
        if not ids:
            return []
        now = db.DatabaseNow()
        queues = db.get_model_from_same_app(self.rows.model, "Queue").objects
        jobs = db.filter_by_ids(self.rows, ids, status=Status.PENDING, run_at__lte=now)
        jobs = jobs.exclude(
            Q(started_at__isnull=True, expires_at__lte=now)
            | Q(queue__in=queues.paused().values("name"))
        ).order_by()
        return [
            (key, claim_sort_key(job.priority, job.due, job.pk))
            for job in jobs.annotate(due=db.SortableTimestamp("run_at")).values_list(
                "pk",
                "queue",
                "priority",
                "due",
                "concurrency_key",
                "limits",
                named=True,
            )
            if (position := self.get_queue_position(job.queue)) is not None
            and position <= (self.get_queue_position(queue) or 0)
            for key in get_concurrency_keys(job)
        ]
