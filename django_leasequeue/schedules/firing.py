"""Schedules make jobs: at their ticks, or now because a person wants it.

At a tick, the schedule's row moves on and the job is stored in one transaction. The worker that
locks the row does it, and others pass it over. If that worker dies in between, neither has
happened, and another worker makes the job. Schedules that are due together share a transaction.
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
from django_leasequeue.dedup import FLAGS, Dedup, DispatchOutcome, as_dedup
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.fields import NOW
from django_leasequeue.jobs import dispatch, duplicates
from django_leasequeue.jobs.queues import fitting
from django_leasequeue.origins import LONGEST_ORIGIN
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import DedupKey, JobSpec, PreparedJob, prepare_job
from django_leasequeue.tasks.recurrence import SKIP, Due, due

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Schedule

    class TimedSchedule(Schedule):
        """For type checkers: a schedule annotated with the database's time at the read."""

        read_at: datetime


# Seconds for which the dispatch of a schedule's jobs is repeated through passing trouble.
RERUN_FOR = 5.0
# Seconds for which the note of a problem is repeated through it.
SCHEDULE_RERUN_FOR = 10.0
# Seconds after which the rest of many ticks is left to another transaction: this one locks a row,
# on SQLite the whole database, and would be ended if it took too long.
_LONG = 0.5
_MISSED = "It was missed, and those are not run."
# The prefix of entries in a schedule's `former` that are names of its task, not digests.
FORMER_TASK = "task:"
_OPTIONS = (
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
    """A tick before its job is made: what receivers of `before_schedule` may change."""

    def __init__(self, schedule: Schedule, at: datetime) -> None:
        #: When it is due, an aware datetime in UTC, however late it is by now.
        self.at = at
        #: The arguments of the job.
        self.args: list[Any] = deepcopy(schedule.args)
        self.kwargs: dict[str, Any] = deepcopy(schedule.kwargs)
        self.declined: str | None = None

    def decline(self, reason: str) -> None:
        """Let this tick make no job; the reason is kept with the schedule."""
        self.declined = reason or "Declined."


class TickResult(NamedTuple):
    """What became of the ticks of a schedule that was due.

    If there were many, some may be left: then the schedule is due again at once.
    """

    schedule: TimedSchedule
    jobs: list[Job]
    # Why the last tick without a job made none; "" if each made one.
    skipped_why: str


class _Overtaken(Exception):
    """Another process has dealt with the tick: this transaction is rolled back."""


def make_due_jobs(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], pk: int
) -> TickResult | None:
    """Make the jobs of a schedule's ticks that have passed; None if there is nothing to do.

    `rows`, `jobs`: of whole tables. None also if another process is doing it. Raises
    UnknownTask, ValueError or TypeError for what the schedule's row asks for, what receivers
    raise, and the database's errors; then nothing has changed.
    """
    try:
        return db.retry_transient(rows.db, RERUN_FOR, _make_due, rows, jobs, pk)
    except _Overtaken:
        return None


def _make_due(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], pk: int
) -> TickResult | None:
    with db.write_transaction(jobs):
        found = db.lock_available(read(rows.filter(pk=pk)))
        if not found:
            return None
        [schedule] = found
        now = schedule.read_at
        if schedule.next_tick is None or schedule.next_tick > now:
            return None
        passed = _passed_ticks(schedule)
        if passed.passed is None:
            same = rows.filter(pk=pk, next_tick=schedule.next_tick)
            same.update(next_tick=next_tick(schedule, now))
            return TickResult(schedule, [], "")
        fired, left = _make_jobs(schedule, jobs, passed.ticks)
        if left:
            last = passed.ticks[-left - 1]
            _write(rows, schedule, fired, last)
            return fired
        if passed.missed:
            fired = fired._replace(skipped_why=_MISSED)
            schedule.skipped_tick = passed.passed
        _write(rows, schedule, fired, passed.passed)
        return fired


def _passed_ticks(schedule: TimedSchedule) -> Due:
    """Return the ticks that are due. Raises UnknownTask, or ValueError for a bad expression."""
    now = schedule.read_at
    coming = next_tick(schedule, now)
    if coming is None or coming > now:
        return Due([], None, False)
    registry.get(schedule.task)
    since = counted_from(schedule)
    return due(schedule.ticks, since, now, schedule.missed, schedule.cap)


