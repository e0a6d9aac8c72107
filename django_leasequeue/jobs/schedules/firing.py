"""Create the jobs of schedules, either at a scheduled time (a "tick") or on a manual run.

One transaction advances the schedule's row and stores the job. The worker that locks
the row does this, and other workers skip the row. If that worker dies midway, both
changes are rolled back and another worker creates the job. Schedules that are due
together share a transaction.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from django.db import Error, IntegrityError, router, transaction
from django.db.models import Q, QuerySet

from django_leasequeue import clock, db, signals
from django_leasequeue.concurrency import Concurrency, Rate, limit_option_from_json
from django_leasequeue.db import routing
from django_leasequeue.dedup import DEDUP_BOOLEAN_OPTIONS, Dedup, DispatchOutcome
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.jobs.dispatch import dispatch, duplicates
from django_leasequeue.jobs.schedules.arguments import get_arguments, get_names
from django_leasequeue.shares import share_from_json
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import (
    DedupKey,
    JobSpec,
    PreparedJob,
    hide_renamed_arguments,
    prepare_job,
)
from django_leasequeue.tasks.new_arguments import NewArguments
from django_leasequeue.tasks.origins import MAX_DISPATCHED_BY_LENGTH
from django_leasequeue.tasks.queue_selection import truncate_for_column
from django_leasequeue.tasks.recurrence import (
    MISSED_ALL,
    MISSED_RUN_THRESHOLD,
    OVERLAP_SKIP,
    DueOccurrences,
    get_due_occurrences,
)
from django_leasequeue.utils.loggers import PackageLogger
from django_leasequeue.utils.storable_text import make_storable_text

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Schedule

    class ScheduleWithReadTime(Schedule):
        """For type checkers: a Schedule annotated with the database's time when it was read."""

        read_at: datetime


logger = PackageLogger("django_leasequeue.worker")

# How long to retry dispatching a schedule's jobs after transient database errors.
RETRY_SECONDS = 5.0
# How long to retry recording a schedule's problem after transient database errors.
RECORD_PROBLEM_RETRY_SECONDS = 10.0
# After downtime, a schedule may have many missed runs to create jobs for. After this
# many seconds, commit and continue in a new transaction. A long transaction would hold
# its lock (on SQLite, on the whole database) and could be aborted.
_MAX_TRANSACTION_SECONDS = 0.5
_MISSED_RUN_MESSAGE = "It was missed, and those are not run."
# Starts the reason for declining a tick that only polls whether the schedule is due. The
# time of the last run follows, and workers read it from `skipped_why`.
NOT_DUE_PREFIX = "Not due. Waiting since "
# The list in Schedule.former mixes several kinds of strings, which the model lists.
# The earlier names of the schedule's task start with this prefix.
FORMER_TASK_NAME_PREFIX = "task:"
_VALID_JOB_OPTIONS = (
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
    "share",
)
# The functions of add_schedule_poller().
pollers: list[Callable[[], float]] = []
# The functions of add_relay_task(), by task name.
relays: dict[str, Callable[[Schedule], str | None]] = {}


class ScheduledTick:
    """An occurrence of a schedule that is about to become a job.

    Receivers of the `before_schedule` signal may change its arguments and options, or
    decline it.
    """

    def __init__(self, schedule: Schedule, at: datetime) -> None:
        #: The scheduled time, as an aware datetime in UTC. The job may be created later than this.
        self.at = at
        args, kwargs = get_arguments(schedule)
        #: The job's arguments.
        self.args: list[Any] = deepcopy(args)
        self.kwargs: dict[str, Any] = deepcopy(kwargs)
        #: The options of the job, such as "queue" or "meta", as JSON values.
        self.options = deepcopy(_clean_options(schedule.options))
        self.decline_reason: str | None = None

    def decline(self, reason: str) -> None:
        """Skip this occurrence, so that no job is created. The reason is stored on the schedule."""
        self.decline_reason = reason or "Declined."


class ScheduleRunResult(NamedTuple):
    """The jobs that were created for a due schedule.

    After long downtime, these may cover only some of the missed runs. The schedule then
    stays due, and the rest are created next time.
    """

    schedule: ScheduleWithReadTime
    jobs: list[Job]
    # If a scheduled run was skipped, the reason (the latest, if there were several). Otherwise "".
    skipped_why: str


