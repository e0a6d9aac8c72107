"""Causes for which a job is not running, and what is read to find them.

A Cause has a kind for programs, a sentence for people, and data. why.py puts them together.
Nothing here locks a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue import db
from django_leasequeue.clock import local_time, with_isoformat
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import row_updates
from django_leasequeue.jobs.queues import accepts
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Job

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
    """A job's row as it was read, and what surrounds it, each read when it is first used."""

    # By column, with "now", the database's time.
    row: dict[str, Any]
    rows: QuerySet[Job]

    @cached_property
    def live(self) -> list[tuple[str, Any, Any, Any]]:
        """Name, queues, exclusions and tasks of live workers, at most MOST_WORKERS + 1."""
        live = self._model("Worker").live().order_by()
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
            if accepts(queues, exclude, self.row["queue"])
        ]

    def pause(self) -> dict[str, Any] | None:
        """When, by whom and why the job's queue was paused; None if it is not."""
        paused = self._model("Queue").paused().filter(pk=self.row["queue"]).order_by()
        found = list(paused.values("paused_at", "paused_by", "reason")[:1])
        return found[0] if found else None

    def _model(self, name: str) -> Any:
        # By name, since the models import this file.
        model = self.rows.model._meta.apps.get_model("leasequeue", name)
        return model.objects.using(self.rows.db)


def read_view(rows: QuerySet[Job], identity: dict[str, Any]) -> JobView | None:
    """Read the job's row, without its wide columns; None if it is not there."""
    fields = rows.model._meta.concrete_fields
    columns = [one.attname for one in fields if one.attname not in _WIDE]
    asked = rows.filter(**identity).annotate(now=NOW).order_by()
    found = list(asked.values(*columns, "now"))
    return JobView(found[0], rows) if found else None


# Causes of a job that has ended


def causes_of_ended(view: JobView) -> list[Cause]:
    """Return how and when a finished job has ended."""
    row = view.row
    data = {"at": row["finished_at"], "worker": row["worker"]}
    words = {"at": local_time(row["finished_at"])}
    match row["status"]:
        case Status.SUCCEEDED:
            sentence = _("It has succeeded, at %(at)s.")
            return [Cause(Kind.SUCCEEDED, sentence % words, data)]
        case Status.FAILED:
            return [_failed(row, data, words)]
    asked, reason = (
        row["cancel_requested_at"],
        row_updates.reason_of_task(row["events"]),
    )
    data["requested_at"] = asked
    if failure := row_updates.failure_before(row["events"]):
        return [Cause(Kind.CANCELLED, cancelled_after(failure), data | failure)]
    if reason is not None:
        data["reason"] = reason
        sentence = _("Its own task cancelled it, at %(at)s.")
        if reason:
            words["reason"] = first_line(reason)
            sentence = _("Its own task cancelled it, at %(at)s: %(reason)s")
    elif row["expires_at"] and row_updates.ended_by_expiry(row["events"]):
        data |= {"reason": row_updates.EXPIRED, "expires_at": row["expires_at"]}
        words["at"] = local_time(row["expires_at"])
        sentence = _(
            "It was cancelled because it expired: it had not started by %(at)s."
        )
    elif asked is None:
        sentence = _("It was cancelled before it ran, at %(at)s.")
        if row["claims"]:
            sentence = _("It was cancelled while it waited to run again, at %(at)s.")
    else:
        words["asked"] = local_time(asked)
        sentence = _("It was cancelled at %(at)s, after a request at %(asked)s.")
    return [Cause(Kind.CANCELLED, sentence % words, data)]


def cancelled_after(failure: dict[str, Any]) -> str:
    """Return the sentence about a cancelled follower. `failure`: see changes.failure_before()."""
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


def _failed(row: dict[str, Any], data: dict[str, Any], words: dict[str, Any]) -> Cause:
    error = last_error(row["errors"])
    facts = {**data, "attempts": row["attempts"], "max_attempts": row["max_attempts"]}
    facts |= {"exception_class": error["exception_class"], "message": error["message"]}
    sentence = _(
        "It has failed for good, at %(at)s, after %(attempts)s of %(max)s attempts: %(error)s"
    )
    words |= {"attempts": row["attempts"], "max": row["max_attempts"]}
    return Cause(Kind.FAILED, sentence % {**words, "error": in_short(error)}, facts)


def last_error(errors: Any) -> dict[str, Any]:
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
    return ": ".join(filter(None, (name, first))) or _("its error was not kept.")


def first_line(text: str) -> str:
    """Return the first line of a text, cut if it is long; with "…" if more follows."""
    lines = text.splitlines()
    first = lines[0] if lines else ""
    if len(lines) > 1 or len(first) > _LONGEST:
        first = f"{first[:_LONGEST]}…"
    return first


# Causes of a job that no worker can take


def causes_of_no_worker(view: JobView) -> list[Cause]:
    """Return why no worker can take the job: its database, the workers' queues or their tasks."""
    found = []
    if not db.takes_writes(view.rows.db):
        sentence = _(
            "The database takes no writes now (it is read-only, as in maintenance or after a "
            "failover), so no worker can take a job."
        )
        found.append(Cause(Kind.READ_ONLY, sentence, {"database": view.rows.db}))
    if view.workers:
        return found + _task_missing(view)
    if view.all_live:
        found.append(_no_worker(view))
    return found


def _no_worker(view: JobView) -> Cause:
    """Return that no live worker takes the queue, or that none is alive."""
    queue, count = view.row["queue"], len(view.live)
    data = {"queue": queue, "workers": count}
    if not count:
        sentence = _(
            "No worker is alive: none was seen in the last minute. manage.py runjobs starts "
            "one."
        )
        return Cause(Kind.NO_WORKER, sentence, data)
    sentence = ngettext(
        "No live worker takes its queue “%(queue)s”; %(workers)d takes others. manage.py "
        "runjobs takes every queue, unless --queues or --exclude say otherwise.",
        "No live worker takes its queue “%(queue)s”; %(workers)d take others. manage.py "
        "runjobs takes every queue, unless --queues or --exclude say otherwise.",
        count,
    )
    return Cause(Kind.QUEUE_NOT_TAKEN, sentence % data, data)


def _task_missing(view: JobView) -> list[Cause]:
    """Return that no worker of the queue has the job's task, if so."""
    task, workers = view.row["task"], view.workers
    if any(has(worker.tasks, [task]) for worker in workers) or not view.all_live:
        return []
    # Their rows name no aliases.
    if any(has(worker.tasks, [_main_name(task)]) for worker in workers):
        return []
    sentence = ngettext(
        "The %(workers)d live worker that takes its queue has no task “%(task)s”: it runs "
        "older or other code.",
        "The %(workers)d live workers that take its queue have no task “%(task)s”: they run "
        "older or other code.",
        len(workers),
    )
    data = {"task": task, "workers": len(workers)}
    return [Cause(Kind.TASK_MISSING, sentence % data, data)]


def has(tasks: Any, names: Iterable[str]) -> bool:
    """Whether a worker with these tasks has one of the names; yes if its tasks are not known."""
    return not isinstance(tasks, list) or not set(names).isdisjoint(map(str, tasks))


def _main_name(task: str) -> str:
    known = registry.find(task)
    return task if known is None else known.name
