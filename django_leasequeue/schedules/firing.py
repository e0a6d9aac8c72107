"""Create the jobs of schedules, either when a tick (due time) arrives or on a manual run.

For each tick, one transaction advances the schedule's row and stores the job. The
worker that locks the row does this, and other workers skip the row. If that worker dies
midway, both changes are rolled back and another worker creates the job. Schedules that
are due together share a transaction.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from django.db import Error, IntegrityError, router, transaction
from django.db.models import Q, QuerySet

from django_leasequeue import clock, db, signals
from django_leasequeue.concurrency import Concurrency, Rate, from_json
from django_leasequeue.dedup import DEDUP_FLAGS, Dedup, DispatchOutcome, as_dedup
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import dispatch, duplicates
from django_leasequeue.jobs.queues import fit_to_column
from django_leasequeue.origins import MAX_ORIGIN_LENGTH
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import DedupKey, JobSpec, PreparedJob, prepare_job
from django_leasequeue.tasks.recurrence import OVERLAP_SKIP, DueTicks, get_due_ticks

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Schedule

    class TimedSchedule(Schedule):
        """For type checkers: a Schedule annotated with the database's time when it was read."""

        read_at: datetime


# How long to retry dispatching a schedule's jobs after transient database errors.
RETRY_SECONDS = 5.0
# How long to retry recording a schedule's problem after transient database errors.
RECORD_PROBLEM_RETRY_SECONDS = 10.0
# After this long, any remaining ticks are left to another transaction. This one locks a
# row (on SQLite, the whole database) and would be aborted if it took too long.
_MAX_TRANSACTION_SECONDS = 0.5
_MISSED_REASON = "It was missed, and those are not run."
# Entries of Schedule.former with this prefix are former task names rather than digests.
FORMER_TASK_PREFIX = "task:"
_VALID_OPTIONS = (
    "queue",
    "priority",
    "max_attempts",
    "timeout",
    "expires",
    "group",
    "meta",
    "dedup",
    "concurrency",
    "rate",
)


class ScheduledTick:
    """A tick that is about to become a job. Receivers of `before_schedule` may modify it."""

    def __init__(self, schedule: Schedule, at: datetime) -> None:
        #: When the tick was due, as an aware datetime in UTC, regardless of how late it is fired.
        self.at = at
        #: The job's arguments.
        self.args: list[Any] = deepcopy(schedule.args)
        self.kwargs: dict[str, Any] = deepcopy(schedule.kwargs)
        self.declined: str | None = None

    def decline(self, reason: str) -> None:
        """Create no job for this tick. The reason is stored on the schedule."""
        self.declined = reason or "Declined."


class TickResult(NamedTuple):
    """The result of firing a schedule's due ticks.

    If there were many ticks, some may remain, in which case the schedule is immediately
    due again.
    """

    schedule: TimedSchedule
    jobs: list[Job]
    # The reason for the last tick that created no job, or "" if every tick created one.
    skipped_why: str


class _TickAlreadyHandled(Exception):
    """Raised to roll back the transaction when another process has already handled the tick."""


def make_due_jobs(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], pk: int
) -> TickResult | None:
    """Create the jobs for a schedule's due ticks.

    `rows` and `jobs` are unfiltered querysets. Returns None if nothing is due or
    another process is handling the schedule. Raises UnknownTask, ValueError or
    TypeError for an invalid schedule; errors from receivers and the database propagate.
    Nothing is changed if an exception is raised.
    """
    try:
        return db.retry_transient(
            rows.db, RETRY_SECONDS, _make_due_jobs, rows, jobs, pk
        )
    except _TickAlreadyHandled:
        return None