def is_skip_reason(reason: str) -> bool:
    """Return whether a `skipped_why` is about a skipped run, rather than a poll or nothing."""
    return bool(reason) and not reason.startswith(NOT_DUE_PREFIX)


class _OccurrenceAlreadyHandled(Exception):
    """Raised to roll back if another process has already handled this scheduled time."""


def create_due_jobs(
    rows: QuerySet[Schedule],
    jobs: QuerySet[Job],
    pk: int,
    missed_after: timedelta = MISSED_RUN_THRESHOLD,
) -> ScheduleRunResult | None:
    """Create the jobs that a schedule is due to run.

    `rows` and `jobs` are unfiltered querysets. Returns None if nothing is due or
    another process is handling the schedule. Raises UnknownTask, ValueError or
    TypeError for an invalid schedule; errors from signal receivers and the database
    propagate. Nothing is changed if an exception is raised.
    """
    try:
        return db.retry_transient(
            rows.db, RETRY_SECONDS, _create_due_jobs, rows, jobs, pk, missed_after
        )
    except _OccurrenceAlreadyHandled:
        return None


def _create_due_jobs(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], pk: int, missed_after: timedelta
) -> ScheduleRunResult | None:
    with db.write_transaction(jobs):
        locked = db.lock_available_rows(annotate_read_time(rows.filter(pk=pk)))
        if not locked:
            return None
        [schedule] = locked
        now = schedule.read_at
        if schedule.next_tick is None or schedule.next_tick > now:
            return None
        due = _get_due_occurrences(schedule, missed_after)
        if due.latest_time is None:
            unchanged = rows.filter(pk=pk, next_tick=schedule.next_tick)
            unchanged.update(next_tick=get_next_run_time(schedule, now))
            return ScheduleRunResult(schedule, [], "")
        oldest = get_next_run_time(schedule, now)
        if schedule.missed == MISSED_ALL and oldest != due.scheduled_times[0]:
            text = (
                "Schedule %s exceeds its cap, and drops the ticks from %s to before %s."
            )
            logger.warning(text, schedule.name, oldest, due.scheduled_times[0])
        fired, remaining = _create_jobs_for_occurrences(
            schedule, jobs, due.scheduled_times
        )
        if remaining:
            last = due.scheduled_times[-remaining - 1]
            _advance_schedule(rows, schedule, fired, last)
            return fired
        if due.missed:
            fired = fired._replace(skipped_why=_MISSED_RUN_MESSAGE)
            schedule.skipped_tick = due.latest_time
        _advance_schedule(rows, schedule, fired, due.latest_time)
        return fired


def _get_due_occurrences(
    schedule: ScheduleWithReadTime, missed_after: timedelta
) -> DueOccurrences:
    """Return the past scheduled times for which jobs should now be created.

    Raises UnknownTask for an unregistered task, and ValueError for an invalid
    expression.
    """
    now = schedule.read_at
    upcoming = get_next_run_time(schedule, now)
    if upcoming is None or upcoming > now:
        return DueOccurrences([], None, False)
    registry.get(schedule.task)
    since = get_last_handled_time(schedule)
    return get_due_occurrences(
        schedule.ticks, since, now, schedule.missed, schedule.cap, missed_after
    )


def _create_jobs_for_occurrences(
    schedule: ScheduleWithReadTime, jobs: QuerySet[Job], ticks: list[datetime]
) -> tuple[ScheduleRunResult, int]:
    """Create a job for each scheduled time in `ticks`, stopping early if that takes too long.

    At least one is always processed, to guarantee progress. Returns the result, and how
    many of `ticks` are left for the next transaction.
    """
    created: list[Job] = []
    skipped = ""
    deadline = clock.now() + _MAX_TRANSACTION_SECONDS
    for index, tick in enumerate(ticks):
        if schedule.limit is not None and schedule.fired >= schedule.limit:
            break
        if index and clock.now() > deadline:
            return ScheduleRunResult(schedule, created, skipped), len(ticks) - index
        job, reason = _create_job_for_occurrence(schedule, jobs, tick)
        created += _record_run_on_schedule(schedule, tick, job, reason).jobs
        skipped = reason or skipped
    return ScheduleRunResult(schedule, created, skipped), 0


