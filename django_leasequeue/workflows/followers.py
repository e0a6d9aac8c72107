"""Start followers whose predecessors all succeeded, and cancel those with a failed predecessor.

A follower is a job that was dispatched with `after`. groups.start_ready_jobs() calls
this module after a process has committed outcomes. If two processes finish predecessors
concurrently, the one that checks later sees both. A process only checks the followers
of the jobs that it finished, so the cost doesn't grow with the number of waiting jobs.
Workers also periodically sweep all waiting followers, in case a process died before its
check.

There are no counters to decrement. Every decision is derived from the predecessors'
rows, so a crash can't lose one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cache, partial
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db.models import Count, Max, Min, Q, QuerySet

from django_leasequeue import clock, db
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import action_log, events, row_updates
from django_leasequeue.jobs.batching import batches
from django_leasequeue.jobs.columns import JobColumns
from django_leasequeue.states import Blocked, Status
from django_leasequeue.workflows import dependencies, removed_members
from django_leasequeue.workflows.dependencies import (
    FOLLOWER_WAIT_LABEL,
    REMOVED,
    UNFINISHED,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The maximum number of jobs per statement or transaction.
BATCH_SIZE = 500
# How long to retry a statement or transaction after transient database errors.
RETRY_SECONDS = 5.0
# The maximum number of still-cancelled followers to report after a retry. Each link of
# a chain costs one query.
MAX_LEFT_CANCELLED = 100
_UNSUCCESSFUL_STATUSES = (Status.FAILED, Status.CANCELLED, REMOVED)


@dataclass(slots=True)
class FollowerBacklog:
    """The jobs that a process still has to check. Work left over when a check times out
    stays here.
    """

    # Jobs that finished or were deleted, and may have followers.
    ended: set[int] = field(default_factory=set)
    # Possible followers that may be ready to start or cancel.
    followers: set[int] = field(default_factory=set)
    # Whether a sweep of all waiting followers is in progress, and the last id that it
    # checked (0 between sweeps).
    is_sweeping: bool = False
    sweep_cursor: int = 0


@dataclass(slots=True)
class PredecessorState:
    """The combined state of one follower's predecessors."""

    # The number of pending or running predecessors, and the lowest id among them.
    unfinished_count: int = 0
    first_unfinished_id: int | None = None
    # The id and status of an unsuccessful predecessor that requires cancelling the follower.
    failure: tuple[int, str] | None = None
    # The label of a group whose members were deleted, which requires cancelling the follower.
    incomplete_group: str | None = None

    @property
    def must_cancel(self) -> bool:
        """Whether the follower can never start."""
        return self.failure is not None or self.incomplete_group is not None


def process_backlog(
    rows: QuerySet[Job], backlog: FollowerBacklog, seconds: float
) -> int:
    """Process the backlog for about `seconds`, and return how many followers were unblocked."""
    deadline = clock.now() + seconds
    started, busy = 0, set[int]()

    def decide(ids: list[int]) -> int:
        unblocked, cancelled, locked = db.retry_transient(
            rows.db, RETRY_SECONDS, _resolve_followers, rows, ids
        )
        backlog.followers.difference_update(ids)
        backlog.ended |= cancelled
        busy.update(locked)
        return len(unblocked)

    # Each iteration takes one batch of each kind of work, so that a long sweep and a
    # long chain can't starve each other.
    while backlog.ended or backlog.followers or backlog.is_sweeping:
        if ended := nsmallest(BATCH_SIZE, backlog.ended):
            backlog.followers |= db.retry_transient(
                rows.db, RETRY_SECONDS, _get_affected_followers, rows, ended
            )
            backlog.ended.difference_update(ended)
        if backlog.followers:
            started += decide(nsmallest(BATCH_SIZE, backlog.followers))
        if backlog.is_sweeping:
            page = db.retry_transient(
                rows.db,
                RETRY_SECONDS,
                _get_waiting_followers,
                rows,
                backlog.sweep_cursor,
            )
            started += decide(page)
            backlog.is_sweeping = len(page) == BATCH_SIZE
            backlog.sweep_cursor = page[-1] if backlog.is_sweeping else 0
        if clock.now() >= deadline:
            break
    backlog.followers |= busy
    return started


def _get_waiting_followers(rows: QuerySet[Job], pk: int) -> list[int]:
    """Return the next batch of waiting follower ids greater than `pk`, for a sweep."""
    waits = dependencies.get_group_waits(rows).filter(
        group=FOLLOWER_WAIT_LABEL, job_id__gt=pk
    )
    return list(waits.order_by("job_id").values_list("job_id", flat=True)[:BATCH_SIZE])


