"""Start jobs whose dependencies have all succeeded, and cancel those with a failed dependency.

If job B is dispatched with `after=A`, B is a dependent job (or "follower") and A is its
predecessor.

Usually the transaction that stores A's success unblocks B (db/queries/followers.py). This module
handles all other cases. After a process has committed that A finished, it checks the
jobs that still wait for A, through groups.unblock_jobs_with_finished_dependencies().
Because this happens after the commit, nothing is missed if two processes finish B's last
two predecessors at once: the later check sees both. Other waiting jobs aren't read, so
the cost doesn't grow with their number. Workers also periodically scan all waiting jobs,
in case a process died before its check.

Each check reads the predecessors' statuses instead of decrementing a counter, so a
crash can't leave a wrong count behind.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cache, partial
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import Count, Max, Min, Q, QuerySet

from django_leasequeue import clock, db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.actions import action_log
from django_leasequeue.jobs.rows import events, row_updates
from django_leasequeue.jobs.rows.batching import filter_in_batches, sorted_id_batches
from django_leasequeue.jobs.rows.columns import JobColumns
from django_leasequeue.jobs.workflows import (
    dependencies,
    removed_members,
    skipped_members,
)
from django_leasequeue.jobs.workflows.dependencies import (
    PLACEHOLDER_GROUP_LABEL,
    REMOVED_STATUS,
)
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The maximum number of jobs per statement or transaction.
BATCH_SIZE = 500
# How long to retry a statement or transaction after transient database errors.
RETRY_SECONDS = 5.0
# The user is told about the followers that stay cancelled after a retry. List at most this
# many, since each step along a chain of jobs costs more queries.
MAX_REPORTED_CANCELLED_JOBS = 100
_UNSUCCESSFUL_STATUSES = (Status.FAILED, Status.CANCELLED, REMOVED_STATUS)


@dataclass(slots=True)
class DependencyCheckBacklog:
    """The jobs whose dependencies a process still has to check.

    If a check runs out of time, the remaining work stays here for the next check.
    """

    # Jobs that finished or were deleted. Other jobs may be waiting for them.
    finished_job_ids: set[int] = field(default_factory=set)
    # Jobs that may be done waiting for their dependencies, and so need to be started or cancelled.
    dependent_job_ids: set[int] = field(default_factory=set)
    # Whether a scan of all waiting jobs is in progress, and the last job id that it
    # checked (0 between scans).
    is_full_scan_running: bool = False
    last_scanned_job_id: int = 0


@dataclass(slots=True)
class AwaitedJobsState:
    """The combined status of all the jobs that one job depends on."""

    # The number of awaited jobs that are pending or running, and the lowest id among them.
    unfinished_count: int = 0
    first_unfinished_id: int | None = None
    # The id and status of an awaited job that didn't succeed. If set, the waiting job
    # must be cancelled.
    failed_dependency: tuple[int, str] | None = None
    # The label of an awaited group from which jobs were deleted. If set, the waiting
    # job must be cancelled.
    group_with_deleted_jobs: str | None = None

    @property
    def must_cancel_dependent_job(self) -> bool:
        """Whether the waiting job can never start, because a dependency failed or was deleted."""
        return (
            self.failed_dependency is not None
            or self.group_with_deleted_jobs is not None
        )


def process_dependency_backlog(
    rows: QuerySet[Job], backlog: DependencyCheckBacklog, seconds: float
) -> int:
    """Start or cancel the dependent jobs in the backlog, stopping after about `seconds`.

    Return the number of jobs that were unblocked.
    """
    deadline = clock.now() + seconds
    started, busy = 0, set[int]()

    def decide(ids: list[int]) -> int:
        unblocked, cancelled, locked = db.retry_transient(
            rows.db, RETRY_SECONDS, _resolve_waiting_jobs, rows, ids
        )
        backlog.dependent_job_ids.difference_update(ids)
        backlog.finished_job_ids |= cancelled
        busy.update(locked)
        return len(unblocked)

    # Alternate between following up on finished jobs and scanning all waiting jobs, one
    # batch at a time, so that neither can hold up the other.
    while (
        backlog.finished_job_ids
        or backlog.dependent_job_ids
        or backlog.is_full_scan_running
    ):
        if ended := nsmallest(BATCH_SIZE, backlog.finished_job_ids):
            backlog.dependent_job_ids |= db.retry_transient(
                rows.db, RETRY_SECONDS, _get_dependent_jobs_to_check, rows, ended
            )
            backlog.finished_job_ids.difference_update(ended)
        if backlog.dependent_job_ids:
            started += decide(nsmallest(BATCH_SIZE, backlog.dependent_job_ids))
        if backlog.is_full_scan_running:
            page = db.retry_transient(
                rows.db,
                RETRY_SECONDS,
                _get_next_waiting_job_ids,
                rows,
                backlog.last_scanned_job_id,
            )
            started += decide(page)
            backlog.is_full_scan_running = len(page) == BATCH_SIZE
            backlog.last_scanned_job_id = (
                page[-1] if backlog.is_full_scan_running else 0
            )
        if clock.now() >= deadline:
            break
    backlog.dependent_job_ids |= busy
    return started


def _get_next_waiting_job_ids(rows: QuerySet[Job], pk: int) -> list[int]:
    """Return the next batch of ids, after `pk`, of jobs that are waiting for their dependencies."""
    waits = dependencies.get_group_wait_queryset(rows).filter(
        group=PLACEHOLDER_GROUP_LABEL, job_id__gt=pk
    )
    return list(waits.order_by("job_id").values_list("job_id", flat=True)[:BATCH_SIZE])


def _get_dependent_jobs_to_check(rows: QuerySet[Job], ended: list[int]) -> set[int]:
    """Return the ids of jobs that may be done waiting now that the jobs in `ended` have finished.

    If a job waits for 1,000 others, checking them all after each success would be slow.
    So after a success, the waiting job is only returned if its newest dependency, which
    usually finishes last, has finished too. After any other outcome it is always
    returned.
    """
    table, unordered = dependencies.get_dependency_queryset(rows), rows.order_by()
    jobs = list(db.filter_by_ids(unordered, ended).values_list("pk", "status", "group"))
    succeeded = {pk for pk, status, _ in jobs if status == Status.SUCCEEDED}

    by_id = table.filter(predecessor_id__in=ended)
    pairs = list(by_id.values_list("job_id", "predecessor_id"))
    affected = {pk for pk, predecessor in pairs if predecessor not in succeeded}
    for id_batch in sorted_id_batches({pk for pk, _ in pairs} - affected):
        follower_dependencies = table.filter(job_id__in=id_batch).values_list("job_id")
        affected |= _filter_keys_by_finished_job(
            rows, follower_dependencies.annotate(Max("predecessor_id"))
        )

    by_group = table.filter(group__in={group for *_, group in jobs} - {None})
    if followed := set(by_group.values_list("group", flat=True).distinct()):
        members = unordered.filter(group__in=followed).values_list("group")
        groups = _filter_keys_by_finished_job(rows, members.annotate(Max("pk")))
        groups |= followed & {group for pk, _, group in jobs if pk not in succeeded}
        affected.update(table.filter(group__in=groups).values_list("job_id", flat=True))
    return affected


def _filter_keys_by_finished_job[Key](
    rows: QuerySet[Job], pairs: Iterable[tuple[Key, int]]
) -> set[Key]:
    """Given (key, job id) pairs, return the keys whose job is neither pending nor running."""
    newest = dict(pairs)
    unfinished = dependencies.get_unfinished_ids(rows, newest.values())
    return {key for key, pk in newest.items() if pk not in unfinished}


def get_awaited_job_states(
    rows: QuerySet[Job], claims: dict[int, int]
) -> dict[int, AwaitedJobsState]:
    """Return, for each job, whether the jobs that it waits for have finished or failed.

    The keys of `claims` are the ids of the waiting jobs. Each value is how often a
    worker has started that job. It matters because a job that has already run isn't
    cancelled if one of its dependencies was deleted since.
    """
    dependency_rows = list(
        dependencies.get_dependency_queryset(rows)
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
    counts_by_group = _count_group_jobs_by_status(
        rows, {row[2] for row in dependency_rows} - {None}
    )
    states = {pk: AwaitedJobsState() for pk in claims}
    count_removed = cache(partial(_count_deleted_group_members, rows, counts_by_group))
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
            # The group has fewer jobs than were recorded, which normally cancels the
            # waiting job. But a concurrent remove() may have deleted a job on purpose
            # and lowered the recorded count. Read the count again, and keep waiting if
            # it has changed.
            recorded = dependencies.get_dependency_queryset(rows).filter(
                job_id=pk, group=group
            )
            if recorded.filter(member_count=member_count).exists():
                progress.group_with_deleted_jobs = group
            else:
                progress.unfinished_count += 1
        for stored, first, count, *_ in (
            [direct_predecessor] if group is None else counts_by_group[group]
        ):
            status = stored or REMOVED_STATUS
            # A deleted dependency is harmless if the dependent job has run before. The
            # cleanup of old jobs may have deleted it since then.
            if status == Status.SUCCEEDED or (status == REMOVED_STATUS and claims[pk]):
                continue
            if status not in _UNSUCCESSFUL_STATUSES:
                progress.unfinished_count += count
                progress.first_unfinished_id = min(
                    first, progress.first_unfinished_id or first
                )
            elif not even_if_failed:
                failure = (first, status)
                progress.failed_dependency = min(
                    failure, progress.failed_dependency or failure
                )
    return states


# A group's jobs in one status, as (status, lowest id, count, highest id).
type _StatusCount = tuple[str, int, int, int]


class CancelledDependentJobs(NamedTuple):
    """The jobs that a manual retry won't get running, because of their dependencies."""

    # The ids of cancelled jobs that depend on the retried jobs but weren't retried
    # themselves. At most MAX_REPORTED_CANCELLED_JOBS are listed.
    left_cancelled: list[int]
    # The ids of retried jobs that will be cancelled again, because a job that they
    # depend on didn't succeed.
    cancelled_again: list[int]