def _record_run_on_schedule(
    schedule: ScheduleWithReadTime, tick: datetime, job: Job | None, reason: str
) -> ScheduleRunResult:
    """Record one scheduled run on the Schedule instance, without saving it.

    `job` is the run's job, if it has one. `reason` is "" if a new job was added, and
    otherwise explains why not.
    """
    if job is not None:
        schedule.fired += 1
        schedule.last_job = job.pk
    if reason:
        schedule.skipped_tick = tick
    return ScheduleRunResult(schedule, [] if job is None else [job], reason)


def _create_job_for_occurrence(
    schedule: Schedule, jobs: QuerySet[Job], tick: datetime
) -> tuple[Job | None, str]:
    scheduled_tick = ScheduledTick(schedule, tick)
    signals.before_schedule.send(type(schedule), schedule=schedule, tick=scheduled_tick)
    if scheduled_tick.decline_reason is not None:
        return None, scheduled_tick.decline_reason
    return store_scheduled_job(
        jobs,
        prepare_scheduled_job(
            schedule,
            scheduled_tick.args,
            scheduled_tick.kwargs,
            tick,
            {},
            scheduled_tick.options,
        ),
    )


def _advance_schedule(
    rows: QuerySet[Schedule],
    schedule: Schedule,
    fired: ScheduleRunResult,
    last_tick: datetime,
) -> None:
    """Save the schedule's progress: all scheduled times up to `last_tick` are now handled.

    Raises _OccurrenceAlreadyHandled if another process has already advanced the
    schedule that far.
    """
    columns = _get_columns_after_run(rows, fired, last_tick)
    earlier = Q(last_tick__isnull=True) | Q(last_tick__lt=last_tick)
    if not rows.filter(earlier, pk=schedule.pk).update(**columns):
        raise _OccurrenceAlreadyHandled


def _get_columns_after_run(
    rows: QuerySet[Schedule], fired: ScheduleRunResult, last_tick: datetime
) -> dict[str, Any]:
    """Return the column values that mark a schedule as having run up to the time `last_tick`."""
    schedule = fired.schedule
    schedule.last_tick = last_tick
    columns = {
        "last_tick": last_tick,
        "next_tick": get_next_run_time(schedule, schedule.read_at),
        "fired": schedule.fired,
        "last_job": schedule.last_job,
        "problem": "",
        "problem_at": None,
    }
    if fired.skipped_why:
        columns["skipped_tick"] = schedule.skipped_tick
        columns["skipped_why"] = truncate_for_column(
            rows, "skipped_why", fired.skipped_why
        )
    return columns


# Creating the jobs of many due schedules in one transaction


class ScheduleBatchResult(NamedTuple):
    """The results of running several due schedules together, by schedule id.

    A schedule is absent if its row was locked or it wasn't due.
    """

    results_by_schedule: dict[int, ScheduleRunResult]
    # The errors of schedules that created no job because their definitions are invalid.
    errors_by_schedule: dict[int, Exception]
    # The ids of schedules that the batch left out, and that need a transaction of their
    # own. This happens if a schedule:
    #
    # - has several missed runs to create jobs for;
    # - uses the same dedup id as another schedule in the batch;
    # - would duplicate an existing job that another transaction has locked.
    ids_to_handle_individually: list[int]


def create_due_jobs_in_batch(
    rows: QuerySet[Schedule],
    jobs: QuerySet[Job],
    ids: list[int],
    missed_after: timedelta = MISSED_RUN_THRESHOLD,
) -> ScheduleBatchResult:
    """Create the due jobs of these schedules in one transaction, with a fixed number of queries.

    This doesn't send `before_schedule`. Errors from dispatch_many() propagate and leave
    everything unchanged. The caller can then call create_due_jobs() for each schedule
    to find the faulty one.
    """
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _create_due_jobs_in_batch, rows, jobs, ids, missed_after
    )


