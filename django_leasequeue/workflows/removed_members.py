"""Detect that jobs were removed from a group that a follower depends on.

A follower of a group has one Dependency row, whatever the group's size, so a removed member
leaves no trace by itself. The row therefore records how many members the group has had, and their
highest id. Fewer rows up to that id mean that members are gone, whoever has deleted them.

The dispatch records the members. Later ones are recorded when the follower's wait ends, and before
a job of the group is removed. A member that remove() deletes before it has succeeded is taken out
of the count: it has no result to miss, and the caller wants the group to go on without it.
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
    """Return how many of the members that a Dependency has recorded are gone."""
    if not member_count:
        return 0
    members = db.force_index(rows, "leasequeue_group").filter(group=group)
    left = members.filter(pk__lte=last_id).count()
    return max(0, member_count - left)


def record(rows: QuerySet[Job], dependencies: QuerySet[Dependency]) -> None:
    """Add the present members of their groups to these dependencies, in the open transaction."""
    alike: defaultdict[tuple[str | None, int | None, int | None], list[int]] = (
        defaultdict(list)
    )
    for pk, group, count, last_id in dependencies.values_list(
        "pk", "group", "member_count", "last_member_id"
    ):
        alike[group, count, last_id].append(pk)
    table = dependencies.model._base_manager.using(rows.db)
    for (group, count, last_id), ids in alike.items():
        members = db.force_index(rows, "leasequeue_group").filter(group=group)
        now = members.aggregate(
            known=Count("pk", filter=Q(pk__lte=last_id or 0)),
            total=Count("pk"),
            newest=Max("pk"),
        )
        # Members that are gone already stay in the count.
        new_count = now["total"] + max(0, (count or 0) - now["known"])
        if new_count == (count or 0):
            continue
        new_last_id = max(now["newest"], last_id or 0)
        for some in batches(ids):
            # A locked row is being recorded or deleted by another transaction.
            same = db.with_ids(table, some, member_count=count, last_member_id=last_id)
            free = db.lock_available(same.order_by("pk").values_list("pk", flat=True))
            db.with_ids(table, free).update(
                member_count=new_count, last_member_id=new_last_id
            )


def withdraw(
    rows: QuerySet[Job], dependencies: QuerySet[Dependency], ids: set[int]
) -> None:
    """Take these locked jobs out of their groups' counts, unless they have succeeded."""
    going = db.with_ids(rows, ids, group__isnull=False).exclude(status=Status.SUCCEEDED)
    by_group = defaultdict(list)
    for pk, group in going.order_by("pk").values_list("pk", "group"):
        by_group[group].append(pk)
    followed = dependencies.filter(group__in=list(by_group), member_count__gt=0)
    for some in batches(followed.values_list("pk", flat=True)):
        columns = ("pk", "group", "member_count", "last_member_id")
        by_number = defaultdict(list)
        for pk, group, count, last_id in db.lock_rows(
            db.with_ids(dependencies, some).values_list(*columns)
        ):
            by_number[min(count, bisect_right(by_group[group], last_id))].append(pk)
        for number, alike in by_number.items():
            db.with_ids(dependencies, alike).update(
                member_count=F("member_count") - number
            )
