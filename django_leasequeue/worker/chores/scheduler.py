"""The scheduler thread, which stores declared schedules and creates jobs for those that are due.

It runs in a worker's child process, because only children import the tasks. An error in
this thread never stops the worker.
"""

import random
from collections.abc import Callable
from contextlib import nullcontext
from contextvars import copy_context
from datetime import datetime, timedelta
from typing import NamedTuple

from django.db import Error, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, signals
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.jobs.schedules.arguments import get_error_redactor
from django_leasequeue.jobs.schedules.editing import CODE
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import CODE_CONFIRMATION_TIMEOUT
from django_leasequeue.schedules.declarations import (
    SCHEDULE_SYNC_INTERVAL_SECONDS,
    Declared,
    ScheduleSynchronizer,
    get_declared_names,
    is_project_module,
)
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.recurrence import MISSED_RUN_THRESHOLD
from django_leasequeue.tasks.tracebacks import safe_str
from django_leasequeue.utils import storable_text
from django_leasequeue.utils.private_api.framework import has_receivers
from django_leasequeue.worker.chores.chore import BackgroundChore
from django_leasequeue.worker.connections.cache_clients import (
    close_memcached_clients,
    share_cache_and_backend_clients,
)
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.shared_connections import use_own_connection
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.liveness import UserCodeBlock
from django_leasequeue.worker.reporting.log import logger

# The polling intervals when there are active schedules, and when there are none.
_POLL_SECONDS, _IDLE_POLL_SECONDS = 5.0, 30.0
# How long to wait before trying a schedule again. If another worker has locked its row,
# back off from the first value up to the second. If the schedule raised an error, wait
# for the third.
_MIN_LOCK_BACKOFF_SECONDS, _MAX_LOCK_BACKOFF_SECONDS, _BROKEN_RETRY_SECONDS = (
    0.05,
    1.0,
    30.0,
)
# How many schedules to read per query: the first value if their jobs are created in one
# transaction, and the second if each schedule needs its own.
_BATCH_SIZE, _UNBATCHED_READ_LIMIT = 100, 20
# The delay between polls while more work is waiting.
_MIN_POLL_SECONDS = 0.001
# The maximum number of schedule names in one log message.
_MAX_LOGGED_SCHEDULE_NAMES = 20
# If this worker doesn't know a schedule's task, another worker with newer code may. So
# the error is only reported once the schedule is this much overdue.
_UNKNOWN_TASK_GRACE_PERIOD = timedelta(minutes=1)
# A timed worker confirms its schedules until its next start, but for no longer than a
# deployment takes. A schedule that was removed from the code stays enabled until then.
_MAX_ADVANCE_CONFIRMATION = timedelta(minutes=30)


class _PolledSchedule(NamedTuple):
    """The columns that the scheduler reads to decide whether a schedule is due."""

    pk: int
    name: str
    task: str
    origin: str
    module: str | None
    problem: str
    next_tick: datetime
    read_at: datetime

    @property
    def seconds_until_due(self) -> float:
        """The seconds until the next run, as of the query. Zero or less means due."""
        return (self.next_tick - self.read_at).total_seconds()


def has_tick_receivers() -> bool:
    """Return whether creating the job of a schedule calls the project's signal receivers."""
    return has_receivers(signals.before_schedule, Schedule) or has_receivers(
        signals.job_dispatched, Job
    )


