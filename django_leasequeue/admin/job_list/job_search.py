"""Implement the search box of the job list.

To stay fast with millions of jobs, a search either uses an index or scans rows for a
limited time.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from django.db.models import QuerySet

from django_leasequeue import clock, db
from django_leasequeue.admin import base
from django_leasequeue.admin.job_list.job_range import (
    IdRange,
    IndexableJobFilters,
    SearchScope,
    build_search_scope_from_ids,
    find_finished_job_ids,
    find_job_ids_by_index,
    get_next_id_range_to_scan,
    get_queue_names,
)
from django_leasequeue.db.queries.bounded_reads import search_trigram_index
from django_leasequeue.dedup import MAX_DEDUP_ID_LENGTH
from django_leasequeue.jobs import search
from django_leasequeue.jobs.errors.error_filter import MAY_HAVE_ERROR, ErrorFilter
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL

# Time limit for a substring search. It is checked after each batch of jobs.
SEARCH_TIME_LIMIT_SECONDS = 1.0
# Maximum results of a search outside the change list, such as for an autocomplete field.
MAX_AUTOCOMPLETE_RESULTS = 1_000
MAX_JOB_ID = 2**63 - 1


def search_exact(rows: QuerySet[Job], text: str, id_range: IdRange) -> SearchScope:
    """Find the jobs whose id, deduplication id or group equals the search text.

    These lookups use indexes, so unlike a substring search, they aren't limited to the
    part of the table that can be scanned in time.
    """
    if not text.strip() or len(text) > MAX_DEDUP_ID_LENGTH:
        return SearchScope(id_range, [])
    ids = id_range.filter_and_sort(_find_exact_match_ids(rows, text, id_range))
    return build_search_scope_from_ids(id_range, ids, base.MAX_LISTED_JOBS)


def search_substring(
    rows: QuerySet[Job], query: search.JobSearch, scope: SearchScope
) -> SearchScope:
    """Search jobs for a substring, until time runs out or there are enough matches.

    `scope` says which jobs to search. The returned SearchScope has the matches in
    `matched_ids`. It also records where the search stopped, so that the user can
    continue it.
    """
    deadline = clock.now() + SEARCH_TIME_LIMIT_SECONDS
    jobs, id_range = _get_unfiltered_jobs(rows), scope.id_range
    keys = search_trigram_index(
        jobs.filter(query.condition), query.term, base.MAX_LISTED_JOBS
    )
    if keys is not None:
        scope = SearchScope(id_range, id_range.filter_and_sort(keys))
    candidates = rows.filter(query.condition)
    matches, searched_count, last = set[int](), 0, None
    for batch in _iter_batches(jobs, scope):
        matches.update(
            query.filter_matches(
                rows, batch.find_matching_ids(candidates, search.SEARCH_BATCH_SIZE)
            )
        )
        searched_count, last = (
            searched_count + batch.searched_count,
            batch.last_searched_id,
        )
        if len(matches) > base.MAX_LISTED_JOBS or clock.now() >= deadline:
            break
    if last is not None and "\0" not in query.term:
        # The search stopped before reaching all jobs. In case the search term is a task
        # name, also look up that task's finished jobs, which an index finds quickly.
        task_job_ids, _ = find_finished_job_ids(
            jobs, sorted(FINAL), None, query.term, id_range.oldest_first
        )
        task_jobs = SearchScope(
            id_range, id_range.filter_and_sort(task_job_ids)[: base.MAX_LISTED_JOBS]
        )
        matches.update(
            query.filter_matches(
                rows, task_jobs.find_matching_ids(candidates, base.MAX_LISTED_JOBS)
            )
        )
    return SearchScope(
        id_range,
        [],
        frozenset(matches),
        last_searched_id=last,
        searched_count=searched_count,
    )


def search_errors(
    rows: QuerySet[Job], error_filter: ErrorFilter, scope: SearchScope
) -> SearchScope:
    """Narrow `scope` to the jobs of `rows` whose current error passes the filter.

    The errors of all candidates from an index are read, and those of at most
    MAX_LISTED_JOBS other jobs. The result records where the search stopped.
    """
    ids = replace(scope, candidate_ids=[]).find_matching_ids(
        rows.filter(MAY_HAVE_ERROR), base.MAX_LISTED_JOBS
    )
    others = build_search_scope_from_ids(scope.id_range, ids, base.MAX_LISTED_JOBS)
    candidates = db.force_index(db.filter_by_ids(rows.order_by(), scope.candidate_ids))
    examined = {*others.candidate_ids, *candidates.values_list("pk", flat=True)}
    matches = error_filter.filter_ids(rows, sorted(examined))
    return combine_searches(matches, scope, others)


def combine_searches(matches: Iterable[int], *scopes: SearchScope) -> SearchScope:
    """Return a scope of these matches that stops where the first of the searches stopped."""
    id_range = scopes[0].id_range
    stops = {
        scope.last_searched_id: scope.searched_count
        for scope in scopes
        if scope.last_searched_id is not None
    }
    result = SearchScope(id_range, [], frozenset(matches))
    if not stops:
        return result
    last = min(stops) if id_range.oldest_first else max(stops)
    return replace(result, last_searched_id=last, searched_count=stops[last])


def _iter_batches(jobs: QuerySet[Job], scope: SearchScope) -> Iterator[SearchScope]:
    """Split the jobs to search into batches, so that the search can stop when time runs out.

    If indexes have already narrowed the search down to a list of job ids, split that
    list. Otherwise, go through the table in consecutive ranges of ids.
    """
    remaining = scope.id_range
    if scope.scan_range is None:
        for start in range(0, len(scope.candidate_ids), search.SEARCH_BATCH_SIZE):
            ids = scope.candidate_ids[start : start + search.SEARCH_BATCH_SIZE]
            last = (
                scope.last_searched_id
                if ids[-1] == scope.candidate_ids[-1]
                else ids[-1]
            )
            yield SearchScope(
                remaining, ids, last_searched_id=last, searched_count=len(ids)
            )
        return
    while True:
        scan_range, last = get_next_id_range_to_scan(
            jobs, remaining, search.SEARCH_BATCH_SIZE
        )
        yield SearchScope(
            remaining,
            [],
            scan_range=scan_range,
            last_searched_id=last,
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
    ids = search_exact(rows, text, id_range).find_matching_ids(
        rows, MAX_AUTOCOMPLETE_RESULTS
    )
    if not ids:
        query = search.JobSearch(text, in_arguments=False)
        ids = id_range.filter_and_sort(
            search_substring(
                rows, query, SearchScope(id_range, [], scan_range=id_range)
            ).matched_ids
        )
    return rows.filter(pk__in=ids[:MAX_AUTOCOMPLETE_RESULTS])


def _get_unfiltered_jobs(rows: QuerySet[Job]) -> QuerySet[Job]:
    return Job._base_manager.using(rows.db).order_by()


def _find_exact_match_ids(
    rows: QuerySet[Job], text: str, id_range: IdRange
) -> set[int]:
    """Return the ids of the jobs whose id, dedup id or group equals the search text."""
    jobs, term = _get_unfiltered_jobs(rows), text.strip()
    # Query each column separately, since no database would use its indexes for an OR of them.
    ids = set()
    # int() alone would read a search term such as "2024_01" as the job id 202401, so
    # check isdecimal() first.
    number = term.removeprefix("#")
    if number.isdecimal() and 0 < int(number) <= MAX_JOB_ID:
        ids.add(int(number))
    # Also filter by queue, so that the unique index on (queue, dedup id) can be used.
    with_dedup_id = jobs.filter(
        queue__in=get_queue_names(jobs), dedup_id__in={text, term}
    )
    ids.update(with_dedup_id.values_list("pk", flat=True))
    [group_lookup] = find_job_ids_by_index(
        jobs, IndexableJobFilters(group=term), id_range
    )
    return ids | group_lookup.ids
