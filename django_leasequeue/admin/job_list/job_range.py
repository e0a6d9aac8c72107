"""Decide which rows of the job table to read for a filtered job list.

The whole table is never scanned. If possible, an index is used to find the matching
jobs. Otherwise, a limited number of consecutive rows is scanned. See build_search_scope().
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple

from django.contrib.admin.options import IncorrectLookupParameters
from django.db.models import QuerySet
from django.utils import timezone

from django_leasequeue import db
from django_leasequeue.admin import base
from django_leasequeue.db.queries.bounded_reads import (
    get_distinct_values,
    get_pending_index_ranges,
)
from django_leasequeue.jobs.why.obstacles import (
    ALL_BLOCKED,
    PendingState,
    get_filter_for_pending_state,
)
from django_leasequeue.limits.queue_pauses import PausedQueues
from django_leasequeue.models import GroupWait, Job, LimitKey, Queue
from django_leasequeue.monitoring.backlog import sample_pending_ids
from django_leasequeue.monitoring.errors.error_candidates import (
    find_failed_jobs,
    find_pending_jobs,
)
from django_leasequeue.monitoring.errors.error_groups import MAX_EXAMINED_JOBS
from django_leasequeue.states import FINAL, Status
from django_leasequeue.utils.parsing import parse_time


class InvalidTimeParameter(IncorrectLookupParameters):
    """A time in the URL can't be parsed. The message is shown to the user."""


def parse_url_datetime(text: str) -> datetime:
    """Parse an ISO 8601 datetime from the URL, assuming the current time zone if it is naive."""
    try:
        return timezone.localtime(parse_time(text).astimezone(UTC))
    except ValueError as error:
        raise InvalidTimeParameter(str(error)) from error
    except OverflowError as error:
        raise InvalidTimeParameter(f"{text!r} is not a valid time.") from error


# Maximum rows scanned when no index covers the filters. This takes half a second on the
# slowest supported database, regardless of the table's size.
MAX_SCANNED_ROWS = 50_000
# Maximum index entries read for one job list. The limit applies separately to finished
# jobs and to pending jobs.
MAX_INDEX_ENTRIES_READ = 20_000
# Finding jobs by index takes one lookup per queue, or for finished jobs one per
# combination of queue and task. These constants limit the number of such lookups.
MAX_QUEUE_TASK_PAIRS, MAX_QUEUES = 200, 200


class IndexableJobFilters(NamedTuple):
    """The filters of a job list that an index can help with. None means no filter."""

    status: str | None = None
    queue: str | None = None
    task: str | None = None
    group: str | None = None
    schedule: str | None = None
    state: str | None = None
    ended_since: str | None = None
    ended_until: str | None = None
    # Whether to look up only the jobs that can have a current error.
    has_error: Literal[True] | None = None


class IdRange(NamedTuple):
    """A range of job ids, `low` <= id < `high`, and the direction in which to search it.

    A bound of None means unbounded. With `oldest_first`, the search starts at `low`.
    """

    low: int | None = None
    high: int | None = None
    oldest_first: bool = False

    def filter_jobs[RowT](self, jobs: QuerySet[Job, RowT]) -> QuerySet[Job, RowT]:
        """Filter a queryset to the jobs in this range."""
        if self.low is not None:
            jobs = jobs.filter(pk__gte=self.low)
        return jobs if self.high is None else jobs.filter(pk__lt=self.high)

    def contains(self, pk: int) -> bool:
        """Return whether a job id is in this range."""
        return (self.low or 0) <= pk and (self.high is None or pk < self.high)

    def intersect(self, low: int | None = None, high: int | None = None) -> "IdRange":
        """Return the intersection of this range with the given bounds."""
        lows = [bound for bound in (self.low, low) if bound is not None]
        highs = [bound for bound in (self.high, high) if bound is not None]
        return self._replace(low=max(lows, default=None), high=min(highs, default=None))

    def filter_and_sort(self, ids: Iterable[int]) -> list[int]:
        """Return the ids that are in this range, sorted in the search direction."""
        return sorted(filter(self.contains, ids), reverse=not self.oldest_first)

    @property
    def ordering(self) -> str:
        """The order_by() argument for the search direction."""
        return "pk" if self.oldest_first else "-pk"


