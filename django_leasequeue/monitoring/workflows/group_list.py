"""List groups of jobs with their progress, at a cost that does not grow with the table.

No table stores groups, so their labels are read from the index of the column `group`.
That index has no statuses. To filter by status, the jobs are found through the indexes of
that status instead.
"""

import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from itertools import chain, groupby
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Count, Max, Min, QuerySet

from django_leasequeue import db
from django_leasequeue.db.queries.bounded_reads import (
    get_distinct_values,
    get_pending_index_ranges,
)
from django_leasequeue.jobs.rows.batching import sorted_id_batches, split_into_batches
from django_leasequeue.jobs.workflows.dependencies import get_group_wait_queryset
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks.job_spec import CELERY_PREFIX, MAX_GROUP_LABEL_LENGTH
from django_leasequeue.utils.validation import check_storable_string

# The order in which progress is shown.
STATUS_ORDER: tuple[str, ...] = (
    Status.SUCCEEDED.value,
    Status.FAILED.value,
    Status.CANCELLED.value,
    Status.RUNNING.value,
    Status.PENDING.value,
)
ACTIVE = "active"
STATUS_FILTERS = (Status.FAILED.value, Status.CANCELLED.value, ACTIVE)
PAGE_SIZE, MAX_PAGE_SIZE = 50, 500
# Of a larger group, only the newest jobs and the latest failures are counted.
MAX_COUNTED_JOBS_PER_GROUP = 10_000
# A page ends early once its groups have this many jobs. A group's own page counts as many.
MAX_COUNTED_JOBS_PER_PAGE = 30_000
# The sizes of this many groups are read in one query.
SIZE_BATCH_SIZE = 10
# Maximum number of jobs that a filter by status reads from one index.
MAX_SAMPLED_JOBS = 5_000
# Maximum number of queues, or of (queue, task) pairs, whose jobs are sampled.
MAX_INDEX_RANGES = 200
# Maximum number of queries for the labels of one page.
MAX_LABEL_READS = 20
# This label sorts after all generated Celery ids, in any collation.
_AFTER_CELERY_LABELS = f"{CELERY_PREFIX}zzzz"


@dataclass
class GroupProgress:
    """A group's jobs by status. If `is_partial` is true, only some were counted."""

    label: str
    counts: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(STATUS_ORDER, 0)
    )
    first_dispatch: datetime | None = None
    last_end: datetime | None = None
    is_partial: bool = False

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    @property
    def finished(self) -> int:
        return sum(self.counts[status] for status in FINAL)


class SampledJob(NamedTuple):
    pk: int
    group: str
    status: str


class GroupPage(NamedTuple):
    """A page of groups. `next_start` is the `start` of the next page, or None on the last."""

    groups: list[GroupProgress]
    next_start: str | None
    # False if the filter by status stopped at a limit, so that groups may be missing.
    is_complete: bool
    skipped_celery_groups: bool


class _Labels(NamedTuple):
    """Labels in the order of the list, each with the `start` of a page that begins there."""

    starts: dict[str, str]
    # The `start` at which the search for labels can go on, if it stopped at a limit.
    resume_at: str | None = None
    skipped_celery_groups: bool = False


def list_groups(
    rows: QuerySet[Job],
    prefix: str = "",
    status: str | None = None,
    start: str = "",
    limit: int = PAGE_SIZE,
) -> GroupPage:
    """Return a page of the groups whose labels begin with `prefix`.

    Groups are sorted by label or, with one of STATUS_FILTERS, by their newest job in that
    status. Raise ValueError for an invalid argument.
    """
    for name, text in (("search", prefix), ("start", start)):
        if text:
            check_storable_string(name, text, MAX_GROUP_LABEL_LENGTH)
    if status is not None and status not in STATUS_FILTERS:
        raise ValueError(f"The status must be one of {', '.join(STATUS_FILTERS)}.")
    if status is not None and start and not start.isdecimal():
        raise ValueError("With a status, the start must be a job's id.")
    if limit > MAX_PAGE_SIZE:
        raise ValueError(f"The limit must be at most {MAX_PAGE_SIZE}.")
    rows = rows.order_by()
    with db.force_index_scans(rows.db):
        if status is None:
            samples, is_complete = {}, True
            found = _find_labels(rows, prefix, start or prefix, limit + 1)
        else:
            jobs, is_complete = sample_grouped_jobs(rows, status)
            samples = {status: jobs}
            found = _find_labels_of_jobs(jobs, prefix, start)
        labels = list(found.starts)
        groups = _count_jobs(rows, labels[:limit], MAX_COUNTED_JOBS_PER_GROUP, samples)
    remaining = labels[len(groups) :]
    return GroupPage(
        # A group may have lost its last job since its label was read.
        [group for group in groups if group.total],
        found.starts[remaining[0]] if remaining else found.resume_at,
        is_complete,
        found.skipped_celery_groups,
    )


