"""Retry finished jobs by hand, each in a new round, and run delayed jobs now.

A retried job keeps its dedup id. If another job has taken the id over, the retry asks for it as
a dispatch does: a holder keeps the id, and the job stays as it is; else the job gets it back.

Both pass over locked rows, so that they never wait for a claim, a dispatch, a prune or each
other, nor these for them.
"""

from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db, dedup
from django_leasequeue.exceptions import RetryRefused
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import changes, dependencies, take_over
from django_leasequeue.jobs.actions import RERUN_FOR, batches, in_batches
from django_leasequeue.jobs.changes import new_round
from django_leasequeue.jobs.take_over import Answer, Fate
from django_leasequeue.states import FINAL, Status

_FINISHED = {"status__in": sorted(FINAL)}


class RetryResult(NamedTuple):
    """What became of the jobs, by id.

    `retried`: they are pending again, in a new round. `conflicts`: they were left as they
    are, since another job has their dedup id: the id of that job, or None where the caller's
    transaction can't see it. `unfinished`: they are pending or run. `busy`: another
    transaction has locked the row, or is giving the dedup id to a job; ask again. `gone`:
    their rows were removed.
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
            why = "its row is gone"
        raise RetryRefused(pk, why, holder)


def retry(rows: QuerySet[Any], ids: list[int], followers: set[int]) -> RetryResult:
    """Start a new round of the finished jobs of these ids and return what became of each.

    Of several that want one dedup id, the one that still has it gets it, else the newest.
    Jobs that follow others wait for them again; their ids are added to `followers`.
    """
    done = RetryResult(set(), {}, set(), set(), set())
    without_id: set[int] = set()
    for some in batches(ids):
        retried, lost = db.retry_transient(
            rows.db, RERUN_FOR, _retry, rows, some, followers
        )
        done.retried.update(retried)
        without_id.update(lost)
        _explain(rows, set(some) - retried - lost, done)
    # Each in a transaction of its own, since it may wait for the dedup id.
    for pk in sorted(without_id, reverse=True):
        match take_over.until_decided(
            rows, partial(_retry_with_id, followers=followers), pk
        ):
            case Fate.DONE, _:
                done.retried.add(pk)
            case Fate.CONFLICT, holder:
                done.conflicts[pk] = holder
            case Fate.BUSY, _:
                done.busy.add(pk)
            case _:
                _explain(rows, {pk}, done)
    return done


def _retry(
    rows: QuerySet[Any], ids: list[int], followers: set[int]
) -> tuple[set[int], set[int]]:
    """Retry jobs that are finished and not locked; return them, and those that lost their id."""
    with db.write_transaction(rows):
        finished = db.with_ids(rows, ids, **_FINISHED).order_by("pk")
        columns = (
            "pk",
            "dedup_id",
            "released_dedup_id",
            dependencies.is_follower(rows),
            NOW,
        )
        found = db.lock_available(finished.values_list(*columns))
        lost = {
            pk for pk, own, former, *_ in found if own is None and former is not None
        }
        free = {pk for pk, *_ in found} - lost
        if free:
            db.with_ids(rows, free, **_FINISHED).update(**_again(found[0][-1]))
        waiting = free & {pk for pk, *_, follows, _ in found if follows}
        dependencies.wait_again(rows, waiting)
        followers.update(waiting)
    return free, lost


def _explain(rows: QuerySet[Any], ids: set[int], done: RetryResult) -> None:
    """Add to the result why these were not retried, as far as a read without a lock can tell."""
    statuses = dict(rows.filter(pk__in=ids).values_list("pk", "status"))
    finished = {pk for pk, status in statuses.items() if status in FINAL}
    done.busy.update(finished)
    done.unfinished.update(statuses.keys() - finished)
    done.gone.update(ids - statuses.keys())


def _again(now: datetime) -> dict[str, Any]:
    return {
        **new_round(),
        **changes.event_by_user(changes.RETRIED, now),
        # A cancel by release 0.1.0 has left 0 in a limited job, too.
        "blocked": changes.unblocked(),
        "finished_at": None,
        "status": Status.PENDING,
    }


# A job whose dedup id was taken over


def _retry_with_id(rows: QuerySet[Any], pk: int, followers: set[int]) -> Answer:
    """Retry a job that has lost its dedup id if it can have it back; else return who has it."""
    mine = db.with_ids(rows, [pk], **_FINISHED)
    columns = (
        "queue",
        "dedup_id",
        "released_dedup_id",
        dependencies.is_follower(rows),
        NOW,
    )
    locked = db.lock_available(mine.values_list(*columns))
    if not locked:
        return Fate.UNFIT, None
    queue, own, former, follows, now = locked[0]
    regained: dict[str, Any] = {}
    if own is None and former is not None:
        fate, holder = take_over.take_over(rows, queue, former)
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


def run_now(rows: QuerySet[Any], ids: list[int]) -> RunNowResult:
    """Make the delayed jobs of these ids due now, and return what became of each."""
    done = RunNowResult(set(), set(), set(), set(), set())
    return in_batches(done, _run_now, rows, ids)


def _run_now(rows: QuerySet[Any], ids: list[int]) -> RunNowResult:
    with db.write_transaction(rows):
        delayed = _delayed(rows, ids).order_by("pk")
        found = db.lock_available(delayed.values_list("pk", NOW))
        made_due = {pk for pk, _ in found}
        if made_due:
            event = changes.event_by_user(changes.MADE_DUE, found[0][-1])
            _delayed(rows, made_due).update(run_at=db.DatabaseNow(), **event)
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


def _delayed(rows: QuerySet[Any], ids: Any) -> QuerySet[Any]:
    return db.with_ids(rows, ids, status=Status.PENDING, run_at__gt=db.DatabaseNow())