@dataclass(frozen=True)
class SearchScope:
    """The part of the job table that is searched to build a filtered job list.

    The table may be too big to search in full. So only the jobs found by an index are
    considered, plus at most one range of ids that is scanned row by row.

    - `candidate_ids`: jobs found by an index that must still be checked against the
      list's filters, in display order.
    - `matched_ids`: jobs that are already known to match.
    - `scan_range`: the range of ids to scan, or None if no scan is needed.
    - `last_searched_id`: the job id at which the search stops, or None if it covers all
      jobs.
    - `searched_count`: an upper bound on the number of jobs searched.
    """

    id_range: IdRange
    candidate_ids: list[int]
    matched_ids: frozenset[int] = frozenset()
    scan_range: IdRange | None = None
    last_searched_id: int | None = None
    searched_count: int = 0

    def find_matching_ids(self, rows: QuerySet[Job], limit: int) -> list[int]:
        """Search this part of the table, and return the ids of the jobs that match `rows`.

        The ids are in display order. At most `limit` + 1 are returned, so that the
        caller can tell whether there are more than `limit`.
        """
        matches: set[int] = set()
        rows = db.force_primary_key(rows)
        ids = rows.order_by(self.id_range.ordering).values_list("pk", flat=True)
        if self.scan_range is not None:
            matches.update(self.scan_range.filter_jobs(ids)[: limit + 1])
        if len(matches) <= limit:
            matches.update(self.matched_ids)
            if self.candidate_ids:
                found = db.filter_by_ids(rows.order_by(), self.candidate_ids)
                matches.update(found.values_list("pk", flat=True))
        return self.id_range.filter_and_sort(matches)[: limit + 1]

    def add_sampled_matches(
        self, rows: QuerySet[Job], ids: list[int], queue: str | None, limit: int
    ) -> list[int]:
        """Fill up an incomplete list of pending jobs from the sample that the backlog counts.

        A flood may stand between other jobs, where neither the indexes nor the scan reach it.
        So the range of ids with the most matches in the sample is scanned as well.
        """
        if self.last_searched_id is None or len(ids) > limit:
            return ids
        weights, _ = sample_pending_ids(rows.db, [queue] if queue else [])
        sample = SearchScope(self.id_range, list(weights.keys() - ids))
        found, blocks = sample.find_matching_ids(rows, limit), Counter[int]()
        for pk in found:
            blocks[pk - pk % MAX_SCANNED_ROWS] += weights[pk]
        for low, _count in blocks.most_common(1):
            block = self.id_range.intersect(low, low + MAX_SCANNED_ROWS)
            scope = SearchScope(block, [], scan_range=block)
            found += scope.find_matching_ids(rows, limit)
        return self.id_range.filter_and_sort({*ids, *found})[: limit + 1]


def build_search_scope(
    jobs: QuerySet[Job],
    filters: IndexableJobFilters,
    id_range: IdRange,
    has_no_other_filters: bool,
) -> SearchScope:
    """Decide which jobs must be searched to find those that match `filters`.

    Look the jobs up by index where possible. If the indexes may have missed some, also
    scan a limited number of rows.

    `has_no_other_filters` means that the user is filtering by nothing but `filters`.
    Jobs that an index has shown to match then need no second check.
    """
    lookups = find_job_ids_by_index(jobs, filters, id_range)
    matched, candidates = set[int](), set[int]()
    for lookup in lookups:
        (
            matched
            if lookup.all_ids_match_filters and has_no_other_filters
            else candidates
        ).update(lookup.ids)
    ids = id_range.filter_and_sort(candidates)
    # The page of errors counts the jobs that failed last, whatever their ids. Keep them
    # all, so that its links find those jobs.
    keeps_all = filters.has_error and filters.group is None and filters.schedule is None
    count = len(ids) if keeps_all else base.MAX_LISTED_JOBS
    if all(lookup.is_complete for lookup in lookups):
        return build_search_scope_from_ids(id_range, ids, count, frozenset(matched))
    scan_range, last = get_next_id_range_to_scan(jobs, id_range, MAX_SCANNED_ROWS)
    return SearchScope(
        id_range,
        ids[:count],
        frozenset(matched),
        scan_range,
        last,
        MAX_SCANNED_ROWS,
    )


def build_search_scope_from_ids(
    id_range: IdRange,
    ids: list[int],
    count: int,
    matched_ids: frozenset[int] = frozenset(),
) -> SearchScope:
    """Return a SearchScope that covers only the first `count` of the given job ids.

    If there are more ids, it records where the search stops so that it can be
    continued.
    """
    last = ids[count - 1] if len(ids) > count else None
    return SearchScope(
        id_range, ids[:count], matched_ids, last_searched_id=last, searched_count=count
    )


def get_next_id_range_to_scan(
    jobs: QuerySet[Job], id_range: IdRange, count: int
) -> tuple[IdRange, int | None]:
    """Return (the id range of the next `count` jobs to scan, the id of the last of them).

    The jobs are taken from the start of `id_range`. If no jobs remain after them, the
    second value is None.
    """
    bounded = (
        id_range.filter_jobs(jobs)
        .order_by(id_range.ordering)
        .values_list("pk", flat=True)
    )
    ends = list(db.force_index(bounded)[count - 1 : count + 1])
    if len(ends) < 2:
        return id_range, None
    last = ends[0]
    if id_range.oldest_first:
        return id_range.intersect(high=last + 1), last
    return id_range.intersect(low=last), last