def get_group_progress(rows: QuerySet[Job], label: str) -> GroupProgress:
    """Count the jobs of one group. Raise ValueError for an invalid label."""
    check_storable_string("group", label, MAX_GROUP_LABEL_LENGTH)
    with db.force_index_scans(rows.db):
        [group] = _count_jobs(rows.order_by(), [label], MAX_COUNTED_JOBS_PER_PAGE, {})
    return group


def get_newest_members(rows: QuerySet[Job], labels: list[str]) -> QuerySet[Job]:
    """Return the jobs of these groups, group by group and newest first."""
    if connections[rows.db].vendor == "postgresql":
        # With a single label, the planner would consider only the order of the ids, and
        # might walk through the whole table. So add a label that is too long to exist.
        labels = [*labels, "-" * (MAX_GROUP_LABEL_LENGTH + 1)]
    members = db.force_index(rows, "leasequeue_group").filter(group__in=labels)
    if len(labels) == 1:
        # MariaDB 10.11 sorts the whole group if ORDER BY lists a constant column.
        return members.order_by("-pk")
    return members.order_by("-group", "-pk")


def _is_skipped(label: str, prefix: str) -> bool:
    # The Celery bridge gives each job a group of its own. These groups would bury all others,
    # so they are only listed when they are searched for.
    return not prefix.startswith(CELERY_PREFIX) and label.startswith(CELERY_PREFIX)


# --- Labels in the order of the index


def _find_labels(rows: QuerySet[Job], prefix: str, start: str, count: int) -> _Labels:
    """Find `count` labels with this prefix, beginning at `start`."""
    starts: dict[str, str] = {}
    has_skipped = False
    table, batch_size = rows.model._meta.db_table, max(count, PAGE_SIZE)
    for _ in range(MAX_LABEL_READS):
        labels = get_distinct_values(table, "group", batch_size, rows.db, start)
        for label in labels:
            if label.startswith(prefix) and _is_skipped(label, prefix):
                has_skipped = True
            elif label.startswith(prefix):
                starts[label] = label
        if (
            len(starts) >= count
            or len(labels) < batch_size
            or _is_past_prefix(labels[-1], prefix, rows.db)
        ):
            return _Labels(starts, skipped_celery_groups=has_skipped)
        start = labels[-1]
        if start.startswith(prefix) and _is_skipped(start, prefix):
            start = max(start, _AFTER_CELERY_LABELS)
    starts.pop(start, None)
    return _Labels(starts, resume_at=start, skipped_celery_groups=has_skipped)


def _is_past_prefix(label: str, prefix: str, using: str) -> bool:
    """Return whether no label that sorts after this one can begin with `prefix`."""
    if connections[using].vendor == "postgresql":
        # The column has the database's collation, which may sort by letters and digits
        # first. Then "A-2" lies between "a:1" and "a:3".
        label, prefix = (
            _keep_letters_and_digits(label),
            _keep_letters_and_digits(prefix),
        )
    return not label.startswith(prefix)


def _keep_letters_and_digits(text: str) -> str:
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", text.casefold())))


# --- Labels by the status of their jobs


def _find_labels_of_jobs(jobs: list[SampledJob], prefix: str, start: str) -> _Labels:
    """Return the labels of these jobs, sorted by each group's newest job."""
    newest = {label: pk for pk, label, _ in sorted(jobs) if label.startswith(prefix)}
    starts = {
        label: str(pk)
        for label, pk in sorted(newest.items(), key=lambda item: -item[1])
        if not _is_skipped(label, prefix) and (not start or pk <= int(start))
    }
    has_skipped = any(_is_skipped(label, prefix) for label in newest)
    return _Labels(starts, skipped_celery_groups=has_skipped)


