"""Manually retry finished jobs, and make delayed jobs due immediately.

A retried job starts a new round of attempts and keeps its dedup id. If another job has
taken that id over, the retry follows the rules of a dispatch: while the other job holds
the id, the retry is refused; otherwise the retried job gets the id back.

A follower (a job that depends on others) is retried with or after its predecessors (see
retry_order.py), and is skipped if they are.

Both operations skip locked rows, so they never wait for a claim, a dispatch, a prune or
each other, nor do those wait for them.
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
    RETRY_SECONDS,
    apply_in_batches,
    batches,
    batches_in_order,
    merge_results,
)
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.jobs.dedup_takeover import TakeoverResult, TakeoverStatus
from django_leasequeue.jobs.retry_order import Node, RetryPlan
from django_leasequeue.jobs.row_updates import new_round_columns
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import FINAL, Status
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_FINISHED_FILTER = {"status__in": sorted(FINAL)}
# The reasons why finished jobs weren't retried, keyed by job id and by the label of
# each such job's group.
SkipReasons = MutableMapping[Node, TakeoverResult]


class RetryResult(NamedTuple):
    """The result of retry(), as job ids.

    - `retried`: the jobs are pending again, in a new round.
    - `conflicts`: the jobs weren't retried, because another job holds their dedup id.
      Maps each id to that job's id, or to None if the caller's transaction can't see
      it.
    - `unfinished`: the jobs are pending or running.
    - `busy`: another transaction has locked the row or is assigning the dedup id; try
      again.
    - `gone`: the rows no longer exist.

    A finished job that depends on a job in `conflicts` or `busy` is skipped too, and is
    listed in the same field.
    """

    retried: set[int]
    conflicts: dict[int, int | None]
    unfinished: set[int]
    busy: set[int]
    gone: set[int]

    def check(self, pk: int) -> None:
        """Raise RetryRefused with the reason if job `pk` wasn't retried."""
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
    """Make the selected finished jobs pending again, in a new round, and return a RetryResult.

    If several jobs need the same dedup id, it goes to the job that still has it, or
    else to the newest. Jobs that depend on other jobs wait for them again, and their
    ids are added to `followers`.
    """
    result = _retry_in_order(selection, selection.ids, followers)
    for batch in batches(result.unfinished.intersection(selection.expiring)):
        # An expired job counts as cancelled even if a lock has delayed the status
        # change, so report it as busy rather than unfinished.
        expired = db.with_ids(selection.rows, batch).filter(dedup.expired_condition())
        busy = set(expired.order_by().values_list("pk", flat=True))
        result.unfinished.difference_update(busy)
        result.busy.update(busy)
    return result


def _retry_in_order(
    selection: Selection, ids: list[int], followers: set[int]
) -> RetryResult:
    rows = selection.rows
    plan = db.retry_transient(rows.db, RETRY_SECONDS, RetryPlan.read, rows, ids)
    result = RetryResult(set(), {}, set(), set(), set())
    skipped: SkipReasons = {}
    without_id = frozenset(plan.without_dedup_id)
    for is_without_id, consecutive_ids in groupby(
        plan.ordered_ids(), without_id.__contains__
    ):
        if is_without_id:
            # Retry each of these jobs in its own transaction, because it may have to
            # wait for its dedup id.
            for pk in consecutive_ids:
                merge_results(
                    result,
                    _retry_job_without_dedup_id(
                        selection, pk, plan, skipped, followers
                    ),
                )
            continue
        for batch in batches_in_order(list(consecutive_ids)):
            part, newly_skipped = db.retry_transient(
                rows.db,
                RETRY_SECONDS,
                _retry,
                selection,
                batch,
                plan,
                skipped,
                followers,
            )
            merge_results(result, part)
            skipped.update(newly_skipped)
    if plan.without_dedup_id != without_id:
        # Some jobs lost their dedup ids after the plan was read, which changes the
        # order. Retry the skipped jobs with a new plan.
        skipped_ids = sorted({*result.busy, *result.conflicts})
        result.busy.clear()
        result.conflicts.clear()
        merge_results(result, _retry_in_order(selection, skipped_ids, followers))
    return result


