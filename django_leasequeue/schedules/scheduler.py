"""The scheduler thread, which stores declared schedules and creates jobs for those that are due.

It runs in a worker's child process, because only children import the tasks. An error in
this thread never stops the worker.
"""

import random
from contextvars import copy_context
from datetime import datetime, timedelta
from typing import NamedTuple

from django.db import Error, connections
from django.db.models import QuerySet

from django_leasequeue import clock, db, signals, storable_text
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import DECLARATION_TIMEOUT
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.schedules import firing
from django_leasequeue.schedules.declarations import (
    DECLARE_INTERVAL_SECONDS,
    Declared,
    Declarer,
)
from django_leasequeue.tasks.errors import safe_str
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.liveness import UserCodeBlock
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.run.connection_threads import share_backend_clients
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.worker.threads import BackgroundThread

# The polling intervals when there are active schedules, and when there are none.
_POLL_SECONDS, _IDLE_POLL_SECONDS = 5.0, 30.0
# How long to wait before retrying a schedule. The delay for a row locked by another
# worker grows from the minimum to the maximum. The third value applies to schedules
# that have a problem.
_MIN_LOCK_BACKOFF_SECONDS, _MAX_LOCK_BACKOFF_SECONDS, _BROKEN_RETRY_SECONDS = (
    0.05,
    1.0,
    30.0,
)
# How many schedules to read per query, when they can share a transaction and when each
# needs its own.
_BATCH_SIZE, _UNBATCHED_READ_LIMIT = 100, 20
# The delay between polls while more work is waiting.
_MIN_POLL_SECONDS = 0.001
# The maximum number of schedule names in one log message.
_MAX_LOGGED_NAMES = 20
# If a tick still has no job after this long, assume that no worker knows its task.
_UNKNOWN_TASK_GRACE_PERIOD = timedelta(minutes=1)


class _PolledSchedule(NamedTuple):
    """The columns of a schedule that a poll reads."""

    pk: int
    name: str
    task: str
    problem: str
    next_tick: datetime
    read_at: datetime

    @property
    def seconds_until_due(self) -> float:
        """Seconds from the poll until the next tick; zero or negative if it is due."""
        return (self.next_tick - self.read_at).total_seconds()


