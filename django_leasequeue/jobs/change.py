"""Change what pending jobs are: their priority, queue, time, attempts and arguments.

What is wanted is checked as by a dispatch, before anything is written. New arguments do what a
dispatch that replaces them does: see duplicates.action_for().

Locked rows are passed over, so that a change never waits for a claim, nor a claim for it.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict

from django.db import Error, IntegrityError, connections
from django.db.models import F, QuerySet

from django_leasequeue import db
from django_leasequeue.clock import Duration
from django_leasequeue.concurrency import (
    Limit,
    limit_columns,
    limits_of,
    queue_key,
    slots,
)
from django_leasequeue.conf import conf
from django_leasequeue.dedup import Dedup
from django_leasequeue.exceptions import LeaseQueueError
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import dedup_takeover, events, row_updates
from django_leasequeue.jobs.batching import RERUN_FOR, batches
from django_leasequeue.jobs.dedup_takeover import Answer, Fate
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.errors import message_of
from django_leasequeue.tasks.job_spec import (
    JobSpec,
    PreparedJob,
    prepare_job,
    sqlite_problem,
    when_due,
)
from django_leasequeue.tasks.options import check_priority
from django_leasequeue.validation import check_queue, check_whole

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_DATA = ("args", "kwargs")
# Columns whose former values the event tells.
_TOLD = ("queue", "priority", "run_at", "max_attempts", *_DATA)
# Characters of the JSON of former arguments that the event keeps; of longer ones it has "…".
LONGEST_DATA = 500


class _PendingJob(NamedTuple):
    """The columns that a change reads. `args` and `kwargs` are read only if they are to change."""

    pk: int
    task: str
    queue: str
    priority: int
    run_at: datetime
    max_attempts: int
    dedup_id: str | None
    concurrency_key: str | None
    concurrency_limit: int | None
    blocked: int
    claims: int
    released_dedup_id: str | None
    dedup_hold: str
    dedup_ttl: timedelta | None
    dedup_until: datetime | None
    limits: Any
    expires_at: datetime | None
    started_at: datetime | None
    # The database's time at the read.
    now: datetime
    args: Any
    kwargs: Any


class ChangeResult(NamedTuple):
    """What became of the jobs, by id.

    `changed`: they got the new values. `unchanged`: they already had them. `conflicts`: they were
    left as they are, since another job has their dedup id, in the new queue or for the new
    arguments: the id of that job, or None where the caller's transaction can't see it.
    `not_waiting`: they run, or have ended. `busy`: another transaction has locked the row, or is
    giving the dedup id to a job; ask again. `gone`: their rows were removed.
    """

    changed: set[int]
    unchanged: set[int]
    conflicts: dict[int, int | None]
    not_waiting: set[int]
    busy: set[int]
    gone: set[int]


class ChangeKeywords(TypedDict, total=False):
    """What a change takes."""

    priority: int | None
    queue: str | None
    delay: Duration | None
    run_at: datetime | None
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    max_attempts: int | None


class Wanted:
    """What jobs are to be, checked as by a dispatch: raises what that raises."""

    def __init__(
        self,
        *,
        priority: int | None = None,
        queue: str | None = None,
        delay: Duration | None = None,
        run_at: datetime | None = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        max_attempts: int | None = None,
    ) -> None:
        # Of every job alike, by column.
        self._columns: dict[str, Any] = {}
        if priority is not None:
            self._columns["priority"] = check_priority(priority)
        if queue is not None:
            self._columns["queue"] = check_queue(queue)
        if max_attempts is not None:
            check_whole("max_attempts", max_attempts)
            self._columns["max_attempts"] = max_attempts
        wait, at = when_due(delay, run_at)
        if at is not None:
            self._columns["run_at"] = at
        self._delay: timedelta | None = None if delay is None else wait
        self.has_arguments = not (args is None and kwargs is None)
        self._arguments = () if args is None else args, kwargs
        # By task, what a dispatch with the new arguments would store.
        self._dispatches: dict[str, PreparedJob] = {}
        if not (self._columns or self.has_arguments or delay is not None):
            raise TypeError(
                "Specify at least one value to change: "
                f"{', '.join(ChangeKeywords.__annotations__)}."
            )

    def check_tasks(self, rows: QuerySet[Job], ids: Iterable[int]) -> None:
        """Raise unless new arguments and queue fit the tasks of the pending jobs among these."""
        # Only SQLite has a rule for the time limit that a job inherits from its queue.
        queue = None if db.has_row_locks(rows) else self._columns.get("queue")
        for some in batches(ids) if self.has_arguments or queue else ():
            pending = db.with_ids(rows, some, status=Status.PENDING).order_by()
            for task, timeout in pending.values_list("task", "timeout").distinct():
                if self.has_arguments:
                    self._dispatch_of(task)
                if queue:
                    _check_move_on_sqlite(task, queue, timeout)

    def check_expiries(self, rows: QuerySet[Job], ids: Iterable[int]) -> None:
        """Raise ValueError if a pending job among these would expire before it is due."""
        if self._delay is None and "run_at" not in self._columns:
            return
        columns = ("pk", "expires_at", "started_at", "now")
        for some in batches(ids):
            found = db.with_ids(
                rows, some, status=Status.PENDING, expires_at__isnull=False
            )
            for job in found.annotate(now=NOW).values_list(*columns, named=True):
                self._refuse_if_due_too_late(job)

    def _refuse_if_due_too_late(self, job: _PendingJob) -> None:
        due = job.now + self._delay if self._delay else self._columns.get("run_at")
        if due is None or job.expires_at is None or job.started_at is not None:
            return
        if job.now < job.expires_at <= due:
            raise ValueError(
                f"Job {job.pk} could never start: it expires at {job.expires_at}, and would not "
                f"be due until {due}. Choose an earlier time, or dispatch a new job."
            )

    def columns_for(self, job: _PendingJob) -> dict[str, Any]:
        """Return the columns that change in this row; none if it is so already."""
        new = dict(self._columns)
        if self._delay is not None:
            due = job.now + self._delay
            # A job that is due keeps its place.
            new["run_at"] = due if self._delay else min(due, job.run_at)
        self._refuse_if_due_too_late(job)
        limits = limits_of(job)
        if self.has_arguments:
            new |= self._arguments_for(job)
            limits = self._limits_for(job)
        if "queue" in new:
            limits = _in_queue(limits, job.queue, new["queue"])
        if limits != limits_of(job):
            new |= limit_columns(limits)
        # By their texts: True equals 1, but is another argument.
        return {
            name: value
            for name, value in new.items()
            if repr(value) != repr(getattr(job, name))
        }

    def _arguments_for(self, job: _PendingJob) -> dict[str, Any]:
        """Return the new arguments, and the dedup id that goes with them.

        That is the task's own, made anew; one that the dispatch gave stays.
        """
        made = self._dispatch_of(job.task)
        new = {name: made.values[name] for name in _DATA}
        try:
            before = prepare_job(JobSpec(job.task, job.args, job.kwargs))
        except Exception:
            # The task's code has changed since then, or its own function for the id refuses.
            return new
        old_id, new_id = (one.dedup and one.dedup.id for one in (before, made))
        if old_id == (job.dedup_id or job.released_dedup_id) and new_id != old_id:
            new |= _dedup_columns(made.dedup, job.now)
        return new

    def _limits_for(self, job: _PendingJob) -> list[Limit]:
        """Return the job's limits, with those of its task made anew for the new arguments."""
        task, made = registry.resolve(job.task), self._dispatch_of(job.task).values
        try:
            before = task.limits_for(job.args, job.kwargs)
        except (TypeError, ValueError):  # the task's code has changed since then
            return limits_of(job)
        after = task.limits_for(made["args"], made["kwargs"])
        # Two keys may have been the same for the old arguments.
        anew = defaultdict(list)
        for old, new in zip(before, after, strict=True):
            anew[old.line].append(new)
        # Where the key stays, so does the job's limit: its dispatch may have given another one.
        return [
            old if new.line == old.line else new
            for old in limits_of(job)
            for new in anew.get(old.line, [old])
        ]

    def _dispatch_of(self, task: str) -> PreparedJob:
        if task not in self._dispatches:
            self._dispatches[task] = prepare_job(JobSpec(task, *self._arguments))
        return self._dispatches[task]


