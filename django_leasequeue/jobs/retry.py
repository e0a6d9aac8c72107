"""Retry finished jobs by hand, each in a new round, and run delayed jobs now.

A retried job keeps its dedup id. If another job has taken the id over, the retry asks for it as
a dispatch does: a holder keeps the id, and the job stays as it is; else the job gets it back.

A follower is retried with or after its predecessors (retry_order.py), and is skipped with them.

Both pass over locked rows, so that they never wait for a claim, a dispatch, a prune or each
other, nor these for them.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, MutableMapping
from datetime import datetime
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db, dedup
from django_leasequeue.exceptions import RetryRefused
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import dedup_takeover, events, row_updates
from django_leasequeue.jobs.batching import (
    RERUN_FOR,
    add,
    batches,
    batches_in_order,
    in_batches,
)
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.dedup_takeover import Answer, Fate
from django_leasequeue.jobs.retry_order import Node, RetryPlan
from django_leasequeue.jobs.row_updates import new_round
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import FINAL, Status
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_FINISHED = {"status__in": sorted(FINAL)}
# Why finished jobs were not retried: by id, and by the label of a group that has such a job.
Skipped = MutableMapping[Node, Answer]


class RetryResult(NamedTuple):
    """What became of the jobs, by id.

    `retried`: they are pending again, in a new round. `conflicts`: they were left as they
    are, since another job has their dedup id: the id of that job, or None where the caller's
    transaction can't see it. `unfinished`: they are pending or run. `busy`: another
    transaction has locked the row, or is giving the dedup id to a job; ask again. `gone`:
    their rows were removed.

    A finished follower of a job in `conflicts` or `busy` is skipped too, and listed like that job.
    """

    retried: set[int]
    conflicts: dict[int, int | None]
    unfinished: set[int]
    busy: set[int]
    gone: set[int]

    def check(self, pk: int) -> None:
        """Raise RetryRefused, saying why, unless this job was retried."""
        if pk in self.retried:
            return
        holder = self.conflicts.get(pk)
        if pk in self.conflicts:
            other = (
                f"job {holder}" if holder else "a job that this transaction can't see"
            )
            why = f"{other} now holds its dedup id"
        elif pk in self.unfinished:
            why = "it has not finished"
        elif pk in self.busy:
            why = "another transaction is changing it or has it locked; try again"
        else:
            why = "its row was removed"
        raise RetryRefused(pk, why, holder)


def retry(selection: Selection, followers: set[int]) -> RetryResult:
    """Start a new round of the finished jobs of the selection and return what became of each.

    Of several that want one dedup id, the one that still has it gets it, else the newest.
    Jobs that follow others wait for them again; their ids are added to `followers`.
    """
    done = _retry_in_order(selection, selection.ids, followers)
    for some in batches(done.unfinished.intersection(selection.expiring)):
        # An expired job counts as cancelled, even while a lock delays that write.
        expired = db.with_ids(selection.rows, some).filter(dedup.expired())
        busy = set(expired.order_by().values_list("pk", flat=True))
        done.unfinished.difference_update(busy)
        done.busy.update(busy)
    return done


def _retry_in_order(
    selection: Selection, ids: list[int], followers: set[int]
) -> RetryResult:
    rows = selection.rows
    plan = db.retry_transient(rows.db, RERUN_FOR, RetryPlan.read, rows, ids)
    done = RetryResult(set(), {}, set(), set(), set())
    skipped: Skipped = {}
    without_id = frozenset(plan.without_dedup_id)
    for is_without_id, run in groupby(plan.in_order(), without_id.__contains__):
        if is_without_id:
            # Each in a transaction of its own, since it may wait for the dedup id.
            for pk in run:
                add(done, _retry_alone(selection, pk, plan, skipped, followers))
            continue
        for some in batches_in_order(list(run)):
            part, newly_skipped = db.retry_transient(
                rows.db, RERUN_FOR, _retry, selection, some, plan, skipped, followers
            )
            add(done, part)
            skipped.update(newly_skipped)
    if plan.without_dedup_id != without_id:
        # Jobs have lost their dedup ids since the plan was read, which changes the order.
        again = sorted({*done.busy, *done.conflicts})
        done.busy.clear()
        done.conflicts.clear()
        add(done, _retry_in_order(selection, again, followers))
    return done


def _retry(
    selection: Selection,
    ids: list[int],
    plan: RetryPlan,
    skipped_before: Skipped,
    followers: set[int],
) -> tuple[RetryResult, Skipped]:
    """Retry these jobs in one transaction; return the result, and what was skipped in it.

    `ids`: predecessors first.
    """
    rows, done = selection.rows, RetryResult(set(), {}, set(), set(), set())
    # Not in `skipped_before`, since this transaction may be rolled back and repeated.
    skipped = ChainMap({}, skipped_before)
    with db.write_transaction(rows):
        finished = db.with_ids(rows, ids, **_FINISHED).order_by("pk")
        columns = finished.values_list("pk", "dedup_id", "released_dedup_id", NOW)
        locked = selection.lock(columns)
        free = {pk for pk, own, former, _ in locked if own is not None or not former}
        plan.without_dedup_id.update({pk for pk, *_ in locked} - free)
        others = db.with_ids(rows, set(ids) - free).order_by()
        statuses = dict(others.values_list("pk", "status"))
        for pk in ids:
            obstacle = _obstacle_of(pk, plan, skipped)
            if pk in free and obstacle is None:
                done.retried.add(pk)
            elif pk in free or statuses.get(pk) in FINAL:
                _skip(pk, obstacle or (Fate.BUSY, None), plan, skipped, done)
            else:
                (done.unfinished if pk in statuses else done.gone).add(pk)
        if done.retried:
            db.with_ids(rows, done.retried, **_FINISHED).update(**_again(locked[0][-1]))
        waiting = done.retried & plan.predecessors.keys()
        dependencies.wait_again(rows, waiting)
        followers.update(waiting)
    return done, skipped.maps[0]


def _obstacle_of(pk: int, plan: RetryPlan, skipped: Skipped) -> Answer | None:
    """Return why a predecessor of this job was skipped; None if none was."""
    predecessors = plan.predecessors.get(pk, ())
    return next((skipped[one] for one in predecessors if one in skipped), None)


def _skip(
    pk: int, answer: Answer, plan: RetryPlan, skipped: Skipped, done: RetryResult
) -> None:
    """Record that a finished job is not retried, in the result and for its followers."""
    fate, holder = skipped[pk] = answer
    if pk in plan.groups:
        skipped.setdefault(plan.groups[pk], answer)
    if fate is Fate.CONFLICT:
        done.conflicts[pk] = holder
    else:
        done.busy.add(pk)


def _again(now: datetime) -> JobColumns:
    return {
        **new_round(),
        **events.event_by_user(events.RETRIED, now),
        # A cancel by release 0.1.0 has left 0 in a limited job, too.
        "blocked": row_updates.unblocked(),
        "finished_at": None,
        "status": Status.PENDING,
    }


def parts_of(rows: QuerySet[Job], ids: Iterable[int]) -> list[list[int]]:
    """Divide the ids for a caller that retries them in several calls of retry()."""
    return RetryPlan.read(rows, ids).independent_parts()


# A job whose dedup id was taken over


def _retry_alone(
    selection: Selection,
    pk: int,
    plan: RetryPlan,
    skipped: Skipped,
    followers: set[int],
) -> RetryResult:
    """Retry a job that needs its dedup id back, unless a predecessor was skipped."""
    rows, done = selection.rows, RetryResult(set(), {}, set(), set(), set())
    change = partial(_retry_with_id, selection=selection, followers=followers)
    answer = _obstacle_of(pk, plan, skipped) or dedup_takeover.until_decided(
        rows, change, pk
    )
    if answer[0] is Fate.DONE:
        done.retried.add(pk)
        return done
    status = rows.filter(pk=pk).values_list("status", flat=True).first()
    if status in FINAL:
        _skip(pk, answer, plan, skipped, done)
    else:
        (done.gone if status is None else done.unfinished).add(pk)
    return done


def _retry_with_id(
    rows: QuerySet[Job], pk: int, selection: Selection, followers: set[int]
) -> Answer:
    """Retry a job that has lost its dedup id if it can have it back; else return who has it."""
    mine = db.with_ids(rows, [pk], **_FINISHED)
    columns = (
        "pk",
        "queue",
        "dedup_id",
        "released_dedup_id",
        dependencies.is_follower(rows),
        NOW,
    )
    locked = selection.lock(mine.values_list(*columns))
    if not locked:
        return Fate.UNFIT, None
    _, queue, own, former, follows, now = locked[0]
    regained: dict[str, Any] = {}
    if own is None and former is not None:
        fate, holder = dedup_takeover.take_over(rows, queue, former)
        if fate is not Fate.DONE:
            return fate, holder
        regained = dedup.regained()
    mine.update(**regained, **_again(now))
    if follows:
        dependencies.wait_again(rows, {pk})
        followers.add(pk)
    return Fate.DONE, None


# Run now


class RunNowResult(NamedTuple):
    """What became of the jobs, by id.

    `made_due`: they are due now. `unchanged`: they were already due. `not_waiting`: they run,
    or have ended. `busy`: another transaction has locked the row; ask again. `gone`: their
    rows were removed.
    """

    made_due: set[int]
    unchanged: set[int]
    not_waiting: set[int]
    busy: set[int]
    gone: set[int]


def run_now(selection: Selection) -> RunNowResult:
    """Make the delayed jobs of the selection due now, and return what became of each."""
    done = RunNowResult(set(), set(), set(), set(), set())
    return in_batches(done, partial(_run_now, selection), selection.rows, selection.ids)


def _run_now(selection: Selection, rows: QuerySet[Job], ids: list[int]) -> RunNowResult:
    with db.write_transaction(rows):
        delayed = _delayed(rows, ids).order_by("pk")
        found = selection.lock(delayed.values_list("pk", NOW))
        made_due = {pk for pk, _ in found}
        if made_due:
            event = events.event_by_user(events.MADE_DUE, found[0][-1])
            columns: JobColumns = {"run_at": db.DatabaseNow(), **event}
            _delayed(rows, made_due).update(**columns)
    others = set(ids) - made_due
    statuses = dict(rows.filter(pk__in=others).values_list("pk", "status"))
    pending = {pk for pk, status in statuses.items() if status == Status.PENDING}
    busy = set(_delayed(rows, pending).values_list("pk", flat=True))
    return RunNowResult(
        made_due,
        unchanged=pending - busy,
        not_waiting=statuses.keys() - pending,
        busy=busy,
        gone=others - statuses.keys(),
    )


def _delayed(rows: QuerySet[Job], ids: Iterable[int]) -> QuerySet[Job]:
    return db.with_ids(rows, ids, status=Status.PENDING, run_at__gt=db.DatabaseNow())