def _make_jobs(
    schedule: TimedSchedule, jobs: QuerySet[Job], ticks: list[datetime]
) -> tuple[TickResult, int]:
    """Make the jobs of these ticks, at least of the first; return also how many ticks are left."""
    made: list[Job] = []
    skipped = ""
    ends = clock.now() + _LONG
    for place, tick in enumerate(ticks):
        if schedule.limit is not None and schedule.fired >= schedule.limit:
            break
        if place and clock.now() > ends:
            return TickResult(schedule, made, skipped), len(ticks) - place
        job, why = _make_job(schedule, jobs, tick)
        made += _count(schedule, tick, job, why).jobs
        skipped = why or skipped
    return TickResult(schedule, made, skipped), 0


def _count(
    schedule: TimedSchedule, tick: datetime, job: Job | None, why: str
) -> TickResult:
    """Note in the instance what one tick came to: a job, a reason against a new one, or both."""
    if job is not None:
        schedule.fired += 1
        schedule.last_job = job.pk
    if why:
        schedule.skipped_tick = tick
    return TickResult(schedule, [] if job is None else [job], why)


def _make_job(
    schedule: Schedule, jobs: QuerySet[Job], tick: datetime
) -> tuple[Job | None, str]:
    coming = ScheduledTick(schedule, tick)
    signals.before_schedule.send(type(schedule), schedule=schedule, tick=coming)
    if coming.declined is not None:
        return None, coming.declined
    return store(jobs, prepared_job(schedule, coming.args, coming.kwargs, tick, {}))


def _write(
    rows: QuerySet[Schedule], schedule: Schedule, fired: TickResult, passed: datetime
) -> None:
    """Record that all ticks up to `passed` are dealt with, unless another process has done so."""
    columns = _after_ticks(rows, fired, passed)
    earlier = Q(last_tick__isnull=True) | Q(last_tick__lt=passed)
    if not rows.filter(earlier, pk=schedule.pk).update(**columns):
        raise _Overtaken


def _after_ticks(
    rows: QuerySet[Schedule], fired: TickResult, passed: datetime
) -> dict[str, Any]:
    """Return the columns of a schedule whose ticks up to `passed` are dealt with."""
    schedule = fired.schedule
    schedule.last_tick = passed
    columns = {
        "last_tick": passed,
        "next_tick": next_tick(schedule, schedule.read_at),
        "fired": schedule.fired,
        "last_job": schedule.last_job,
        "problem": "",
        "problem_at": None,
    }
    if fired.skipped_why:
        columns["skipped_tick"] = schedule.skipped_tick
        columns["skipped_why"] = fitting(rows, "skipped_why", fired.skipped_why)
    return columns


# Many schedules that are due together


class BatchResult(NamedTuple):
    """What became of the schedules of a batch, by id. Those not named were locked or not due."""

    done: dict[int, TickResult]
    # Unchanged, since their rows ask for what can't be done.
    broken: dict[int, Exception]
    # Unchanged, and left to make_due_jobs(): they have several ticks to run, share a dedup id, or
    # would have to wait for its holder.
    left: list[int]


def make_batch(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], ids: list[int]
) -> BatchResult:
    """Make the due jobs of these schedules in one transaction, by a fixed number of statements.

    It does not send `before_schedule`. Raises what dispatch_many() raises; then nothing has
    changed, and make_due_jobs() finds out which schedule is the cause.
    """
    return db.retry_transient(rows.db, RERUN_FOR, _make_batch, rows, jobs, ids)


def _make_batch(
    rows: QuerySet[Schedule], jobs: QuerySet[Job], ids: list[int]
) -> BatchResult:
    result = BatchResult({}, {}, [])
    changes: dict[int, dict[str, Any]] = {}
    # By dedup id, or by the schedule's id for a job without one.
    planned: dict[DedupKey | int, tuple[TimedSchedule, datetime, PreparedJob]] = {}

    def record(
        schedule: TimedSchedule, tick: datetime, job: Job | None, why: str
    ) -> None:
        fired = result.done[schedule.pk] = _count(schedule, tick, job, why)
        changes[schedule.pk] = _after_ticks(rows, fired, tick)

    with db.write_transaction(jobs):
        chosen = db.with_ids(rows, ids, next_tick__lte=db.DatabaseNow())
        for one in db.lock_available(read(chosen.order_by("pk"))):
            try:
                ticks, last, _ = _passed_ticks(one)
                prepared = (
                    prepared_job(one, one.args, one.kwargs, last, {}) if ticks else None
                )
            except Error:
                raise  # from a task's dedup function: the transaction may be unusable
            except Exception as error:
                result.broken[one.pk] = error
                continue
            if last is None:
                result.done[one.pk] = TickResult(one, [], "")
                changes[one.pk] = {"next_tick": next_tick(one, one.read_at)}
            elif prepared is None:
                record(one, last, None, _MISSED)
            elif len(ticks) > 1 or prepared.key in planned:
                result.left.append(one.pk)
            else:
                planned[prepared.key or one.pk] = (one, last, prepared)
        for key in _lock_holders(jobs, [plan[-1] for plan in planned.values()]):
            result.left.append(planned.pop(key)[0].pk)
        stored = dispatch.dispatch_many(jobs, [plan[-1] for plan in planned.values()])
        for (one, tick, prepared), answer in zip(planned.values(), stored, strict=True):
            record(one, tick, *_job_and_reason(prepared, *answer))
        db.update_each(rows, changes)
    return result


