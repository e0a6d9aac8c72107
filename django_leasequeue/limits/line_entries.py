"""Read the entries (WaitingJob rows) at the front of a waiting line. See waiting_lines.py."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import get_waiting_line_id

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# Maximum number of jobs per queue that one limit unblocks ahead of time. Whenever one
# of them starts, the next waiting job is unblocked.
MAX_WOKEN_JOBS = 100
# The `awaits` of an entry whose job keeps its turn.
KEEPS_TURN = 0
# The order of the jobs in a waiting line.
WAITING_JOB_ORDERING = ("queue", "rank", "due", "job")


class WaitingJobEntry(NamedTuple):
    """A job's place in the line of jobs that wait for a limit, read from a WaitingJob row.

    Entries are sorted by `rank` (the negated priority), then `due` time, then `job` id.
    """

    rank: int
    due: int
    job: int
    limit: int
    cost: int
    awaits: int
    pk: int


def iter_first_entries_per_queue(
    rows: QuerySet[Job], line_id: int
) -> Iterator[tuple[list[WaitingJobEntry], str]]:
    """Yield (first entries, queue) for each queue that has jobs in the waiting line.

    Jobs are woken separately for each queue, because not every worker serves every
    queue.
    """
    queue = ""
    while entries := read_entries(rows, line_id, MAX_WOKEN_JOBS, ">", queue):
        queue = entries[0][0]
        yield [entry for name, entry in entries if name == queue], queue
        if len(entries) < MAX_WOKEN_JOBS and entries[-1][0] == queue:
            return


def read_entries(
    rows: QuerySet[Job],
    line_id: int,
    count: int,
    operator: Literal["=", ">"],
    queue: str,
) -> list[tuple[str, WaitingJobEntry]]:
    """Return the first entries of the waiting line, as up to `count` (queue, entry) pairs."""
    values = db.LimitStatements(rows).read_entries(line_id, count, operator, queue)
    return [(name, WaitingJobEntry(*entry)) for name, *entry in values]


def iter_next_job_ids(rows: QuerySet[Job], key: str) -> Iterator[int]:
    """Yield the first jobs of each queue that want a slot of this key. Takes no locks."""
    line_id = get_waiting_line_id(key)
    for front, _ in iter_first_entries_per_queue(rows, line_id):
        for entry in front:
            if entry.awaits not in (line_id, KEEPS_TURN):
                break  # The rest of the line needs the limit that this job waits for.
            yield entry.job
