"""Delete jobs, either according to the retention rules (prune) or on request (remove).

Finished jobs with the same status, queue and task share one retention rule, and are
adjacent in an index, oldest first. This module calls them a partition. Pruning deletes
the oldest jobs of each partition in small batches, up to a cutoff by age or count.

Each batch is read without a lock, then deleted by primary key in a short transaction.
Jobs are skipped if they are locked, were retried, have an open dedup window, or are
needed by a dependent job. Several processes may prune concurrently.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import slots
from django_leasequeue.conf.settings import RetentionRule, no_open_dedup_window
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.batching import RETRY_SECONDS, batches, merge_results
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.workflows import dependencies, removed_members

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of rows pruned per transaction, so that locks are held only briefly.
PRUNE_BATCH_SIZE = 500
# Seconds to retry a pruning transaction after transient database errors.
PRUNE_RETRY_SECONDS = 5.0
_REMOVABLE_STATUSES = sorted({Status.PENDING, *FINAL})
_FINISHED_INDEX = "leasequeue_finished"
_MAX_ID = 2**63 - 1
# A job's position in the pruning order: (finished_at, id).
_Position = tuple[datetime, int]


class _Partition(NamedTuple):
    """The finished jobs with one status, queue and task, which share a retention rule."""

    status: Status
    queue: str
    task: str
    # The database's time when the partition was found.
    now: datetime


def prune(
    rows: QuerySet[Job],
    queue: str | None = None,
    dry_run: bool = False,
    after_step: Callable[[], bool] | None = None,
) -> Counter[str]:
    """Delete the finished jobs that no retention rule keeps: see Job.objects.prune()."""
    removed: Counter[str] = Counter()
    for partition in _iter_partitions(rows, queue):
        rule = registry.get_retention(partition.task, partition.queue)[partition.status]
        cutoff = _get_cutoff(rows, partition, rule)
        if cutoff is None:
            continue
        counts = (
            _count_prunable(rows, partition, cutoff)
            if dry_run
            else _delete_up_to(rows, partition, cutoff)
        )
        for count in counts:
            removed[partition.status.value] += count
            if after_step is not None and not after_step():
                return +removed
    return +removed


def _iter_partitions(rows: QuerySet[Job], queue: str | None) -> Iterator[_Partition]:
    """Yield each (status, queue, task) of finished jobs, using at most two queries for each."""
    for status in sorted(FINAL):
        finished = rows.filter(status=status, finished_at__isnull=False)
        if queue is None:
            partition = _first_partition(finished, status, "queue", "task")
        else:
            # Don't order by `queue`: MariaDB would sort if ORDER BY named a column that
            # is constant in the query.
            partition = _first_partition(finished.filter(queue=queue), status, "task")
        while partition is not None:
            yield partition
            same_queue = finished.filter(queue=partition.queue, task__gt=partition.task)
            following = _first_partition(same_queue, status, "task")
            if following is None and queue is None:
                later_queues = finished.filter(queue__gt=partition.queue)
                following = _first_partition(later_queues, status, "queue", "task")
            partition = following


def _first_partition(
    finished: QuerySet[Job], status: Status, *order: str
) -> _Partition | None:
    # Order by all columns of the index, so that the planner finds no cheaper plan than using it.
    heads = finished.order_by(*order, "finished_at", "id").annotate(now=NOW)
    heads = db.force_index(heads, _FINISHED_INDEX)
    first = list(heads.values_list("queue", "task", "now")[:1])
    return _Partition(status, *first[0]) if first else None


def _jobs_in_partition(rows: QuerySet[Job], partition: _Partition) -> QuerySet[Job]:
    return rows.filter(
        status=partition.status, queue=partition.queue, task=partition.task
    )


def _get_cutoff(
    rows: QuerySet[Job], partition: _Partition, rule: RetentionRule
) -> _Position | None:
    """Return the (finished_at, id) of the newest job to delete, or None if the rule
    keeps all jobs.
    """
    cutoffs = []
    if rule.age is not None:
        cutoffs.append((partition.now - timedelta(seconds=rule.age), _MAX_ID))
    if rule.count is not None:
        newest = _jobs_in_partition(rows, partition).filter(finished_at__isnull=False)
        newest = newest.order_by("-finished_at", "-id")
        newest = db.force_index(newest, _FINISHED_INDEX)
        positions = newest.values_list("finished_at", "id")[rule.count :][:1]
        cutoffs += [(at, pk) for at, pk in positions if at is not None]
    return max(cutoffs, default=None)


def _count_prunable(
    rows: QuerySet[Job], partition: _Partition, cutoff: _Position
) -> Iterator[int]:
    """Yield the number of rows that _delete_up_to() would delete, for a dry run."""
    finished_at, pk = cutoff
    up_to_cutoff = Q(finished_at__lt=finished_at) | Q(
        finished_at=finished_at, pk__lte=pk
    )
    prunable = _jobs_in_partition(rows, partition).filter(
        up_to_cutoff, no_open_dedup_window(), rerun=False
    )
    prunable = prunable.exclude(dependencies.has_unfinished_follower(rows))
    prunable = db.force_index(prunable, _FINISHED_INDEX)
    yield prunable.filter(finished_at__lte=finished_at).count()


def _delete_up_to(
    rows: QuerySet[Job], partition: _Partition, cutoff: _Position
) -> Iterator[int]:
    """Delete the prunable jobs up to `cutoff` in batches, and yield the count for each batch."""
    # Recheck this when deleting: a job that was retried meanwhile has another status or
    # a later `finished_at`.
    condition = Q(status=partition.status, finished_at__lte=cutoff[0], rerun=False)
    keep = partial(dependencies.prepare_removal, rows)
    last: _Position | None = None
    while True:
        batch = _read_next_batch(
            db.force_index(_jobs_in_partition(rows, partition), _FINISHED_INDEX),
            last,
            cutoff[0],
        )
        batch = [row for row in batch if row[:2] <= cutoff]
        ids = sorted(pk for _, pk, is_free in batch if is_free)
        deletable = condition & no_open_dedup_window()
        yield (
            len(db.delete_jobs(rows, ids, deletable, PRUNE_RETRY_SECONDS, keep))
            if ids
            else 0
        )
        if len(batch) < PRUNE_BATCH_SIZE:
            return
        last = batch[-1][:2]


def _read_next_batch(
    rows: QuerySet[Job], last: _Position | None, until: datetime
) -> list[tuple[datetime, int, bool]]:
    """Return the next batch after `last`, as (finished_at, id, has no open dedup window) tuples.

    The scan continues from `last` instead of restarting, because the start of the index
    still holds skipped rows and, for a while, the entries of deleted rows.
    """
    rows = rows.annotate(is_free=no_open_dedup_window()).order_by("finished_at", "id")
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
    - `in_window`: the jobs' dedup windows are still open, so they were kept.
    - `busy`: the row is locked, needed by a dependent job, or referenced by another
      app; try again.
    - `gone`: the rows had already been deleted.
    """

    removed: set[int]
    running: set[int]
    in_window: set[int]
    busy: set[int]
    gone: set[int]