def get_dependents_still_cancelled(
    rows: QuerySet[Job], retried: Collection[int]
) -> CancelledDependentJobs:
    """Return the jobs that won't run despite a manual retry of the jobs in `retried`.

    Suppose that C waits for A and B, which have both failed. Retrying only A leaves C
    cancelled. Retrying only C gets it cancelled again.
    """
    cancelled_again: set[int] = set()
    for batch in filter_in_batches(rows, retried):
        jobs = batch.filter(dependencies.has_dependencies_condition(rows))
        progress = get_awaited_job_states(rows, dict(jobs.values_list("pk", "claims")))
        cancelled_again.update(
            pk for pk, state in progress.items() if state.must_cancel_dependent_job
        )
    left_cancelled = dependencies.get_cancelled_dependent_ids(
        rows, retried, MAX_REPORTED_CANCELLED_JOBS
    )
    return CancelledDependentJobs(left_cancelled, sorted(cancelled_again))


def _count_deleted_group_members(
    rows: QuerySet[Job],
    counts_by_group: dict[str, list[_StatusCount]],
    group: str,
    member_count: int,
    last_id: int,
) -> int:
    """Return how many jobs have been deleted from a group since its size was recorded.

    At that time, it had `member_count` jobs with ids up to `last_id`. The current
    counts in `counts_by_group` give the answer without a query, unless newer jobs have
    joined the group.
    """
    if any(newest > last_id for *_, newest in counts_by_group[group]):
        return removed_members.count_deleted_group_members(
            rows, group, member_count, last_id
        )
    return max(
        0, member_count - sum(count for _, _, count, _ in counts_by_group[group])
    )


