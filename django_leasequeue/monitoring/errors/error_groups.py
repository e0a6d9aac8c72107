"""Group failed jobs and waiting retries by cause: task, exception class and place."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from heapq import nlargest
from typing import Any, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.errors.error_filter import (
    ErrorFilter,
    JobError,
    StoredError,
    read_current_errors,
)
from django_leasequeue.jobs.why.causes import truncate_to_first_line
from django_leasequeue.models import Job
from django_leasequeue.monitoring.errors.error_candidates import (
    find_failed_jobs,
    find_pending_jobs,
)
from django_leasequeue.monitoring.errors.known_errors import find_known_causes

DEFAULT_PERIOD = timedelta(days=1)
# The maximum number of failed jobs, and of pending ones, that a report examines.
MAX_EXAMINED_JOBS = 10_000
# The maximum number of failures before the period, and of jobs with earlier errors, that
# are examined for causes which workers haven't recorded.
MAX_EARLIER_FAILURES, MAX_REPEATED_JOBS = 2_000, 100
MAX_MESSAGES_PER_CAUSE = 3


class MessageCount(NamedTuple):
    """The first line of a message, the number of jobs that have it, and the newest of them."""

    jobs: int
    job_id: int
    text: str


@dataclass
class ErrorGroup:
    """The jobs whose current errors have the same cause.

    `latest` is the job with the most recent error. `failed_more` and `waiting_more` are
    whether the counts are lower bounds.
    """

    latest: JobError
    first_at: datetime
    failed: int = 0
    waiting: int = 0
    failed_more: bool = False
    waiting_more: bool = False
    is_new: bool = True
    queues: set[str] = field(default_factory=set)
    # A job that has run more than once, and so may have had this error earlier too.
    repeated_job_id: int | None = None
    job_ids_by_message: dict[str, list[int]] = field(default_factory=dict)

    @property
    def total(self) -> int:
        """The number of failed and waiting jobs."""
        return self.failed + self.waiting

    def add(self, job: JobError) -> None:
        """Count a job of this cause."""
        self.waiting += job.is_waiting
        self.failed += not job.is_waiting
        self.queues.add(job.queue)
        message = truncate_to_first_line(job.error.message)
        self.job_ids_by_message.setdefault(message, []).append(job.job_id)
        self.first_at = min(self.first_at, job.at)
        if (job.at, job.job_id) > (self.latest.at, self.latest.job_id):
            self.latest = job
        if job.claims > 1:
            self.repeated_job_id = min(job.job_id, self.repeated_job_id or job.job_id)

    def get_frequent_messages(self) -> list[MessageCount]:
        """Return the most frequent messages, in descending order."""
        counts = (
            MessageCount(len(ids), max(ids), text)
            for text, ids in self.job_ids_by_message.items()
        )
        return nlargest(MAX_MESSAGES_PER_CAUSE, counts)

    def as_dict(self) -> dict[str, Any]:
        """Return the group for JSON output."""
        return {
            **self.latest.error.as_dict(),
            "messages": [
                {"message": message.text, "count": message.jobs}
                for message in self.get_frequent_messages()
            ],
            "task": self.latest.error.task,
            "queues": sorted(self.queues),
            "job": self.latest.job_id,
            "failed": self.failed,
            "failed_more": self.failed_more,
            "waiting": self.waiting,
            "waiting_more": self.waiting_more,
            "first_at": self.first_at,
            "last_at": self.latest.at,
            "new": self.is_new,
        }


@dataclass(frozen=True)
class ErrorReport:
    """The groups of a period, with new causes first and then the largest.

    The other fields say which jobs were not examined: the older failures of
    `truncated_tasks`, all failures of some tasks, and some pending jobs.
    """

    groups: list[ErrorGroup]
    truncated_tasks: list[str]
    has_more_tasks: bool
    has_more_pending: bool


def read_error_groups(
    jobs: QuerySet[Job],
    since: datetime,
    until: datetime,
    *,
    includes_waiting: bool,
    queue: str | None = None,
    tasks: Collection[str] = (),
    error_filter: ErrorFilter | None = None,
) -> ErrorReport:
    """Group the jobs that failed from `since` to `until` (exclusive) by cause.

    `includes_waiting` adds the jobs that wait for a retry now, whenever their attempts
    failed. `jobs` is the whole table, unordered.
    """
    with db.force_index_scans(jobs.db):
        failed = find_failed_jobs(
            jobs, MAX_EXAMINED_JOBS, since=since, until=until, queue=queue, tasks=tasks
        )
        pending, is_complete = (
            find_pending_jobs(jobs, MAX_EXAMINED_JOBS, queue)
            if includes_waiting
            else ([], True)
        )
        groups: dict[str, ErrorGroup] = {}
        for job in read_current_errors(jobs, {*failed.ids, *pending}):
            error = job.error
            # A job may have been retried, or may have failed, since its id was read.
            is_included = (
                includes_waiting if job.is_waiting else since <= job.at < until
            )
            if (
                is_included
                and (not tasks or error.task in tasks)
                and (not error_filter or error_filter.matches(error))
            ):
                groups.setdefault(error.cause_id, ErrorGroup(job, job.at)).add(job)
        known = _find_causes_before(jobs, groups, since)
    truncated_tasks = {task for _queue, task in failed.truncated}
    for cause_id, group in groups.items():
        group.is_new = cause_id not in known
        group.failed_more = group.latest.error.task in truncated_tasks
        group.waiting_more = not is_complete
    return ErrorReport(
        sorted(groups.values(), key=_get_sort_key),
        sorted(truncated_tasks),
        failed.has_more_tasks,
        not is_complete,
    )


def group_jobs_by_cause(jobs: QuerySet[Job], ids: Iterable[int]) -> list[ErrorGroup]:
    """Group the jobs with these ids by cause, largest first. `is_new` is not determined."""
    groups: dict[str, ErrorGroup] = {}
    with db.force_index_scans(jobs.db):
        for job in read_current_errors(jobs, ids):
            groups.setdefault(job.error.cause_id, ErrorGroup(job, job.at)).add(job)
    return sorted(groups.values(), key=_get_sort_key)


def _get_sort_key(group: ErrorGroup) -> tuple[bool, int, int]:
    return not group.is_new, -group.total, -group.latest.job_id


def _find_causes_before(
    jobs: QuerySet[Job], groups: dict[str, ErrorGroup], since: datetime
) -> set[str]:
    """Return the ids of causes that occurred before `since`.

    Workers record causes only about once a minute, so the stored jobs are consulted too.
    """
    known = find_known_causes(jobs.db, groups, since)
    known.update(pk for pk, group in groups.items() if group.first_at < since)
    if tasks := {g.latest.error.task for pk, g in groups.items() if pk not in known}:
        earlier = find_failed_jobs(jobs, MAX_EARLIER_FAILURES, until=since, tasks=tasks)
        known.update(
            job.error.cause_id
            for job in read_current_errors(jobs, earlier.ids, redacts=False)
            if job.at < since
        )
    repeated = [
        group.repeated_job_id
        for pk, group in groups.items()
        if pk not in known and group.repeated_job_id
    ]
    rows = jobs.filter(pk__in=repeated[:MAX_REPEATED_JOBS])
    for task, entries in rows.values_list("task", "errors"):
        for entry in entries if isinstance(entries, list) else ():
            error = StoredError.from_entry(task, entry)
            if error.at is not None and error.at < since:
                known.add(error.cause_id)
    return known