def _make_due_jobs(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], pk: int
) -> TickResult | None:
    with db.write_transaction(jobs):
        locked = db.lock_available(with_read_time(rows.filter(pk=pk)))
        if not locked:
            return None
        [schedule] = locked
        now = schedule.read_at
        if schedule.next_tick is None or schedule.next_tick > now:
            return None
        due_ticks = _get_due_ticks(schedule)
        if due_ticks.latest_tick is None:
            unchanged = rows.filter(pk=pk, next_tick=schedule.next_tick)
            unchanged.update(next_tick=next_tick(schedule, now))
            return TickResult(schedule, [], "")
        fired, remaining = _make_jobs(schedule, jobs, due_ticks.ticks)
        if remaining:
            last = due_ticks.ticks[-remaining - 1]
            _advance_schedule(rows, schedule, fired, last)
            return fired
        if due_ticks.missed:
            fired = fired._replace(skipped_why=_MISSED_REASON)
            schedule.skipped_tick = due_ticks.latest_tick
        _advance_schedule(rows, schedule, fired, due_ticks.latest_tick)
        return fired


def _get_due_ticks(schedule: TimedSchedule) -> DueTicks:
    """Return the ticks that are due. Raise UnknownTask, or ValueError for an invalid expression."""
    now = schedule.read_at
    upcoming = next_tick(schedule, now)
    if upcoming is None or upcoming > now:
        return DueTicks([], None, False)
    registry.get(schedule.task)
    since = get_handled_until(schedule)
    return get_due_ticks(schedule.ticks, since, now, schedule.missed, schedule.cap)


def _make_jobs(
    schedule: TimedSchedule, jobs: QuerySet[Job], ticks: list[datetime]
) -> tuple[TickResult, int]:
    """Create jobs for these ticks until time runs out, always handling at least the first.

    Returns the result and the number of ticks that remain.
    """
    created: list[Job] = []
    skipped = ""
    deadline = clock.now() + _MAX_TRANSACTION_SECONDS
    for index, tick in enumerate(ticks):
        if schedule.limit is not None and schedule.fired >= schedule.limit:
            break
        if index and clock.now() > deadline:
            return TickResult(schedule, created, skipped), len(ticks) - index
        job, reason = _make_job(schedule, jobs, tick)
        created += _record_tick(schedule, tick, job, reason).jobs
        skipped = reason or skipped
    return TickResult(schedule, created, skipped), 0


def _record_tick(
    schedule: TimedSchedule, tick: datetime, job: Job | None, reason: str
) -> TickResult:
    """Record a tick's outcome on the schedule instance: its job, its skip reason, or both."""
    if job is not None:
        schedule.fired += 1
        schedule.last_job = job.pk
    if reason:
        schedule.skipped_tick = tick
    return TickResult(schedule, [] if job is None else [job], reason)


def _make_job(
    schedule: Schedule, jobs: QuerySet[Job], tick: datetime
) -> tuple[Job | None, str]:
    scheduled_tick = ScheduledTick(schedule, tick)
    signals.before_schedule.send(type(schedule), schedule=schedule, tick=scheduled_tick)
    if scheduled_tick.declined is not None:
        return None, scheduled_tick.declined
    return store_scheduled_job(
        jobs,
        prepare_scheduled_job(
            schedule, scheduled_tick.args, scheduled_tick.kwargs, tick, {}
        ),
    )


def _advance_schedule(
    rows: QuerySet[Schedule], schedule: Schedule, fired: TickResult, last_tick: datetime
) -> None:
    """Save that ticks up to `last_tick` are handled, or raise if another process already did."""
    columns = _get_columns_after_ticks(rows, fired, last_tick)
    earlier = Q(last_tick__isnull=True) | Q(last_tick__lt=last_tick)
    if not rows.filter(earlier, pk=schedule.pk).update(**columns):
        raise _TickAlreadyHandled


def _get_columns_after_ticks(
    rows: QuerySet[Schedule], fired: TickResult, last_tick: datetime
) -> dict[str, Any]:
    """Return the column values for a schedule whose ticks up to `last_tick` are handled."""
    schedule = fired.schedule
    schedule.last_tick = last_tick
    columns = {
        "last_tick": last_tick,
        "next_tick": next_tick(schedule, schedule.read_at),
        "fired": schedule.fired,
        "last_job": schedule.last_job,
        "problem": "",
        "problem_at": None,
    }
    if fired.skipped_why:
        columns["skipped_tick"] = schedule.skipped_tick
        columns["skipped_why"] = fit_to_column(rows, "skipped_why", fired.skipped_why)
    return columns


# Firing many due schedules in one batch


