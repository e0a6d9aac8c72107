"""Groups: let jobs that wait for a group start once none of its jobs is pending or runs.

No settle checks that: the last two settles of a group don't see each other, and a group for
which no job waits is to cost nothing. Instead, a process that has ended jobs looks after its
commit, and so does a caller that made a job wait: of two that miss each other, the later look
sees both. Workers also look every few seconds, for jobs that ended in other ways, or by a
process that died before its look.

The same look checks jobs that were dispatched with `after`: see followers.py.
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
from django_leasequeue.jobs.row_updates import unblocked
from django_leasequeue.states import FINAL, GROUP_WAITS, Blocked, Status
from django_leasequeue.tasks.job_spec import LONGEST_GROUP
from django_leasequeue.validation import check_text
from django_leasequeue.workflows import dependencies, followers
from django_leasequeue.workflows.dependencies import FOLLOWERS, UNFINISHED, waits
from django_leasequeue.workflows.followers import Backlog

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Groups in one look; the next look goes on from there.
GROUPS = 500
# Jobs that start in one transaction.
ROWS = 500
# Seconds for which each statement or transaction is repeated through passing trouble.
RERUN_FOR = 5.0
# Seconds that a caller spends on followers after its commit; workers find the rest.
CALLER_SECONDS = 1.0
# Followers that the summary of a group names.
MOST_FOLLOWERS = 100


class GroupCheck(NamedTuple):
    """What a look has done: how many jobs may start now, and whether others still wait."""

    started: int
    others_wait: bool


@dataclass(slots=True)
class GroupState:
    """What earlier looks have found: by group, the id of one unfinished job.

    Only the first look at a group reads past its finished jobs. Later ones check that job, and
    search again once it has ended.
    """

    unfinished: dict[str, int] = field(default_factory=dict)
    # The last group of the previous look; "" to begin with the first group.
    last: str = ""
    # What is to be checked of followers, and for how many seconds a look does that.
    backlog: Backlog = field(default_factory=Backlog)
    seconds: float = inf
    # Whether the last look found that followers wait.
    has_followers: bool = False


def start(rows: QuerySet[Job], seen: GroupState | None = None) -> GroupCheck:
    """Let jobs start whose group is done; a group without jobs is done, too.

    Several processes may look at once: each job is started once. Raises the database's error.
    Without `seen` all followers are checked, else those of its backlog.
    """
    seen = GroupState(backlog=Backlog(is_sweeping=True)) if seen is None else seen
    groups = db.retry_transient(rows.db, RERUN_FOR, _groups, rows, seen)
    # Followers first: one that is cancelled may be the last job of a group.
    started = waiting = 0
    if seen.has_followers:
        started = followers.check(rows, seen.backlog, seen.seconds)
    else:
        seen.backlog = Backlog()
    if not groups:
        return GroupCheck(started, others_wait=seen.has_followers)
    alive = db.retry_transient(
        rows.db, RERUN_FOR, _unfinished_among, rows, seen.unfinished
    )
    for group in groups:
        if seen.unfinished.get(group) not in alive:
            started += _start(rows, group, seen)
        waiting += group in seen.unfinished
    return GroupCheck(started, waiting > 0 or bool(seen.last) or seen.has_followers)


def start_on_commit(
    rows: QuerySet[Job], *, ended: Iterable[int] = (), waiting: Iterable[int] = ()
) -> None:
    """Call start() after the commit of the caller's transaction; else a worker's look does it.

    `ended`: jobs that the caller has cancelled or removed. `waiting`: followers that it has added.
    """
    backlog = Backlog(ended=set(ended), followers={*waiting, *ended})
    seen = GroupState(backlog=backlog, seconds=CALLER_SECONDS)
    db.on_commit(partial(start, rows, seen), using=rows.db)


def _groups(rows: QuerySet[Job], seen: GroupState) -> list[str]:
    """Return the next groups for which jobs wait; forget groups for which none does."""
    groups = _awaited(rows.db, seen.last)
    seen.has_followers = FOLLOWERS in groups
    groups = [group for group in groups if group != FOLLOWERS]
    if not seen.last and len(groups) < GROUPS:
        seen.unfinished = {
            group: pk for group, pk in seen.unfinished.items() if group in groups
        }
    seen.last = groups[-1] if len(groups) == GROUPS else ""
    return groups


def _awaited(using: str, after: str) -> list[str]:
    """Return in order the next labels that jobs wait for, and "" first if a wait has that label.

    One statement, which reads one of the rows with "", however many there are.
    """
    connection = connections[using]
    label = connection.ops.quote_name("group")
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT label FROM (SELECT MIN({label}) AS label FROM leasequeue_groupwait) lowest"
            f" WHERE label = '' UNION ALL SELECT label FROM (SELECT DISTINCT {label} AS label"
            f" FROM leasequeue_groupwait WHERE {label} > %s ORDER BY 1 LIMIT {GROUPS}) later"
            " ORDER BY 1",
            [after],
        )
        return [found for (found,) in cursor.fetchall()]


def _unfinished_among(rows: QuerySet[Job], known: dict[str, int]) -> set[int]:
    if not known:
        return set()
    asked = db.with_ids(rows, known.values(), status__in=UNFINISHED)
    return set(asked.order_by().values_list("pk", flat=True))


def _start(rows: QuerySet[Job], group: str, seen: GroupState) -> int:
    """Start the jobs that wait for this group if it is done; else remember one of its jobs."""
    started = 0
    while True:
        number, more = db.retry_transient(rows.db, RERUN_FOR, _pass, rows, group, seen)
        started += number
        if not more:
            return started


def _pass(rows: QuerySet[Job], group: str, seen: GroupState) -> tuple[int, bool]:
    seen.unfinished.pop(group, None)
    mine = waits(rows).filter(group=group).order_by("job_id")
    # Read before the group is, so that jobs dispatched together with these are seen.
    ids = list(mine.values_list("pk", flat=True)[:ROWS])
    pk = _newest_unfinished(rows, group) if ids else None
    if pk is not None:
        seen.unfinished[group] = pk
    if pk is not None or not ids:
        return 0, False
    with db.write_transaction(rows):
        parts = db.apart_if_refused(db.with_ids(rows, ids), partial(_unblock, rows))
        locked = {pk for free, _ in parts for pk in free}
        over = locked | _gone(rows, set(ids) - locked)
        if over:
            db.delete(waits(rows).filter(pk__in=over))
    return sum(number for _, number in parts), len(ids) == ROWS and bool(locked)


def _unblock(rows: QuerySet[Job], found: QuerySet[Job]) -> tuple[list[int], int]:
    """Let these jobs start; return those that were not locked, and how many of them had waited.

    Locked rows are left for the next look.
    """
    locked = db.lock_available(found.order_by("pk").values_list("pk", flat=True))
    if not locked:
        return locked, 0
    waiting = {"blocked__in": GROUP_WAITS, "status": Status.PENDING}
    return locked, db.with_ids(rows, locked, **waiting).update(
        blocked=unblocked(), unblocked_at=db.DatabaseNow()
    )


def start_left_behind(rows: QuerySet[Job]) -> None:
    """Let limited jobs start whose group a process of release 0.1.0 has found done.

    Such a process removes the row of GroupWait, but leaves the job's `blocked` as it is.
    """
    left = rows.filter(
        status=Status.PENDING,
        limits__isnull=False,
        blocked=Blocked.LIMITED_AWAITS_GROUP,
        group_wait__isnull=True,
    ).order_by()
    while ids := list(left.values_list("pk", flat=True)[:ROWS]):
        parts = db.apart_if_refused(db.with_ids(rows, ids), partial(_unblock, rows))
        if not any(number for _, number in parts):
            return


def _gone(rows: QuerySet[Job], ids: set[int]) -> set[int]:
    """Return those of these jobs that have no row any more."""
    # By a read: a condition of the delete would, on InnoDB, wait for locked rows of jobs.
    if not ids:
        return ids
    there = rows.filter(pk__in=ids).order_by().values_list("pk", flat=True)
    return ids.difference(there)


def _newest_unfinished(rows: QuerySet[Job], group: str) -> int | None:
    # From the newest on, since these mostly end last.
    found = rows.filter(group=group, status__in=UNFINISHED).order_by("-pk")
    return next(iter(found.values_list("pk", flat=True)[:1]), None)


class Summary(NamedTuple):
    """How far a group is. `followers`: id, task and status of the first jobs that come after it."""

    counts: dict[str, int]
    total: int
    ended: int
    first_dispatch: datetime | None
    last_end: datetime | None
    followers: list[tuple[int, str, str]]


def summary(rows: QuerySet[Job], label: str) -> Summary:
    """Count the jobs of a group, through its index. Raises ValueError for an impossible label."""
    check_text("group", label, LONGEST_GROUP)
    statuses = rows.filter(group=label).order_by().values_list("status")
    statuses = db.force_index(statuses, "leasequeue_group")
    found = list(statuses.annotate(Count("pk"), Min("created_at"), Max("finished_at")))
    counts = dict.fromkeys(Status.values, 0) | {row[0]: row[1] for row in found}
    ids = dependencies.followers_of(rows, None, label, MOST_FOLLOWERS)
    waiting = waits(rows).filter(group=label).order_by("job_id")
    ids += waiting.values_list("pk", flat=True)[:MOST_FOLLOWERS]
    after = db.with_ids(rows, ids).order_by("pk").values_list("pk", "task", "status")
    return Summary(
        counts,
        total=sum(counts.values()),
        ended=sum(counts[status] for status in FINAL),
        first_dispatch=min((row[2] for row in found), default=None),
        last_end=max((row[3] for row in found if row[3]), default=None),
        followers=list(after[:MOST_FOLLOWERS]),
    )
