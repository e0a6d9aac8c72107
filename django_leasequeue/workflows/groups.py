"""Start jobs that wait for a group once none of the group's jobs is pending or running.

This isn't checked in the transaction that stores a job's outcome, because the last two
such transactions of a group can't see each other, and because a group that no job waits
for should cost nothing. Instead, a process checks after committing outcomes, and so
does a caller after committing a waiting job. If two transactions miss each other, the
later check sees both. Workers also check every few seconds, to cover jobs that finished
in other ways and processes that died before their check.

The same check handles jobs that were dispatched with `after`; see followers.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections
from django.db.models import Count, Max, Min, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.row_updates import unblocked_expression
from django_leasequeue.states import FINAL, GROUP_WAITS, Blocked, Status
from django_leasequeue.tasks.job_spec import MAX_GROUP_LENGTH
from django_leasequeue.validation import check_text
from django_leasequeue.workflows import dependencies, followers
from django_leasequeue.workflows.dependencies import (
    FOLLOWER_WAIT_LABEL,
    UNFINISHED,
    get_group_waits,
)
from django_leasequeue.workflows.followers import FollowerBacklog

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The maximum number of groups per check. The next check continues with the remaining groups.
MAX_GROUPS = 500
# The maximum number of jobs to start in one transaction.
BATCH_SIZE = 500
# How long to retry a statement or transaction after transient database errors.
RETRY_SECONDS = 5.0
# How long a caller spends checking followers after its commit. Workers handle any that remain.
MAX_ON_COMMIT_SECONDS = 1.0
# The maximum number of followers listed in a group's summary.
MAX_SUMMARY_FOLLOWERS = 100


class DependencyCheckResult(NamedTuple):
    """The result of a check: how many jobs were unblocked, and whether others are still waiting."""

    started: int
    has_waiting_jobs: bool


@dataclass(slots=True)
class DependencyCheckState:
    """State that is kept between dependency checks.

    `unfinished` maps each group to the id of one unfinished job. Only the first check
    of a group has to scan past its finished jobs. Later checks read just that job, and
    search again once it has finished.
    """

    unfinished: dict[str, int] = field(default_factory=dict)
    # The last group covered by the previous check, or "" to start from the first group.
    last_group: str = ""
    # The followers that remain to be checked, and how long one check may spend on them.
    backlog: FollowerBacklog = field(default_factory=FollowerBacklog)
    max_follower_seconds: float = inf
    # Whether the last check found any waiting followers.
    has_followers: bool = False


def start_ready_jobs(
    rows: QuerySet[Job], state: DependencyCheckState | None = None
) -> DependencyCheckResult:
    """Unblock jobs whose group has finished. An empty group counts as finished.

    Several processes may call this concurrently; each job is still started only once.
    If `state` is given, only the followers in its backlog are checked, otherwise all of
    them. Database errors propagate.
    """
    state = (
        DependencyCheckState(backlog=FollowerBacklog(is_sweeping=True))
        if state is None
        else state
    )
    groups = db.retry_transient(rows.db, RETRY_SECONDS, _get_next_groups, rows, state)
    # Check followers first, since a cancelled follower may be the last unfinished job of a group.
    started = waiting = 0
    if state.has_followers:
        started = followers.process_backlog(
            rows, state.backlog, state.max_follower_seconds
        )
    else:
        state.backlog = FollowerBacklog()
    if not groups:
        return DependencyCheckResult(started, has_waiting_jobs=state.has_followers)
    still_unfinished = db.retry_transient(
        rows.db, RETRY_SECONDS, _get_still_unfinished, rows, state.unfinished
    )
    for group in groups:
        if state.unfinished.get(group) not in still_unfinished:
            started += _start_group_waiters(rows, group, state)
        waiting += group in state.unfinished
    return DependencyCheckResult(
        started, waiting > 0 or bool(state.last_group) or state.has_followers
    )


def start_on_commit(
    rows: QuerySet[Job], *, ended: Iterable[int] = (), waiting: Iterable[int] = ()
) -> None:
    """Call start_ready_jobs() when the caller's transaction commits, with workers as a fallback.

    `ended` lists the jobs that the caller cancelled or deleted, and `waiting` the
    followers that it added.
    """
    backlog = FollowerBacklog(ended=set(ended), followers={*waiting, *ended})
    state = DependencyCheckState(
        backlog=backlog, max_follower_seconds=MAX_ON_COMMIT_SECONDS
    )
    db.on_commit(partial(start_ready_jobs, rows, state), using=rows.db)


def _get_next_groups(rows: QuerySet[Job], state: DependencyCheckState) -> list[str]:
    """Return the next batch of groups that jobs wait for, and drop other groups from `state`."""
    groups = _select_awaited_labels(rows.db, state.last_group)
    state.has_followers = FOLLOWER_WAIT_LABEL in groups
    groups = [group for group in groups if group != FOLLOWER_WAIT_LABEL]
    if not state.last_group and len(groups) < MAX_GROUPS:
        state.unfinished = {
            group: pk for group, pk in state.unfinished.items() if group in groups
        }
    state.last_group = groups[-1] if len(groups) == MAX_GROUPS else ""
    return groups


def _select_awaited_labels(using: str, after: str) -> list[str]:
    """Return the next sorted batch of awaited group labels, preceded by "" if followers
    are waiting.

    This takes one statement, which reads only one of the rows labelled "", however many
    there are.
    """
    connection = connections[using]
    label = connection.ops.quote_name("group")
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT label FROM (SELECT MIN({label}) AS label FROM leasequeue_groupwait) lowest"
            f" WHERE label = '' UNION ALL SELECT label FROM (SELECT DISTINCT {label} AS label"
            f" FROM leasequeue_groupwait WHERE {label} > %s ORDER BY 1 LIMIT {MAX_GROUPS}) later"
            " ORDER BY 1",
            [after],
        )
        return [awaited_label for (awaited_label,) in cursor.fetchall()]


def _get_still_unfinished(
    rows: QuerySet[Job], ids_by_group: dict[str, int]
) -> set[int]:
    if not ids_by_group:
        return set()
    jobs = db.with_ids(rows, ids_by_group.values(), status__in=UNFINISHED)
    return set(jobs.order_by().values_list("pk", flat=True))


def _start_group_waiters(
    rows: QuerySet[Job], group: str, state: DependencyCheckState
) -> int:
    """Start the jobs waiting for this group if it has finished, or else remember an
    unfinished job.
    """
    started = 0
    while True:
        count, has_more = db.retry_transient(
            rows.db, RETRY_SECONDS, _start_batch, rows, group, state
        )
        started += count
        if not has_more:
            return started


def _start_batch(
    rows: QuerySet[Job], group: str, state: DependencyCheckState
) -> tuple[int, bool]:
    """Start one batch of a group's waiting jobs. Return (number started, whether more
    may remain).
    """
    state.unfinished.pop(group, None)
    group_waits = get_group_waits(rows).filter(group=group).order_by("job_id")
    # Read the waiting jobs before the group, so that group members dispatched in the
    # same transaction are visible.
    ids = list(group_waits.values_list("pk", flat=True)[:BATCH_SIZE])
    pk = _get_newest_unfinished_id(rows, group) if ids else None
    if pk is not None:
        state.unfinished[group] = pk
    if pk is not None or not ids:
        return 0, False
    with db.write_transaction(rows):
        parts = db.change_with_row_fallback(
            db.with_ids(rows, ids), partial(_unblock, rows)
        )
        locked = {pk for locked_ids, _ in parts for pk in locked_ids}
        resolved = locked | _get_deleted_ids(rows, set(ids) - locked)
        if resolved:
            db.delete_rows(get_group_waits(rows).filter(pk__in=resolved))
    return sum(count for _, count in parts), len(ids) == BATCH_SIZE and bool(locked)


def _unblock(rows: QuerySet[Job], jobs: QuerySet[Job]) -> tuple[list[int], int]:
    """Unblock these jobs. Return the ids that could be locked, and how many of them were waiting.

    Rows locked by another transaction are left for the next check.
    """
    locked = db.lock_available(jobs.order_by("pk").values_list("pk", flat=True))
    if not locked:
        return locked, 0
    waiting = {"blocked__in": GROUP_WAITS, "status": Status.PENDING}
    return locked, db.with_ids(rows, locked, **waiting).update(
        blocked=unblocked_expression(), unblocked_at=db.DatabaseNow()
    )


def unblock_jobs_left_by_old_workers(rows: QuerySet[Job]) -> None:
    """Unblock jobs with concurrency or rate limits whose group a 0.1.0 process found finished.

    Such a process deletes the GroupWait row, but doesn't update the job's `blocked`
    column.
    """
    still_blocked = rows.filter(
        status=Status.PENDING,
        limits__isnull=False,
        blocked=Blocked.LIMITED_AWAITS_GROUP,
        group_wait__isnull=True,
    ).order_by()
    while ids := list(still_blocked.values_list("pk", flat=True)[:BATCH_SIZE]):
        parts = db.change_with_row_fallback(
            db.with_ids(rows, ids), partial(_unblock, rows)
        )
        if not any(count for _, count in parts):
            return


def _get_deleted_ids(rows: QuerySet[Job], ids: set[int]) -> set[int]:
    """Return the ids among `ids` whose jobs no longer exist."""
    # Use a separate SELECT. On InnoDB, a condition in the DELETE would wait for locked job rows.
    if not ids:
        return ids
    existing = rows.filter(pk__in=ids).order_by().values_list("pk", flat=True)
    return ids.difference(existing)


def _get_newest_unfinished_id(rows: QuerySet[Job], group: str) -> int | None:
    # Pick the newest job, since it usually finishes last.
    jobs = rows.filter(group=group, status__in=UNFINISHED).order_by("-pk")
    return next(iter(jobs.values_list("pk", flat=True)[:1]), None)


class GroupSummary(NamedTuple):
    """A group's progress. `followers` has the id, task and status of the first jobs
    waiting for it.
    """

    counts: dict[str, int]
    total: int
    ended: int
    first_dispatch: datetime | None
    last_end: datetime | None
    followers: list[tuple[int, str, str]]


def summary(rows: QuerySet[Job], label: str) -> GroupSummary:
    """Summarize a group's jobs, using the group index. Raise ValueError for an invalid label."""
    check_text("group", label, MAX_GROUP_LENGTH)
    statuses = rows.filter(group=label).order_by().values_list("status")
    statuses = db.force_index(statuses, "leasequeue_group")
    status_rows = list(
        statuses.annotate(Count("pk"), Min("created_at"), Max("finished_at"))
    )
    counts = dict.fromkeys(Status.values, 0) | {row[0]: row[1] for row in status_rows}
    ids = dependencies.get_follower_ids(rows, None, label, MAX_SUMMARY_FOLLOWERS)
    waiting = get_group_waits(rows).filter(group=label).order_by("job_id")
    ids += waiting.values_list("pk", flat=True)[:MAX_SUMMARY_FOLLOWERS]
    after = db.with_ids(rows, ids).order_by("pk").values_list("pk", "task", "status")
    return GroupSummary(
        counts,
        total=sum(counts.values()),
        ended=sum(counts[status] for status in FINAL),
        first_dispatch=min((row[2] for row in status_rows), default=None),
        last_end=max((row[3] for row in status_rows if row[3]), default=None),
        followers=list(after[:MAX_SUMMARY_FOLLOWERS]),
    )