class JobIdsFromDatabaseIndex(NamedTuple):
    """The job ids found by querying one database index of the job table.

    `all_ids_match_filters` is False if the ids are only candidates that still have to be
    checked. `is_complete` is False if the index has more entries than were read.
    """

    ids: set[int]
    all_ids_match_filters: bool
    is_complete: bool


def find_job_ids_by_index(
    jobs: QuerySet[Job], filters: IndexableJobFilters, id_range: IdRange
) -> list[JobIdsFromDatabaseIndex]:
    """Use database indexes to find the jobs that may match the filters.

    Return one result per lookup. The number of queries doesn't grow with the number of
    jobs.
    """
    if filters.group is not None:
        # Read the index in the list's sort order, so that a truncated result contains
        # the jobs that are listed first.
        [group_ids] = db.get_first_pks(
            id_range.filter_jobs(jobs),
            "leasequeue_group",
            [{"group": filters.group}],
            base.MAX_LISTED_JOBS + 1,
            [id_range.ordering],
        )
        return [
            JobIdsFromDatabaseIndex(
                {*group_ids}, filters == IndexableJobFilters(group=filters.group), True
            )
        ]
    if filters.schedule is not None:
        ticks = jobs.filter(schedule=filters.schedule)
        ticks = ticks.order_by("tick" if id_range.oldest_first else "-tick")
        ticks = db.force_index(ticks, "leasequeue_tick")
        job_ids = {*ticks.values_list("pk", flat=True)[: base.MAX_LISTED_JOBS + 1]}
        is_exact = filters == IndexableJobFilters(schedule=filters.schedule)
        return [
            JobIdsFromDatabaseIndex(
                job_ids, is_exact, len(job_ids) <= base.MAX_LISTED_JOBS
            )
        ]
    if filters == IndexableJobFilters():
        return [JobIdsFromDatabaseIndex(set(), False, False)]
    return [*_find_job_ids_by_status(jobs, filters, id_range)]


def get_queue_names(jobs: QuerySet[Job]) -> list[str]:
    """Return the names of up to MAX_QUEUES queues that have jobs of any status."""
    return get_distinct_values(jobs.model._meta.db_table, "queue", MAX_QUEUES, jobs.db)


def _find_job_ids_by_status(
    jobs: QuerySet[Job], filters: IndexableJobFilters, id_range: IdRange
) -> Iterator[JobIdsFromDatabaseIndex]:
    """Find jobs by index, separately for finished, running and pending jobs.

    Each of the three has its own indexes. Statuses that the filters rule out are
    skipped.
    """
    statuses = list(Status) if filters.status is None else [filters.status]
    if filters.state is not None:
        statuses = [status for status in statuses if status == Status.PENDING]
    if filters.has_error:
        statuses = [s for s in statuses if s in (Status.FAILED, Status.PENDING)]
    if filters.ended_since or filters.ended_until:
        statuses = [status for status in statuses if status in FINAL]
    if filters.ended_since:
        jobs = jobs.filter(finished_at__gte=parse_url_datetime(filters.ended_since))
    if filters.ended_until:
        jobs = jobs.filter(finished_at__lt=parse_url_datetime(filters.ended_until))
    final = sorted(FINAL.intersection(statuses))
    is_exact = filters.task is None and filters.queue is None
    if final and filters.has_error:
        # Find jobs with errors as the page of errors does, since its links lead here.
        tasks = () if filters.task is None else [filters.task]
        failed = find_failed_jobs(
            jobs, MAX_INDEX_ENTRIES_READ, queue=filters.queue, tasks=tasks
        )
        is_complete = not (failed.truncated or failed.has_more_tasks)
        yield JobIdsFromDatabaseIndex({*failed.ids}, False, is_complete)
    elif final:
        ids, is_complete = find_finished_job_ids(
            jobs, final, filters.queue, filters.task, id_range.oldest_first
        )
        yield JobIdsFromDatabaseIndex(ids, True, is_complete)
    if Status.RUNNING in statuses:
        ids, is_complete = _read_job_ids_from_index(
            jobs, "leasequeue_lease", [{}], base.MAX_LISTED_JOBS
        )
        yield JobIdsFromDatabaseIndex(ids, is_exact, is_complete)
    if Status.PENDING in statuses and filters.has_error:
        found, is_complete = find_pending_jobs(jobs, MAX_EXAMINED_JOBS, filters.queue)
        yield JobIdsFromDatabaseIndex({*found}, False, is_complete)
    elif Status.PENDING in statuses:
        yield from _find_pending_job_ids(jobs, filters)