def _retry(
    selection: Selection,
    ids: list[int],
    plan: RetryPlan,
    skipped_before: SkipReasons,
    followers: set[int],
) -> tuple[RetryResult, SkipReasons]:
    """Retry a batch of jobs in one transaction. Return the result and the newly skipped jobs.

    `ids` must list predecessors before the jobs that depend on them.
    """
    rows, result = selection.rows, RetryResult(set(), {}, set(), set(), set())
    # Don't modify `skipped_before`, because this transaction may be rolled back and retried.
    skipped = ChainMap({}, skipped_before)
    with db.write_transaction(rows):
        finished = db.with_ids(rows, ids, **_FINISHED_FILTER).order_by("pk")
        columns = finished.values_list("pk", "dedup_id", "released_dedup_id", NOW)
        locked = selection.lock(columns)
        retryable = {
            pk
            for pk, current_dedup_id, released_dedup_id, _ in locked
            if current_dedup_id is not None or not released_dedup_id
        }
        plan.without_dedup_id.update({pk for pk, *_ in locked} - retryable)
        others = db.with_ids(rows, set(ids) - retryable).order_by()
        statuses = dict(others.values_list("pk", "status"))
        for pk in ids:
            skip_reason = _predecessor_skip_reason(pk, plan, skipped)
            if pk in retryable and skip_reason is None:
                result.retried.add(pk)
            elif pk in retryable or statuses.get(pk) in FINAL:
                _record_skip(
                    pk,
                    skip_reason or (TakeoverStatus.BUSY, None),
                    plan,
                    skipped,
                    result,
                )
            else:
                (result.unfinished if pk in statuses else result.gone).add(pk)
        if result.retried:
            db.with_ids(rows, result.retried, **_FINISHED_FILTER).update(
                **_retry_columns(locked[0][-1])
            )
        waiting = result.retried & plan.predecessors.keys()
        dependencies.block_retried_followers(rows, waiting)
        followers.update(waiting)
    return result, skipped.maps[0]


def _predecessor_skip_reason(
    pk: int, plan: RetryPlan, skipped: SkipReasons
) -> TakeoverResult | None:
    """Return the reason why a predecessor of this job was skipped, or None if none was."""
    predecessors = plan.predecessors.get(pk, ())
    return next((skipped[node] for node in predecessors if node in skipped), None)


def _record_skip(
    pk: int,
    takeover_result: TakeoverResult,
    plan: RetryPlan,
    skipped: SkipReasons,
    result: RetryResult,
) -> None:
    """Record in `result` that a job wasn't retried, and in `skipped` so that its
    dependents aren't.
    """
    takeover_status, holder = skipped[pk] = takeover_result
    if pk in plan.groups:
        skipped.setdefault(plan.groups[pk], takeover_result)
    if takeover_status is TakeoverStatus.CONFLICT:
        result.conflicts[pk] = holder
    else:
        result.busy.add(pk)


def _retry_columns(now: datetime) -> JobColumns:
    return {
        **new_round_columns(),
        **events.user_event_update(events.RETRIED, now),
        # Recompute `blocked`, because release 0.1.0 sets it to 0 on cancel even for a
        # job with limits.
        "blocked": row_updates.unblocked_expression(),
        "finished_at": None,
        "status": Status.PENDING,
    }


def split_for_retry(rows: QuerySet[Job], ids: Iterable[int]) -> list[list[int]]:
    """Split the ids into lists that can be passed to separate retry() calls with the
    same result.
    """
    return RetryPlan.read(rows, ids).independent_batches()


# Retrying a job whose dedup id was taken by another job


