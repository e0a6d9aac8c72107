"""Delete jobs, either according to the retention rules (prune) or on request (remove).

A retention rule limits the age or number of the finished jobs that are kept for one
status, queue and task. Pruning deletes the jobs beyond that limit, oldest first, in
small batches. An index lists the jobs in that order.

Each batch is read without a lock, then deleted by primary key in a short transaction,
so several processes can prune concurrently. A job is kept if it is locked, was just
retried, is needed by a job that depends on it, or must block duplicates for a while
longer. jobs/workflows/retention.py finds the jobs that a resume or a group still needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import get_concurrency_keys
from django_leasequeue.conf.settings import RetentionRule
from django_leasequeue.dedup import no_dedup_window_condition
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.actions.stored_retention import get_retention
from django_leasequeue.jobs.rows.batching import (
    RETRY_SECONDS,
    merge_batch_results,
    sorted_id_batches,
)
from django_leasequeue.jobs.workflows import dependencies, removed_members
from django_leasequeue.jobs.workflows.retention import NeededJobFinder
from django_leasequeue.limits import slots
from django_leasequeue.states import FINAL, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of rows pruned per transaction, so that locks are held only briefly.
PRUNE_BATCH_SIZE = 500
# Seconds to retry a pruning transaction after transient database errors.
PRUNE_RETRY_SECONDS = 5.0
# How far a pruning with `recent_only` looks back from the end of a retention period.
RECENT_PERIOD = timedelta(minutes=15)
_REMOVABLE_STATUSES = sorted({Status.PENDING, *FINAL})
_FINISHED_JOBS_INDEX_NAME = "leasequeue_finished"
_MAX_ID = 2**63 - 1
# A job's position in the pruning order: (finished_at, id).
type _PrunePosition = tuple[datetime, int]


class _RetentionGroup(NamedTuple):
    """The finished jobs with one status, queue and task, which share a retention rule."""

    status: Status
    queue: str
    task: str
    # The database's time when this group was read.
    now: datetime


def prune(
    rows: QuerySet[Job],
    queue: str | None = None,
    dry_run: bool = False,
    after_step: Callable[[], bool] | None = None,
    recent_only: bool = False,
) -> Counter[str]:
    """Delete the finished jobs that no retention rule keeps: see Job.objects.prune().

    With `recent_only`, skip the jobs that workflows and groups may have been keeping for
    longer than RECENT_PERIOD.
    """
    removed: Counter[str] = Counter()
    prune_batch = _count_prunable if dry_run else _delete_prunable
    for group in _iter_retention_groups(rows, queue):
        rule = get_retention(rows.db, group.task, group.queue)[group.status]
        cutoff = _get_prune_cutoff(rows, group, rule)
        if cutoff is None:
            continue
        finder = start = None
        # A count, or an age of 0, asks for a strict limit on the table's size.
        if group.status == Status.SUCCEEDED and rule.age and rule.count is None:
            finder = NeededJobFinder(rows, group.now, timedelta(seconds=rule.age))
            start = (cutoff[0] - RECENT_PERIOD, 0) if recent_only else None
        # The DELETE checks this condition again, because a job may have been retried since
        # it was read. It then has another status or a later `finished_at`.
        condition = Q(status=group.status, finished_at__lte=cutoff[0], rerun=False)
        for ids in _iter_id_batches(rows, group, start, cutoff):
            if ids and finder:
                ids -= finder.find(ids)
            if ids:
                removed[group.status.value] += prune_batch(rows, sorted(ids), condition)
            if after_step is not None and not after_step():
                return +removed
    return +removed


def _iter_retention_groups(
    rows: QuerySet[Job], queue: str | None
) -> Iterator[_RetentionGroup]:
    """Yield each (status, queue, task) of finished jobs, using at most two queries for each."""
    for status in sorted(FINAL):
        finished = rows.filter(status=status, finished_at__isnull=False)
        if queue is None:
            group = _find_first_retention_group(finished, status, "queue", "task")
        else:
            # Don't order by `queue`: MariaDB would sort if ORDER BY named a column that
            # is constant in the query.
            group = _find_first_retention_group(
                finished.filter(queue=queue), status, "task"
            )
        while group is not None:
            yield group
            same_queue = finished.filter(queue=group.queue, task__gt=group.task)
            following = _find_first_retention_group(same_queue, status, "task")
            if following is None and queue is None:
                later_queues = finished.filter(queue__gt=group.queue)
                following = _find_first_retention_group(
                    later_queues, status, "queue", "task"
                )
            group = following


def _find_first_retention_group(
    finished: QuerySet[Job], status: Status, *order: str
) -> _RetentionGroup | None:
    # Order by all columns of the index, so that the planner finds no cheaper plan than using it.
    heads = finished.order_by(*order, "finished_at", "id").annotate(now=DATABASE_NOW)
    heads = db.force_index(heads, _FINISHED_JOBS_INDEX_NAME)
    first = list(heads.values_list("queue", "task", "now")[:1])
    return _RetentionGroup(status, *first[0]) if first else None


def _get_jobs_in_retention_group(
    rows: QuerySet[Job], group: _RetentionGroup
) -> QuerySet[Job]:
    return rows.filter(status=group.status, queue=group.queue, task=group.task)


def _get_prune_cutoff(
    rows: QuerySet[Job], group: _RetentionGroup, rule: RetentionRule
) -> _PrunePosition | None:
    """Return the (finished_at, id) of the newest job to delete, or None if the rule
    keeps all jobs.
    """
    cutoffs = []
    if rule.age is not None:
        cutoffs.append((group.now - timedelta(seconds=rule.age), _MAX_ID))
    if rule.count is not None:
        newest = _get_jobs_in_retention_group(rows, group).filter(
            finished_at__isnull=False
        )
        newest = newest.order_by("-finished_at", "-id")
        newest = db.force_index(newest, _FINISHED_JOBS_INDEX_NAME)
        positions = newest.values_list("finished_at", "id")[rule.count :][:1]
        cutoffs += [(at, pk) for at, pk in positions if at is not None]
    return max(cutoffs, default=None)


def _count_prunable(rows: QuerySet[Job], ids: list[int], condition: Q) -> int:
    """Return the number of jobs that _delete_prunable() would delete, for a dry run."""
    jobs = db.filter_by_ids(rows, ids).filter(
        db.prevent_index_use(condition, using=rows.db)
    )
    return jobs.exclude(dependencies.has_unfinished_dependents_condition(rows)).count()


def _delete_prunable(rows: QuerySet[Job], ids: list[int], condition: Q) -> int:
    """Delete the jobs of a batch that still match `condition`, and return their number."""
    keep = partial(dependencies.prepare_job_deletion, rows)
    deletable = condition & no_dedup_window_condition()
    return len(db.delete_jobs(rows, ids, deletable, PRUNE_RETRY_SECONDS, keep))


def _iter_id_batches(
    rows: QuerySet[Job],
    group: _RetentionGroup,
    last: _PrunePosition | None,
    cutoff: _PrunePosition,
) -> Iterator[set[int]]:
    """Yield the ids of the jobs after `last` and up to `cutoff` that block no duplicates."""
    while True:
        batch = _read_next_batch(
            db.force_index(
                _get_jobs_in_retention_group(rows, group), _FINISHED_JOBS_INDEX_NAME
            ),
            last,
            cutoff[0],
        )
        batch = [row for row in batch if row[:2] <= cutoff]
        yield {pk for _, pk, is_free in batch if is_free}
        if len(batch) < PRUNE_BATCH_SIZE:
            return
        last = batch[-1][:2]


def _read_next_batch(
    rows: QuerySet[Job], last: _PrunePosition | None, until: datetime
) -> list[tuple[datetime, int, bool]]:
    """Return the next batch of jobs to consider for deletion, continuing after position `last`.

    Each job is a tuple (finished_at, id, is_free). `is_free` is False if the job must
    be kept a while longer to block duplicates.

    Starting from the beginning each time would be slow, because the index still holds
    the skipped jobs and, for a while, the deleted ones.
    """
    rows = rows.annotate(is_free=no_dedup_window_condition()).order_by(
        "finished_at", "id"
    )
    candidates: QuerySet[Job, Any] = rows.values_list("finished_at", "pk", "is_free")
    if last is None:
        return list(candidates.filter(finished_at__lte=until)[:PRUNE_BATCH_SIZE])
    # Use two queries, because not every database can use an index for a row comparison
    # such as (a, b) > (x, y).
    finished_at, pk = last
    batch = list(
        candidates.filter(finished_at=finished_at, pk__gt=pk)[:PRUNE_BATCH_SIZE]
    )
    if len(batch) < PRUNE_BATCH_SIZE:
        later = candidates.filter(finished_at__gt=finished_at, finished_at__lte=until)
        batch += later[: PRUNE_BATCH_SIZE - len(batch)]
    return batch


# Manual removal


class RemoveResult(NamedTuple):
    """The result of remove(), as sets of job ids.

    - `removed`: this call deleted the rows.
    - `running`: the jobs are running, and were kept.
    - `in_window`: the jobs were kept, because they must block duplicates until their
      dedup `ttl` has passed.
    - `busy`: the row stayed locked, is needed by a dependent job, or is referenced by
      another app; try again.
    - `gone`: the rows had already been deleted.
    """

    removed: set[int]
    running: set[int]
    in_window: set[int]
    busy: set[int]
    gone: set[int]


def remove(selection: JobSelection) -> RemoveResult:
    """Delete the selected jobs that aren't running: see Job.objects.remove().

    Rows are locked and checked again before they are deleted, so a job that a worker is
    about to claim is either claimed or deleted, never both.
    """
    result = RemoveResult(set(), set(), set(), set(), set())
    for ids in selection.iter_attempts(result.busy):
        for batch in sorted_id_batches(ids):
            merge_batch_results(result, _remove_batch(selection, batch))
        # A job can't be deleted while another job depends on it. That other job may just
        # have been deleted, so try the skipped jobs once more.
        has_removed = not result.removed.isdisjoint(ids)
        for batch in sorted_id_batches(result.busy if has_removed else ()):
            result.busy.difference_update(batch)
            merge_batch_results(result, _remove_batch(selection, batch))
    return result


def _remove_batch(selection: JobSelection, ids: list[int]) -> RemoveResult:
    rows = selection.rows
    pending = rows.filter(pk__in=ids, status=Status.PENDING)
    keyed = pending.filter(concurrency_key__isnull=False).order_by()
    keys = {
        row.pk: get_concurrency_keys(row)
        for row in keyed.values_list("pk", "concurrency_key", "limits", named=True)
    }
    deletable = Q(status__in=_REMOVABLE_STATUSES) & no_dedup_window_condition()

    def get_ids_to_keep(locked: list[int]) -> set[int]:
        kept = dependencies.prepare_job_deletion(rows, locked)
        removed_members.subtract_from_group_sizes(
            rows, dependencies.get_dependency_queryset(rows), set(locked) - kept
        )
        return kept

    removed = db.delete_jobs(
        rows, ids, deletable, RETRY_SECONDS, get_ids_to_keep, selection.lock
    )
    # Other jobs with the same concurrency key may be blocked behind the deleted ones,
    # so wake them.
    slots.wake_waiting_jobs_on_commit(
        rows, Counter(key for pk in removed for key in keys.get(pk, ()))
    )
    others = set(ids) - removed
    others_query = (
        rows.filter(pk__in=others)
        .annotate(is_free=no_dedup_window_condition())
        .order_by()
    )
    remaining = {
        pk: values
        for pk, *values in others_query.values_list("pk", "status", "is_free")
    }
    running = {pk for pk, (status, _) in remaining.items() if status == Status.RUNNING}
    in_window = {pk for pk, (_, is_free) in remaining.items() if not is_free} - running
    return RemoveResult(
        removed,
        running,
        in_window,
        busy=remaining.keys() - running - in_window,
        gone=others - remaining.keys(),
    )
