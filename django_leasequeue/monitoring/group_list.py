"""List groups of jobs with their progress, at a cost that does not grow with the table.

No table stores groups, so their labels are read from the index of the column `group`.
That index has no statuses. To filter by status, the jobs are found through the indexes of
that status instead.
"""

import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Count, Max, Min, QuerySet

from django_leasequeue import db
from django_leasequeue.db.bounded_reads import get_distinct_values
from django_leasequeue.jobs.batching import sorted_id_batches
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Blocked, Status
from django_leasequeue.tasks.job_spec import MAX_GROUP_LABEL_LENGTH
from django_leasequeue.validation import check_storable_string
from django_leasequeue.workflows.dependencies import get_group_wait_queryset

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
# Only the newest jobs of a larger group are counted.
MAX_COUNTED_JOBS_PER_GROUP = 20_000
# A page ends early once its groups have this many jobs.
MAX_COUNTED_JOBS_PER_PAGE = 100_000
# Maximum number of jobs that a filter by status reads from one index.
MAX_SAMPLED_JOBS = 10_000
# Maximum number of queues, or of (queue, task) pairs, whose jobs are sampled.
MAX_INDEX_RANGES = 200
# Maximum number of queries for the labels of one page.
MAX_LABEL_READS = 20
# The Celery bridge gives each job a group of its own. These groups would bury all others,
# so they are only listed when they are searched for.
CELERY_PREFIX = "celery:"
# This label sorts after all generated Celery ids, in any collation.
_AFTER_CELERY_LABELS = f"{CELERY_PREFIX}zzzz"


@dataclass
class GroupProgress:
    """A group's jobs by status. If `is_partial` is true, only the newest were counted."""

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
    is_complete: bool = True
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
            found = _find_labels(rows, prefix, start or prefix, limit + 1)
        else:
            found = _find_labels_by_status(rows, prefix, status, start)
        labels = list(found.starts)
        groups = _count_jobs(rows, labels[:limit])
    remaining = labels[len(groups) :]
    return GroupPage(
        # A group may have lost its last job since its label was read.
        [group for group in groups if group.total],
        found.starts[remaining[0]] if remaining else found.resume_at,
        found.is_complete,
        found.skipped_celery_groups,
    )


def _is_skipped(label: str, prefix: str) -> bool:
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


def _find_labels_by_status(
    rows: QuerySet[Job], prefix: str, status: str, start: str
) -> _Labels:
    jobs, is_complete = sample_grouped_jobs(rows, status)
    newest = {label: pk for pk, label in sorted(jobs) if label.startswith(prefix)}
    starts = {
        label: str(pk)
        for label, pk in sorted(newest.items(), key=lambda item: -item[1])
        if not _is_skipped(label, prefix) and (not start or pk <= int(start))
    }
    has_skipped = any(_is_skipped(label, prefix) for label in newest)
    return _Labels(starts, None, is_complete, has_skipped)


def sample_grouped_jobs(
    rows: QuerySet[Job], status: str
) -> tuple[list[tuple[int, str]], bool]:
    """Return the (id, group) of jobs in one of STATUS_FILTERS, and whether those are all.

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
        (pk, label)
        for batch in sorted_id_batches(ids)
        for pk, label in db.filter_by_ids(rows, batch, status__in=statuses).values_list(
            "pk", "group"
        )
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
    yield "leasequeue_awaits_slot", [{}], []
    for suspect in (0, 1):
        lanes = [{"suspect": suspect, "queue": queue} for queue in queues]
        yield "leasequeue_claim", lanes, []
    states = (Blocked.NOT_BLOCKED_WITH_LIMITS, Blocked.AWAITS_TURN_IN_LINE)
    yield "leasequeue_limited", [{"blocked": state.value} for state in states], []


# --- Counting


def _count_jobs(rows: QuerySet[Job], labels: list[str]) -> list[GroupProgress]:
    """Count the jobs of the first groups, as many as MAX_COUNTED_JOBS_PER_PAGE allows."""
    limit = MAX_COUNTED_JOBS_PER_GROUP
    filters = [{"group": label} for label in labels]
    sizes = db.count_up_to_limit(rows, "leasequeue_group", filters, limit + 1)
    groups: dict[str, GroupProgress] = {}
    counted = 0
    for label, size in zip(labels, sizes, strict=True):
        if counted >= MAX_COUNTED_JOBS_PER_PAGE:
            break
        groups[label] = GroupProgress(label, is_partial=size > limit)
        counted += size

    members = db.force_index(rows, "leasequeue_group")
    small = [label for label, group in groups.items() if not group.is_partial]
    selections = [members.filter(group__in=small)]
    for label in groups.keys() - small:
        [newest] = db.get_first_pks(
            rows, "leasequeue_group", [{"group": label}], limit, ["-group", "-pk"]
        )
        selections.append(members.filter(group=label, pk__gte=min(newest, default=0)))
    for jobs in selections:
        for label, status, count, first, last in jobs.values_list(
            "group", "status"
        ).annotate(Count("pk"), Min("created_at"), Max("finished_at")):
            group = groups[label]
            group.counts[status] = count
            group.first_dispatch = min(first, group.first_dispatch or first)
            group.last_end = max(filter(None, (last, group.last_end)), default=None)
    return list(groups.values())