def _check_move_on_sqlite(name: str, queue: str, timeout: float | None) -> None:
    """Raise ValueError if an atomic task could run there for longer than a lease lasts."""
    task = registry.find(name)
    if task and task.atomic and (problem := sqlite_problem(task, queue, timeout)):
        raise ValueError(problem)


def _dedup_columns(dedup: Dedup | None, now: datetime) -> dict[str, Any]:
    """Return the columns of a dedup id and its rules, as a dispatch would store them now."""
    window = None if dedup is None else dedup.window
    return {
        "dedup_id": dedup and dedup.id,
        "released_dedup_id": None,
        "dedup_hold": "" if dedup is None else dedup.hold,
        "dedup_ttl": window,
        "dedup_until": None if window is None else now + window,
    }


def refusal(rows: QuerySet[Job], ids: Iterable[int], **wanted: Any) -> str | None:
    """Return why change() would refuse this, for a form or a command; None if it would not."""
    try:
        checked, ids = Wanted(**wanted), list(ids)
        checked.check_tasks(rows, ids)
        checked.check_expiries(rows, ids)
    except (TypeError, ValueError, LeaseQueueError) as error:
        return message_of(error)
    except Error:
        raise
    except Exception as error:  # a task's dedup function may raise anything
        return f"{type(error).__name__}: {message_of(error)}"
    return None