def _get_affected_followers(rows: QuerySet[Job], ended: list[int]) -> set[int]:
    """Return the followers that may be ready to start or cancel now that these jobs have finished.

    A success can't unblock a follower while its newest predecessor is unfinished. The
    newest usually finishes last, so this test avoids rereading all predecessors of a
    large fan-in after each success.
    """
    table, unordered = dependencies.get_dependencies(rows), rows.order_by()
    jobs = list(db.with_ids(unordered, ended).values_list("pk", "status", "group"))
    succeeded = {pk for pk, status, _ in jobs if status == Status.SUCCEEDED}

    by_id = table.filter(predecessor_id__in=ended)
    pairs = list(by_id.values_list("job_id", "predecessor_id"))
    affected = {pk for pk, predecessor in pairs if predecessor not in succeeded}
    for id_batch in batches({pk for pk, _ in pairs} - affected):
        follower_dependencies = table.filter(job_id__in=id_batch).values_list("job_id")
        affected |= _keys_with_finished_job(
            rows, follower_dependencies.annotate(Max("predecessor_id"))
        )

    by_group = table.filter(group__in={group for *_, group in jobs} - {None})
    if followed := set(by_group.values_list("group", flat=True).distinct()):
        members = unordered.filter(group__in=followed).values_list("group")
        groups = _keys_with_finished_job(rows, members.annotate(Max("pk")))
        groups |= followed & {group for pk, _, group in jobs if pk not in succeeded}
        affected.update(table.filter(group__in=groups).values_list("job_id", flat=True))
    return affected


def _keys_with_finished_job(
    rows: QuerySet[Job], pairs: Iterable[tuple[Key, int]]
) -> set[Key]:
    """Given (key, job id) pairs, return the keys whose job is neither pending nor running."""
    newest = dict(pairs)
    unfinished_jobs = db.with_ids(
        rows, newest.values(), status__in=UNFINISHED
    ).order_by()
    unfinished = set(unfinished_jobs.values_list("pk", flat=True))
    return {key for key, pk in newest.items() if pk not in unfinished}


def get_predecessor_states(
    rows: QuerySet[Job], claims: dict[int, int]
) -> dict[int, PredecessorState]:
    """Return the state of each follower's predecessors. `claims` maps follower ids to
    Job.claims.
    """
    dependency_rows = list(
        dependencies.get_dependencies(rows)
        .filter(job_id__in=list(claims))
        .values_list(
            "job_id",
            "even_if_failed",
            "group",
            "member_count",
            "last_member_id",
            "predecessor__status",
        )
        .annotate(first=Min("predecessor_id"), count=Count("pk"))
    )
    counts_by_group = _count_by_status(
        rows, {row[2] for row in dependency_rows} - {None}
    )
    states = {pk: PredecessorState() for pk in claims}
    count_removed = cache(partial(_count_removed, rows, counts_by_group))
    for (
        pk,
        even_if_failed,
        group,
        member_count,
        last_id,
        *direct_predecessor,
    ) in dependency_rows:
        progress = states[pk]
        needs_all = member_count and not even_if_failed and not claims[pk]
        if needs_all and count_removed(group, member_count, last_id):
            # Recheck, since remove() may have lowered member_count between reading it
            # and reading the members.
            recorded = dependencies.get_dependencies(rows).filter(
                job_id=pk, group=group
            )
            if recorded.filter(member_count=member_count).exists():
                progress.incomplete_group = group
            else:
                progress.unfinished_count += 1
        for stored, first, count, *_ in (
            [direct_predecessor] if group is None else counts_by_group[group]
        ):
            status = stored or REMOVED
            # If the follower has already run, retention may have deleted its predecessors since.
            if status == Status.SUCCEEDED or (status == REMOVED and claims[pk]):
                continue
            if status not in _UNSUCCESSFUL_STATUSES:
                progress.unfinished_count += count
                progress.first_unfinished_id = min(
                    first, progress.first_unfinished_id or first
                )
            elif not even_if_failed:
                failure = (first, status)
                progress.failure = min(failure, progress.failure or failure)
    return states


Key = TypeVar("Key")
# A group's jobs in one status, as (status, lowest id, count, highest id).
_StatusCount = tuple[str, int, int, int]


class CancelledFollowers(NamedTuple):
    """The followers that remain cancelled after a manual retry."""

    # Cancelled followers of the retried jobs that weren't retried themselves, up to
    # MAX_LEFT_CANCELLED.
    left_cancelled: list[int]
    # Retried followers that will be cancelled again because a predecessor didn't succeed.
    cancelled_again: list[int]