def _create_due_jobs_in_batch(
    rows: QuerySet[Schedule],
    jobs: QuerySet[Job],
    ids: list[int],
    missed_after: timedelta,
) -> ScheduleBatchResult:
    result = ScheduleBatchResult({}, {}, [])
    changes: dict[int, dict[str, Any]] = {}
    # The jobs to create. They are keyed by (queue, dedup id), to detect two schedules
    # that would create duplicates of each other. A job without a dedup id is keyed by
    # its schedule's id.
    planned: dict[
        DedupKey | int, tuple[ScheduleWithReadTime, datetime, PreparedJob]
    ] = {}

    def record(
        schedule: ScheduleWithReadTime, tick: datetime, job: Job | None, reason: str
    ) -> None:
        fired = result.results_by_schedule[schedule.pk] = _record_run_on_schedule(
            schedule, tick, job, reason
        )
        changes[schedule.pk] = _get_columns_after_run(rows, fired, tick)

    with db.write_transaction(jobs):
        due_rows = db.filter_by_ids(rows, ids, next_tick__lte=db.DatabaseNow())
        for row in db.lock_available_rows(annotate_read_time(due_rows.order_by("pk"))):
            try:
                ticks, last, _ = _get_due_occurrences(row, missed_after)
                prepared = (
                    prepare_scheduled_job(row, *get_arguments(row), last, {})
                    if ticks
                    else None
                )
            except Error:
                # Don't continue with the other schedules after a database error, which
                # may have broken the transaction. It can come from a query in the
                # task's `dedup` callable.
                raise
            except Exception as error:
                result.errors_by_schedule[row.pk] = error
                continue
            if last is None:
                result.results_by_schedule[row.pk] = ScheduleRunResult(row, [], "")
                changes[row.pk] = {"next_tick": get_next_run_time(row, row.read_at)}
            elif prepared is None:
                record(row, last, None, _MISSED_RUN_MESSAGE)
            elif len(ticks) > 1 or prepared.dedup_key in planned:
                result.ids_to_handle_individually.append(row.pk)
            else:
                planned[prepared.dedup_key or row.pk] = (row, last, prepared)
        for key in _lock_duplicate_jobs(jobs, [plan[-1] for plan in planned.values()]):
            result.ids_to_handle_individually.append(planned.pop(key)[0].pk)
        stored = dispatch.dispatch_many(jobs, [plan[-1] for plan in planned.values()])
        for (row, tick, prepared), dispatched in zip(
            planned.values(), stored, strict=True
        ):
            record(row, tick, *_get_job_and_skip_reason(prepared, *dispatched))
        db.bulk_update_by_id(rows, changes)
    return result


