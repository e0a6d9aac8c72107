"""Count recent failures by queue and task, and read the latest error of each."""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django_leasequeue import db
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.why.causes import get_last_error
from django_leasequeue.models import Job
from django_leasequeue.monitoring.as_dict import AsDictMixin
from django_leasequeue.states import Status

# Failures are counted per (queue, task) pair. These are the highest count per pair, and
# the maximum number of pairs.
MAX_FAILURE_COUNT = 1000
MAX_FAILING_TASKS = 1000
# A limit that is high enough to include all (queue, task) pairs.
_UNLIMITED_QUEUE_TASK_PAIRS = 2**31 - 1
# count_failed_jobs() queries this many (queue, task) pairs at a time, so that it can
# stop once it reaches its limit.
_QUEUE_TASK_PAIRS_PER_QUERY = 200
# The maximum number of (queue, task) pairs whose latest failure is reported.
MAX_LAST_FAILURES = 20


@dataclass(frozen=True, slots=True)
class Failures(AsDictMixin):
    """The number of permanently failed jobs of one task in one queue.

    `count` is capped at 1,000, and `more` is whether there are more.
    """

    queue: str
    task: str
    count: int
    more: bool = False


@dataclass(frozen=True, slots=True)
class LastFailure(AsDictMixin):
    """The most recently failed job of a queue and task. `ago` is the seconds since it failed.

    `exception_class` is "" if the error is unknown. The error message is omitted,
    because it may contain arguments that not every user is allowed to see.
    """

    queue: str
    task: str
    job: int
    at: datetime
    ago: float
    exception_class: str


def failures(using: str, window: float) -> list[Failures]:
    """Return the failure counts of the last `window` seconds, highest first.

    Only existing rows are counted, so jobs that RETENTION removes immediately are
    missing. Runs two queries, plus one for every 200 pairs of queue and task.
    """
    return read_failures(using, window)[0]


def read_failures(
    using: str, window: float, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Return the recent failure counts by queue and task, and whether any tasks were skipped.

    `only` restricts the result to the given queues, with all their tasks. Otherwise
    only the first MAX_FAILING_TASKS (queue, task) pairs are checked.
    """
    return _count_failures_by_queue_and_task(
        using, _finished_within_filter(window), only
    )


def read_failures_between(
    using: str, since: datetime, until: datetime, only: Collection[str] = ()
) -> tuple[list[Failures], bool]:
    """Like read_failures(), but for the period from `since` to `until` (exclusive)."""
    time_filter = {"finished_at__gte": since, "finished_at__lt": until}
    return _count_failures_by_queue_and_task(using, time_filter, only)


def _finished_within_filter(window: float) -> dict[str, Any]:
    return {"finished_at__gt": db.DatabaseNow(-window)}


def _count_failures_by_queue_and_task(
    using: str, time_filter: dict[str, Any], only: Collection[str]
) -> tuple[list[Failures], bool]:
    pairs = _get_failed_queue_task_pairs(
        using, only, _UNLIMITED_QUEUE_TASK_PAIRS if only else MAX_FAILING_TASKS + 1
    )
    more = not only and len(pairs) > MAX_FAILING_TASKS
    if more:
        pairs = pairs[:MAX_FAILING_TASKS]
    counts = _query_failure_counts(using, pairs, time_filter, MAX_FAILURE_COUNT + 1)
    results = [
        Failures(*pair, min(count, MAX_FAILURE_COUNT), count > MAX_FAILURE_COUNT)
        for pair, count in zip(pairs, counts, strict=True)
        if count
    ]
    return sorted(results, key=lambda item: (-item.count, item.queue, item.task)), more


def count_failed_jobs(
    using: str, window: float, only: Collection[str], limit: int
) -> int:
    """Return the total number of jobs that failed in the last `window` seconds.

    `only` restricts the count to the given queues; () means all. Counting stops at
    `limit`, so a result of `limit` or more is a lower bound.
    """
    pairs, total = (
        _get_failed_queue_task_pairs(using, only, _UNLIMITED_QUEUE_TASK_PAIRS),
        0,
    )
    for start in range(0, len(pairs), _QUEUE_TASK_PAIRS_PER_QUERY):
        batch = pairs[start : start + _QUEUE_TASK_PAIRS_PER_QUERY]
        total += sum(
            _query_failure_counts(using, batch, _finished_within_filter(window), limit)
        )
        if total >= limit:
            break
    return total


def _get_failed_queue_task_pairs(
    using: str, only: Collection[str], limit: int
) -> list[tuple[str, str]]:
    pairs = db.get_finished_queue_task_pairs(
        Job._meta.db_table, Status.FAILED, limit, using
    )
    return [pair for pair in pairs if not only or pair[0] in only]


def _query_failure_counts(
    using: str, pairs: list[tuple[str, str]], time_filter: dict[str, Any], limit: int
) -> list[int]:
    filters = [
        {"status": Status.FAILED, "queue": queue, "task": task, **time_filter}
        for queue, task in pairs
    ]
    rows = Job.objects.using(using).order_by()
    return db.count_up_to_limit(rows, "leasequeue_finished", filters, limit)


def read_last_failures(using: str, failure_counts: list[Failures]) -> list[LastFailure]:
    """Return the most recently failed job of each queue and task in `failure_counts`.

    Only the first MAX_LAST_FAILURES entries are used. The result is sorted newest
    first. Runs two queries.
    """
    rows = Job.objects.using(using).order_by()
    filters = [
        {"status": Status.FAILED, "queue": item.queue, "task": item.task}
        for item in failure_counts[:MAX_LAST_FAILURES]
    ]
    order = ("-finished_at", "-pk")
    newest = db.get_first_pks(rows, "leasequeue_finished", filters, 1, order)
    ids = [pk for keys in newest for pk in keys]
    failed = rows.filter(pk__in=ids, status=Status.FAILED).annotate(now=DATABASE_NOW)
    records: Any = failed.values_list(
        "queue", "task", "pk", "finished_at", "now", "errors"
    )
    results = []
    for queue, task, pk, at, now, errors in records:
        ago = max(0.0, (now - at).total_seconds())
        name = get_last_error(errors)["exception_class"]
        results.append(LastFailure(queue, task, pk, at, ago, name))
    return sorted(results, key=lambda item: (item.ago, -item.job))