class BatchResult(NamedTuple):
    """The results of a batch, by schedule id. Schedules that are absent were locked or not due."""

    fired: dict[int, TickResult]
    # Schedules that weren't fired because their definitions are invalid.
    errors: dict[int, Exception]
    # Schedules that are left to make_due_jobs(), because they have several ticks to
    # run, share a dedup id, or would have to wait for the job that holds their dedup
    # id.
    unbatched: list[int]


def make_due_jobs_in_batch(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], ids: list[int]
) -> BatchResult:
    """Create the due jobs of these schedules in one transaction, with a fixed number of queries.

    This doesn't send `before_schedule`. Errors from dispatch_many() propagate and leave
    everything unchanged; make_due_jobs() can then identify the schedule that caused
    them.
    """
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _make_due_jobs_in_batch, rows, jobs, ids
    )


def _make_due_jobs_in_batch(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], ids: list[int]
) -> BatchResult:
    result = BatchResult({}, {}, [])
    changes: dict[int, dict[str, Any]] = {}
    # Keyed by dedup key, or by the schedule's id if the job has no dedup id.
    planned: dict[DedupKey | int, tuple[TimedSchedule, datetime, PreparedJob]] = {}

    def record(
        schedule: TimedSchedule, tick: datetime, job: Job | None, reason: str
    ) -> None:
        fired = result.fired[schedule.pk] = _record_tick(schedule, tick, job, reason)
        changes[schedule.pk] = _get_columns_after_ticks(rows, fired, tick)

    with db.write_transaction(jobs):
        due_rows = db.with_ids(rows, ids, next_tick__lte=db.DatabaseNow())
        for row in db.lock_available(with_read_time(due_rows.order_by("pk"))):
            try:
                ticks, last, _ = _get_due_ticks(row)
                prepared = (
                    prepare_scheduled_job(row, row.args, row.kwargs, last, {})
                    if ticks
                    else None
                )
            except Error:
                # A dedup callable's query failed, possibly breaking the transaction.
                raise
            except Exception as error:
                result.errors[row.pk] = error
                continue
            if last is None:
                result.fired[row.pk] = TickResult(row, [], "")
                changes[row.pk] = {"next_tick": next_tick(row, row.read_at)}
            elif prepared is None:
                record(row, last, None, _MISSED_REASON)
            elif len(ticks) > 1 or prepared.key in planned:
                result.unbatched.append(row.pk)
            else:
                planned[prepared.key or row.pk] = (row, last, prepared)
        for key in _lock_dedup_holders(jobs, [plan[-1] for plan in planned.values()]):
            result.unbatched.append(planned.pop(key)[0].pk)
        stored = dispatch.dispatch_many(jobs, [plan[-1] for plan in planned.values()])
        for (row, tick, prepared), dispatched in zip(
            planned.values(), stored, strict=True
        ):
            record(row, tick, *_job_and_reason(prepared, *dispatched))
        db.bulk_update_by_id(rows, changes)
    return result


def _lock_dedup_holders(
    jobs: QuerySet[Job], batch: list[PreparedJob]
) -> list[DedupKey]:
    """Lock the jobs that hold this batch's dedup ids. Return the keys that couldn't be locked.

    A batch must not wait for a single job's lock, since no other worker can fire its
    schedules in the meantime.
    """
    if not db.has_row_locks(jobs):
        return []
    by_key = duplicates.group_by_key(batch)
    needed = {
        holder.pk: key
        for key, holder in duplicates.find_holders(jobs, by_key).items()
        if duplicates.needs_lock(holder, by_key[key], in_caller_transaction=True)
    }
    holders = db.with_ids(jobs, needed).order_by("pk")
    locked = db.lock_available(holders.values_list("pk", flat=True))
    return [key for pk, key in needed.items() if pk not in locked]


# Manual runs


def run_now(
    rows: QuerySet[Schedule],
    ids: list[int],
    jobs: QuerySet[Job],
    by: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
) -> list[tuple[Job, DispatchOutcome]]:
    """Atomically dispatch one job for each of these schedules. Return (job, outcome) pairs.

    If `args` or `kwargs` is None, the schedule's own value is used. Outside a
    transaction, transient errors are retried for 5 seconds. Raises the same errors as a
    dispatch.
    """
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _run_now, rows, ids, jobs, by, args, kwargs
    )