def _lock_duplicate_jobs(
    jobs: QuerySet[Job], batch: list[PreparedJob]
) -> list[DedupKey]:
    """Lock the existing jobs that have the same dedup ids as the new jobs in `batch`.

    Return the (queue, dedup id) pairs whose job is locked by another transaction. This
    never waits for a lock, since that would delay every schedule in the batch.
    """
    if not db.has_row_locks(jobs):
        return []
    by_key = duplicates.group_by_dedup_key(batch)
    needed = {
        holder.pk: key
        for key, holder in duplicates.find_jobs_by_dedup_key(jobs, by_key).items()
        if duplicates.must_lock_existing_job(
            holder, by_key[key], in_caller_transaction=True
        )
    }
    holders = db.filter_by_ids(jobs, needed).order_by("pk")
    locked = db.lock_available_rows(holders.values_list("pk", flat=True))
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

    Outside a transaction, transient errors are retried for 5 seconds. Raises the same
    errors as a dispatch.
    """
    arguments = NewArguments(args, kwargs)
    return db.retry_transient(
        rows.db, RETRY_SECONDS, _run_now, rows, ids, jobs, by, arguments
    )


def _run_now(
    rows: QuerySet[Schedule],
    ids: list[int],
    jobs: QuerySet[Job],
    by: str,
    arguments: NewArguments,
) -> list[tuple[Job, DispatchOutcome]]:
    meta = {"run_by": by} if by else {}
    origin = make_storable_text(by, MAX_DISPATCHED_BY_LENGTH)
    results = []
    with db.write_transaction(jobs):
        # Lock schedules before jobs, in the same order as the scheduler does, to avoid deadlocks.
        locked = db.lock_rows(db.filter_by_ids(rows, ids))
        for schedule in sorted(locked, key=lambda row: row.name):
            prepare = partial(prepare_scheduled_job, schedule, tick=None, meta=meta)
            prepared = arguments.prepare_job(schedule, get_names(schedule), prepare)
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
        # Raises for invalid dedup options, some of which the next call would accept.
        Dedup(**dedup)
    prepared = prepare_scheduled_job(schedule, schedule.args, schedule.kwargs, None, {})
    model = type(schedule)
    rows: QuerySet[Schedule] = QuerySet(
        model, using=using or router.db_for_write(model)
    )
    routing.check_queue_database([prepared.values["queue"]], rows.db)
    if prepared.sqlite_timeout_error and not db.has_row_locks(rows):
        raise ValueError(prepared.sqlite_timeout_error)


def prepare_scheduled_job(
    schedule: Schedule,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    tick: datetime | None,
    meta: dict[str, Any],
    options: dict[str, Any] | None = None,
) -> PreparedJob:
    """Build and validate the job for one run of a schedule, without storing it.

    `options` replace the schedule's own. Raises the same errors as dispatching an invalid job.
    """
    options = _clean_options(schedule.options if options is None else options)
    dedup = options.pop("dedup", None)
    # Be lenient with options that were saved by earlier releases. Their dedup flags may
    # not be booleans, and `expires` may be any number of seconds.
    if isinstance(dedup, dict):
        flags: dict[str, Any] = {
            name: bool(dedup.get(name)) for name in DEDUP_BOOLEAN_OPTIONS
        }
        dedup = Dedup(**dedup | flags)
    if (expires := options.get("expires")) is not None:
        options["expires"] = timedelta(
            seconds=clock.to_seconds(expires, label="expires")
        )
    # JSON has no infinity, so a schedule stores "no limit" as null.
    if "timeout" in options and options["timeout"] is None:
        options["timeout"] = math.inf
    options["concurrency"] = limit_option_from_json(
        Concurrency, options.get("concurrency")
    )
    options["rate"] = limit_option_from_json(Rate, options.get("rate"))
    options["share"] = share_from_json(options.get("share"))
    meta = {**(options.pop("meta", None) or {}), **meta}
    # The schedule says when the job is due, so override the task's delay.
    options["delay"] = 0
    spec = JobSpec(schedule.task, args, kwargs, meta=meta, dedup=dedup, **options)
    prepared = prepare_job(spec)
    if tick is not None and (names := get_names(schedule)):
        hide_renamed_arguments(prepared, schedule.args, names)
    skips_overlap = prepared.dedup is None and schedule.overlap == OVERLAP_SKIP
    if skips_overlap:
        prepared.dedup = Dedup(_get_overlap_dedup_id(schedule))
    prepared.schedule_columns = {"schedule": schedule.name, "tick": tick}
    if tick is not None:
        # The job already records which schedule created it.
        prepared.dispatched_by = None
        prepared.replaces_waiting_tick = skips_overlap
        if isinstance(prepared.expires, timedelta):
            # Measure the expiry from the scheduled time, so that the job of a run that
            # was missed long ago has already expired.
            prepared.expires = tick + prepared.expires
    return prepared


def _get_overlap_dedup_id(schedule: Schedule) -> str:
    """Return the dedup id that stops a schedule from adding a job while one is unfinished.

    The id is "schedule:<name>". If the schedule was renamed and its last job is still
    unfinished, return that job's id with the old name, so that the two can't overlap.
    """
    former = [f"schedule:{name}" for name in get_former_task_names(schedule)]
    if former and schedule.last_job is not None:
        job_model = db.get_model_from_same_app(type(schedule), "Job")
        jobs: QuerySet[Job] = QuerySet(job_model, using=schedule._state.db)
        holder = db.filter_by_ids(
            jobs, [schedule.last_job], dedup_id__in=former, finished_at__isnull=True
        )
        if dedup_id := holder.values_list("dedup_id", flat=True).first():
            return str(dedup_id)
    return f"schedule:{schedule.name}"


def get_former_task_names(schedule: Schedule) -> list[str]:
    """Return the names that a schedule's task had before it was renamed."""
    return [
        entry.removeprefix(FORMER_TASK_NAME_PREFIX)
        for entry in schedule.former
        if entry.startswith(FORMER_TASK_NAME_PREFIX)
    ]


