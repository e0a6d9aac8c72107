"""Find the failed jobs and those that may wait for a retry, reading a bounded part of indexes."""

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.db.queries.bounded_reads import (
    get_distinct_values,
    get_pending_index_ranges,
)
from django_leasequeue.jobs.why.obstacles import (
    PendingState,
    get_filter_for_pending_state,
)
from django_leasequeue.models import Job
from django_leasequeue.monitoring.errors.failure_counts import MAX_FAILING_TASKS
from django_leasequeue.states import Blocked, Status

# The maximum number of queues in which pending jobs are looked up.
MAX_QUEUES = 200
# How often the part of a limit that small ranges leave unused is passed on to large ones.
_MAX_SHARING_ROUNDS = 3


class FailedJobIds(NamedTuple):
    """The result of find_failed_jobs().

    `truncated` holds the (queue, task) pairs whose older failures were left out.
    `has_more_tasks` is whether some pairs were left out entirely.
    """

    ids: list[int]
    truncated: set[tuple[str, str]]
    has_more_tasks: bool


def find_failed_jobs(
    jobs: QuerySet[Job],
    limit: int,
    *,
    since: datetime | None = None,
    until: datetime | None = None,
    queue: str | None = None,
    tasks: Collection[str] = (),
) -> FailedJobIds:
    """Return about `limit` jobs at most that failed from `since` to `until` (exclusive).

    Each queue and task gets a share of the limit for its latest failures, so that a mass
    failure of one task doesn't hide the failures of another.
    """
    is_narrowed = queue is not None or bool(tasks)
    pairs = [
        pair
        for pair in db.get_finished_queue_task_pairs(
            Job._meta.db_table,
            Status.FAILED,
            2**31 - 1 if is_narrowed else MAX_FAILING_TASKS + 1,
            jobs.db,
        )
        if queue in (None, pair[0]) and (not tasks or pair[1] in tasks)
    ]
    bounds = {"finished_at__gte": since, "finished_at__lt": until}
    period = {lookup: at for lookup, at in bounds.items() if at is not None}
    ranges = [
        {"status": Status.FAILED, "queue": pair[0], "task": pair[1], **period}
        for pair in pairs[:MAX_FAILING_TASKS]
    ]
    order = ("-finished_at", "-pk")
    ids, truncated = _read_shares(jobs, "leasequeue_finished", ranges, limit, order)
    return FailedJobIds(
        ids,
        {(where["queue"], where["task"]) for where in truncated},
        len(pairs) > MAX_FAILING_TASKS,
    )


def find_pending_jobs(
    jobs: QuerySet[Job], limit: int, queue: str | None = None
) -> tuple[list[int], bool]:
    """Return (ids of pending jobs that may wait for a retry, whether all were found).

    No index tells retries from other pending jobs, so up to `limit` entries of each index
    are read. Jobs that wait for other jobs have not run yet, and are left out.
    """
    ids, is_complete = read_first_pending_ids(
        jobs, limit, [] if queue is None else [queue]
    )
    if not is_complete:
        ids.update(find_jobs_not_due(jobs, limit, queue))
    # Leave out the jobs that have never run, which are most of a backlog.
    claimed = db.force_index(db.filter_by_ids(jobs, ids)).filter(claims__gt=0)
    if queue is not None:
        claimed = claimed.filter(db.prevent_index_use(Q(queue=queue), using=jobs.db))
    return list(claimed.values_list("pk", flat=True)) if ids else [], is_complete


def read_first_pending_ids(
    jobs: QuerySet[Job], limit: int, queues: Sequence[str]
) -> tuple[set[int], bool]:
    """Return (about `limit` ids from each index of pending jobs, whether those are all)."""
    names = queues or get_distinct_values(
        Job._meta.db_table, "queue", MAX_QUEUES + 1, jobs.db
    )
    ids, is_complete = set[int](), len(names) <= MAX_QUEUES
    for index, ranges in get_pending_index_ranges(names[:MAX_QUEUES]).items():
        found, truncated = _read_shares(jobs, index, ranges, limit)
        ids.update(found)
        is_complete = is_complete and not truncated
    return ids, is_complete


def find_jobs_not_due(jobs: QuerySet[Job], limit: int, queue: str | None) -> list[int]:
    """Return the pending jobs that become due next, which a backlog precedes in the index."""
    return _read_jobs_not_due(jobs, limit, None if queue is None else [queue])[0]


def count_retrying_jobs(
    jobs: QuerySet[Job], limit: int, paused_queues: Sequence[str]
) -> tuple[int, bool]:
    """Return (the number of jobs in the state "retrying", whether there may be more).

    No index tells retries from other jobs that aren't due, so about `limit` are examined.
    """
    ids, is_complete = _read_jobs_not_due(jobs, limit, None, paused_queues)
    is_retrying = get_filter_for_pending_state(PendingState.RETRYING, jobs.db)
    found = db.force_primary_key(db.filter_by_ids(jobs, ids))
    found = found.filter(db.prevent_index_use(is_retrying, using=jobs.db))
    return found.count() if ids else 0, not is_complete


def _read_jobs_not_due(
    jobs: QuerySet[Job],
    limit: int,
    queues: Sequence[str] | None,
    paused_queues: Sequence[str] = (),
) -> tuple[list[int], bool]:
    """Return (ids, whether those are all). Of `paused_queues`, due jobs are read too."""
    lanes = db.get_pending_lanes(jobs, queues)
    ids, is_complete = [], len(lanes) <= MAX_QUEUES
    for limited in (False, True):
        blocked = Blocked.NOT_BLOCKED_WITH_LIMITS if limited else Blocked.NO
        ranges = [
            {
                "blocked": blocked,
                "suspect": int(lane.solo),
                "queue": lane.queue,
                "priority": lane.priority,
                "run_at__gt": db.DatabaseNow(),
            }
            for lane in lanes[:MAX_QUEUES]
            if lane.limited == limited
        ]
        # The lanes of a paused queue aren't known.
        ranges += [
            {"blocked": blocked, "suspect": suspect, "queue": queue}
            for queue in paused_queues
            for suspect in (0, 1)
        ]
        index = "leasequeue_limited" if limited else "leasequeue_claim"
        found, truncated = _read_shares(jobs, index, ranges, limit)
        ids += found
        is_complete = is_complete and not truncated
    return ids, is_complete


def _read_shares(
    jobs: QuerySet[Job],
    index: str,
    ranges: list[dict[str, Any]],
    limit: int,
    order: Sequence[str] = (),
) -> tuple[list[int], list[dict[str, Any]]]:
    """Read ids from ranges of an index that share `limit`. Return (ids, truncated ranges)."""
    ids: list[int] = []
    partial: list[int] = []
    share = 0
    for _round in range(_MAX_SHARING_ROUNDS):
        if not ranges or (larger := max((limit - len(ids)) // len(ranges), 1)) <= share:
            break
        share = larger
        parts = db.get_first_pks(jobs, index, ranges, share + 1, order)
        ids += [pk for part in parts if len(part) <= share for pk in part]
        # The extra id stays, since a UNION doesn't promise to return it last.
        partial = [pk for part in parts if len(part) > share for pk in part]
        ranges = [
            where
            for where, part in zip(ranges, parts, strict=True)
            if len(part) > share
        ]
    return ids + partial, ranges
