"""Implement the search box of the job list.

To stay fast with millions of jobs, a search uses an index or reads only the list's next rows.
"""

from collections.abc import Iterator

from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.admin import base
from django_leasequeue.admin.job_range import (
    IdRange,
    IndexFilters,
    SearchedRange,
    find_by_index,
    find_finished,
    get_queue_names,
    get_scan_range,
    plan_search_of_ids,
)
from django_leasequeue.db.bounded_reads import search_trigram_index
from django_leasequeue.dedup import MAX_DEDUP_ID_LENGTH
from django_leasequeue.jobs import search
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL

# A search starts no new batch after this many seconds.
TIME_BUDGET_SECONDS = 1.0
# Maximum results of a search outside the change list, such as for an autocomplete field.
MAX_AUTOCOMPLETE_RESULTS = 1_000
MAX_JOB_ID = 2**63 - 1


def search_exact(rows: QuerySet[Job], text: str, id_range: IdRange) -> SearchedRange:
    """Find the jobs whose id, dedup id or group equals the search text.

    Each lookup uses an index, so it finds jobs at any distance from the start of the
    list.
    """
    if not text.strip() or len(text) > MAX_DEDUP_ID_LENGTH:
        return SearchedRange(id_range, [])
    ids = id_range.filter_and_sort(_find_exact_ids(rows, text, id_range))
    return plan_search_of_ids(id_range, ids, base.MAX_LISTED_JOBS)


def search_substring(
    rows: QuerySet[Job], query: search.Search, scope: SearchedRange
) -> SearchedRange:
    """Search for substring matches in batches, until time runs out or the list is full.

    `scope` holds the jobs that the list's filters allow. The result has the matches in
    `matched_ids`, and records how far the search got.
    """
    deadline = clock.now() + TIME_BUDGET_SECONDS
    jobs, id_range = _all_jobs(rows), scope.id_range
    keys = search_trigram_index(
        jobs.filter(query.condition), query.term, base.MAX_LISTED_JOBS
    )
    if keys is not None:
        scope = SearchedRange(id_range, id_range.filter_and_sort(keys))
    candidates = rows.filter(query.condition)
    matches, searched_count, last = set[int](), 0, None
    for batch in _iter_batches(jobs, scope):
        matches.update(
            query.filter_matches(
                rows, batch.find_ids(candidates, search.SEARCH_BATCH_SIZE)
            )
        )
        searched_count, last = searched_count + batch.searched_count, batch.last_id
        if len(matches) > base.MAX_LISTED_JOBS or clock.now() >= deadline:
            break
    if last is not None and "\0" not in query.term:
        # The search stopped early. If the text is a task name, add its finished jobs by index.
        task_job_ids, _ = find_finished(
            jobs, sorted(FINAL), None, query.term, id_range.oldest_first
        )
        task_jobs = SearchedRange(
            id_range, id_range.filter_and_sort(task_job_ids)[: base.MAX_LISTED_JOBS]
        )
        matches.update(
            query.filter_matches(
                rows, task_jobs.find_ids(candidates, base.MAX_LISTED_JOBS)
            )
        )
    return SearchedRange(
        id_range, [], frozenset(matches), last_id=last, searched_count=searched_count
    )


def _iter_batches(jobs: QuerySet[Job], scope: SearchedRange) -> Iterator[SearchedRange]:
    """Yield batches of jobs to search: the index's candidates, or else the whole id range."""
    remaining = scope.id_range
    if scope.scan_range is None:
        for start in range(0, len(scope.candidate_ids), search.SEARCH_BATCH_SIZE):
            ids = scope.candidate_ids[start : start + search.SEARCH_BATCH_SIZE]
            last = scope.last_id if ids[-1] == scope.candidate_ids[-1] else ids[-1]
            yield SearchedRange(remaining, ids, last_id=last, searched_count=len(ids))
        return
    while True:
        scan_range, last = get_scan_range(jobs, remaining, search.SEARCH_BATCH_SIZE)
        yield SearchedRange(
            remaining,
            [],
            scan_range=scan_range,
            last_id=last,
            searched_count=search.SEARCH_BATCH_SIZE,
        )
        if last is None:
            return
        remaining = (
            remaining.intersect(low=last + 1)
            if remaining.oldest_first
            else remaining.intersect(high=last)
        )


def search_queryset(rows: QuerySet[Job], text: str) -> QuerySet[Job]:
    """Filter a queryset by a search made outside the change list, such as by autocomplete."""
    if not text.strip():
        return rows
    id_range = IdRange()
    ids = search_exact(rows, text, id_range).find_ids(rows, MAX_AUTOCOMPLETE_RESULTS)
    if not ids:
        query = search.Search(text, in_arguments=False)
        ids = id_range.filter_and_sort(
            search_substring(
                rows, query, SearchedRange(id_range, [], scan_range=id_range)
            ).matched_ids
        )
    return rows.filter(pk__in=ids[:MAX_AUTOCOMPLETE_RESULTS])


def _all_jobs(rows: QuerySet[Job]) -> QuerySet[Job]:
    return Job._base_manager.using(rows.db).order_by()


def _find_exact_ids(rows: QuerySet[Job], text: str, id_range: IdRange) -> set[int]:
    """Return the ids of the jobs whose id, dedup id or group equals the search text."""
    jobs, term = _all_jobs(rows), text.strip()
    # Query each column separately, since no database would use its indexes for an OR of them.
    ids = set()
    # Check isdecimal() first, since int() would also accept a label such as "2024_01".
    if term.isdecimal() and 0 < int(term) <= MAX_JOB_ID:
        ids.add(int(term))
    # Filter by queue as well, because it is the first column of the unique index.
    with_dedup_id = jobs.filter(
        queue__in=get_queue_names(jobs), dedup_id__in={text, term}
    )
    ids.update(with_dedup_id.values_list("pk", flat=True))
    [group_lookup] = find_by_index(jobs, IndexFilters(group=term), id_range)
    return ids | group_lookup.ids
