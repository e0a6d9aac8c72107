"""Remember the members of groups that were duplicates, so that followers don't miss their work.

The job that holds such a member's dedup id doesn't join the group. It may have a group of
its own, and cancelling the group must leave it alone. Instead, it becomes a direct
predecessor of each job that follows the group with `after`, and `after_group` looks it up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from django.db.models import Exists, OuterRef, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.rows.batching import (
    BATCH_SIZE,
    filter_in_batches,
    split_into_batches,
    write_with_retries,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job, SkippedMember

type HolderIdsByGroup = dict[str, set[int]]


def _get_table(rows: QuerySet[Job]) -> QuerySet[SkippedMember]:
    model: type[SkippedMember] = db.get_model_from_same_app(rows.model, "SkippedMember")
    return model._base_manager.using(rows.db)


def record_holders(rows: QuerySet[Job], holders: HolderIdsByGroup) -> None:
    """Record that these jobs do the work of skipped members of their groups."""
    table = _get_table(rows)
    new = {(group, pk) for group, ids in holders.items() for pk in ids}
    for pairs in split_into_batches(sorted(new)):
        groups, ids = map(set, zip(*pairs, strict=True))
        stored = table.filter(group__in=groups, job_id__in=ids)
        new.difference_update(stored.values_list("group", "job_id"))
    table.bulk_create(
        [table.model(group=group, job_id=pk) for group, pk in new], BATCH_SIZE
    )


def get_holder_ids(
    rows: QuerySet[Job], groups: Iterable[str], condition: Q | None = None
) -> HolderIdsByGroup:
    """Return the holders of the groups' skipped members that exist and match `condition`."""
    pairs: list[tuple[str, int]] = []
    for labels in split_into_batches(sorted(groups)):
        skipped = _get_table(rows).filter(group__in=labels)
        pairs += skipped.values_list("group", "job_id")
    if condition:
        rows = rows.filter(db.prevent_index_use(condition, using=rows.db))
    found: set[int] = set()
    for jobs in filter_in_batches(rows, {pk for _, pk in pairs}):
        found.update(jobs.values_list("pk", flat=True))
    holders: HolderIdsByGroup = defaultdict(set)
    for group, pk in pairs:
        if pk in found:
            holders[group].add(pk)
    return holders


def prune(rows: QuerySet[Job]) -> None:
    """Delete the records whose holder has been deleted."""
    table = _get_table(rows)
    # Read the keys first. In a DELETE, InnoDB would lock the jobs that the subquery reads.
    unused = table.filter(~Exists(rows.filter(pk=OuterRef("job_id"))))
    for keys in split_into_batches(list(unused.values_list("pk", flat=True))):
        write_with_retries(rows, table.filter(pk__in=keys).delete)
