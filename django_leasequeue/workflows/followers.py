"""Start followers whose predecessors have succeeded, and cancel those of one that has not.

groups.start() calls this once a process has committed outcomes. Of two processes that end
predecessors at the same time, the one that checks later sees both. A process checks only the
followers of the jobs that it has ended, so the cost does not grow with the number that wait.
Workers also sweep over all waiting followers, in case a process died before its check.

Nothing is counted down. Each decision is read from the predecessors' rows, so a crash loses none.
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
from django_leasequeue.workflows.dependencies import FOLLOWERS, REMOVED, UNFINISHED

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Jobs in one statement or transaction.
ROWS = 500
# Seconds for which each of these is repeated after transient errors.
RERUN_FOR = 5.0
# Cancelled followers that are reported after a retry; a chain costs a query for each.
MAX_LEFT_CANCELLED = 100
_NO_SUCCESS = (Status.FAILED, Status.CANCELLED, REMOVED)


@dataclass(slots=True)
class Backlog:
    """What a process still has to check. A look that runs out of time leaves the rest here."""

    # Jobs that have ended or were removed, and may have followers.
    ended: set[int] = field(default_factory=set)
    # Jobs that may be followers whose wait is over.
    followers: set[int] = field(default_factory=set)
    # Whether the next look sweeps, and after which id it goes on; 0 between two sweeps.
    is_sweeping: bool = False
    swept_to: int = 0


@dataclass(slots=True)
class Progress:
    """How far the predecessors of one follower are."""

    # How many are pending or run, and the lowest id of these.
    left: int = 0
    first_left: int | None = None
    # Id and status of a predecessor because of which the follower is to be cancelled.
    failure: tuple[int, str] | None = None
    # A group that has lost members, because of which the follower is to be cancelled.
    incomplete_group: str | None = None

    @property
    def must_cancel(self) -> bool:
        """Whether the follower can never start."""
        return self.failure is not None or self.incomplete_group is not None


def check(rows: QuerySet[Job], backlog: Backlog, seconds: float) -> int:
    """Work off the backlog for about so many seconds; return how many followers may start now."""
    deadline = clock.now() + seconds
    started, busy = 0, set[int]()

    def decide(ids: list[int]) -> int:
        unblocked, cancelled, locked = db.retry_transient(
            rows.db, RERUN_FOR, _decide, rows, ids
        )
        backlog.followers.difference_update(ids)
        backlog.ended |= cancelled
        busy.update(locked)
        return len(unblocked)

    # Each pass takes a batch of each kind, so a long sweep and a chain can't starve each other.
    while backlog.ended or backlog.followers or backlog.is_sweeping:
        if ended := nsmallest(ROWS, backlog.ended):
            backlog.followers |= db.retry_transient(
                rows.db, RERUN_FOR, _affected_by, rows, ended
            )
            backlog.ended.difference_update(ended)
        if backlog.followers:
            started += decide(nsmallest(ROWS, backlog.followers))
        if backlog.is_sweeping:
            page = db.retry_transient(
                rows.db, RERUN_FOR, _waiting_after, rows, backlog.swept_to
            )
            started += decide(page)
            backlog.is_sweeping = len(page) == ROWS
            backlog.swept_to = page[-1] if backlog.is_sweeping else 0
        if clock.now() >= deadline:
            break
    backlog.followers |= busy
    return started


def _waiting_after(rows: QuerySet[Job], pk: int) -> list[int]:
    waits = dependencies.waits(rows).filter(group=FOLLOWERS, job_id__gt=pk)
    return list(waits.order_by("job_id").values_list("job_id", flat=True)[:ROWS])


def _affected_by(rows: QuerySet[Job], ended: list[int]) -> set[int]:
    """Return the followers whose wait the end of these jobs may have ended.

    A success can't while the newest predecessor is unfinished. That one mostly ends last, so the
    rows of a large fan-in's other predecessors are not read again after each success.
    """
    table, unordered = dependencies.table(rows), rows.order_by()
    jobs = list(db.with_ids(unordered, ended).values_list("pk", "status", "group"))
    succeeded = {pk for pk, status, _ in jobs if status == Status.SUCCEEDED}

    by_id = table.filter(predecessor_id__in=ended)
    pairs = list(by_id.values_list("job_id", "predecessor_id"))
    found = {pk for pk, predecessor in pairs if predecessor not in succeeded}
    for some in batches({pk for pk, _ in pairs} - found):
        theirs = table.filter(job_id__in=some).values_list("job_id")
        found |= _with_ended_newest(rows, theirs.annotate(Max("predecessor_id")))

    by_group = table.filter(group__in={group for *_, group in jobs} - {None})
    if followed := set(by_group.values_list("group", flat=True).distinct()):
        members = unordered.filter(group__in=followed).values_list("group")
        groups = _with_ended_newest(rows, members.annotate(Max("pk")))
        groups |= followed & {group for pk, _, group in jobs if pk not in succeeded}
        found.update(table.filter(group__in=groups).values_list("job_id", flat=True))
    return found


def _with_ended_newest(
    rows: QuerySet[Job], pairs: Iterable[tuple[Key, int]]
) -> set[Key]:
    """Return the keys of those pairs (key, job id) whose job neither waits nor runs."""
    newest = dict(pairs)
    left = db.with_ids(rows, newest.values(), status__in=UNFINISHED).order_by()
    unfinished = set(left.values_list("pk", flat=True))
    return {key for key, pk in newest.items() if pk not in unfinished}


def progress_of(rows: QuerySet[Job], claims: dict[int, int]) -> dict[int, Progress]:
    """Read how far the predecessors of these followers are. `claims`: `Job.claims` by id."""
    named = list(
        dependencies.table(rows)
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
    of_group = _statuses_of(rows, {row[2] for row in named} - {None})
    found = {pk: Progress() for pk in claims}
    count_removed = cache(partial(_count_removed, rows, of_group))
    for pk, even_if_failed, group, member_count, last_id, *own in named:
        progress = found[pk]
        needs_all = member_count and not even_if_failed and not claims[pk]
        if needs_all and count_removed(group, member_count, last_id):
            # remove() may have lowered the count, between the reads of the count and the members.
            recorded = dependencies.table(rows).filter(job_id=pk, group=group)
            if recorded.filter(member_count=member_count).exists():
                progress.incomplete_group = group
            else:
                progress.left += 1
        for stored, first, count, *_ in [own] if group is None else of_group[group]:
            status = stored or REMOVED
            # Retention may have removed the predecessors of a follower that has run before.
            if status == Status.SUCCEEDED or (status == REMOVED and claims[pk]):
                continue
            if status not in _NO_SUCCESS:
                progress.left += count
                progress.first_left = min(first, progress.first_left or first)
            elif not even_if_failed:
                failure = (first, status)
                progress.failure = min(failure, progress.failure or failure)
    return found


Key = TypeVar("Key")
# The jobs of a group that have one status: (status, lowest id, count, highest id).
_StatusCount = tuple[str, int, int, int]


class Stopped(NamedTuple):
    """The followers that a retry has not resumed."""

    # The first cancelled followers of the retried jobs that were not retried with them.
    left_cancelled: list[int]
    # Retried followers that are cancelled again, since a predecessor did not succeed.
    cancelled_again: list[int]


def stopped_after_retry(rows: QuerySet[Job], retried: Collection[int]) -> Stopped:
    """Return the followers that stay cancelled although these jobs were retried."""
    again: set[int] = set()
    for some in batches(retried):
        jobs = db.with_ids(rows, some).filter(dependencies.is_follower(rows))
        progress = progress_of(rows, dict(jobs.order_by().values_list("pk", "claims")))
        again.update(pk for pk, one in progress.items() if one.must_cancel)
    left = dependencies.cancelled_followers(rows, retried, MAX_LEFT_CANCELLED)
    return Stopped(left, sorted(again))


def _count_removed(
    rows: QuerySet[Job],
    of_group: dict[str, list[_StatusCount]],
    group: str,
    member_count: int,
    last_id: int,
) -> int:
    """Return members.count_removed(), without a query unless the group has grown."""
    if any(newest > last_id for *_, newest in of_group[group]):
        return removed_members.count_removed(rows, group, member_count, last_id)
    return max(0, member_count - sum(count for _, _, count, _ in of_group[group]))


def _statuses_of(
    rows: QuerySet[Job], groups: set[str]
) -> dict[str, list[_StatusCount]]:
    """Return for each group (status, lowest id, count, highest id) of its jobs."""
    found = defaultdict(list)
    if groups:
        statuses = (
            rows.filter(group__in=groups).order_by().values_list("group", "status")
        )
        statuses = db.force_index(statuses, "leasequeue_group")
        counted = statuses.annotate(Min("pk"), Count("pk"), Max("pk"))
        for group, status, lowest, count, highest in counted:
            found[group].append((status, lowest, count, highest))
    return found


def _decide(rows: QuerySet[Job], ids: list[int]) -> tuple[set[int], set[int], set[int]]:
    """End the waits that are over. Return the followers: started, cancelled, to check again."""
    waits = dependencies.waits(rows)
    listed = waits.filter(pk__in=ids, group=FOLLOWERS).values_list("pk", flat=True)
    waiting = set(listed)
    columns = ("pk", "blocked", "claims")
    jobs = list(db.with_ids(rows, waiting).order_by().values_list(*columns))
    progress = progress_of(
        rows,
        {pk: claims for pk, blocked, claims in jobs if blocked == Blocked.AWAITS_JOBS},
    )
    # With jobs that were cancelled or deleted as they waited: only their GroupWait is left.
    over = waiting - {
        pk for pk, one in progress.items() if one.left and not one.must_cancel
    }
    if not over:
        return set(), set(), set()
    started, cancelled, done = set[int](), set[int](), over - {pk for pk, *_ in jobs}
    links = _links_after(rows, {pk for pk, one in progress.items() if one.must_cancel})
    over |= links.keys()
    with db.write_transaction(rows):
        write = partial(_end_waits, rows, links)
        for part in db.apart_if_refused(db.with_ids(rows, over), write):
            started |= part.started
            cancelled |= part.cancelled
            done |= part.started | part.cancelled | part.not_waiting
        if done:
            of_groups = dependencies.table(rows).filter(
                db.without_index(Q(group__isnull=False), using=rows.db), job_id__in=done
            )
            removed_members.record(rows, of_groups)
            db.delete(waits.filter(pk__in=done))
    return started, cancelled, over - done


def _links_after(rows: QuerySet[Job], failing: set[int]) -> dict[int, int]:
    """Return {follower: predecessor} for the chains after these jobs, in order, up to one batch.

    A long chain is then cancelled with one read for each link, instead of one transaction.
    """
    strict = dependencies.table(rows).filter(even_if_failed=False)
    pairs = strict.values_list("job_id", "predecessor_id")
    links: dict[int, int] = {}
    stage = failing
    while stage and (room := ROWS - len(failing) - len(links)) > 0:
        found = dict(pairs.filter(predecessor_id__in=stage)[:room])
        stage = {pk for pk in found if pk not in failing and pk not in links}
        links |= {pk: found[pk] for pk in stage}
    return links


class _EndedWaits(NamedTuple):
    started: set[int]
    cancelled: set[int]
    # Followers that something else had started or cancelled.
    not_waiting: set[int]


def _end_waits(
    rows: QuerySet[Job], links: dict[int, int], followers: QuerySet[Job]
) -> _EndedWaits:
    """Lock these followers, read their predecessors again, and start or cancel them.

    The first read took no lock, so a follower or a predecessor may have been retried since.
    """
    columns = followers.order_by("pk").values_list("pk", "blocked", "claims", NOW)
    locked = db.lock_available(columns)
    waiting = {
        pk: claims
        for pk, blocked, claims, _ in locked
        if blocked == Blocked.AWAITS_JOBS
    }
    progress = progress_of(rows, waiting)
    ready = {pk for pk, one in progress.items() if not one.left and not one.must_cancel}
    facts = _confirm_failures(rows, progress)
    for pk, predecessor in links.items():
        # A link is cancelled only together with its predecessor.
        if pk in waiting and predecessor in facts:
            facts[pk] = {**facts[predecessor], "predecessor": predecessor}
    guard = {"status": Status.PENDING, "blocked": Blocked.AWAITS_JOBS}
    if ready:
        event = events.event(events.UNBLOCKED, locked[0][-1])
        changes: JobColumns = {
            "blocked": row_updates.unblocked(),
            "unblocked_at": db.DatabaseNow(),
            **event,
        }
        db.with_ids(rows, ready, **guard).update(**changes)
    if facts:
        event = events.events_by_user(events.CANCELLED, locked[0][-1], facts)
        db.with_ids(rows, facts, **guard).update(**row_updates.cancelled() | event)
        action_log.log_changes(rows.db, cancelled=facts)
    return _EndedWaits(ready, set(facts), {pk for pk, *_ in locked} - waiting.keys())


def _confirm_failures(
    rows: QuerySet[Job], progress: dict[int, Progress]
) -> dict[int, dict[str, Any]]:
    """Lock the unsuccessful predecessors; return the event's facts for each follower to cancel.

    Without the lock, a retry of a whole chain could restart the predecessor, skip the follower
    since it is still pending, and then see it cancelled. If a predecessor is locked already,
    its followers are left for the next check.
    """
    failures = {pk: one.failure for pk, one in progress.items() if one.failure}
    ids = {job for job, status in failures.values() if status != REMOVED}
    ended = db.with_ids(rows, ids, status__in=_NO_SUCCESS).order_by("pk")
    locked = db.lock_available(ended.values_list("pk", "status", "events"))
    confirmed = {(pk, status) for pk, status, _ in locked}
    inherited = {
        pk: failure
        for pk, status, text in locked
        if status == Status.CANCELLED and (failure := events.failure_before(text))
    }
    # A failure further up the chain is no longer the cause once that job has been retried.
    lasting = lasting_failures(rows, inherited)
    of_groups = {
        pk: {"group": one.incomplete_group, "status": REMOVED, "by": None}
        for pk, one in progress.items()
        if one.incomplete_group is not None
    }
    return of_groups | {
        pk: {
            **(lasting.get(job) or {"job": job, "status": status}),
            "predecessor": job,
            "by": None,  # not the request or command that happens to look
        }
        for pk, (job, status) in failures.items()
        if status == REMOVED or (job, status) in confirmed
    }


def lasting_failures(
    rows: QuerySet[Job], failures: dict[int, dict[str, Any]]
) -> dict[int, dict[str, Any]]:
    """Return the failures whose job still has the recorded status: see changes.failure_before()."""
    ids = {one["job"] for one in failures.values() if isinstance(one["job"], int)}
    statuses = dict(db.with_ids(rows, ids).order_by().values_list("pk", "status"))
    return {
        pk: one
        for pk, one in failures.items()
        if statuses.get(one["job"], REMOVED) == one["status"]
    }