def _lock_holders(jobs: QuerySet[Job], batch: list[PreparedJob]) -> list[DedupKey]:
    """Lock the holders that these dispatches need; return the dedup ids of those that are busy.

    A batch must not wait for one job, since no other worker can take its schedules meanwhile.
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


# Runs by hand


def run_now(
    rows: QuerySet[Schedule],
    ids: list[int],
    jobs: QuerySet[Job],
    by: str,
    args: Sequence[Any] | None,
    kwargs: Mapping[str, Any] | None,
) -> list[tuple[Job, DispatchOutcome]]:
    """Dispatch a job of each of these schedules, all or none; return (job, outcome) of each.

    `args`, `kwargs`: None for the schedule's own.
    Outside a transaction it is repeated through passing trouble for 5 s. Raises what a
    dispatch raises.
    """
    return db.retry_transient(
        rows.db, RERUN_FOR, _run_now, rows, ids, jobs, by, args, kwargs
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
    known = clean_text(by, LONGEST_ORIGIN)
    done = []
    with db.write_transaction(jobs):
        # Schedules are locked before jobs, as by a tick, so that the two can't deadlock.
        locked = db.lock_rows(db.with_ids(rows, ids))
        for schedule in sorted(locked, key=lambda one: one.name):
            prepared = prepared_job(
                schedule,
                schedule.args if args is None else args,
                schedule.kwargs if kwargs is None else kwargs,
                None,
                meta,
            )
            prepared.dispatched_by = prepared.dispatched_by or known or None
            job, outcome = dispatch.dispatch(jobs, prepared)
            done.append((job, outcome))
            if outcome is DispatchOutcome.ADDED:
                rows.filter(pk=schedule.pk).update(last_job=job.pk)
    return done


# The job that a schedule makes: what its row asks for, checked, and stored


def check(schedule: Schedule, using: str | None = None) -> None:
    """Raise the error that would keep a schedule from making jobs; see prepared_job().

    `using`: its database, by default the one that schedules are written to.
    """
    if isinstance(dedup := _options(schedule.options).get("dedup"), dict):
        Dedup(**dedup)  # prepared_job() tolerates flags that are not booleans
    prepared = prepared_job(schedule, schedule.args, schedule.kwargs, None, {})
    if prepared.sqlite_problem:
        model = type(schedule)
        rows: QuerySet[Schedule] = QuerySet(
            model, using=using or router.db_for_write(model)
        )
        if not db.has_row_locks(rows):
            raise ValueError(prepared.sqlite_problem)


def prepared_job(
    schedule: Schedule,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    tick: datetime | None,
    meta: dict[str, Any],
) -> PreparedJob:
    """Return the checked job of a schedule, or raise what a dispatch raises before it writes."""
    options = _options(schedule.options)
    dedup = options.pop("dedup", None)
    # Earlier releases stored any value as a flag, and any number of seconds as `expires`.
    if isinstance(dedup, dict):
        flags: dict[str, Any] = {name: bool(dedup.get(name)) for name in FLAGS}
        dedup = Dedup(**dedup | flags)
    dedup = as_dedup(dedup)
    if (expires := options.get("expires")) is not None:
        options["expires"] = timedelta(seconds=clock.seconds(expires, what="expires"))
    options["concurrency"] = from_json(Concurrency, options.get("concurrency"))
    options["rate"] = from_json(Rate, options.get("rate"))
    task = registry.get(schedule.task)
    task.bind(args, kwargs)
    if dedup is None:
        dedup = task.dedup_for(args, kwargs)
    if dedup is None and schedule.overlap == SKIP:
        dedup = Dedup(_overlap_id(schedule))
    meta = {**(options.pop("meta", None) or {}), **meta}
    spec = JobSpec(schedule.task, args, kwargs, meta=meta, dedup=dedup, **options)
    prepared = prepare_job(spec)
    prepared.made_by = {"schedule": schedule.name, "tick": tick}
    if tick is not None:
        prepared.dispatched_by = None  # the row names its schedule
        if isinstance(prepared.expires, timedelta):
            # A tick that was missed for longer is too late as well.
            prepared.expires = tick + prepared.expires
    return prepared


def _overlap_id(schedule: Schedule) -> str:
    """Return the dedup id that keeps a schedule's jobs from overlapping.

    After a rename it is the former id, for as long as the last job holds that.
    """
    former = [f"schedule:{name}" for name in former_tasks(schedule)]
    if former and schedule.last_job is not None:
        job_model = db.get_sibling_model(type(schedule), "Job")
        jobs: QuerySet[Job] = QuerySet(job_model, using=schedule._state.db)
        holder = db.with_ids(
            jobs, [schedule.last_job], dedup_id__in=former, finished_at__isnull=True
        )
        if dedup_id := holder.values_list("dedup_id", flat=True).first():
            return str(dedup_id)
    return f"schedule:{schedule.name}"


def former_tasks(schedule: Schedule) -> list[str]:
    """Return the names that a schedule's task had before it was renamed."""
    return [
        entry.removeprefix(FORMER_TASK)
        for entry in schedule.former
        if entry.startswith(FORMER_TASK)
    ]