def _count_group_jobs_by_status(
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


def _resolve_waiting_jobs(
    rows: QuerySet[Job], ids: list[int]
) -> tuple[set[int], set[int], set[int]]:
    """Start or cancel the jobs in `ids` that no longer have to wait for their dependencies.

    Returns three sets of job ids: started, cancelled, and to be checked again.
    """
    waits = dependencies.get_group_wait_queryset(rows)
    wait_ids = waits.filter(pk__in=ids, group=PLACEHOLDER_GROUP_LABEL).values_list(
        "pk", flat=True
    )
    waiting = set(wait_ids)
    columns = ("pk", "blocked", "claims")
    jobs = list(db.filter_by_ids(rows, waiting).order_by().values_list(*columns))
    progress = get_awaited_job_states(
        rows,
        {pk: claims for pk, blocked, claims in jobs if blocked == Blocked.AWAITS_JOBS},
    )
    # Go on with every job that has nothing left to wait for. This includes jobs that
    # were cancelled or deleted while waiting, because their GroupWait rows still have
    # to be deleted.
    resolvable = waiting - {
        pk
        for pk, state in progress.items()
        if state.unfinished_count and not state.must_cancel_dependent_job
    }
    if not resolvable:
        return set(), set(), set()
    started, cancelled, done = (
        set[int](),
        set[int](),
        resolvable - {pk for pk, *_ in jobs},
    )
    links = _find_downstream_jobs(
        rows, {pk for pk, state in progress.items() if state.must_cancel_dependent_job}
    )
    resolvable |= links.keys()
    with db.write_transaction(rows):
        write = partial(_start_or_cancel_jobs, rows, links)
        for part in db.update_in_bulk_or_one_by_one(
            db.filter_by_ids(rows, resolvable), write
        ):
            started |= part.started_ids
            cancelled |= part.cancelled_ids
            done |= part.started_ids | part.cancelled_ids | part.already_handled_ids
        if done:
            group_dependencies = dependencies.get_dependency_queryset(rows).filter(
                db.prevent_index_use(Q(group__isnull=False), using=rows.db),
                job_id__in=done,
            )
            removed_members.record_group_sizes(rows, group_dependencies)
            db.delete_rows(waits.filter(pk__in=done))
    return started, cancelled, resolvable - done


def _find_downstream_jobs(rows: QuerySet[Job], failing: set[int]) -> dict[int, int]:
    """Find the jobs that depend, directly or indirectly, on the jobs in `failing`.

    This allows a long chain of jobs to be cancelled in one transaction. If B waits for
    the failing job A, and C waits for B, the result is {B: A, C: B}, as ids and in that
    order. At most one batch of jobs is returned.
    """
    strict = dependencies.get_dependency_queryset(rows).filter(even_if_failed=False)
    pairs = strict.values_list("job_id", "predecessor_id")
    links: dict[int, int] = {}
    stage = failing
    while stage and (remaining := BATCH_SIZE - len(failing) - len(links)) > 0:
        next_links = dict(pairs.filter(predecessor_id__in=stage)[:remaining])
        stage = {pk for pk in next_links if pk not in failing and pk not in links}
        links |= {pk: next_links[pk] for pk in stage}
    return links


class _StartOrCancelResult(NamedTuple):
    started_ids: set[int]
    cancelled_ids: set[int]
    # Jobs that another process had already started or cancelled.
    already_handled_ids: set[int]


def _start_or_cancel_jobs(
    rows: QuerySet[Job], links: dict[int, int], followers: QuerySet[Job]
) -> _StartOrCancelResult:
    """Lock the waiting jobs, check their dependencies again, and start or cancel them.

    The caller's check took no locks, so a job or one of its dependencies may have been
    retried since.
    """
    columns = followers.order_by("pk").values_list(
        "pk", "blocked", "claims", DATABASE_NOW
    )
    locked = db.lock_available_rows(columns)
    waiting = {
        pk: claims
        for pk, blocked, claims, _ in locked
        if blocked == Blocked.AWAITS_JOBS
    }
    # A follower lacks the holders that were recorded during its dispatch, or while it
    # was cancelled.
    to_groups = dependencies.get_dependency_queryset(rows).filter(
        db.prevent_index_use(Q(group__isnull=False), using=rows.db), job_id__in=waiting
    )
    holders = skipped_members.get_holder_ids(rows, {x.group or "" for x in to_groups})
    dependencies.follow_holders(rows, to_groups, holders)
    progress = get_awaited_job_states(rows, waiting)
    ready = {
        pk
        for pk, state in progress.items()
        if not state.unfinished_count and not state.must_cancel_dependent_job
    }
    event_data = _lock_failed_dependencies(rows, progress)
    for pk, predecessor in links.items():
        # Cancel a job further down the chain only if the job that it waits for is being cancelled.
        if pk in waiting and predecessor in event_data:
            event_data[pk] = {**event_data[predecessor], "predecessor": predecessor}
    guard = {"status": Status.PENDING, "blocked": Blocked.AWAITS_JOBS}
    if ready:
        event = events.build_event_update(events.UNBLOCKED, locked[0][-1])
        changes: JobColumns = {
            "blocked": row_updates.unblocked_state_expression(),
            "unblocked_at": db.DatabaseNow(),
            **event,
        }
        db.filter_by_ids(rows, ready, **guard).update(**changes)
    if event_data:
        event = events.build_user_event_update_per_job(
            events.CANCELLED, locked[0][-1], event_data
        )
        db.filter_by_ids(rows, event_data, **guard).update(
            **row_updates.build_cancelled_columns() | event
        )
        action_log.log_job_changes(rows.db, cancelled=event_data)
    return _StartOrCancelResult(
        ready, set(event_data), {pk for pk, *_ in locked} - waiting.keys()
    )


def _lock_failed_dependencies(
    rows: QuerySet[Job], progress: dict[int, AwaitedJobsState]
) -> dict[int, dict[str, Any]]:
    """Lock failed jobs before the jobs that wait for them are cancelled.

    Suppose that B waits for A, A has failed, and a user retries both. Without the lock,
    the retry could restart A and skip B, which is still pending. B would then be
    cancelled for a failure that no longer applies. If A is already locked, B is left
    for the next check.

    Returns the details to record in each cancellation event, by the waiting job's id.
    """
    failures = {
        pk: state.failed_dependency
        for pk, state in progress.items()
        if state.failed_dependency
    }
    ids = {job for job, status in failures.values() if status != REMOVED_STATUS}
    ended = db.filter_by_ids(rows, ids, status__in=_UNSUCCESSFUL_STATUSES).order_by(
        "pk"
    )
    locked = db.lock_available_rows(ended.values_list("pk", "status", "events"))
    confirmed = {(pk, status) for pk, status, _ in locked}
    inherited = {
        pk: failure
        for pk, status, text in locked
        if status == Status.CANCELLED
        and (failure := events.get_predecessor_failure(text))
    }
    # If A failed and B was cancelled as a result, a job that waits for B should name A
    # as the cause. Copy the cause from B, unless A has since been retried.
    still_failed = exclude_outdated_failures(rows, inherited)
    group_failures = {
        pk: {
            "group": state.group_with_deleted_jobs,
            "status": REMOVED_STATUS,
            "by": None,
        }
        for pk, state in progress.items()
        if state.group_with_deleted_jobs is not None
    }
    return group_failures | {
        pk: {
            **(still_failed.get(job) or {"job": job, "status": status}),
            "predecessor": job,
            "by": None,  # No user caused this cancellation.
        }
        for pk, (job, status) in failures.items()
        if status == REMOVED_STATUS or (job, status) in confirmed
    }


def exclude_outdated_failures(
    rows: QuerySet[Job], failures: dict[int, dict[str, Any]]
) -> dict[int, dict[str, Any]]:
    """Drop recorded failures that no longer apply, for example because of a retry.

    Each value of `failures` is a dict with the id ("job") and "status" of a job that
    didn't succeed. An entry is kept only if that job still has that status.
    """
    ids = {
        failure["job"]
        for failure in failures.values()
        if isinstance(failure["job"], int)
    }
    statuses = dict(db.filter_by_ids(rows, ids).order_by().values_list("pk", "status"))
    return {
        pk: failure
        for pk, failure in failures.items()
        if statuses.get(failure["job"], REMOVED_STATUS) == failure["status"]
    }
