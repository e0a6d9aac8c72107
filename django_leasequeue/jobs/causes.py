"""Causes for which a job is not running, and what is read to find them.

A Cause has a kind for programs, a sentence for people, and data. why.py puts them together.
Nothing here locks a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue import db
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import events
from django_leasequeue.jobs.obstacles import Obstacle, get_obstacles
from django_leasequeue.jobs.queues import accepts
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.time_formats import local_time, with_isoformat

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Queue, Worker

# Live workers that are read; where there are more, none is said to be missing.
MOST_WORKERS = 1000
# Characters of the first line of an error or a reason that a sentence has.
_LONGEST = 200
# Columns that may be long, and that no cause is told by.
_WIDE = {"args", "kwargs", "next_args", "next_kwargs", "meta", "result", "progress"}
_WIDE |= {"worker_ids"}


class Kind(StrEnum):
    """The causes there are. docs/troubleshooting.md has a table of them, with their data."""

    # The row
    GONE = "gone"
    UNKNOWN_STATUS = "unknown_status"
    # It has ended
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    # It runs, or its lease is past
    RUNNING = "running"
    CANCEL_REQUESTED = "cancel_requested"
    SUPERSEDED = "superseded"
    TIME_LIMIT = "time_limit"
    LEASE_PAST = "lease_past"
    # It has to start in time
    EXPIRES = "expires"
    EXPIRED = "expired"
    # It waits for its time
    DUE_LATER = "due_later"
    RETRY_LATER = "retry_later"
    UNKNOWN_TASK = "unknown_task"
    # It waits for a worker, its queue or other jobs
    READ_ONLY = "read_only"
    QUEUE_PAUSED = "queue_paused"
    NO_WORKER = "no_worker"
    QUEUE_NOT_TAKEN = "queue_not_taken"
    TASK_MISSING = "task_missing"
    BLOCKED = "blocked"
    RATE_LIMITED = "rate_limited"
    IN_LINE = "in_line"
    AWAITS_GROUP = "awaits_group"
    AWAITS_JOBS = "awaits_jobs"
    RUNS_ALONE = "runs_alone"
    BEHIND = "behind"
    NEXT = "next"


@dataclass(frozen=True, slots=True)
class Cause:
    """One cause of a job's not running. `data`: its facts by name; times are aware datetimes."""

    kind: Kind
    sentence: str
    data: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.sentence

    def as_dict(self) -> dict[str, Any]:
        """Return it as JSON values, times as ISO 8601."""
        data = with_isoformat(self.data)
        return {"kind": self.kind.value, "sentence": self.sentence, "data": data}


class AvailableWorker(NamedTuple):
    """A live worker that takes jobs of the queue."""

    name: str
    tasks: Any


@dataclass
class JobView:
    """A job as it was read, with lazy access to the live workers and to its queue's pause."""

    job: Job
    # The database's time when the job was read.
    now: datetime
    rows: QuerySet[Job]

    @cached_property
    def live(self) -> list[tuple[str, Any, Any, Any]]:
        """Name, queues, exclusions and tasks of live workers, at most MOST_WORKERS + 1."""
        model: type[Worker] = db.get_sibling_model(self.rows.model, "Worker")
        live = model.objects.using(self.rows.db).live().order_by()
        columns = live.values_list("name", "queues", "exclude", "tasks")
        return list(columns[: MOST_WORKERS + 1])

    @property
    def all_live(self) -> bool:
        """Whether `live` has all live workers."""
        return len(self.live) <= MOST_WORKERS

    @cached_property
    def workers(self) -> list[AvailableWorker]:
        """The live workers that take the job's queue."""
        return [
            AvailableWorker(name, tasks)
            for name, queues, exclude, tasks in self.live
            if accepts(queues, exclude, self.job.queue)
        ]

    @cached_property
    def pause(self) -> dict[str, Any] | None:
        """When, by whom and why the job's queue was paused; None if it is not."""
        model: type[Queue] = db.get_sibling_model(self.rows.model, "Queue")
        paused = (
            model.objects.using(self.rows.db)
            .paused()
            .filter(pk=self.job.queue)
            .order_by()
        )
        found = list(paused.values("paused_at", "paused_by", "reason")[:1])
        return dict(found[0]) if found else None

    @cached_property
    def obstacles(self) -> list[Obstacle]:
        """Everything that holds the job back, including a pause of its queue."""
        paused_queues = [self.job.queue] if self.pause else []
        return get_obstacles(self.job, self.now, paused_queues)