def _retry_job_without_dedup_id(
    selection: Selection,
    pk: int,
    plan: RetryPlan,
    skipped: SkipReasons,
    followers: set[int],
) -> RetryResult:
    """Retry a job that must reacquire its dedup id, unless one of its predecessors was skipped."""
    rows, result = selection.rows, RetryResult(set(), {}, set(), set(), set())
    change = partial(
        _reacquire_dedup_id_and_retry, selection=selection, followers=followers
    )
    takeover_result = _predecessor_skip_reason(
        pk, plan, skipped
    ) or dedup_takeover.retry_on_dedup_race(rows, change, pk)
    if takeover_result[0] is TakeoverStatus.DONE:
        result.retried.add(pk)
        return result
    status = rows.filter(pk=pk).values_list("status", flat=True).first()
    if status in FINAL:
        _record_skip(pk, takeover_result, plan, skipped, result)
    else:
        (result.gone if status is None else result.unfinished).add(pk)
    return result


def _reacquire_dedup_id_and_retry(
    rows: QuerySet[Job], pk: int, selection: Selection, followers: set[int]
) -> TakeoverResult:
    """Reacquire the job's dedup id and retry it, or return the job that now holds the id."""
    job_row = db.with_ids(rows, [pk], **_FINISHED_FILTER)
    columns = (
        "pk",
        "queue",
        "dedup_id",
        "released_dedup_id",
        dependencies.is_follower(rows),
        NOW,
    )
    locked = selection.lock(job_row.values_list(*columns))
    if not locked:
        return TakeoverStatus.INELIGIBLE, None
    _, queue, current_dedup_id, released_dedup_id, follows, now = locked[0]
    regained: dict[str, Any] = {}
    if current_dedup_id is None and released_dedup_id is not None:
        takeover_status, holder = dedup_takeover.acquire_dedup_id(
            rows, queue, released_dedup_id
        )
        if takeover_status is not TakeoverStatus.DONE:
            return takeover_status, holder
        regained = dedup.restore_dedup_id_values()
    job_row.update(**regained, **_retry_columns(now))
    if follows:
        dependencies.block_retried_followers(rows, {pk})
        followers.add(pk)
    return TakeoverStatus.DONE, None


# Making delayed jobs due


class RunNowResult(NamedTuple):
    """The result of run_now(), as sets of job ids.

    - `made_due`: the jobs are now due.
    - `unchanged`: the jobs were already due.
    - `not_waiting`: the jobs are running or have finished.
    - `busy`: another transaction has locked the row; try again.
    - `gone`: the rows no longer exist.
    """

    made_due: set[int]
    unchanged: set[int]
    not_waiting: set[int]
    busy: set[int]
    gone: set[int]


def run_now(selection: Selection) -> RunNowResult:
    """Make the selected delayed jobs due immediately, and return a RunNowResult."""
    result = RunNowResult(set(), set(), set(), set(), set())
    return apply_in_batches(
        result, partial(_run_now, selection), selection.rows, selection.ids
    )


def _run_now(selection: Selection, rows: QuerySet[Job], ids: list[int]) -> RunNowResult:
    with db.write_transaction(rows):
        delayed = _delayed_jobs(rows, ids).order_by("pk")
        locked = selection.lock(delayed.values_list("pk", NOW))
        made_due = {pk for pk, _ in locked}
        if made_due:
            event = events.user_event_update(events.MADE_DUE, locked[0][-1])
            columns: JobColumns = {"run_at": db.DatabaseNow(), **event}
            _delayed_jobs(rows, made_due).update(**columns)
    others = set(ids) - made_due
    statuses = dict(rows.filter(pk__in=others).values_list("pk", "status"))
    pending = {pk for pk, status in statuses.items() if status == Status.PENDING}
    busy = set(_delayed_jobs(rows, pending).values_list("pk", flat=True))
    return RunNowResult(
        made_due,
        unchanged=pending - busy,
        not_waiting=statuses.keys() - pending,
        busy=busy,
        gone=others - statuses.keys(),
    )


def _delayed_jobs(rows: QuerySet[Job], ids: Iterable[int]) -> QuerySet[Job]:
    return db.with_ids(rows, ids, status=Status.PENDING, run_at__gt=db.DatabaseNow())