class Scheduler(BackgroundThread):
    """A background thread that creates the jobs of schedules, from `start()` until `close()`.

    Every worker runs one and there is no leader: the first to reach a tick creates its
    job; see firing.py. The thread sleeps until the next tick, but wakes up periodically
    to notice changes made by other processes. Running jobs never delay a tick.
    """

    def __init__(self, database: str) -> None:
        super().__init__("leasequeue-ticker")
        self._database = database
        self._outage = DatabaseRetry("check schedules", database)
        self._statement_timeout = StatementTimeout(database)
        self._started_at = clock.now()
        self._declarer = Declarer(database)
        self._next_declare_at = 0.0
        # Maps the id of each schedule that has a problem to the clock.now() time of its
        # next retry.
        self._broken_until: dict[int, float] = {}
        # Maps the id of each schedule locked by another worker to its current backoff delay.
        self._lock_backoff: dict[int, float] = {}
        # Locked schedules that polls skip while there is a backlog. They are skipped
        # until _skip_locked_until, and beyond that for as long as polls find only more
        # locked schedules.
        self._skipped_locked_ids: set[int] = set()
        self._skip_locked_until = 0.0
        # The names of schedules whose problems have been logged.
        self._logged_problems: set[str] = set()
        self._rows: QuerySet[Schedule] = QuerySet(Schedule, using=database)
        self._jobs: QuerySet[Job] = QuerySet(Job, using=database)

    def work(self) -> None:
        share_backend_clients()
        try:
            pause = random.uniform(0, 0.5)  # Stagger workers that start together.
            while not self._stop.wait(pause):
                with self._outage:
                    pause = self.run_once()
                pause = self._outage.retry_delay or pause
        finally:
            connections.close_all()

    def run_once(self) -> float:
        """Sync declarations and fire due schedules. Return the seconds until the next call.

        Errors that prevent all progress, such as a database outage, propagate.
        """
        now = clock.now()
        if now >= self._next_declare_at:
            lasting = now - self._started_at > DECLARATION_TIMEOUT.total_seconds()
            with self._statement_timeout:
                changes = self._declarer.step(lasting=lasting)
            if changes is not None:
                self._next_declare_at = now + (
                    _MAX_LOCK_BACKOFF_SECONDS
                    if changes.busy
                    else DECLARE_INTERVAL_SECONDS
                )
                self._log_declared(changes)
                if changes.changed:
                    self._broken_until.clear()  # The change may have fixed them.
        self._broken_until = {
            pk: until for pk, until in self._broken_until.items() if until > now
        }
        pause = self._poll()
        if now >= self._next_declare_at:
            return _MIN_POLL_SECONDS  # The declarer has more steps to run.
        if pause is None:
            connections[self._database].close()  # Avoid a long-idle connection.
            return random.uniform(0.8, 1) * _IDLE_POLL_SECONDS
        return pause

    def _poll(self) -> float | None:
        """Fire the due schedules. Return the seconds to sleep, or None if no schedule is active."""
        # Don't batch if there are receivers, since a receiver's writes must commit or
        # roll back with its own tick only.
        in_batch = not has_receivers(signals.before_schedule, Schedule)
        limit = _BATCH_SIZE if in_batch else _UNBATCHED_READ_LIMIT
        schedules = self._read_schedules(limit)
        due = [schedule for schedule in schedules if schedule.seconds_until_due <= 0]
        busy = (
            self._fire_batch(due) if in_batch and len(due) > 1 else self._fire_each(due)
        )
        was_busy, self._lock_backoff = self._lock_backoff, {}
        if len(due) >= limit:
            # More schedules are due, so the next poll skips the locked ones to reach them.
            self._skipped_locked_ids.update(busy)
            if len(busy) < len(due) and clock.now() > self._skip_locked_until:
                self._skipped_locked_ids.clear()
                self._skip_locked_until = clock.now() + _MAX_LOCK_BACKOFF_SECONDS
            return _MIN_POLL_SECONDS
        pauses = [
            schedule.seconds_until_due
            for schedule in schedules
            if schedule.seconds_until_due > 0
        ]
        if self._skipped_locked_ids:
            self._skipped_locked_ids.clear()
            pauses.append(_MAX_LOCK_BACKOFF_SECONDS / 2)
        if self._broken_until:
            pauses.append(min(self._broken_until.values()) - clock.now())
        for schedule in due:
            if schedule.pk in busy:
                wait = min(
                    2 * was_busy.get(schedule.pk, _MIN_LOCK_BACKOFF_SECONDS / 2),
                    _MAX_LOCK_BACKOFF_SECONDS,
                )
                self._lock_backoff[schedule.pk] = wait
                pauses.append(random.uniform(wait / 2, wait))
            elif schedule.pk not in self._broken_until:
                pauses.append(0.0)  # Its next tick may now be the earliest.
        if not pauses:
            return None
        return max(_MIN_POLL_SECONDS, min(*pauses, _POLL_SECONDS))

    def _read_schedules(self, limit: int) -> list[_PolledSchedule]:
        """Return the schedules with the earliest ticks, preceded in a backlog by the latest due.

        This way a tick that has just become due doesn't wait for the backlog, and the
        oldest ticks aren't starved.
        """
        active = self._rows.filter(next_tick__isnull=False)
        active = db.exclude_ids(
            active, [*self._broken_until, *self._skipped_locked_ids]
        )
        active = db.force_index(active, "leasequeue_next_tick")
        rows = firing.with_read_time(active).values_list(*_PolledSchedule._fields)
        with self._statement_timeout:
            schedules = [
                _PolledSchedule(*row) for row in rows.order_by("next_tick")[:limit]
            ]
            if len(schedules) < limit or schedules[-1].seconds_until_due > 0:
                return schedules
            latest = rows.filter(next_tick__lte=DatabaseNow()).order_by("-next_tick")
            schedules[:0] = [_PolledSchedule(*row) for row in latest[:limit]]
        return list({schedule.pk: schedule for schedule in schedules}.values())

    def _fire_batch(self, due: list[_PolledSchedule]) -> set[int]:
        """Fire these schedules in one transaction, and return the ids of those that were locked."""
        unhandled = {schedule.pk: schedule for schedule in due}
        try:
            with self._statement_timeout:
                batch = copy_context().run(
                    firing.make_due_jobs_in_batch,
                    self._rows,
                    self._jobs,
                    list(unhandled),
                )
        except BaseException:
            # Fall back to firing them one by one, so that a bad schedule affects only
            # itself and an outage is raised.
            logger.debug("A batch of schedules failed.", exc_info=True)
            return self._fire_each(due)
        for pk, fired in batch.fired.items():
            del unhandled[pk]
            self._log_fired(fired)
        for pk, error in batch.errors.items():
            self._handle_broken_schedule(unhandled.pop(pk), error)
        unbatched = [
            unhandled.pop(schedule.pk)
            for schedule in due
            if schedule.pk in batch.unbatched
        ]
        return self._fire_each(unbatched) | set(unhandled)

    def _fire_each(self, due: list[_PolledSchedule]) -> set[int]:
        """Fire each schedule in its own transaction, and return the ids of those that
        were locked.
        """
        busy = set()
        for schedule in due:
            if self._stop.is_set():
                break
            try:
                with self._statement_timeout, UserCodeBlock():
                    # Run in a copy of the context, since receivers may change context
                    # variables such as the active language.
                    fired = copy_context().run(
                        firing.make_due_jobs, self._rows, self._jobs, schedule.pk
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
                self._log_fired(fired)
        return busy

    def _handle_broken_schedule(
        self, schedule: _PolledSchedule, error: BaseException
    ) -> None:
        """Record why a schedule failed to fire, and skip the schedule for a while."""
        if not isinstance(error, UnknownTask):
            text = storable_text.clean_text(safe_str(error), 900)
            self._report_problem(schedule, f"{type(error).__name__}: {text}")
        # Don't report an unknown task immediately, since a worker with newer code may know it.
        elif -schedule.seconds_until_due > _UNKNOWN_TASK_GRACE_PERIOD.total_seconds():
            self._report_problem(
                schedule, f"No worker that looked at it knows the task {schedule.task}."
            )
        self._broken_until[schedule.pk] = clock.now() + _BROKEN_RETRY_SECONDS

    def _report_problem(self, schedule: _PolledSchedule, problem: str) -> None:
        """Store a schedule's problem in its row, and log it once."""
        name = schedule.name
        if problem != schedule.problem:
            with self._statement_timeout:
                firing.record_problem(self._rows, schedule.pk, problem)
        if name not in self._logged_problems:
            self._logged_problems.add(name)
            logger.warning(
                "Schedule %s can't create jobs: %s",
                name,
                problem,
                extra={"schedule": name, "problem": problem},
            )

    def _log_fired(self, fired: firing.TickResult) -> None:
        self._logged_problems.discard(fired.schedule.name)
        for job in fired.jobs:
            logger.info(
                "Schedule %s created job %s.",
                fired.schedule.name,
                job.pk,
                extra={"schedule": fired.schedule.name, "job_id": job.pk},
            )
        if fired.skipped_why:
            logger.info(
                "Schedule %s skipped a tick: %s",
                fired.schedule.name,
                fired.skipped_why,
                extra={"schedule": fired.schedule.name},
            )

    def _log_declared(self, changes: Declared) -> None:
        for name in changes.clashing:
            if name not in self._logged_problems:
                self._logged_problems.add(name)
                logger.warning(
                    "The code declares a schedule %s, but a schedule of that name was created in "
                    "the admin or by put() and takes precedence.",
                    name,
                    extra={"schedule": name},
                )
        for action, names in changes._asdict().items():
            if names and action not in ("clashing", "busy"):
                listed = ", ".join(sorted(names)[:_MAX_LOGGED_NAMES])
                if len(names) > _MAX_LOGGED_NAMES:
                    listed += f" and {len(names) - _MAX_LOGGED_NAMES:,} more"
                logger.info("Schedules %s: %s.", action, listed)