def read_view(rows: QuerySet[Job], identity: dict[str, Any]) -> JobView | None:
    """Read the job's row, without its wide columns; None if it is not there."""
    jobs = rows.filter(**identity).defer(*_WIDE).annotate(now=NOW).order_by()
    # pyright doesn't know annotations.
    return next((JobView(job, job.now, rows) for job in jobs), None)  # pyright: ignore[reportAttributeAccessIssue]


# Causes of a job that has ended


def causes_of_ended(view: JobView) -> list[Cause]:
    """Return how and when a finished job has ended."""
    job = view.job
    assert job.finished_at is not None
    data = {"at": job.finished_at, "worker": job.worker}
    words = {"at": local_time(job.finished_at)}
    match job.status:
        case Status.SUCCEEDED:
            sentence = _("It succeeded at %(at)s.")
            return [Cause(Kind.SUCCEEDED, sentence % words, data)]
        case Status.FAILED:
            return [_failed(job, data, words)]
    asked, reason = job.cancel_requested_at, events.reason_of_task(job.events)
    data["requested_at"] = asked
    if failure := events.failure_before(job.events):
        return [Cause(Kind.CANCELLED, cancelled_after(failure), data | failure)]
    if reason is not None:
        data["reason"] = reason
        sentence = _("Its own task cancelled it at %(at)s.")
        if reason:
            words["reason"] = first_line(reason)
            sentence = _("Its own task cancelled it at %(at)s: %(reason)s")
    elif job.expires_at and events.ended_by_expiry(job.events):
        data |= {"reason": events.EXPIRED, "expires_at": job.expires_at}
        words["at"] = local_time(job.expires_at)
        sentence = _(
            "It was cancelled because it expired: it had not started by %(at)s."
        )
    elif asked is None:
        sentence = _("It was cancelled before it ran, at %(at)s.")
        if job.claims:
            sentence = _("It was cancelled while it waited to run again, at %(at)s.")
    else:
        words["asked"] = local_time(asked)
        sentence = _("It was cancelled at %(at)s, after a request at %(asked)s.")
    return [Cause(Kind.CANCELLED, sentence % words, data)]


def cancelled_after(failure: dict[str, Any]) -> str:
    """Explain why a follower was cancelled, given the result of row_updates.failure_before()."""
    if "group" in failure:
        sentence = _(
            "Cancelled because a job of the group “%(group)s”, which it follows, was removed."
        )
        return sentence % failure
    match failure.get("status"):
        case Status.FAILED:
            sentence = _("Cancelled because job %(job)s, which it follows, has failed.")
        case Status.CANCELLED:
            sentence = _(
                "Cancelled because job %(job)s, which it follows, was cancelled."
            )
        case _:
            sentence = _(
                "Cancelled because job %(job)s, which it follows, was removed."
            )
    return sentence % {"job": failure.get("job")}


def _failed(job: Job, data: dict[str, Any], words: dict[str, Any]) -> Cause:
    error = last_error(job.errors)
    facts = {**data, "attempts": job.attempts, "max_attempts": job.max_attempts}
    facts |= {"exception_class": error["exception_class"], "message": error["message"]}
    sentence = _(
        "It failed permanently at %(at)s, after %(attempts)s of %(max)s attempts: %(error)s"
    )
    words |= {"attempts": job.attempts, "max": job.max_attempts}
    return Cause(Kind.FAILED, sentence % {**words, "error": in_short(error)}, facts)


def last_error(errors: object) -> dict[str, Any]:
    """Return class, message and instant of the newest error; "" for what is not there."""
    last = errors[-1] if isinstance(errors, list) and errors else None
    last = last if isinstance(last, dict) else {}
    names = ("exception_class", "message", "at")
    return {
        name: value if isinstance(value := last.get(name), str) else ""
        for name in names
    }


def in_short(error: dict[str, Any]) -> str:
    """Return an error's class and the first line of its message."""
    name = error["exception_class"].rpartition(".")[2]
    first = first_line(error["message"])
    return ": ".join(filter(None, (name, first))) or _("no error was recorded.")


def first_line(text: str) -> str:
    """Return the first line of a text, cut if it is long; with "…" if more follows."""
    lines = text.splitlines()
    first = lines[0] if lines else ""
    if len(lines) > 1 or len(first) > _LONGEST:
        first = f"{first[:_LONGEST]}…"
    return first


# Causes of a running job