def _find_pending_job_ids(
    jobs: QuerySet[Job], filters: IndexableJobFilters
) -> Iterator[JobIdsFromDatabaseIndex]:
    """Find pending jobs by index, yielding one result per lookup.

    No single index covers all pending jobs, since where a job is indexed depends on
    what it is waiting for.
    """
    has_no_task_filter = filters.task is None
    is_exact = has_no_task_filter and filters.queue is None
    jobs_in_state = (
        jobs
        if filters.state is None
        else jobs.filter(get_filter_for_pending_state(filters.state, jobs.db))
    )
    names = []
    if filters.state not in (PendingState.BLOCKED, ALL_BLOCKED):
        names = get_queue_names(jobs) if filters.queue is None else [filters.queue]
    # The jobs of a paused key or task are in any queue, and mostly marked as blocked.
    includes_paused_keys = (
        filters.state == PendingState.PAUSED
        and LimitKey.objects.using(jobs.db).paused().exists()
    )
    state = None if includes_paused_keys else filters.state
    queues = _select_queues_for_state(names, state, jobs.db)
    includes_blocked = state in (None, PendingState.BLOCKED, ALL_BLOCKED)
    for index, ranges in get_pending_index_ranges(queues).items():
        if index == "leasequeue_claim":
            ids, is_complete = _read_job_ids_from_index(
                jobs_in_state, index, ranges, MAX_INDEX_ENTRIES_READ
            )
            yield JobIdsFromDatabaseIndex(
                ids, has_no_task_filter, is_complete and len(names) < MAX_QUEUES
            )
        elif includes_blocked or index != "leasequeue_awaits_slot":
            ids, is_complete = _read_job_ids_from_index(
                jobs_in_state, index, ranges, base.MAX_LISTED_JOBS * len(ranges)
            )
            yield JobIdsFromDatabaseIndex(ids, is_exact, is_complete)
    if includes_blocked:
        waits = GroupWait.objects.using(jobs.db).order_by()
        ids = {*waits.values_list("job_id", flat=True)[: base.MAX_LISTED_JOBS + 1]}
        yield JobIdsFromDatabaseIndex(ids, False, len(ids) <= base.MAX_LISTED_JOBS)


def _select_queues_for_state(
    names: list[str], state: str | None, using: str
) -> list[str]:
    """Return the queues among `names` that can have jobs in this state.

    A lookup in any other queue would read all of its pending jobs and find none.
    """
    if state not in (PendingState.READY, PendingState.PAUSED):
        return names
    paused = PausedQueues(Queue.objects.using(using).paused())
    wants_paused = state == PendingState.PAUSED
    return [name for name in names if (name in paused) == wants_paused]


def find_finished_job_ids(
    jobs: QuerySet[Job],
    statuses: Sequence[str],
    queue: str | None,
    task: str | None,
    oldest_first: bool = False,
) -> tuple[set[int], bool]:
    """Find finished jobs by index, and return (job ids, whether the result is complete).

    If there are too many, return the most recently finished jobs of each queue and
    task, or the earliest ones if `oldest_first` is true.
    """
    conditions = []
    table = jobs.model._meta.db_table
    for status in statuses:
        pairs = db.get_finished_queue_task_pairs(
            table, Status(status), MAX_QUEUE_TASK_PAIRS + 1, jobs.db
        )
        if len(pairs) > MAX_QUEUE_TASK_PAIRS:
            return set(), False
        conditions += [
            {"status": status, "queue": pair_queue, "task": pair_task}
            for pair_queue, pair_task in pairs
            if queue in (None, pair_queue) and task in (None, pair_task)
        ]
    order = ["finished_at", "pk"] if oldest_first else ["-finished_at", "-pk"]
    return _read_job_ids_from_index(
        jobs, "leasequeue_finished", conditions, MAX_INDEX_ENTRIES_READ, order
    )


def _read_job_ids_from_index(
    jobs: QuerySet[Job],
    index: str,
    conditions: Sequence[dict[str, Any]],
    max_entries: int,
    order: Sequence[str] = (),
) -> tuple[set[int], bool]:
    """Read job ids from a database index, and return (ids, whether all were read).

    Each item of `conditions` is a dict of filter() arguments for one lookup. The
    lookups share the `max_entries` limit equally, so about that many ids are read at
    most.
    """
    if not conditions:
        return set(), True
    limit = max(max_entries // len(conditions), 1)
    parts = db.get_first_pks(jobs, index, conditions, limit + 1, order)
    return {pk for part in parts for pk in part}, max(map(len, parts)) <= limit
