"""Dependencies: store what a follower waits for, and keep its predecessors.

A follower is a job that was dispatched with `after`; the jobs that it names are its predecessors.
followers.py starts or cancels it, and predecessors.py reads their results.

Retention must not remove a predecessor while the follower's dispatch is uncommitted. So the
dispatch locks the predecessor's row. Code that removes a row locks it first, and looks for
followers in a later statement, which sees each dispatch that had the lock before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Any

from django.db.models import Max, Q, QuerySet
from django.db.models.lookups import IsNull

from django_leasequeue import db
from django_leasequeue.exceptions import JobGone, UnknownTask
from django_leasequeue.jobs.batching import RERUN_FOR, ROWS, batches
from django_leasequeue.jobs.identity import identity_of
from django_leasequeue.states import FINAL, Blocked, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import Place, PreparedJob
from django_leasequeue.workflows import removed_members

if TYPE_CHECKING:
    from django_leasequeue.models import Dependency, GroupWait, Job

# The group in the GroupWait row of a waiting follower. No real group has this label, and workers
# of release 0.1.0 never read rows with it.
FOLLOWERS = ""
# In place of the status of a predecessor whose row is gone.
REMOVED = "removed"
UNFINISHED = [Status.PENDING, Status.RUNNING]
# Seconds that the transaction of a dispatch is assumed to last at most. An unfinished predecessor
# with a longer retention needs no lock, which would hold up its worker.
_LONGEST_TRANSACTION = 3600


def table(rows: QuerySet[Job]) -> QuerySet[Dependency]:
    """Return all dependencies in the database of these jobs."""
    model: type[Dependency] = db.get_sibling_model(rows.model, "Dependency")
    return model._base_manager.using(rows.db)


def waits(rows: QuerySet[Job]) -> QuerySet[GroupWait]:
    """Return all GroupWait rows in the database of these jobs."""
    model: type[GroupWait] = db.get_sibling_model(rows.model, "GroupWait")
    return model._base_manager.using(rows.db)


# Storing


def store(
    rows: QuerySet[Job], batch: list[PreparedJob], jobs: list[Job], new: Iterable[int]
) -> None:
    """Store what the new followers of a batch wait for, in the transaction that inserts them.

    `jobs`: for each of `batch`, its job or the holder of its dedup id. `new`: the places of the
    jobs that were inserted. Raises JobGone for a predecessor that has no row, or whose id another
    job has by now.
    """
    model, inserted, dependencies = table(rows).model, set(), []
    identities: list[dict[str, Any]] = []
    for place in new:
        pk, follows = jobs[place].pk, batch[place].follows
        inserted.add(pk)
        if follows is None:
            continue
        identities += (
            one if isinstance(one, dict) else identity_of(one)
            for one in follows.instances
        )
        named = dict.fromkeys(
            jobs[one.number].pk if isinstance(one, Place) else one
            for one in follows.predecessors
        )
        for one in named:
            if one == pk:
                raise JobGone(pk)  # the caller named an id that no job had yet
            target = {"group" if isinstance(one, str) else "predecessor_id": one}
            dependencies.append(
                model(job_id=pk, even_if_failed=follows.even_if_failed, **target)
            )
    followed = (one.predecessor_id for one in dependencies)
    ids = {pk for pk in followed if pk is not None} - inserted
    groups = {one.group for one in dependencies if one.group is not None}
    members_of = _lock_predecessors(rows, ids, groups, inserted)
    _check_identities(rows, identities)
    for dependency in dependencies:
        if dependency.group in members_of:
            dependency.member_count = len(members_of[dependency.group])
            dependency.last_member_id = members_of[dependency.group][-1]
    table(rows).bulk_create(dependencies, batch_size=ROWS)
    _store_waits(rows, {one.job_id for one in dependencies})


def _lock_predecessors(
    rows: QuerySet[Job], ids: set[int], groups: set[str], inserted: set[int]
) -> dict[str, list[int]]:
    """Lock the predecessors that retention could remove before this transaction commits.

    Returns the ascending ids of the members of each group that has any.
    """
    columns = rows.order_by().values_list("pk", "status", "task", "queue", "group")
    found = [row for some in batches(ids) for row in columns.filter(pk__in=some)]
    found += [row for group in groups for row in columns.filter(group=group)]
    is_kept_long = cache(_is_kept_long)
    safe = inserted | {
        pk
        for pk, status, task, queue, _ in found
        if status not in FINAL and is_kept_long(task, queue)
    }
    for some in batches(ids.union(pk for pk, *_ in found) - safe):
        with db.bounded_transaction(rows.db, RERUN_FOR):
            keys = db.with_ids(rows, some).values_list("pk", flat=True)
            safe.update(db.lock_rows(keys))
    if gone := ids - safe:
        error = JobGone(min(gone))
        error.add_note(
            "Dispatch a follower in one transaction with its predecessors, or in one "
            "dispatch_many() if they have a dedup id."
        )
        raise error
    members_of = defaultdict(list)
    for pk, group in sorted({(row[0], row[-1]) for row in found}):
        if group in groups and pk in safe:
            members_of[group].append(pk)
    return members_of


def _check_identities(rows: QuerySet[Job], identities: list[dict[str, Any]]) -> None:
    """Raise JobGone if another job has the id of a predecessor: see identity.py."""
    expected = {(one["pk"], one["nonce"]) for one in identities if "nonce" in one}
    found: set[tuple[int, int | None]] = set()
    for some in batches({pk for pk, _ in expected}):
        found.update(db.with_ids(rows, some).order_by().values_list("pk", "nonce"))
    if gone := expected - found:
        raise JobGone(min(pk for pk, _ in gone))


def _is_kept_long(task: str, queue: str) -> bool:
    try:
        registry.get(task)
    except UnknownTask:
        return False  # its retention is not known in this process
    return all(
        rule.count is None and (rule.age is None or rule.age >= _LONGEST_TRANSACTION)
        for rule in registry.retention(task, queue).values()
    )


def _store_waits(rows: QuerySet[Job], ids: set[int]) -> None:
    model = waits(rows).model
    new = [model(job_id=pk, group=FOLLOWERS) for pk in sorted(ids)]
    # A follower that was cancelled and retried may still have its row.
    waits(rows).bulk_create(new, batch_size=ROWS, ignore_conflicts=True)


def is_follower(rows: QuerySet[Job]) -> IsNull:
    """Return the expression for whether a job was dispatched with `after`."""
    return IsNull(db.first_match(table(rows), "pk", "job_id", "id"), False)


def is_predecessor(rows: QuerySet[Job]) -> IsNull:
    """Return the expression for whether another job's `after` named a job."""
    return IsNull(db.first_match(table(rows), "pk", "predecessor_id", "job_id"), False)