def _run_now(
    rows: QuerySet[Schedule],
    ids: list[int],
    jobs: QuerySet[Job],
    by: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
) -> list[tuple[Job, DispatchOutcome]]:
    meta = {"run_by": by} if by else {}
    origin = clean_text(by, MAX_ORIGIN_LENGTH)
    results = []
    with db.write_transaction(jobs):
        # Lock schedules before jobs, in the same order as a tick does, to avoid deadlocks.
        locked = db.lock_rows(db.with_ids(rows, ids))
        for schedule in sorted(locked, key=lambda row: row.name):
            prepared = prepare_scheduled_job(
                schedule,
                schedule.args if args is None else args,
                schedule.kwargs if kwargs is None else kwargs,
                None,
                meta,
            )
            prepared.dispatched_by = prepared.dispatched_by or origin or None
            job, outcome = dispatch.dispatch(jobs, prepared)
            results.append((job, outcome))
            if outcome is DispatchOutcome.ADDED:
                rows.filter(pk=schedule.pk).update(last_job=job.pk)
    return results


# Building, validating and storing a schedule's job


def validate_schedule(schedule: Schedule, using: str | None = None) -> None:
    """Raise the error that would prevent a schedule from creating jobs, if there is one.

    `using` is the schedule's database alias. It defaults to the router's choice for
    writes.
    """
    if isinstance(dedup := _clean_options(schedule.options).get("dedup"), dict):
        Dedup(**dedup)  # Stricter than prepare_scheduled_job() about flags.
    prepared = prepare_scheduled_job(schedule, schedule.args, schedule.kwargs, None, {})
    if prepared.sqlite_error:
        model = type(schedule)
        rows: QuerySet[Schedule] = QuerySet(
            model, using=using or router.db_for_write(model)
        )
        if not db.has_row_locks(rows):
            raise ValueError(prepared.sqlite_error)


def prepare_scheduled_job(
    schedule: Schedule,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    tick: datetime | None,
    meta: dict[str, Any],
) -> PreparedJob:
    """Return a schedule's validated job, or raise the validation errors of a dispatch."""
    options = _clean_options(schedule.options)
    dedup = options.pop("dedup", None)
    # Be lenient, since earlier releases stored any value as a flag and any number of
    # seconds as `expires`.
    if isinstance(dedup, dict):
        flags: dict[str, Any] = {name: bool(dedup.get(name)) for name in DEDUP_FLAGS}
        dedup = Dedup(**dedup | flags)
    dedup = as_dedup(dedup)
    if (expires := options.get("expires")) is not None:
        options["expires"] = timedelta(seconds=clock.seconds(expires, label="expires"))
    options["concurrency"] = from_json(Concurrency, options.get("concurrency"))
    options["rate"] = from_json(Rate, options.get("rate"))
    task = registry.get(schedule.task)
    task.bind(args, kwargs)
    if dedup is None:
        dedup = task.dedup_for(args, kwargs)
    if dedup is None and schedule.overlap == OVERLAP_SKIP:
        dedup = Dedup(_get_overlap_dedup_id(schedule))
    meta = {**(options.pop("meta", None) or {}), **meta}
    spec = JobSpec(schedule.task, args, kwargs, meta=meta, dedup=dedup, **options)
    prepared = prepare_job(spec)
    prepared.schedule_columns = {"schedule": schedule.name, "tick": tick}
    if tick is not None:
        prepared.dispatched_by = None  # The row already names its schedule.
        if isinstance(prepared.expires, timedelta):
            # Count from the tick, so that a job for a long-missed tick is already expired.
            prepared.expires = tick + prepared.expires
    return prepared


def _get_overlap_dedup_id(schedule: Schedule) -> str:
    """Return the dedup id that prevents a schedule's jobs from overlapping.

    After a rename, the former id is used for as long as the schedule's last job holds
    it.
    """
    former = [f"schedule:{name}" for name in get_former_task_names(schedule)]
    if former and schedule.last_job is not None:
        job_model = db.get_sibling_model(type(schedule), "Job")
        jobs: QuerySet[Job] = QuerySet(job_model, using=schedule._state.db)
        holder = db.with_ids(
            jobs, [schedule.last_job], dedup_id__in=former, finished_at__isnull=True
        )
        if dedup_id := holder.values_list("dedup_id", flat=True).first():
            return str(dedup_id)
    return f"schedule:{schedule.name}"