def _in_queue(limits: list[Limit], old: str, new: str) -> list[Limit]:
    """Return a job's limits with those of the new queue instead of the old one's."""
    own = [one for one in limits if one.key != queue_key(old)]
    limit = conf.concurrency(new)
    # The queue's slots are for jobs without a key of their own, and those that asked for both.
    keys = [one.key for one in limits if one.per is None]
    if limit is not None and (not keys or queue_key(old) in keys):
        own.append(Limit(queue_key(new), limit))
    return [*own, *conf.rates(new)]


def change(selection: Selection, wanted: Wanted) -> ChangeResult:
    """Change the selected pending jobs, and return what became of each."""
    rows, ids = selection.rows, selection.ids
    wanted.check_tasks(rows, ids)
    wanted.check_expiries(rows, selection.expiring)
    done = ChangeResult(set(), set(), {}, set(), set(), set())
    for some in batches(ids):
        part = _change_together(selection, wanted, some)
        done.changed.update(part.changed)
        done.unchanged.update(part.unchanged)
        _explain(rows, set(some).difference(*part), done)
        # Each in a transaction of its own, since it may wait for the dedup id.
        for pk in sorted(part.left):
            match dedup_takeover.until_decided(
                rows, _change_with_id, selection, wanted, pk
            ):
                case Fate.DONE, _:
                    done.changed.add(pk)
                case Fate.CONFLICT, holder:
                    done.conflicts[pk] = holder
                case Fate.BUSY, _:
                    done.busy.add(pk)
                case _:
                    _explain(rows, {pk}, done)
    return done


class _Part(NamedTuple):
    """What one transaction did. `left`: jobs that need a dedup id, and are changed later."""

    changed: set[int]
    unchanged: set[int]
    left: set[int]


def _change_together(selection: Selection, wanted: Wanted, ids: list[int]) -> _Part:
    """Change jobs in one transaction, as far as no other job has a dedup id that they need."""
    rows = selection.rows
    connection = connections[rows.db]
    for leaving in (False, True):
        try:
            return db.retry_transient(
                rows.db, RERUN_FOR, _change, selection, wanted, ids, leaving
            )
        except Error as error:
            is_taken = isinstance(error, IntegrityError) and db.is_violation(
                error, rows.model, "queue", "dedup_id"
            )
            if not is_taken and not db.is_lock_wait(error, connection):
                raise
    # InnoDB also locks the place between two ids, where entries of others would go.
    return _Part(set(), set(), set())


def _change(
    selection: Selection, wanted: Wanted, ids: list[int], leaving: bool
) -> _Part:
    """Change jobs that are pending and not locked. `leaving`: but for those that need an id."""
    rows, left = selection.rows, set[int]()
    with db.write_transaction(rows), db.bounded_transaction(rows.db, RERUN_FOR):
        found = [
            (job, wanted.columns_for(job)) for job in _locked(selection, wanted, ids)
        ]
        if leaving:
            left = {job.pk for job, new in found if _needed_id(job, new) is not None}
        changed = {job.pk for job, new in found if new} - left
        _write(rows, [one for one in found if one[0].pk in changed])
    return _Part(changed, {job.pk for job, _ in found} - changed - left, left)


def _change_with_id(
    rows: QuerySet[Job], selection: Selection, wanted: Wanted, pk: int
) -> Answer:
    """Change a job that needs a dedup id if it can have that; else return who has it."""
    found = [(job, wanted.columns_for(job)) for job in _locked(selection, wanted, [pk])]
    if not found:
        return Fate.UNFIT, None
    [(job, new)] = found
    needed = _needed_id(job, new)
    if needed is not None:
        fate, holder = dedup_takeover.take_over(rows, *needed)
        if fate is not Fate.DONE:
            return fate, holder
    if new:  # else another caller has just changed it alike
        _write(rows, found)
    return Fate.DONE, None


