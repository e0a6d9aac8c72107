"""Detect when jobs are deleted from a group that another job depends on.

The dependent job has a single Dependency row for the whole group, so deleting a member
would leave no trace. The row therefore records the number of members and their highest
id. If fewer jobs exist up to that id, members were deleted, no matter how.

The dispatch records the initial members. Later members are recorded when the dependent
job stops waiting, and before a job of the group is deleted. If remove() deletes a
member that hasn't succeeded, it is subtracted from the count: it has no result to lose,
and the caller wants the group to continue without it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from typing import TYPE_CHECKING

from django.db.models import Count, F, Max, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.batching import sorted_id_batches
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Dependency, Job


def count_deleted_group_members(
    rows: QuerySet[Job], group: str, member_count: int | None, last_id: int | None
) -> int:
    """Return how many jobs have been deleted from a group since its size was recorded.

    At that time, the group had `member_count` jobs, and the highest id was `last_id`.
    """
    if not member_count:
        return 0
    members = db.force_index(rows, "leasequeue_group").filter(group=group)
    remaining = members.filter(pk__lte=last_id).count()
    return max(0, member_count - remaining)


def record_group_sizes(rows: QuerySet[Job], dependencies: QuerySet[Dependency]) -> None:
    """Store each group's current size and highest job id in the Dependency rows that refer to it.

    The caller must have opened a transaction.
    """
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
        for id_batch in sorted_id_batches(ids):
            # Skip locked rows, since another transaction is already updating or deleting them.
            unchanged = db.filter_by_ids(
                table, id_batch, member_count=count, last_member_id=last_id
            )
            locked_ids = db.lock_available_rows(
                unchanged.order_by("pk").values_list("pk", flat=True)
            )
            db.filter_by_ids(table, locked_ids).update(
                member_count=new_count, last_member_id=new_last_id
            )


def subtract_from_group_sizes(
    rows: QuerySet[Job], dependencies: QuerySet[Dependency], ids: set[int]
) -> None:
    """Lower the recorded group sizes for jobs that are about to be removed on purpose.

    Jobs that depend on these groups then don't treat the removal as a failure. Jobs
    that succeeded aren't subtracted. The jobs in `ids` must be locked.
    """
    to_delete = db.filter_by_ids(rows, ids, group__isnull=False).exclude(
        status=Status.SUCCEEDED
    )
    by_group = defaultdict(list)
    for pk, group in to_delete.order_by("pk").values_list("pk", "group"):
        by_group[group].append(pk)
    followed = dependencies.filter(group__in=list(by_group), member_count__gt=0)
    for id_batch in sorted_id_batches(followed.values_list("pk", flat=True)):
        columns = ("pk", "group", "member_count", "last_member_id")
        ids_by_decrement = defaultdict(list)
        for pk, group, count, last_id in db.lock_rows(
            db.filter_by_ids(dependencies, id_batch).values_list(*columns)
        ):
            ids_by_decrement[min(count, bisect_right(by_group[group], last_id))].append(
                pk
            )
        for decrement, dependency_ids in ids_by_decrement.items():
            db.filter_by_ids(dependencies, dependency_ids).update(
                member_count=F("member_count") - decrement
            )
