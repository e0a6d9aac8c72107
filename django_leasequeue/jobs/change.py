"""Change the priority, queue, due time, maximum attempts or arguments of pending jobs.

The new values are validated like those of a dispatch, before anything is written. New
arguments have the same effects as a dispatch with `Dedup(replace=True)`: see
duplicates.action_for().

Locked rows are skipped, so a change never waits for a claim, and a claim never waits
for a change.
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
    get_limits,
    limit_columns,
    queue_key,
    slots,
)
from django_leasequeue.conf import conf
from django_leasequeue.dedup import Dedup
from django_leasequeue.exceptions import LeaseQueueError
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import dedup_takeover, events, row_updates
from django_leasequeue.jobs.batching import RETRY_SECONDS, batches
from django_leasequeue.jobs.dedup_takeover import TakeoverResult, TakeoverStatus
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.errors import safe_str
from django_leasequeue.tasks.job_spec import (
    JobSpec,
    PreparedJob,
    clean_start_time,
    get_sqlite_timeout_error,
    prepare_job,
)
from django_leasequeue.tasks.options import check_priority
from django_leasequeue.validation import check_integer, check_queue_name

if TYPE_CHECKING:
    from django_leasequeue.models import Job

_ARGUMENT_COLUMNS = ("args", "kwargs")
# Columns whose previous values are recorded in the job's "changed" event.
_RECORDED_COLUMNS = ("queue", "priority", "run_at", "max_attempts", *_ARGUMENT_COLUMNS)
# Maximum length of the previous arguments, as JSON, in a "changed" event. Longer
# arguments are recorded as "…".
MAX_RECORDED_ARGUMENTS_LENGTH = 500


class _PendingJob(NamedTuple):
    """The columns that change() reads. `args` and `kwargs` are read only if they will change."""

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
    # The database's time when the row was read.
    now: datetime
    args: Any
    kwargs: Any


class ChangeResult(NamedTuple):
    """The result of change(), as job ids.

    - `changed`: the jobs have the new values.
    - `unchanged`: the jobs already had these values.
    - `conflicts`: the jobs weren't changed, because another job holds the dedup id that
      they would need in the new queue or with the new arguments. Maps each id to that
      job's id, or to None if the caller's transaction can't see it.
    - `not_waiting`: the jobs are running or have finished.
    - `busy`: another transaction has locked the row or is assigning the dedup id; try
      again.
    - `gone`: the rows no longer exist.
    """

    changed: set[int]
    unchanged: set[int]
    conflicts: dict[int, int | None]
    not_waiting: set[int]
    busy: set[int]
    gone: set[int]


class ChangeKeywords(TypedDict, total=False):
    """The keyword arguments of Job.objects.change()."""

    priority: int | None
    queue: str | None
    delay: Duration | None
    run_at: datetime | None
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    max_attempts: int | None


class ChangeRequest:
    """The new values requested for pending jobs.

    The values are validated like those of a dispatch, and raise the same exceptions.
    """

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
        # The new column values that are the same for every job.
        self._columns: dict[str, Any] = {}
        if priority is not None:
            self._columns["priority"] = check_priority(priority)
        if queue is not None:
            self._columns["queue"] = check_queue_name(queue)
        if max_attempts is not None:
            check_integer("max_attempts", max_attempts)
            self._columns["max_attempts"] = max_attempts
        wait, at = clean_start_time(delay, run_at)
        if at is not None:
            self._columns["run_at"] = at
        self._delay: timedelta | None = None if delay is None else wait
        self.has_arguments = not (args is None and kwargs is None)
        self._arguments = () if args is None else args, kwargs
        # A cache, by task name, of the job that a dispatch with the new arguments would store.
        self._prepared_by_task: dict[str, PreparedJob] = {}
        if not (self._columns or self.has_arguments or delay is not None):
            raise TypeError(
                "Specify at least one value to change: "
                f"{', '.join(ChangeKeywords.__annotations__)}."
            )

    def check_tasks(self, rows: QuerySet[Job], ids: Iterable[int]) -> None:
        """Validate the new arguments and queue against the task of each pending job in `ids`."""
        # A job can inherit its time limit from its queue. Only SQLite restricts that
        # limit, so the new queue needs no check on other databases.
        queue = None if db.has_row_locks(rows) else self._columns.get("queue")
        for batch in batches(ids) if self.has_arguments or queue else ():
            pending = db.with_ids(rows, batch, status=Status.PENDING).order_by()
            for task, timeout in pending.values_list("task", "timeout").distinct():
                if self.has_arguments:
                    self._prepare_job(task)
                if queue:
                    _check_queue_change_on_sqlite(task, queue, timeout)

    def check_expiries(self, rows: QuerySet[Job], ids: Iterable[int]) -> None:
        """Raise ValueError if the new due time of a pending job in `ids` is after its expiry."""
        if self._delay is None and "run_at" not in self._columns:
            return
        columns = ("pk", "expires_at", "started_at", "now")
        for batch in batches(ids):
            expiring = db.with_ids(
                rows, batch, status=Status.PENDING, expires_at__isnull=False
            )
            for job in expiring.annotate(now=NOW).values_list(*columns, named=True):
                self._check_due_before_expiry(job)

    def _check_due_before_expiry(self, job: _PendingJob) -> None:
        due = job.now + self._delay if self._delay else self._columns.get("run_at")
        if due is None or job.expires_at is None or job.started_at is not None:
            return
        if job.now < job.expires_at <= due:
            raise ValueError(
                f"Job {job.pk} could never start: it expires at {job.expires_at}, and would not "
                f"be due until {due}. Choose an earlier time, or dispatch a new job."
            )

    def get_changed_columns(self, job: _PendingJob) -> dict[str, Any]:
        """Return the new values of the columns that differ from the job's current values."""
        new = dict(self._columns)
        if self._delay is not None:
            due = job.now + self._delay
            # With a zero delay, a job that is already due keeps its position in the queue.
            new["run_at"] = due if self._delay else min(due, job.run_at)
        self._check_due_before_expiry(job)
        limits = get_limits(job)
        if self.has_arguments:
            new |= self._argument_columns(job)
            limits = self._limits_for(job)
        if "queue" in new:
            limits = _replace_queue_limits(limits, job.queue, new["queue"])
        if limits != get_limits(job):
            new |= limit_columns(limits)
        # Compare by repr(), because True == 1 although they are different arguments.
        return {
            name: value
            for name, value in new.items()
            if repr(value) != repr(getattr(job, name))
        }

    def _argument_columns(self, job: _PendingJob) -> dict[str, Any]:
        """Return the columns for the new arguments and the matching dedup id.

        A dedup id that the task derives from its arguments is recomputed. An id that
        was passed explicitly to the dispatch is kept.
        """
        prepared = self._prepare_job(job.task)
        new = {name: prepared.values[name] for name in _ARGUMENT_COLUMNS}
        try:
            before = prepare_job(JobSpec(job.task, job.args, job.kwargs))
        except Exception:
            # The old dedup id can't be recomputed: the task's code has changed since
            # the dispatch, or its dedup function raised an exception.
            return new
        old_id, new_id = (
            version.dedup and version.dedup.id for version in (before, prepared)
        )
        if old_id == (job.dedup_id or job.released_dedup_id) and new_id != old_id:
            new |= _dedup_columns(prepared.dedup, job.now)
        return new

    def _limits_for(self, job: _PendingJob) -> list[Limit]:
        """Return the job's limits, with the task's limits recomputed for the new arguments."""
        task, new_values = (
            registry.resolve(job.task),
            self._prepare_job(job.task).values,
        )
        try:
            before = task.limits_for(job.args, job.kwargs)
        # The task's code has changed since the job was dispatched.
        except (TypeError, ValueError):
            return get_limits(job)
        after = task.limits_for(new_values["args"], new_values["kwargs"])
        # Map each old key to a list, because two limits may have had the same key with
        # the old arguments.
        replacements = defaultdict(list)
        for old, new in zip(before, after, strict=True):
            replacements[old.line].append(new)
        # If a key is unchanged, keep the job's limit, because its dispatch may have
        # overridden the task's.
        return [
            old if new.line == old.line else new
            for old in get_limits(job)
            for new in replacements.get(old.line, [old])
        ]

    def _prepare_job(self, task: str) -> PreparedJob:
        """Return the job that dispatching `task` with the new arguments would store."""
        if task not in self._prepared_by_task:
            self._prepared_by_task[task] = prepare_job(JobSpec(task, *self._arguments))
        return self._prepared_by_task[task]