def wait_again(rows: QuerySet[Job], followers: set[int]) -> None:
    """Block these followers, in the transaction that retries them by hand."""
    if followers:
        db.with_ids(rows, followers).update(blocked=Blocked.AWAITS_JOBS)
        _store_waits(rows, followers)


# Retention


def is_needed(rows: QuerySet[Job]) -> Q:
    """Return the condition that a job has a follower which has not ended."""
    unfinished = db.without_index(Q(job__status__in=UNFINISHED), using=rows.db)
    live = table(rows).filter(unfinished)
    # Not EXISTS, for which a planner may read all dependencies.
    by_id = db.first_match(live, "pk", "predecessor_id", "job_id")
    by_group = db.first_match(live, "group", "group", "job_id")
    return Q(IsNull(by_id, False)) | Q(IsNull(by_group, False))


def needed(rows: QuerySet[Job], ids: Iterable[int]) -> set[int]:
    """Return the finished jobs among these whose rows a follower still needs."""
    finished = db.with_ids(rows, ids, status__in=sorted(FINAL)).order_by()
    return set(finished.filter(is_needed(rows)).values_list("pk", flat=True))


def before_removal(rows: QuerySet[Job], ids: list[int]) -> set[int]:
    """Return the locked jobs that must stay, and record the others as members of their groups."""
    kept = needed(rows, ids)
    going = db.with_ids(rows, set(ids) - kept, group__isnull=False).order_by()
    newest = dict(going.values_list("group").annotate(Max("pk")))
    followed = table(rows).filter(group__in=list(newest))
    for group in set(followed.values_list("group", flat=True).distinct()):
        theirs = table(rows).filter(group=group)
        removed_members.record(rows, theirs.exclude(last_member_id__gte=newest[group]))
    return kept


# Reading


def named_by(rows: QuerySet[Job], pk: int, most: int) -> list[int | str]:
    """Return the first job ids and group labels that this job's `after` named."""
    own = table(rows).filter(job_id=pk).order_by("pk")
    return [
        job or group or ""
        for job, group in own.values_list("predecessor_id", "group")[:most]
    ]


def cancelled_followers(
    rows: QuerySet[Job], ids: Iterable[int], most: int
) -> list[int]:
    """Return the first cancelled jobs that follow these, directly or through cancelled jobs."""
    is_cancelled = db.without_index(Q(job__status=Status.CANCELLED), using=rows.db)
    cancelled = table(rows).filter(is_cancelled).values_list("job_id", flat=True)
    stage, found = set(ids), set[int]()
    seen = set(stage)
    while stage and len(found) < most:
        following = set[int]()
        for some in batches(stage):
            grouped = db.with_ids(rows, some, group__isnull=False).order_by()
            groups = set(grouped.values_list("group", flat=True))
            following.update(cancelled.filter(predecessor_id__in=some))
            following.update(cancelled.filter(group__in=groups))
        stage = following - seen
        seen |= stage
        found |= stage
    return sorted(found)[:most]


def followers_of(
    rows: QuerySet[Job], pk: int | None, group: str | None, most: int | None = None
) -> list[int]:
    """Return the ids of the first jobs that follow this job or this group."""
    ids = table(rows).order_by("job_id").values_list("job_id", flat=True)
    found = set() if pk is None else set(ids.filter(predecessor_id=pk)[:most])
    if group is not None:
        found.update(ids.filter(group=group)[:most])
    return sorted(found)[:most]