def get_cancelled_after_retry(
    rows: QuerySet[Job], retried: Collection[int]
) -> CancelledFollowers:
    """Return the followers that stay cancelled although these jobs were retried."""
    cancelled_again: set[int] = set()
    for id_batch in batches(retried):
        jobs = db.with_ids(rows, id_batch).filter(dependencies.is_follower(rows))
        progress = get_predecessor_states(
            rows, dict(jobs.order_by().values_list("pk", "claims"))
        )
        cancelled_again.update(
            pk for pk, state in progress.items() if state.must_cancel
        )
    left_cancelled = dependencies.cancelled_followers(rows, retried, MAX_LEFT_CANCELLED)
    return CancelledFollowers(left_cancelled, sorted(cancelled_again))


def _count_removed(
    rows: QuerySet[Job],
    counts_by_group: dict[str, list[_StatusCount]],
    group: str,
    member_count: int,
    last_id: int,
) -> int:
    """Like removed_members.count_removed(), but without a query unless the group has grown."""
    if any(newest > last_id for *_, newest in counts_by_group[group]):
        return removed_members.count_removed(rows, group, member_count, last_id)
    return max(
        0, member_count - sum(count for _, _, count, _ in counts_by_group[group])
    )


def _count_by_status(
    rows: QuerySet[Job], groups: set[str]
) -> dict[str, list[_StatusCount]]:
    """Return, for each group, the (status, lowest id, count, highest id) of its jobs by status."""
    counts_by_group = defaultdict(list)
    if groups:
        statuses = (
            rows.filter(group__in=groups).order_by().values_list("group", "status")
        )
        statuses = db.force_index(statuses, "leasequeue_group")
        counted = statuses.annotate(Min("pk"), Count("pk"), Max("pk"))
        for group, status, lowest, count, highest in counted:
            counts_by_group[group].append((status, lowest, count, highest))
    return counts_by_group


def _resolve_followers(
    rows: QuerySet[Job], ids: list[int]
) -> tuple[set[int], set[int], set[int]]:
    """Start or cancel the followers that are done waiting.

    Returns three sets of ids: started, cancelled, and to be checked again.
    """
    waits = dependencies.get_group_waits(rows)
    wait_ids = waits.filter(pk__in=ids, group=FOLLOWER_WAIT_LABEL).values_list(
        "pk", flat=True
    )
    waiting = set(wait_ids)
    columns = ("pk", "blocked", "claims")
    jobs = list(db.with_ids(rows, waiting).order_by().values_list(*columns))
    progress = get_predecessor_states(
        rows,
        {pk: claims for pk, blocked, claims in jobs if blocked == Blocked.AWAITS_JOBS},
    )
    # This includes jobs that were cancelled or deleted while waiting, whose GroupWait
    # rows still need to be deleted.
    resolvable = waiting - {
        pk
        for pk, state in progress.items()
        if state.unfinished_count and not state.must_cancel
    }
    if not resolvable:
        return set(), set(), set()
    started, cancelled, done = (
        set[int](),
        set[int](),
        resolvable - {pk for pk, *_ in jobs},
    )
    links = _get_downstream_links(
        rows, {pk for pk, state in progress.items() if state.must_cancel}
    )
    resolvable |= links.keys()
    with db.write_transaction(rows):
        write = partial(_start_or_cancel, rows, links)
        for part in db.change_with_row_fallback(db.with_ids(rows, resolvable), write):
            started |= part.started
            cancelled |= part.cancelled
            done |= part.started | part.cancelled | part.not_waiting
        if done:
            group_dependencies = dependencies.get_dependencies(rows).filter(
                db.without_index(Q(group__isnull=False), using=rows.db), job_id__in=done
            )
            removed_members.record_members(rows, group_dependencies)
            db.delete_rows(waits.filter(pk__in=done))
    return started, cancelled, resolvable - done


def _get_downstream_links(rows: QuerySet[Job], failing: set[int]) -> dict[int, int]:
    """Return {follower: predecessor} for the chains that follow these jobs, in chain order.

    The result is limited to one batch. It allows cancelling a long chain with one query
    per link instead of one transaction per link.
    """
    strict = dependencies.get_dependencies(rows).filter(even_if_failed=False)
    pairs = strict.values_list("job_id", "predecessor_id")
    links: dict[int, int] = {}
    stage = failing
    while stage and (remaining := BATCH_SIZE - len(failing) - len(links)) > 0:
        next_links = dict(pairs.filter(predecessor_id__in=stage)[:remaining])
        stage = {pk for pk in next_links if pk not in failing and pk not in links}
        links |= {pk: next_links[pk] for pk in stage}
    return links