def _check_queue_change_on_sqlite(name: str, queue: str, timeout: float | None) -> None:
    """Raise ValueError if an atomic task could outlast its lease in the new queue on SQLite."""
    task = registry.find(name)
    if (
        task
        and task.atomic
        and (problem := get_sqlite_timeout_error(task, queue, timeout))
    ):
        raise ValueError(problem)


def _dedup_columns(dedup: Dedup | None, now: datetime) -> dict[str, Any]:
    """Return the dedup columns that a dispatch at `now` would store for this Dedup."""
    window = None if dedup is None else dedup.window
    return {
        "dedup_id": dedup and dedup.id,
        "released_dedup_id": None,
        "dedup_hold": "" if dedup is None else dedup.hold,
        "dedup_ttl": window,
        "dedup_until": None if window is None else now + window,
    }


def get_change_error(
    rows: QuerySet[Job], ids: Iterable[int], **values: Any
) -> str | None:
    """Return the error message that change() would raise, or None if the change is valid.

    Forms and management commands use this to validate their input.
    """
    try:
        request, ids = ChangeRequest(**values), list(ids)
        request.check_tasks(rows, ids)
        request.check_expiries(rows, ids)
    except (TypeError, ValueError, LeaseQueueError) as error:
        return safe_str(error)
    except Error:
        raise
    except Exception as error:  # A task's dedup function may raise any exception.
        return f"{type(error).__name__}: {safe_str(error)}"
    return None