class Scheduler(BackgroundChore):
    """A background thread that creates the jobs of schedules, from `start()` until `close()`.

    Every worker runs one and there is no leader: the first to lock a due schedule
    creates its job; see firing.py. The thread sleeps until the next schedule is due,
    but wakes up periodically to notice changes made by other processes. Running jobs
    never delay it.

    `worker_age` is the seconds since the worker's start, which may precede that of this
    process. The declared schedules are first stored at the `clock.now()` time `sync_at`.
    """

    # The maximum random delay before the first poll, which staggers workers that start together.
    _max_start_delay_seconds = 0.5
    # Schedules that the code doesn't declare are disabled only once the worker is this many
    # seconds old, so that other workers can confirm them after an outage.
    _disable_delay_seconds = CODE_CONFIRMATION_TIMEOUT.total_seconds()
    # How late a tick may be before it counts as missed.
    _missed_after = MISSED_RUN_THRESHOLD

    def __init__(
        self, database: str, worker_age: float = 0, sync_at: float = 0
    ) -> None:
        super().__init__(
            self._check, 0, database, "check schedules", thread="leasequeue-ticker"
        )
        self.timeout = nullcontext()  # Each schedule gets a timeout of its own.
        self._poller_retry = DatabaseRetry("poll periodic tasks", database)
        self._statement_timeout = StatementTimeout(database)
        self._worker_started_at = clock.now() - worker_age
        self.run_in(random.uniform(0, self._max_start_delay_seconds) - worker_age)
        self._schedule_synchronizer = ScheduleSynchronizer(database)
        self._next_sync_at = sync_at
        # When to retry each schedule that raised an error or was left to other workers, as a
        # clock.now() value by schedule id.
        self._failed_schedule_retry_times: dict[int, float] = {}
        # Maps the id of each schedule locked by another worker to its current backoff delay.
        self._lock_backoff_by_schedule: dict[int, float] = {}
        # The ids of schedules that another worker has locked. When more schedules are
        # due than one query returns, locked ones could fill every result, so they are
        # excluded for a while. They are tried again once _skip_locked_until has passed
        # and an unlocked schedule was found.
        self._locked_schedule_ids: set[int] = set()
        self._skip_locked_until = 0.0
        # The names of schedules whose problems have been logged.
        self._warned_schedule_names: set[str] = set()
        self._schedule_rows: QuerySet[Schedule] = QuerySet(Schedule, using=database)
        self._job_rows: QuerySet[Job] = QuerySet(Job, using=database)

    def run_until_stopped(self) -> None:
        share_cache_and_backend_clients()
        super().run_until_stopped()

    def _check(self) -> None:
        self.run_in(self.run_once())
        close_memcached_clients()

    def run_once(self) -> float:
        """Sync the schedules declared in code, and create the jobs that are due.

        Return the seconds to wait before the next call. Errors that prevent all
        progress, such as a database outage, propagate.
        """
        now = clock.now()
        if now >= self._next_sync_at:
            lasting = now - self._worker_started_at >= self._disable_delay_seconds
            with self._statement_timeout:
                changes = self._schedule_synchronizer.step(lasting=lasting)
            if changes is not None:
                self._next_sync_at = now + (
                    _MAX_LOCK_BACKOFF_SECONDS
                    if changes.busy
                    else SCHEDULE_SYNC_INTERVAL_SECONDS
                )
                self._log_schedule_changes(changes)
                if changes.changed:
                    self._failed_schedule_retry_times.clear()  # Retry failed schedules now.
        self._failed_schedule_retry_times = {
            pk: until
            for pk, until in self._failed_schedule_retry_times.items()
            if until > now
        }
        pause = self._poll_schedules()
        for poll in firing.pollers:
            pause = min(pause or _IDLE_POLL_SECONDS, self._call_poller(poll))
        if now >= self._next_sync_at:
            return _MIN_POLL_SECONDS  # The sync has more steps to run.
        if pause is None or (pause >= _POLL_SECONDS and has_tick_receivers()):
            # Don't leave the thread's own connection idle for long.
            connections[self._database].close()
        if pause is None:
            return random.uniform(0.8, 1) * _IDLE_POLL_SECONDS
        return pause

    def _call_poller(self, poll: Callable[[], float]) -> float:
        """Return the seconds to sleep. A poller's errors don't delay the schedules."""
        with (
            self._poller_retry,
            use_own_connection(),
            self._statement_timeout,
            UserCodeBlock(),
        ):
            return max(_MIN_POLL_SECONDS, copy_context().run(poll))
        return self._poller_retry.retry_delay or _POLL_SECONDS

    def _poll_schedules(self) -> float | None:
        """Create the due jobs. Return the seconds to sleep, or None if no schedule is active."""
        # If `before_schedule` has receivers, give each schedule its own transaction. A
        # receiver's writes must not be rolled back because another schedule failed.
        in_batch = not has_receivers(signals.before_schedule, Schedule)
        limit = _BATCH_SIZE if in_batch else _UNBATCHED_READ_LIMIT
        schedules = self._read_schedules(limit)
        due = [schedule for schedule in schedules if schedule.seconds_until_due <= 0]
        own = self._set_aside_undeclared(due)
        # A receiver may hang or change its session, so it gets no shared connection.
        with use_own_connection() if has_tick_receivers() else nullcontext():
            busy = (
                self._create_jobs_in_batch(own)
                if in_batch and len(own) > 1
                else self._create_jobs_individually(own)
            )
        was_busy, self._lock_backoff_by_schedule = self._lock_backoff_by_schedule, {}
        if len(due) >= limit:
            # More schedules may be due than this query returned. Exclude the locked
            # ones from the next query, so that it reaches the others.
            self._locked_schedule_ids.update(busy)
            if len(busy) < len(due) and clock.now() > self._skip_locked_until:
                self._locked_schedule_ids.clear()
                self._skip_locked_until = clock.now() + _MAX_LOCK_BACKOFF_SECONDS
            return _MIN_POLL_SECONDS
        pauses = [
            schedule.seconds_until_due
            for schedule in schedules
            if schedule.seconds_until_due > 0
        ]
        if self._locked_schedule_ids:
            self._locked_schedule_ids.clear()
            pauses.append(_MAX_LOCK_BACKOFF_SECONDS / 2)
        if self._failed_schedule_retry_times:
            pauses.append(min(self._failed_schedule_retry_times.values()) - clock.now())
        for schedule in due:
            if schedule.pk in busy:
                wait = min(
                    2 * was_busy.get(schedule.pk, _MIN_LOCK_BACKOFF_SECONDS / 2),
                    _MAX_LOCK_BACKOFF_SECONDS,
                )
                self._lock_backoff_by_schedule[schedule.pk] = wait
                pauses.append(random.uniform(wait / 2, wait))
            elif schedule.pk not in self._failed_schedule_retry_times:
                pauses.append(0.0)  # Poll again to read its new due time.
        if not pauses:
            return None
        return max(_MIN_POLL_SECONDS, min(*pauses, _POLL_SECONDS))

    def _set_aside_undeclared(
        self, due: list[_PolledSchedule]
    ) -> list[_PolledSchedule]:
        """Return the schedules that this worker may fire, and skip the others for a while.

        A schedule from the project's code is left to the workers whose code declares it,
        so it stops with the last of them.
        """
        from_code = [
            schedule
            for schedule in due
            if schedule.origin == CODE and is_project_module(schedule.module)
        ]
        declared = get_declared_names(self._database) if from_code else set()
        others = {
            schedule.pk for schedule in from_code if schedule.name not in declared
        }
        retry_at = clock.now() + _BROKEN_RETRY_SECONDS
        self._failed_schedule_retry_times |= dict.fromkeys(others, retry_at)
        return [schedule for schedule in due if schedule.pk not in others]

    def _read_schedules(self, limit: int) -> list[_PolledSchedule]:
        """Return the `limit` active schedules that are due first.

        If all of them are already due, there is a backlog, and newly due schedules
        would have to wait behind it. The `limit` schedules that became due most
        recently are then added at the front, so that they run on time while the backlog
        shrinks.
        """
        active = self._schedule_rows.filter(next_tick__isnull=False)
        active = db.exclude_ids(
            active, [*self._failed_schedule_retry_times, *self._locked_schedule_ids]
        )
        active = db.force_index(active, "leasequeue_next_tick")
        rows = firing.annotate_read_time(active).values_list(*_PolledSchedule._fields)
        with self._statement_timeout:
            schedules = [
                _PolledSchedule(*row) for row in rows.order_by("next_tick")[:limit]
            ]
            if len(schedules) < limit or schedules[-1].seconds_until_due > 0:
                return schedules
            latest = rows.filter(next_tick__lte=DatabaseNow()).order_by("-next_tick")
            schedules[:0] = [_PolledSchedule(*row) for row in latest[:limit]]
        return list({schedule.pk: schedule for schedule in schedules}.values())

    def _create_jobs_in_batch(self, due: list[_PolledSchedule]) -> set[int]:
        """Create the due jobs in one transaction. Return the ids of schedules locked by others."""
        unhandled = {schedule.pk: schedule for schedule in due}
        try:
            with self._statement_timeout:
                batch = copy_context().run(
                    firing.create_due_jobs_in_batch,
                    self._schedule_rows,
                    self._job_rows,
                    list(unhandled),
                    self._missed_after,
                )
        except BaseException:
            # Retry the schedules one by one. A faulty schedule then affects only
            # itself, and a database outage is still raised.
            logger.debug("A batch of schedules failed.", exc_info=True)
            return self._create_jobs_individually(due)
        for pk, fired in batch.results_by_schedule.items():
            del unhandled[pk]
            self._log_created_jobs(fired)
        for pk, error in batch.errors_by_schedule.items():
            self._handle_broken_schedule(unhandled.pop(pk), error)
        unbatched = [
            unhandled.pop(schedule.pk)
            for schedule in due
            if schedule.pk in batch.ids_to_handle_individually
        ]
        return self._create_jobs_individually(unbatched) | set(unhandled)

    def _create_jobs_individually(self, due: list[_PolledSchedule]) -> set[int]:
        """Create the due jobs, using one transaction per schedule.

        Return the ids of the schedules that another worker had locked.
        """
        busy = set()
        for schedule in due:
            if self._stop_event.is_set():
                break
            try:
                with self._statement_timeout, UserCodeBlock():
                    # Run in a copy of the context, since receivers may change context
                    # variables such as the active language.
                    fired = copy_context().run(
                        firing.create_due_jobs,
                        self._schedule_rows,
                        self._job_rows,
                        schedule.pk,
                        self._missed_after,
                    )
            except BaseException as error:  # Receivers may even raise SystemExit.
                if isinstance(error, Error) and self._statement_timeout.is_outage(
                    error
                ):
                    raise
                self._handle_broken_schedule(schedule, error)
                continue
            if fired is None:
                busy.add(schedule.pk)
            else:
                self._log_created_jobs(fired)
        return busy

    def _handle_broken_schedule(
        self, schedule: _PolledSchedule, error: BaseException
    ) -> None:
        """Report why a schedule couldn't create its job, and skip the schedule for a while."""
        if not isinstance(error, UnknownTask):
            text = storable_text.make_storable_text(
                self._describe(schedule, error), 900
            )
            self._report_schedule_error(schedule, f"{type(error).__name__}: {text}")
        # Don't report an unknown task immediately, since a worker with newer code may know it.
        elif -schedule.seconds_until_due > _UNKNOWN_TASK_GRACE_PERIOD.total_seconds():
            self._report_schedule_error(
                schedule, f"No worker that looked at it knows the task {schedule.task}."
            )
        self._failed_schedule_retry_times[schedule.pk] = (
            clock.now() + _BROKEN_RETRY_SECONDS
        )

    def _describe(self, schedule: _PolledSchedule, error: BaseException) -> str:
        """Return the error's message without the schedule's hidden arguments."""
        text = safe_str(error)
        if registry.get_registered_redaction(schedule.task):
            rows = self._schedule_rows.filter(pk=schedule.pk)
            with self._statement_timeout:
                stored = rows.first()
            text = get_error_redactor(stored).redact(text) if stored else ""
        return text

    def _report_schedule_error(self, schedule: _PolledSchedule, problem: str) -> None:
        """Store a schedule's error message in its row, and log it once."""
        name = schedule.name
        if problem != schedule.problem:
            with self._statement_timeout:
                firing.store_schedule_error(self._schedule_rows, schedule.pk, problem)
        if name not in self._warned_schedule_names:
            self._warned_schedule_names.add(name)
            logger.warning(
                "Schedule %s can't create jobs: %s",
                name,
                problem,
                extra={"schedule": name, "problem": problem},
            )

    def _log_created_jobs(self, fired: firing.ScheduleRunResult) -> None:
        self._warned_schedule_names.discard(fired.schedule.name)
        for job in fired.jobs:
            logger.info(
                "Schedule %s created job %s.",
                fired.schedule.name,
                job.pk,
                extra={"schedule": fired.schedule.name, "job_id": job.pk},
            )
        if firing.is_skip_reason(fired.skipped_why):
            logger.info(
                "Schedule %s skipped a tick: %s",
                fired.schedule.name,
                fired.skipped_why,
                extra={"schedule": fired.schedule.name},
            )

    def _log_schedule_changes(self, changes: Declared) -> None:
        for name in changes.clashing:
            if name not in self._warned_schedule_names:
                self._warned_schedule_names.add(name)
                logger.error(
                    "The code declares a schedule %s, but a schedule of that name was created in "
                    "the admin or by put() and takes precedence.",
                    name,
                    extra={"schedule": name},
                )
        for action, names in changes._asdict().items():
            if names and action not in ("clashing", "busy"):
                listed = ", ".join(sorted(names)[:_MAX_LOGGED_SCHEDULE_NAMES])
                if len(names) > _MAX_LOGGED_SCHEDULE_NAMES:
                    listed += f" and {len(names) - _MAX_LOGGED_SCHEDULE_NAMES:,} more"
                logger.info("Schedules %s: %s.", action, listed)