def remove(selection: Selection) -> RemoveResult:
    """Delete the selected jobs that aren't running: see Job.objects.remove().

    Rows are locked and checked again before they are deleted, so a job that a worker is
    about to claim is either claimed or deleted, never both.
    """
    result = RemoveResult(set(), set(), set(), set(), set())
    for batch in batches(selection.ids):
        merge_results(result, _remove_batch(selection, batch))
    # Try the busy jobs once more, because the dependent jobs that needed them may just
    # have been deleted.
    for batch in batches(result.busy if result.removed else ()):
        result.busy.difference_update(batch)
        merge_results(result, _remove_batch(selection, batch))
    return result


def _remove_batch(selection: Selection, ids: list[int]) -> RemoveResult:
    rows = selection.rows
    pending = rows.filter(pk__in=ids, status=Status.PENDING)
    keyed = pending.filter(concurrency_key__isnull=False).order_by()
    keys = {
        pk: key
        for pk, key in keyed.values_list("pk", "concurrency_key")
        if key is not None
    }
    deletable = Q(status__in=_REMOVABLE_STATUSES) & no_open_dedup_window()

    def ids_to_keep(locked: list[int]) -> set[int]:
        kept = dependencies.prepare_removal(rows, locked)
        removed_members.subtract_members(
            rows, dependencies.get_dependencies(rows), set(locked) - kept
        )
        return kept

    removed = db.delete_jobs(
        rows, ids, deletable, RETRY_SECONDS, ids_to_keep, selection.lock
    )
    # Other jobs with the same concurrency key may be blocked behind the deleted ones,
    # so wake them.
    slots.wake_waiting_on_commit(
        rows, Counter(keys[pk] for pk in removed if pk in keys)
    )
    others = set(ids) - removed
    others_query = (
        rows.filter(pk__in=others).annotate(is_free=no_open_dedup_window()).order_by()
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