def _replace_queue_limits(limits: list[Limit], old: str, new: str) -> list[Limit]:
    """Return a job's limits with the old queue's limits replaced by the new queue's."""
    kept = [existing for existing in limits if existing.key != queue_key(old)]
    limit = conf.concurrency(new)
    # A queue's concurrency limit applies to jobs without a concurrency key of their
    # own, and to jobs that were subject to both their own key and the old queue's
    # limit.
    keys = [existing.key for existing in limits if existing.per is None]
    if limit is not None and (not keys or queue_key(old) in keys):
        kept.append(Limit(queue_key(new), limit))
    return [*kept, *conf.rates(new)]


def change(selection: Selection, request: ChangeRequest) -> ChangeResult:
    """Change the selected pending jobs and return a ChangeResult."""
    rows, ids = selection.rows, selection.ids
    request.check_tasks(rows, ids)
    request.check_expiries(rows, selection.expiring)
    result = ChangeResult(set(), set(), {}, set(), set(), set())
    for batch in batches(ids):
        part = _change_batch(selection, request, batch)
        result.changed.update(part.changed)
        result.unchanged.update(part.unchanged)
        _classify_skipped_jobs(rows, set(batch).difference(*part), result)
        # Change each job that needs a new dedup id in its own transaction, because it
        # may have to wait for the id.
        for pk in sorted(part.postponed):
            match dedup_takeover.retry_on_dedup_race(
                rows, _change_with_new_dedup_id, selection, request, pk
            ):
                case TakeoverStatus.DONE, _:
                    result.changed.add(pk)
                case TakeoverStatus.CONFLICT, holder:
                    result.conflicts[pk] = holder
                case TakeoverStatus.BUSY, _:
                    result.busy.add(pk)
                case _:
                    _classify_skipped_jobs(rows, {pk}, result)
    return result