class TimedScheduler(Scheduler):
    """The scheduler of a timed worker, which is started about every `start_interval` seconds.

    The time between two starts is not an outage: its ticks aren't missed, and the schedules
    stay declared. `wake_loop()` is called whenever jobs may have been created.
    """

    has_due_work = True
    # The worker may exit before either delay is over.
    _max_start_delay_seconds = _disable_delay_seconds = 0.0

    def __init__(
        self, database: str, start_interval: float, wake_loop: Callable[[], None]
    ) -> None:
        super().__init__(database)
        self._wake_loop = wake_loop
        interval = timedelta(seconds=start_interval)
        # Allow for two intervals, since cron services delay and drop calls.
        self._missed_after += 2 * interval
        self._schedule_synchronizer.confirm_ahead = min(
            interval, _MAX_ADVANCE_CONFIRMATION
        )

    def run_once(self) -> float:
        self.has_due_work = True
        pause = super().run_once()
        # Wait briefly for a locked schedule. The worker that is creating its job may not
        # serve the job's queue.
        self.has_due_work = pause <= _MIN_POLL_SECONDS or any(
            backoff < _MAX_LOCK_BACKOFF_SECONDS
            for backoff in self._lock_backoff_by_schedule.values()
        )
        self._wake_loop()
        return pause