def _clean_options(options: object) -> dict[str, Any]:
    if not isinstance(options, dict):
        raise TypeError(f"Options must be an object, not {type(options).__name__}.")
    for name in options:
        if name not in _VALID_JOB_OPTIONS:
            raise TypeError(
                f"A schedule has no option {name!r}. There are {', '.join(_VALID_JOB_OPTIONS)}."
            )
    if not isinstance(options.get("meta") or {}, dict):
        raise TypeError(f"meta must be a dict, not {type(options['meta']).__name__}.")
    return dict(options)


def store_scheduled_job(
    jobs: QuerySet[Job], prepared: PreparedJob
) -> tuple[Job | None, str]:
    """Store a schedule's job in the current transaction, and return (job, reason).

    - If a new job was added, the reason is "".
    - If an existing job with the same dedup id was changed instead, that job is
      returned with an explanation.
    - If the run was skipped or given to the previous job, the job is None and the reason says why.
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
    return _get_job_and_skip_reason(prepared, job, outcome)


def _get_job_and_skip_reason(
    prepared: PreparedJob, job: Job, outcome: DispatchOutcome
) -> tuple[Job | None, str]:
    if outcome is DispatchOutcome.ADDED:
        return job, ""
    if outcome is DispatchOutcome.SKIPPED:
        return None, f"Job {job.pk} holds the dedup id {prepared.required_dedup.id!r}."
    if prepared.replaces_waiting_tick:
        return (
            None,
            f"Job {job.pk} had not started, and took this tick in place of its own.",
        )
    is_rerun = outcome is DispatchOutcome.RERUN
    action = "asked to run again" if is_rerun else outcome.value
    return job, f"Job {job.pk}, which holds the dedup id, was {action}."


# Computing a schedule's next run, and recording why it can't run


def annotate_read_time(
    rows: QuerySet[Schedule],
) -> QuerySet[Schedule, ScheduleWithReadTime]:
    """Annotate the schedules with `read_at`, the database's current time."""
    return cast(
        "QuerySet[Schedule, ScheduleWithReadTime]", rows.annotate(read_at=DATABASE_NOW)
    )


def get_next_run_time(schedule: Schedule, now: datetime) -> datetime | None:
    """Return the earliest scheduled time that hasn't been handled yet, or None if there is none.

    The time may be in the past. For an invalid schedule, return `now`, so that a worker
    picks it up and reports the problem.
    """
    is_over = schedule.limit is not None and schedule.fired >= schedule.limit
    if not schedule.enabled or schedule.paused_at is not None or is_over:
        return None
    try:
        return next(schedule.ticks.after(get_last_handled_time(schedule)), None)
    except ValueError:
        return now


def get_last_handled_time(schedule: Schedule) -> datetime:
    """Return the time after which to look for the schedule's next run.

    This is its last scheduled run or the time when it was created, resumed or
    rescheduled, whichever is later.
    """
    return max(schedule.since, schedule.last_tick or schedule.since)


def store_schedule_error(rows: QuerySet[Schedule], pk: int, problem: str) -> bool:
    """Store why a schedule can't create jobs, and return whether the row was updated.

    Nothing is written if the same message is already stored, or if the schedule is no
    longer due. In that case the error is out of date: since it occurred, another worker
    has created the job or a user has changed the schedule.
    """
    columns = {
        "problem": truncate_for_column(rows, "problem", problem),
        "problem_at": db.DatabaseNow(),
    }
    still_due = db.filter_by_ids(rows, [pk], next_tick__lte=db.DatabaseNow())
    with_other_problem = still_due.exclude(problem=columns["problem"])
    return bool(
        db.retry_transient(
            rows.db, RECORD_PROBLEM_RETRY_SECONDS, with_other_problem.update, **columns
        )
    )