class _ResolvedFollowers(NamedTuple):
    started: set[int]
    cancelled: set[int]
    # Followers that another process had already started or cancelled.
    not_waiting: set[int]


def _start_or_cancel(
    rows: QuerySet[Job], links: dict[int, int], followers: QuerySet[Job]
) -> _ResolvedFollowers:
    """Lock these followers, reread their predecessors, and start or cancel them.

    The first read took no locks, so a follower or predecessor may have been retried
    since.
    """
    columns = followers.order_by("pk").values_list("pk", "blocked", "claims", NOW)
    locked = db.lock_available(columns)
    waiting = {
        pk: claims
        for pk, blocked, claims, _ in locked
        if blocked == Blocked.AWAITS_JOBS
    }
    progress = get_predecessor_states(rows, waiting)
    ready = {
        pk
        for pk, state in progress.items()
        if not state.unfinished_count and not state.must_cancel
    }
    event_data = _confirm_failures(rows, progress)
    for pk, predecessor in links.items():
        # A job further down the chain is only cancelled if its predecessor is cancelled too.
        if pk in waiting and predecessor in event_data:
            event_data[pk] = {**event_data[predecessor], "predecessor": predecessor}
    guard = {"status": Status.PENDING, "blocked": Blocked.AWAITS_JOBS}
    if ready:
        event = events.event_update(events.UNBLOCKED, locked[0][-1])
        changes: JobColumns = {
            "blocked": row_updates.unblocked_expression(),
            "unblocked_at": db.DatabaseNow(),
            **event,
        }
        db.with_ids(rows, ready, **guard).update(**changes)
    if event_data:
        event = events.user_event_update_per_job(
            events.CANCELLED, locked[0][-1], event_data
        )
        db.with_ids(rows, event_data, **guard).update(
            **row_updates.cancelled_columns() | event
        )
        action_log.log_changes(rows.db, cancelled=event_data)
    return _ResolvedFollowers(
        ready, set(event_data), {pk for pk, *_ in locked} - waiting.keys()
    )


def _confirm_failures(
    rows: QuerySet[Job], progress: dict[int, PredecessorState]
) -> dict[int, dict[str, Any]]:
    """Lock the unsuccessful predecessors, and return the event data for each follower to cancel.

    Without the lock, a concurrent retry of a whole chain could restart the predecessor
    and skip the follower because it is still pending, and the follower would then be
    cancelled anyway. If a predecessor is already locked, its followers are left for the
    next check.
    """
    failures = {pk: state.failure for pk, state in progress.items() if state.failure}
    ids = {job for job, status in failures.values() if status != REMOVED}
    ended = db.with_ids(rows, ids, status__in=_UNSUCCESSFUL_STATUSES).order_by("pk")
    locked = db.lock_available(ended.values_list("pk", "status", "events"))
    confirmed = {(pk, status) for pk, status, _ in locked}
    inherited = {
        pk: failure
        for pk, status, text in locked
        if status == Status.CANCELLED
        and (failure := events.get_predecessor_failure(text))
    }
    # A failure further up the chain no longer counts as the cause once that job has been retried.
    still_failed = filter_current_failures(rows, inherited)
    group_failures = {
        pk: {"group": state.incomplete_group, "status": REMOVED, "by": None}
        for pk, state in progress.items()
        if state.incomplete_group is not None
    }
    return group_failures | {
        pk: {
            **(still_failed.get(job) or {"job": job, "status": status}),
            "predecessor": job,
            "by": None,  # Don't blame the request or command that ran this check.
        }
        for pk, (job, status) in failures.items()
        if status == REMOVED or (job, status) in confirmed
    }


def filter_current_failures(
    rows: QuerySet[Job], failures: dict[int, dict[str, Any]]
) -> dict[int, dict[str, Any]]:
    """Return the failures whose job still has the recorded status.

    Each failure is a result of events.get_predecessor_failure().
    """
    ids = {
        failure["job"]
        for failure in failures.values()
        if isinstance(failure["job"], int)
    }
    statuses = dict(db.with_ids(rows, ids).order_by().values_list("pk", "status"))
    return {
        pk: failure
        for pk, failure in failures.items()
        if statuses.get(failure["job"], REMOVED) == failure["status"]
    }