def _options(options: object) -> dict[str, Any]:
    if not isinstance(options, dict):
        raise TypeError(f"Options must be an object, not {type(options).__name__}.")
    for name in options:
        if name not in _OPTIONS:
            raise TypeError(
                f"A schedule has no option {name!r}. There are {', '.join(_OPTIONS)}."
            )
    if not isinstance(options.get("meta") or {}, dict):
        raise TypeError(f"meta must be a dict, not {type(options['meta']).__name__}.")
    return dict(options)


def store(jobs: QuerySet[Job], prepared: PreparedJob) -> tuple[Job | None, str]:
    """Store the job in the transaction at hand; return it, and "" or why it is not a new one.

    Instead of a job it returns None if the tick made none.
    """
    try:
        with transaction.atomic(using=jobs.db):
            job, outcome = dispatch.dispatch(jobs, prepared)
    except DedupConflict as error:
        return None, str(error)
    except IntegrityError as error:
        if not db.is_violation(error, jobs.model, "schedule", "tick"):
            raise
        return None, "A job already exists for this tick."
    return _job_and_reason(prepared, job, outcome)


def _job_and_reason(
    prepared: PreparedJob, job: Job, outcome: DispatchOutcome
) -> tuple[Job | None, str]:
    if outcome is DispatchOutcome.ADDED:
        return job, ""
    if outcome is DispatchOutcome.SKIPPED:
        return None, f"Job {job.pk} holds the dedup id {prepared.rules.id!r}."
    is_rerun = outcome is DispatchOutcome.RERUN
    done = "asked to run again" if is_rerun else outcome.value
    return job, f"Job {job.pk}, which holds the dedup id, was {done}."


# A schedule's row: its next tick, and its problem


def read(rows: QuerySet[Schedule]) -> QuerySet[Schedule, TimedSchedule]:
    """Return the rows, each with the database's time at which it was read, `read_at`."""
    return cast("QuerySet[Schedule, TimedSchedule]", rows.annotate(read_at=NOW))


def next_tick(schedule: Schedule, now: datetime) -> datetime | None:
    """Return the next tick that has not been dealt with, past or to come; None if there is none.

    For a row that can't be read it is `now`, so that a worker looks at it and reports that.
    """
    is_over = schedule.limit is not None and schedule.fired >= schedule.limit
    if not schedule.enabled or schedule.paused_at is not None or is_over:
        return None
    try:
        return next(schedule.ticks.after(counted_from(schedule)), None)
    except ValueError:
        return now


def counted_from(schedule: Schedule) -> datetime:
    """Return the time after which no tick has been dealt with."""
    return max(schedule.since, schedule.last_tick or schedule.since)


def note_problem(rows: QuerySet[Schedule], pk: int, problem: str) -> bool:
    """Store what keeps a schedule from making jobs; return False if the row says so already.

    Also returns False if the schedule is no longer due. The failed tick's lock is released by now,
    so another worker may have made its job, or a user may have changed the schedule.
    """
    columns = {
        "problem": fitting(rows, "problem", problem),
        "problem_at": db.DatabaseNow(),
    }
    still_due = db.with_ids(rows, [pk], next_tick__lte=db.DatabaseNow())
    another = still_due.exclude(problem=columns["problem"])
    return bool(
        db.retry_transient(rows.db, SCHEDULE_RERUN_FOR, another.update, **columns)
    )