class _BatchResult(NamedTuple):
    """The result of changing one batch. Jobs in `postponed` need a dedup id and are
    changed later.
    """

    changed: set[int]
    unchanged: set[int]
    postponed: set[int]


def _change_batch(
    selection: Selection, request: ChangeRequest, ids: list[int]
) -> _BatchResult:
    """Change a batch of jobs in one transaction.

    If a dedup id is taken or locked, try again without the jobs that need a new one.
    """
    rows = selection.rows
    connection = connections[rows.db]
    for postpone_dedup in (False, True):
        try:
            return db.retry_transient(
                rows.db, RETRY_SECONDS, _change, selection, request, ids, postpone_dedup
            )
        except Error as error:
            is_taken = isinstance(error, IntegrityError) and db.is_unique_violation(
                error, rows.model, "queue", "dedup_id"
            )
            if not is_taken and not db.is_lock_timeout(error, connection):
                raise
    # Both attempts failed, which can happen because InnoDB also locks the gaps between
    # index entries. The caller reports these jobs as busy.
    return _BatchResult(set(), set(), set())


def _change(
    selection: Selection, request: ChangeRequest, ids: list[int], postpone_dedup: bool
) -> _BatchResult:
    """Change the pending jobs in `ids` that aren't locked.

    With `postpone_dedup`, skip the jobs that need a new dedup id and return them as
    `postponed`.
    """
    rows, postponed = selection.rows, set[int]()
    with (
        db.write_transaction(rows),
        db.atomic_with_lock_timeout(rows.db, RETRY_SECONDS),
    ):
        updates = [
            (job, request.get_changed_columns(job))
            for job in _lock_pending_jobs(selection, request, ids)
        ]
        if postpone_dedup:
            postponed = {
                job.pk
                for job, new in updates
                if _required_dedup_key(job, new) is not None
            }
        changed = {job.pk for job, new in updates if new} - postponed
        _write_changes(rows, [update for update in updates if update[0].pk in changed])
    return _BatchResult(
        changed, {job.pk for job, _ in updates} - changed - postponed, postponed
    )


def _change_with_new_dedup_id(
    rows: QuerySet[Job], selection: Selection, request: ChangeRequest, pk: int
) -> TakeoverResult:
    """Change one job that needs a new dedup id, or return the job that holds that id."""
    updates = [
        (job, request.get_changed_columns(job))
        for job in _lock_pending_jobs(selection, request, [pk])
    ]
    if not updates:
        return TakeoverStatus.INELIGIBLE, None
    [(job, new)] = updates
    needed = _required_dedup_key(job, new)
    if needed is not None:
        fate, holder = dedup_takeover.acquire_dedup_id(rows, *needed)
        if fate is not TakeoverStatus.DONE:
            return fate, holder
    if new:  # `new` is empty if a concurrent caller has just made the same change.
        _write_changes(rows, updates)
    return TakeoverStatus.DONE, None


def _lock_pending_jobs(
    selection: Selection, request: ChangeRequest, ids: list[int]
) -> list[_PendingJob]:
    """Lock and return the pending jobs in `ids`, skipping rows that are already locked."""
    omitted = () if request.has_arguments else _ARGUMENT_COLUMNS
    columns = [name for name in _PendingJob._fields if name not in omitted]
    pending = db.with_ids(selection.rows, ids, status=Status.PENDING).order_by("pk")
    return selection.lock(pending.annotate(now=NOW).values_list(*columns, named=True))


def _required_dedup_key(
    job: _PendingJob, new: dict[str, Any]
) -> tuple[str, str] | None:
    """Return the (queue, dedup id) that the job must acquire for this change, or None."""
    queue, dedup_id = new.get("queue", job.queue), new.get("dedup_id", job.dedup_id)
    is_new = (queue, dedup_id) != (job.queue, job.dedup_id)
    return (queue, dedup_id) if is_new and dedup_id is not None else None