def get_former_task_names(schedule: Schedule) -> list[str]:
    """Return the names that a schedule's task had before it was renamed."""
    return [
        entry.removeprefix(FORMER_TASK_PREFIX)
        for entry in schedule.former
        if entry.startswith(FORMER_TASK_PREFIX)
    ]


def _clean_options(options: object) -> dict[str, Any]:
    if not isinstance(options, dict):
        raise TypeError(f"Options must be an object, not {type(options).__name__}.")
    for name in options:
        if name not in _VALID_OPTIONS:
            raise TypeError(
                f"A schedule has no option {name!r}. There are {', '.join(_VALID_OPTIONS)}."
            )
    if not isinstance(options.get("meta") or {}, dict):
        raise TypeError(f"meta must be a dict, not {type(options['meta']).__name__}.")
    return dict(options)


def store_scheduled_job(
    jobs: QuerySet[Job], prepared: PreparedJob
) -> tuple[Job | None, str]:
    """Store a tick's job in the current transaction, and return (job, reason).

    The reason is "" for a new job, and otherwise explains why none was added. The job
    is None if the tick was skipped.
    """
    try:
        with transaction.atomic(using=jobs.db):
            job, outcome = dispatch.dispatch(jobs, prepared)
    except DedupConflict as error:
        return None, str(error)
    except IntegrityError as error:
        if not db.is_unique_violation(error, jobs.model, "schedule", "tick"):
            raise
        return None, "A job already exists for this tick."
    return _job_and_reason(prepared, job, outcome)


def _job_and_reason(
    prepared: PreparedJob, job: Job, outcome: DispatchOutcome
) -> tuple[Job | None, str]:
    if outcome is DispatchOutcome.ADDED:
        return job, ""
    if outcome is DispatchOutcome.SKIPPED:
        return None, f"Job {job.pk} holds the dedup id {prepared.required_dedup.id!r}."
    is_rerun = outcome is DispatchOutcome.RERUN
    action = "asked to run again" if is_rerun else outcome.value
    return job, f"Job {job.pk}, which holds the dedup id, was {action}."


# Reading and updating a schedule's next tick and problem


def with_read_time(rows: QuerySet[Schedule]) -> QuerySet[Schedule, TimedSchedule]:
    """Annotate the schedules with `read_at`, the database's current time."""
    return cast("QuerySet[Schedule, TimedSchedule]", rows.annotate(read_at=NOW))


def next_tick(schedule: Schedule, now: datetime) -> datetime | None:
    """Return the next unhandled tick, which may be in the past, or None if there is none.

    For an invalid schedule, return `now`, so that a worker picks it up and reports the
    problem.
    """
    is_over = schedule.limit is not None and schedule.fired >= schedule.limit
    if not schedule.enabled or schedule.paused_at is not None or is_over:
        return None
    try:
        return next(schedule.ticks.after(get_handled_until(schedule)), None)
    except ValueError:
        return now


def get_handled_until(schedule: Schedule) -> datetime:
    """Return the time after which the schedule's ticks are still unhandled."""
    return max(schedule.since, schedule.last_tick or schedule.since)


def record_problem(rows: QuerySet[Schedule], pk: int, problem: str) -> bool:
    """Store why a schedule can't create jobs. Return False if that problem is already stored.

    Also returns False if the schedule is no longer due. The failed tick's lock has been
    released by now, so another worker may have created the job, or a user may have
    changed the schedule.
    """
    columns = {
        "problem": fit_to_column(rows, "problem", problem),
        "problem_at": db.DatabaseNow(),
    }
    still_due = db.with_ids(rows, [pk], next_tick__lte=db.DatabaseNow())
    with_other_problem = still_due.exclude(problem=columns["problem"])
    return bool(
        db.retry_transient(
            rows.db, RECORD_PROBLEM_RETRY_SECONDS, with_other_problem.update, **columns
        )
    )