def causes_of_running(view: JobView) -> list[Cause]:
    """Return which worker has the lease, or why none has recovered the job yet."""
    job = view.job
    assert job.processing_until is not None
    is_live = job.worker in {name for name, *_rest in view.live}
    data = {
        "worker": job.worker,
        "until": job.processing_until,
        "since": job.last_attempted_at,
        "worker_is_live": is_live,
    }
    words = {"worker": job.worker, "until": local_time(job.processing_until)}
    if job.processing_until > view.now:
        held = _(
            "%(worker)s is running it and keeps renewing its lease, which now lasts until "
            "%(until)s."
        )
        if not is_live:
            held = _(
                "%(worker)s holds its lease until %(until)s, but has not been seen for a minute. "
                "Unless it renews the lease, another worker will run the job."
            )
        return [
            Cause(Kind.RUNNING, held % words, data),
            *_cancel_requested(view),
            *_superseded(job),
            *_time_limit(job),
        ]
    past = _(
        "The lease of %(worker)s expired at %(until)s without a renewal. The next worker to poll "
        "will recover the job."
    )
    return [
        Cause(Kind.LEASE_PAST, past % words, data),
        *_cancel_requested(view),
        *_superseded(job),
        *causes_of_no_worker(view),
    ]


def _time_limit(job: Job) -> list[Cause]:
    """Return the run's time limit by this process's code and settings, if it has one."""
    task, seconds = registry.find(job.task), job.timeout
    if task is not None:
        seconds = task.timeout_in(job.queue, seconds)
    if not seconds:
        return []
    sentence = _("Its run has a time limit of %(seconds)s s.")
    words = {"seconds": f"{seconds:.12g}"}
    return [Cause(Kind.TIME_LIMIT, sentence % words, {"seconds": seconds})]


def _superseded(job: Job) -> list[Cause]:
    if job.superseded_by is None:
        return []
    sentence = _(
        "Job %(job)s has superseded it. The current run continues, but the job will be cancelled "
        "instead of being retried or requeued."
    )
    data = {"job": job.superseded_by}
    return [Cause(Kind.SUPERSEDED, sentence % data, data)]


def _cancel_requested(view: JobView) -> list[Cause]:
    at = view.job.cancel_requested_at
    if at is None:
        return []
    sentence = _(
        "A cancel was requested at %(at)s. The job stops when its task calls context.check(). "
        "Otherwise it runs to completion, and is cancelled unless it succeeds."
    )
    return [Cause(Kind.CANCEL_REQUESTED, sentence % {"at": local_time(at)}, {"at": at})]


# Causes of a job that no worker can take


def causes_of_no_worker(view: JobView) -> list[Cause]:
    """Return why no worker can take the job: its database, the workers' queues or their tasks."""
    found = []
    if not db.takes_writes(view.rows.db):
        sentence = _(
            "The database is read-only (for example during maintenance or after a failover), so "
            "no worker can claim a job."
        )
        found.append(Cause(Kind.READ_ONLY, sentence, {"database": view.rows.db}))
    if view.workers:
        return found + _task_missing(view)
    if view.all_live:
        found.append(_no_worker(view))
    return found


def _no_worker(view: JobView) -> Cause:
    """Return that no live worker takes the queue, or that none is alive."""
    queue, count = view.job.queue, len(view.live)
    data = {"queue": queue, "workers": count}
    if not count:
        sentence = _(
            "No worker is alive: none was seen in the last minute. Start one with manage.py "
            "runjobs."
        )
        return Cause(Kind.NO_WORKER, sentence, data)
    sentence = ngettext(
        "No live worker serves its queue “%(queue)s”; %(workers)d serves other queues. manage.py "
        "runjobs serves every queue, unless restricted by --queues or --exclude.",
        "No live worker serves its queue “%(queue)s”; %(workers)d serve other queues. manage.py "
        "runjobs serves every queue, unless restricted by --queues or --exclude.",
        count,
    )
    return Cause(Kind.QUEUE_NOT_TAKEN, sentence % data, data)


def _task_missing(view: JobView) -> list[Cause]:
    """Return that no worker of the queue has the job's task, if so."""
    task, workers = view.job.task, view.workers
    if any(has(worker.tasks, [task]) for worker in workers) or not view.all_live:
        return []
    # Their rows name no aliases.
    if any(has(worker.tasks, [_main_name(task)]) for worker in workers):
        return []
    sentence = ngettext(
        "The %(workers)d live worker that serves its queue has no task “%(task)s”: it runs older "
        "or different code.",
        "The %(workers)d live workers that serve its queue have no task “%(task)s”: they run "
        "older or different code.",
        len(workers),
    )
    data = {"task": task, "workers": len(workers)}
    return [Cause(Kind.TASK_MISSING, sentence % data, data)]


def has(tasks: object, names: Iterable[str]) -> bool:
    """Whether a worker with these tasks has one of the names; yes if its tasks are not known."""
    return not isinstance(tasks, list) or not set(names).isdisjoint(map(str, tasks))


def _main_name(task: str) -> str:
    known = registry.find(task)
    return task if known is None else known.name
