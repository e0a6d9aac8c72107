"""Implement the search box of the job list.

To stay fast with millions of jobs, a search uses an index or reads only the list's next rows.
"""

from collections.abc import Iterator

from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.admin import base
from django_leasequeue.admin.job_range import (
    Range,
    SearchedRange,
    Wanted,
    by_index,
    finished,
    next_to,
    of_indexed,
    queues,
)
from django_leasequeue.db.bounded_reads import keys_by_trigrams
from django_leasequeue.dedup import MAX_LENGTH
from django_leasequeue.jobs import search
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL

# Seconds after which a search begins no further step.
SECONDS = 1.0
# Jobs that a search outside the list of jobs finds, as for an autocomplete field.
MOST_FOUND = 1_000
LARGEST_ID = 2**63 - 1


def whole(rows: QuerySet[Job], text: str, where: Range) -> SearchedRange:
    """Return the jobs whose id, dedup id or group is the text.

    However far from the list's begin they are: each by its index.
    """
    if not text.strip() or len(text) > MAX_LENGTH:
        return SearchedRange(where, [])
    ids = where.sorted(_called(rows, text, where))
    return of_indexed(where, ids, base.MOST)


def parts(
    rows: QuerySet[Job], wanted: search.Search, within: SearchedRange
) -> SearchedRange:
    """Search the rows step by step, until the time is up or a list is full.

    `within`: what the list's filters lead to. Returns the jobs found, as `sure`, and how far the
    search came.
    """
    deadline = clock.now() + SECONDS
    jobs, where = _jobs(rows), within.where
    keys = keys_by_trigrams(jobs.filter(wanted.condition), wanted.word, base.MOST)
    if keys is not None:
        within = SearchedRange(where, where.sorted(keys))
    candidates = rows.filter(wanted.condition)
    found, looked, last = set[int](), 0, None
    for step in _steps(jobs, within):
        found.update(wanted.confirm(rows, step.ids(candidates, search.STEP)))
        looked, last = looked + step.looked, step.last
        if len(found) > base.MOST or clock.now() >= deadline:
            break
    if last is not None and "\0" not in wanted.word:
        # If the text is the name of a task, an index has its finished jobs.
        of_task, _ = finished(
            jobs, sorted(FINAL), None, wanted.word, where.oldest_first
        )
        beyond = SearchedRange(where, where.sorted(of_task)[: base.MOST])
        found.update(wanted.confirm(rows, beyond.ids(candidates, base.MOST)))
    return SearchedRange(where, [], frozenset(found), last=last, looked=looked)


def _steps(jobs: QuerySet[Job], within: SearchedRange) -> Iterator[SearchedRange]:
    """Yield the jobs to search, some at a time: those that an index led to, else all."""
    rest = within.where
    if within.near is None:
        for start in range(0, len(within.indexed), search.STEP):
            ids = within.indexed[start : start + search.STEP]
            last = within.last if ids[-1] == within.indexed[-1] else ids[-1]
            yield SearchedRange(rest, ids, last=last, looked=len(ids))
        return
    while True:
        near, last = next_to(jobs, rest, search.STEP)
        yield SearchedRange(rest, [], near=near, last=last, looked=search.STEP)
        if last is None:
            return
        rest = (
            rest.within(low=last + 1) if rest.oldest_first else rest.within(high=last)
        )


def anywhere(rows: QuerySet[Job], text: str) -> QuerySet[Job]:
    """Return those of the rows that a search outside the list of jobs finds."""
    if not text.strip():
        return rows
    where = Range()
    ids = whole(rows, text, where).ids(rows, MOST_FOUND)
    if not ids:
        wanted = search.Search(text, in_arguments=False)
        ids = where.sorted(
            parts(rows, wanted, SearchedRange(where, [], near=where)).sure
        )
    return rows.filter(pk__in=ids[:MOST_FOUND])


def _jobs(rows: QuerySet[Job]) -> QuerySet[Job]:
    return Job._base_manager.using(rows.db).order_by()


def _called(rows: QuerySet[Job], text: str, where: Range) -> set[int]:
    """Return ids of jobs whose id, dedup id or group is the text."""
    jobs, word = _jobs(rows), text.strip()
    # One query for each: with an OR over all of them no database would use its indexes.
    found = set()
    # int() alone would also take a label such as "2024_01" for an id.
    if word.isdecimal() and 0 < int(word) <= LARGEST_ID:
        found.add(int(word))
    # The unique index begins with the queue.
    named = jobs.filter(queue__in=queues(jobs), dedup_id__in={text, word})
    found.update(named.values_list("pk", flat=True))
    [of_group] = by_index(jobs, Wanted(group=word), where)
    return found | of_group.ids