def sample_grouped_jobs(
    rows: QuerySet[Job], status: str
) -> tuple[list[SampledJob], bool]:
    """Return the jobs that have a group and one of STATUS_FILTERS, and whether those are all.

    If too many jobs have finished, the latest of each queue and task are returned.
    """
    ids: set[int] = set()
    is_complete = True
    for index, filters, order in _get_index_ranges(rows, status):
        filters, omitted = filters[:MAX_INDEX_RANGES], filters[MAX_INDEX_RANGES:]
        limit = MAX_SAMPLED_JOBS // max(len(filters), 1)
        parts = db.get_first_pks(rows, index, filters, limit + 1, order)
        ids.update(*parts)
        is_complete &= not omitted and all(len(part) <= limit for part in parts)
    statuses = [status]
    if status == ACTIVE:
        statuses = sorted({*Status.values} - FINAL)
        waits = get_group_wait_queryset(rows).order_by("-job_id")
        waiting = list(waits.values_list("job_id", flat=True)[: MAX_SAMPLED_JOBS + 1])
        ids.update(waiting)
        is_complete &= len(waiting) <= MAX_SAMPLED_JOBS
    return [
        SampledJob(pk, label, job_status)
        for batch in sorted_id_batches(ids)
        for pk, label, job_status in db.filter_by_ids(
            rows, batch, status__in=statuses
        ).values_list(*SampledJob._fields)
        # As an SQL condition, this could make PostgreSQL scan the whole group index.
        if label is not None
    ], is_complete


def _get_index_ranges(
    rows: QuerySet[Job], status: str
) -> Iterator[tuple[str, list[dict[str, Any]], list[str]]]:
    """Yield the (index, filters, order) of the parts of indexes that hold a status's jobs."""
    table, limit = rows.model._meta.db_table, MAX_INDEX_RANGES + 1
    if status != ACTIVE:
        pairs = db.get_finished_queue_task_pairs(table, Status(status), limit, rows.db)
        filters: list[dict[str, Any]] = [
            {"status": status, "queue": queue, "task": task} for queue, task in pairs
        ]
        yield "leasequeue_finished", filters, ["-finished_at", "-pk"]
        return
    queues = get_distinct_values(table, "queue", limit, rows.db)
    yield "leasequeue_lease", [{}], []
    for index, ranges in get_pending_index_ranges(queues).items():
        # Suspects are rare, so their ranges must not take half of the sample.
        for _, part in groupby(ranges, lambda where: where.get("suspect")):
            yield index, list(part), []


# --- Counting


def _count_jobs(
    rows: QuerySet[Job],
    labels: list[str],
    limit: int,
    samples: dict[str, list[SampledJob]],
) -> list[GroupProgress]:
    """Count up to `limit` jobs of each group, until MAX_COUNTED_JOBS_PER_PAGE is reached.

    `samples` has the results of sample_grouped_jobs() that the caller has already read.
    """
    groups: dict[str, GroupProgress] = {}
    counted = 0
    for label, size in _iter_sizes(rows, labels, limit + 1):
        groups[label] = GroupProgress(label, is_partial=size > limit)
        counted += size
        if counted >= MAX_COUNTED_JOBS_PER_PAGE:
            break

    members = db.force_index(rows, "leasequeue_group")
    small = [label for label, group in groups.items() if not group.is_partial]
    selections = [members.filter(group__in=small)]
    last_uncounted_ids = {}
    for label in groups.keys() - small:
        newest = get_newest_members(rows, [label])
        pk = newest.values_list("pk", flat=True)[limit:].first() or 0
        last_uncounted_ids[label] = pk
        selections.append(members.filter(group=label, pk__gt=pk))
        groups[label].first_dispatch = newest.values_list(
            "created_at", flat=True
        ).last()
    for jobs in selections:
        for label, status, count, first, last in jobs.values_list(
            "group", "status"
        ).annotate(Count("pk"), Min("created_at"), Max("finished_at")):
            group = groups[label]
            group.counts[status] = count
            group.first_dispatch = min(first, group.first_dispatch or first)
            group.last_end = max(filter(None, (last, group.last_end)), default=None)

    # A large group must not look successful just because its failures are old.
    if last_uncounted_ids and Status.FAILED not in samples:
        samples = samples | {Status.FAILED: sample_grouped_jobs(rows, Status.FAILED)[0]}
    for job in chain.from_iterable(samples.values()):
        if job.pk <= last_uncounted_ids.get(job.group, 0):
            groups[job.group].counts[job.status] += 1
    return list(groups.values())


def _iter_sizes(
    rows: QuerySet[Job], labels: list[str], limit: int
) -> Iterator[tuple[str, int]]:
    """Yield each label with the number of its jobs, up to `limit`."""
    for batch in split_into_batches(labels, SIZE_BATCH_SIZE):
        filters = [{"group": label} for label in batch]
        sizes = db.count_up_to_limit(rows, "leasequeue_group", filters, limit)
        yield from zip(batch, sizes, strict=True)