def _write_changes(
    rows: QuerySet[Job], updates: list[tuple[_PendingJob, dict[str, Any]]]
) -> None:
    """Write the new columns of jobs that the transaction has locked."""
    claimed = [
        job.pk
        for job, new in updates
        if job.claims and set(new) & set(_ARGUMENT_COLUMNS)
    ]
    with_steps = _ids_with_steps(rows, claimed)
    # Jobs with the same new values share one UPDATE. Usually that is all of them.
    groups = defaultdict(list)
    for job, new in updates:
        # New arguments are identical for all jobs, so the grouping key needn't include
        # their values.
        group_key = [
            (name, name in _ARGUMENT_COLUMNS or repr(value))
            for name, value in new.items()
        ]
        groups[(*group_key, job.pk in with_steps, job.limits is None)].append(
            (job, new)
        )
    for group in groups.values():
        job, new = group[0]
        columns = dict(new)
        if job.pk in with_steps:
            # Start a new round, because the recorded steps belong to the old arguments.
            columns |= row_updates.reset_round_columns()
        if _ends_slot_wait(job, new):
            columns["blocked"] = row_updates.without_limit_wait(
                new.get("limits", job.limits)
            )
        details_by_id = {
            member.pk: {"was": _previous_values(member, member_columns)}
            for member, member_columns in group
        }
        columns |= events.user_event_update_per_job(
            events.CHANGED, job.now, details_by_id
        )
        db.with_ids(rows, details_by_id, status=Status.PENDING).update(**columns)
    # Other jobs with the same concurrency key may be blocked behind the changed ones,
    # so wake them.
    keys = Counter(
        job.concurrency_key
        for job, new in updates
        if job.concurrency_key is not None
        and job.blocked == Blocked.NO
        and ("queue" in new or _ends_slot_wait(job, new))
    )
    slots.wake_waiting_on_commit(rows, keys)
    if any("queue" in new for _, new in updates):
        # Wake the new queue's workers. The database trigger doesn't notify them about a
        # job that was already due.
        db.notify_workers(rows.db, rows.model._meta.db_table)


def _ends_slot_wait(job: _PendingJob, new: dict[str, Any]) -> bool:
    """Return whether the change ends the job's wait for a slot, due to a new key or a
    later time.
    """
    if job.limits is not None and {"queue", "priority", "run_at"} & new.keys():
        return True  # The job needs a new position in the waiting line of its limit.
    changes_limits = bool(
        {"concurrency_key", "concurrency_limit", "limits"} & new.keys()
    )
    return changes_limits or new.get("run_at", job.now) > job.now


def _ids_with_steps(rows: QuerySet[Job], ids: list[int]) -> set[int]:
    """Return the ids of the jobs that have recorded steps in their current round."""
    if not ids:
        return set()
    jobs = rows.filter(pk__in=ids, steps__round=F("round")).order_by()
    return set(jobs.values_list("pk", flat=True))


def _previous_values(job: _PendingJob, new: dict[str, Any]) -> dict[str, Any]:
    """Return the old values of the changed columns for the event log, with arguments redacted."""
    previous = {name: getattr(job, name) for name in _RECORDED_COLUMNS if name in new}
    if "run_at" in previous:
        previous["run_at"] = previous["run_at"].isoformat()
    data = {name: previous[name] for name in _ARGUMENT_COLUMNS if name in previous}
    redaction = registry.get_redaction(job.task) if data else None
    if redaction is not None:
        data = redaction.redact_columns(data)
    if len(json.dumps(data)) > MAX_RECORDED_ARGUMENTS_LENGTH:
        data = dict.fromkeys(data, "…")
    return previous | data


def _classify_skipped_jobs(
    rows: QuerySet[Job], ids: set[int], result: ChangeResult
) -> None:
    """Classify jobs that weren't changed as busy, not waiting or gone, without locking them."""
    statuses = dict(rows.filter(pk__in=ids).values_list("pk", "status"))
    pending = {pk for pk, status in statuses.items() if status == Status.PENDING}
    result.busy.update(pending)
    result.not_waiting.update(statuses.keys() - pending)
    result.gone.update(ids - statuses.keys())
