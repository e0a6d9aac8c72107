"""Remove the rows of jobs: of finished ones by the rules of retention (prune), or by hand.

Finished jobs of one status, queue and task lie side by side in an index, oldest first. One rule
is for all of them; here they are called a stretch. Prune removes the head of each stretch, up to
a bound by age or by count, in small steps. A step reads rows without a lock, then deletes them
by primary key in a short transaction, without those that are locked, that were retried, whose
dedup window lasts or that a follower needs. Several processes may prune at once.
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
from django_leasequeue.conf.settings import Rule, no_window_lasts
from django_leasequeue.fields import NOW
from django_leasequeue.jobs.batching import RERUN_FOR, add, batches
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks import registry
from django_leasequeue.workflows import dependencies, removed_members

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Rows in one transaction of a prune, which is to be short.
PRUNE_ROWS = 500
# Seconds for which one such transaction is repeated through passing trouble.
PRUNE_RERUN_FOR = 5.0
_REMOVABLE = sorted({Status.PENDING, *FINAL})
_INDEX = "leasequeue_finished"
_LAST_ID = 2**63 - 1
# A job's place in its stretch: when it finished, and its id.
_Place = tuple[datetime, int]


class _Stretch(NamedTuple):
    status: Status
    queue: str
    task: str
    # The database's time when the stretch was found.
    now: datetime


def prune(
    rows: QuerySet[Job],
    queue: str | None = None,
    dry_run: bool = False,
    after_step: Callable[[], bool] | None = None,
) -> Counter[str]:
    """Remove finished jobs that no rule of retention keeps: see Job.objects.prune."""
    removed: Counter[str] = Counter()
    for stretch in _stretches(rows, queue):
        rule = registry.retention(stretch.task, stretch.queue)[stretch.status]
        bound = _bound(rows, stretch, rule)
        if bound is None:
            continue
        counts = (
            _count(rows, stretch, bound) if dry_run else _walk(rows, stretch, bound)
        )
        for count in counts:
            removed[stretch.status.value] += count
            if after_step is not None and not after_step():
                return +removed
    return +removed


def _stretches(rows: QuerySet[Job], queue: str | None) -> Iterator[_Stretch]:
    """Yield all stretches, at the cost of two reads for each, however long it is."""
    for status in sorted(FINAL):
        finished = rows.filter(status=status, finished_at__isnull=False)
        if queue is None:
            stretch = _first_stretch(finished, status, "queue", "task")
        else:
            # MariaDB would sort if the order named a column that is constant here.
            stretch = _first_stretch(finished.filter(queue=queue), status, "task")
        while stretch is not None:
            yield stretch
            here = finished.filter(queue=stretch.queue, task__gt=stretch.task)
            following = _first_stretch(here, status, "task")
            if following is None and queue is None:
                beyond = finished.filter(queue__gt=stretch.queue)
                following = _first_stretch(beyond, status, "queue", "task")
            stretch = following


def _first_stretch(
    finished: QuerySet[Job], status: Status, *order: str
) -> _Stretch | None:
    # With the index's full order, no other plan is cheaper.
    heads = finished.order_by(*order, "finished_at", "id").annotate(now=NOW)
    heads = db.force_index(heads, _INDEX)
    found = list(heads.values_list("queue", "task", "now")[:1])
    return _Stretch(status, *found[0]) if found else None


def _in(rows: QuerySet[Job], stretch: _Stretch) -> QuerySet[Job]:
    return rows.filter(status=stretch.status, queue=stretch.queue, task=stretch.task)


def _bound(rows: QuerySet[Job], stretch: _Stretch, rule: Rule) -> _Place | None:
    """Return the place of the last job that is to go; None if the rule keeps all."""
    bounds = []
    if rule.age is not None:
        bounds.append((stretch.now - timedelta(seconds=rule.age), _LAST_ID))
    if rule.count is not None:
        newest = _in(rows, stretch).filter(finished_at__isnull=False)
        newest = newest.order_by("-finished_at", "-id")
        newest = db.force_index(newest, _INDEX)
        places = newest.values_list("finished_at", "id")[rule.count :][:1]
        bounds += [(at, pk) for at, pk in places if at is not None]
    return max(bounds, default=None)


def _count(rows: QuerySet[Job], stretch: _Stretch, bound: _Place) -> Iterator[int]:
    """Yield how many rows _walk() would remove."""
    finished_at, pk = bound
    upto = Q(finished_at__lt=finished_at) | Q(finished_at=finished_at, pk__lte=pk)
    found = _in(rows, stretch).filter(upto, no_window_lasts(), rerun=False)
    found = found.exclude(dependencies.is_needed(rows))
    found = db.force_index(found, _INDEX)
    yield found.filter(finished_at__lte=finished_at).count()


def _walk(rows: QuerySet[Job], stretch: _Stretch, bound: _Place) -> Iterator[int]:
    """Remove, step by step, the removable rows up to the bound; yield how many in each step."""
    # A job that was retried has another status, or has finished again since.
    condition = Q(status=stretch.status, finished_at__lte=bound[0], rerun=False)
    keep = partial(dependencies.before_removal, rows)
    last: _Place | None = None
    while True:
        step = _after(db.force_index(_in(rows, stretch), _INDEX), last, bound[0])
        step = [row for row in step if row[:2] <= bound]
        ids = sorted(pk for _, pk, is_free in step if is_free)
        free = condition & no_window_lasts()
        yield len(db.remove(rows, ids, free, PRUNE_RERUN_FOR, keep)) if ids else 0
        if len(step) < PRUNE_ROWS:
            return
        last = step[-1][:2]


def _after(
    rows: QuerySet[Job], last: _Place | None, until: datetime
) -> list[tuple[datetime, int, bool]]:
    """Return the next rows after a place, and whether each is free of its dedup window.

    It does not start at the head again: there are rows that were left, and index entries of
    deleted ones, which stay for a while.
    """
    rows = rows.annotate(is_free=no_window_lasts()).order_by("finished_at", "id")
    found: QuerySet[Job, Any] = rows.values_list("finished_at", "pk", "is_free")
    if last is None:
        return list(found.filter(finished_at__lte=until)[:PRUNE_ROWS])
    # In two reads, since not every database can use an index for a comparison of pairs.
    finished_at, pk = last
    step = list(found.filter(finished_at=finished_at, pk__gt=pk)[:PRUNE_ROWS])
    if len(step) < PRUNE_ROWS:
        later = found.filter(finished_at__gt=finished_at, finished_at__lte=until)
        step += later[: PRUNE_ROWS - len(step)]
    return step


# Removal by hand


class RemoveResult(NamedTuple):
    """What became of the jobs, by id.

    `removed`: this call removed their rows. `running`: a worker has them. `in_window`: their
    dedup window lasts. `busy`: another transaction has locked the row, a follower needs it,
    or rows of another app refer to it; ask again. `gone`: their rows were removed before.
    """

    removed: set[int]
    running: set[int]
    in_window: set[int]
    busy: set[int]
    gone: set[int]


def remove(selection: Selection) -> RemoveResult:
    """Remove the rows of the selected jobs that don't run: see Job.objects.remove.

    Rows are locked and checked again before they are deleted, so that a job which a worker is
    about to claim is either claimed or removed.
    """
    done = RemoveResult(set(), set(), set(), set(), set())
    for some in batches(selection.ids):
        add(done, _remove(selection, some))
    # The followers that needed a row may have been among the removed jobs.
    for some in batches(done.busy if done.removed else ()):
        done.busy.difference_update(some)
        add(done, _remove(selection, some))
    return done


def _remove(selection: Selection, ids: list[int]) -> RemoveResult:
    rows = selection.rows
    waiting = rows.filter(pk__in=ids, status=Status.PENDING)
    keyed = waiting.filter(concurrency_key__isnull=False).order_by()
    keys = {
        pk: key
        for pk, key in keyed.values_list("pk", "concurrency_key")
        if key is not None
    }
    free = Q(status__in=_REMOVABLE) & no_window_lasts()

    def keep(locked: list[int]) -> set[int]:
        kept = dependencies.before_removal(rows, locked)
        removed_members.withdraw(rows, dependencies.table(rows), set(locked) - kept)
        return kept

    removed = db.remove(rows, ids, free, RERUN_FOR, keep, selection.lock)
    # Other jobs of the key may have waited for these to try first.
    slots.freed_on_commit(rows, Counter(keys[pk] for pk in removed if pk in keys))
    others = set(ids) - removed
    found = rows.filter(pk__in=others).annotate(is_free=no_window_lasts()).order_by()
    left = {pk: rest for pk, *rest in found.values_list("pk", "status", "is_free")}
    running = {pk for pk, (status, _) in left.items() if status == Status.RUNNING}
    in_window = {pk for pk, (_, is_free) in left.items() if not is_free} - running
    return RemoveResult(
        removed,
        running,
        in_window,
        busy=left.keys() - running - in_window,
        gone=others - left.keys(),
    )
