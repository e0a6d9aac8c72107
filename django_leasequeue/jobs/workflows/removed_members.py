"""Detect when jobs are deleted from a group that another job depends on.

A job that waits for a group has one Dependency row for the whole group, so it wouldn't
notice that a member was deleted. The row therefore stores the number of members and
their highest id. If fewer members now exist up to that id, some were deleted.

The count is first stored at dispatch. To include members that joined later, it is
updated when the job stops waiting, and before a member is deleted.

If remove() deletes a member that hasn't succeeded, the count is lowered instead. No
result is lost in that case, and the caller wants the group to continue without the job.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from typing import TYPE_CHECKING

from django.db.models import Count, F, Max, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.rows.batching import sorted_id_batches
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
        # Keep counting members that were already deleted, so that their deletion is
        # still detected.
        new_count = current["total"] + max(0, (count or 0) - current["known"])
        if new_count == (count or 0):
            continue
        new_last_id = max(current["newest"], last_id or 0)
        for id_batch in sorted_id_batches(ids):
            # Skip locked rows, since another transaction is already updating or deleting them.
            unchanged = db.filter_by_ids(
                table, id_batch, member_count=count, last_member_id=last_id
            )
            locked_ids = db.lock_available_ids(unchanged)
            db.filter_by_ids(table, locked_ids).update(
                member_count=new_count, last_member_id=new_last_id
            )


def subtract_from_group_sizes(
    rows: QuerySet[Job], dependencies: QuerySet[Dependency], ids: set[int]
) -> None:
    """Prevent the deliberate removal of jobs from cancelling jobs that wait for their group.

    A waiting job stores its group's size, and treats a missing member as a failure. So
    subtract the jobs in `ids` from the stored sizes, except those that succeeded, whose
    results will be lost. The jobs must be locked.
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