def _locked(selection: Selection, wanted: Wanted, ids: list[int]) -> list[_PendingJob]:
    """Lock those of these jobs that are pending and that no other transaction has locked."""
    unread = () if wanted.has_arguments else _DATA
    columns = [name for name in _PendingJob._fields if name not in unread]
    pending = db.with_ids(selection.rows, ids, status=Status.PENDING).order_by("pk")
    return selection.lock(pending.annotate(now=NOW).values_list(*columns, named=True))


def _needed_id(job: _PendingJob, new: dict[str, Any]) -> tuple[str, str] | None:
    """Return (queue, dedup id) if the job is to have one that it has not; else None."""
    queue, dedup_id = new.get("queue", job.queue), new.get("dedup_id", job.dedup_id)
    is_new = (queue, dedup_id) != (job.queue, job.dedup_id)
    return (queue, dedup_id) if is_new and dedup_id is not None else None


def _write(
    rows: QuerySet[Job], found: list[tuple[_PendingJob, dict[str, Any]]]
) -> None:
    """Write the new columns of jobs that the transaction has locked."""
    claimed = [job.pk for job, new in found if job.claims and set(new) & set(_DATA)]
    with_steps = _with_steps(rows, claimed)
    # Jobs that get the same columns share an update; mostly all do.
    groups = defaultdict(list)
    for job, new in found:
        # New arguments are the same for all that get any.
        own = [(name, name in _DATA or repr(value)) for name, value in new.items()]
        groups[(*own, job.pk in with_steps, job.limits is None)].append((job, new))
    for group in groups.values():
        job, new = group[0]
        columns = dict(new)
        if job.pk in with_steps:
            # The steps were recorded with the old arguments.
            columns |= row_updates.reset_columns()
        if _gives_up_slot(job, new):
            columns["blocked"] = row_updates.without_limit_wait(
                new.get("limits", job.limits)
            )
        was = {one.pk: {"was": _before(one, its)} for one, its in group}
        columns |= events.events_by_user(events.CHANGED, job.now, was)
        db.with_ids(rows, was, status=Status.PENDING).update(**columns)
    # Other jobs of the key may have waited for these to try first.
    keys = Counter(
        job.concurrency_key
        for job, new in found
        if job.concurrency_key is not None
        and job.blocked == Blocked.NO
        and ("queue" in new or _gives_up_slot(job, new))
    )
    slots.freed_on_commit(rows, keys)
    if any("queue" in new for _, new in found):
        # Its workers may sleep; of a job that was due before, no trigger tells them.
        db.notify_workers(rows.db, rows.model._meta.db_table)


def _gives_up_slot(job: _PendingJob, new: dict[str, Any]) -> bool:
    """Whether it need not wait for a slot any more: it has another key, or is due later."""
    if job.limits is not None and {"queue", "priority", "run_at"} & new.keys():
        return True  # it needs another place in its line
    has_other = bool({"concurrency_key", "concurrency_limit", "limits"} & new.keys())
    return has_other or new.get("run_at", job.now) > job.now


def _with_steps(rows: QuerySet[Job], ids: list[int]) -> set[int]:
    """Return those of these jobs that have recorded steps in their round."""
    if not ids:
        return set()
    found = rows.filter(pk__in=ids, steps__round=F("round")).order_by()
    return set(found.values_list("pk", flat=True))


def _before(job: _PendingJob, new: dict[str, Any]) -> dict[str, Any]:
    """Return what the job was, as its event keeps it: without what its task hides."""
    was = {name: getattr(job, name) for name in _TOLD if name in new}
    if "run_at" in was:
        was["run_at"] = was["run_at"].isoformat()
    data = {name: was[name] for name in _DATA if name in was}
    redaction = registry.redaction(job.task) if data else None
    if redaction is not None:
        data = redaction.shown(data)
    if len(json.dumps(data)) > LONGEST_DATA:
        data = dict.fromkeys(data, "…")
    return was | data


def _explain(rows: QuerySet[Job], ids: set[int], done: ChangeResult) -> None:
    """Add to the result why these were not changed, as far as a read without a lock can tell."""
    statuses = dict(rows.filter(pk__in=ids).values_list("pk", "status"))
    pending = {pk for pk, status in statuses.items() if status == Status.PENDING}
    done.busy.update(pending)
    done.not_waiting.update(statuses.keys() - pending)
    done.gone.update(ids - statuses.keys())
