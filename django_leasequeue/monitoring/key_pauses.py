"""Read what the statistics and the health check must know about pauses and overrides."""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

from django.db.models import Exists, F, OuterRef, Q, QuerySet
from django.db.models.functions import Coalesce

from django_leasequeue import db
from django_leasequeue.jobs.why.paused_keys import get_job_keys
from django_leasequeue.limits import slots
from django_leasequeue.limits.limit_keys import limit_keys_queryset
from django_leasequeue.limits.live.periods import find_known_periods
from django_leasequeue.models import Job, LimitKey

# The maximum number of pauses whose jobs are counted, oldest first, and of the index
# ranges that are read for them.
MAX_COUNTED_PAUSES, _MAX_COUNTED_RANGES = 100, 400
# The maximum number of unused overrides that are compared with their key's other limits.
_MAX_CHECKED_OVERRIDES = 20


def read_pause_ends(rows: QuerySet[Job]) -> dict[str, datetime]:
    """Return when the last pause of each key ended or will end.

    A resume leaves only `changed_at`, so a reset counts as the end of a pause too.
    """
    only_overridden = Q(paused_until=None, overridden_at__isnull=False) & Q(
        changed_at__lte=F("overridden_at")
    )
    found = limit_keys_queryset(rows).filter(~only_overridden, per=None)
    return dict(found.values_list("key", Coalesce("paused_until", "changed_at")))


def get_pause_end(job: Any, pause_ends: dict[str, datetime]) -> datetime | None:
    """Return the latest of the `pause_ends` that applies to a job."""
    return max(filter(None, map(pause_ends.get, get_job_keys(job))), default=None)


def count_paused_jobs(
    using: str, queues: Sequence[str], limit: int
) -> dict[LimitKey, Counter[str]]:
    """Count the jobs that are blocked by each paused key in `queues`, each up to `limit`."""
    oldest = LimitKey.objects.using(using).paused().order_by("paused_at", "pk")
    pauses = list(oldest[:MAX_COUNTED_PAUSES]) if queues else []
    if not pauses:
        return {}
    rows = Job._base_manager.using(using).order_by()
    by_key = {row.key: row for row in pauses}
    lines = slots.waiting_lines_queryset(rows).filter(key__in=by_key)
    keys_by_line = dict(lines.exclude(wake_at=None).values_list("pk", "key"))
    counts: dict[LimitKey, Counter[str]] = defaultdict(Counter)
    for table, index, column, keys in (
        (rows, db.AWAITS_SLOT_INDEX_NAME, "concurrency_key", {k: k for k in by_key}),
        (
            slots.waiting_jobs_queryset(rows),
            db.WAITING_JOB_INDEX_NAME,
            "line",
            keys_by_line,
        ),
    ):
        ranges: list[dict[str, Any]] = [
            {column: value, "queue": queue} for queue in queues for value in keys
        ]
        ranges = ranges[:_MAX_COUNTED_RANGES]
        found = db.count_up_to_limit(table, index, ranges, limit)
        for where, count in zip(ranges, found, strict=True):
            counts[by_key[keys[where[column]]]][where["queue"]] += count
    return counts


def find_missed_overrides(using: str) -> dict[LimitKey, Collection[float | None]]:
    """Return the overrides whose key is in use only with other periods, and those periods."""
    overrides = LimitKey.objects.using(using).overridden()
    if not overrides.exists():
        return {}
    rows = Job._base_manager.using(using)
    lines = slots.waiting_lines_queryset(rows).filter(key=OuterRef("key"))
    has_slots = Q(Exists(slots.slots_queryset(rows).filter(key=OuterRef("key"))))
    is_used = Q(Exists(lines.filter(pk=OuterRef("pk")))) | (has_slots & Q(per=None))
    unused = overrides.filter(~is_used, Q(Exists(lines)) | has_slots)
    # A limit that a task declares may just not have been used lately.
    return {
        row: periods
        for row in unused.order_by("-overridden_at")[:_MAX_CHECKED_OVERRIDES]
        if row.per not in (periods := find_known_periods(rows, row.key))
    }
