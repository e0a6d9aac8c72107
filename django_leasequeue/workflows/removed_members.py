"""Detect when jobs are deleted from a group that a follower depends on.

A follower of a group has a single Dependency row, regardless of the group's size, so
deleting a member would leave no trace. The row therefore records the number of members
and their highest id. If fewer jobs exist up to that id, members were deleted, no matter
how.

The dispatch records the initial members. Later members are recorded when the follower
stops waiting, and before a job of the group is deleted. A member that remove() deletes
before it succeeds is subtracted from the count: it has no result to lose, and the
caller wants the group to continue without it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from typing import TYPE_CHECKING

from django.db.models import Count, F, Max, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.batching import batches
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Dependency, Job


def count_removed(
    rows: QuerySet[Job], group: str, member_count: int | None, last_id: int | None
) -> int:
    """Return how many of the group members recorded by a Dependency have been deleted."""
    if not member_count:
        return 0
    members = db.force_index(rows, "leasequeue_group").filter(group=group)
    remaining = members.filter(pk__lte=last_id).count()
    return max(0, member_count - remaining)


def record_members(rows: QuerySet[Job], dependencies: QuerySet[Dependency]) -> None:
    """Update these dependencies with their groups' current members, in the open transaction."""
    ids_by_snapshot: defaultdict[
        tuple[str | None, int | None, int | None], list[int]
    ] = defaultdict(list)
    for pk, group, count, last_id in dependencies.values_list(
        "pk", "group", "member_count", "last_member_id"
    ):
        ids_by_snapshot[group, count, last_id].append(pk)
    table = dependencies.model._base_manager.using(rows.db)
    for (group, count, last_id), ids in ids_by_snapshot.items():
        members = db.force_index(rows, "leasequeue_group").filter(group=group)
        current = members.aggregate(
            known=Count("pk", filter=Q(pk__lte=last_id or 0)),
            total=Count("pk"),
            newest=Max("pk"),
        )
        # Members that were already deleted stay in the count.
        new_count = current["total"] + max(0, (count or 0) - current["known"])
        if new_count == (count or 0):
            continue
        new_last_id = max(current["newest"], last_id or 0)
        for id_batch in batches(ids):
            # Skip locked rows, since another transaction is already updating or deleting them.
            unchanged = db.with_ids(
                table, id_batch, member_count=count, last_member_id=last_id
            )
            locked_ids = db.lock_available(
                unchanged.order_by("pk").values_list("pk", flat=True)
            )
            db.with_ids(table, locked_ids).update(
                member_count=new_count, last_member_id=new_last_id
            )


def subtract_members(
    rows: QuerySet[Job], dependencies: QuerySet[Dependency], ids: set[int]
) -> None:
    """Subtract these locked jobs from their groups' member counts, unless they succeeded."""
    to_delete = db.with_ids(rows, ids, group__isnull=False).exclude(
        status=Status.SUCCEEDED
    )
    by_group = defaultdict(list)
    for pk, group in to_delete.order_by("pk").values_list("pk", "group"):
        by_group[group].append(pk)
    followed = dependencies.filter(group__in=list(by_group), member_count__gt=0)
    for id_batch in batches(followed.values_list("pk", flat=True)):
        columns = ("pk", "group", "member_count", "last_member_id")
        ids_by_decrement = defaultdict(list)
        for pk, group, count, last_id in db.lock_rows(
            db.with_ids(dependencies, id_batch).values_list(*columns)
        ):
            ids_by_decrement[min(count, bisect_right(by_group[group], last_id))].append(
                pk
            )
        for decrement, dependency_ids in ids_by_decrement.items():
            db.with_ids(dependencies, dependency_ids).update(
                member_count=F("member_count") - decrement
            )
