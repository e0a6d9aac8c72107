"""The thread of a child process that stores declared schedules and makes the jobs of due ones.

It runs in the child because only there the tasks are known. No error in it stops the worker.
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
from django_leasequeue.models.schedule import GONE_AFTER
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.schedules import firing
from django_leasequeue.schedules.declarations import DECLARE_EVERY, Declared, Declarer
from django_leasequeue.tasks.errors import message_of
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.liveness import ProjectCode
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.run.connection_threads import keep_clients
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import BackgroundThread

# Seconds between two looks: while there are schedules, and while there are none.
_LOOK_EVERY, _LOOK_FOR_ANY_EVERY = 5.0, 30.0
# Seconds until a schedule is looked at again whose row another worker has locked, which grow
# up to the second number, or that has a problem.
_BUSY, _LONG_BUSY, _BROKEN = 0.05, 1.0, 30.0
# Schedules that one statement reads: if they can share a transaction, and if each needs its own.
_MOST, _MOST_UNBATCHED = 100, 20
# Seconds between two looks while work is left.
_AT_ONCE = 0.001
# Names that one line of the log lists.
_MOST_NAMED = 20
# If a tick has no job by then, there is no worker that knows its task.
_UNKNOWN_AFTER = timedelta(minutes=1)


class _Seen(NamedTuple):
    """What a look reads of a schedule."""

    pk: int
    name: str
    task: str
    problem: str
    next_tick: datetime
    read_at: datetime

    @property
    def due_in(self) -> float:
        """Seconds from the look to the tick; 0 or less if it is due."""
        return (self.next_tick - self.read_at).total_seconds()


class Scheduler(BackgroundThread):
    """Makes the jobs of schedules in a thread of its own, from `start()` to `close()`.

    Every worker has one and there is no leader: the first that comes to a tick makes its job, see
    firing.py. The thread sleeps until the next tick, but no longer than a change by others
    may stay unseen. No job holds up a tick.
    """

    def __init__(self, database: str) -> None:
        super().__init__("leasequeue-ticker")
        self._database = database
        self._outage = DatabaseRetry("check schedules", database)
        self._bounded = TimeLimit(database)
        self._began = clock.now()
        self._declarer = Declarer(database)
        self._declare_at = 0.0
        # Schedules with a problem, and when to look at each again, by `clock.now()`.
        self._set_aside: dict[int, float] = {}
        # Those that another worker has locked, and how long each was left alone.
        self._busy: dict[int, float] = {}
        # In a backlog, the locked ones that looks leave out: until that time, and for as long
        # after it as the looks find nothing but more locked ones.
        self._passed_over: set[int] = set()
        self._pass_over_until = 0.0
        # The names of schedules whose problems have been logged.
        self._logged: set[str] = set()
        self._rows: QuerySet[Schedule] = QuerySet(Schedule, using=database)
        self._jobs: QuerySet[Job] = QuerySet(Job, using=database)

    def work(self) -> None:
        keep_clients()
        try:
            pause = random.uniform(0, 0.5)  # workers that start together
            while not self._stop.wait(pause):
                with self._outage:
                    pause = self.turn()
                pause = self._outage.pause or pause
        finally:
            connections.close_all()

    def turn(self) -> float:
        """Do what is due; return the seconds until there is more. Raises what stops it."""
        now = clock.now()
        if now >= self._declare_at:
            lasting = now - self._began > GONE_AFTER.total_seconds()
            with self._bounded:
                done = self._declarer.step(lasting=lasting)
            if done is not None:
                self._declare_at = now + (_LONG_BUSY if done.busy else DECLARE_EVERY)
                self._log_declared(done)
                if done.changed:
                    self._set_aside.clear()  # the change may have fixed them
        self._set_aside = {
            pk: until for pk, until in self._set_aside.items() if until > now
        }
        pause = self._look()
        if now >= self._declare_at:
            return _AT_ONCE  # the declarer has more steps
        if pause is None:
            connections[self._database].close()  # it would be idle for long
            return random.uniform(0.8, 1) * _LOOK_FOR_ANY_EVERY
        return pause

    def _look(self) -> float | None:
        """Make the jobs that are due; return the seconds to sleep, None if nothing ticks."""
        # What a receiver writes is committed or rolled back with its own tick alone.
        in_batch = not has_receivers(signals.before_schedule, Schedule)
        most = _MOST if in_batch else _MOST_UNBATCHED
        found = self._read(most)
        due = [one for one in found if one.due_in <= 0]
        busy = (
            self._fire_batch(due) if in_batch and len(due) > 1 else self._fire_each(due)
        )
        was_busy, self._busy = self._busy, {}
        if len(due) >= most:
            # More are due: the next look goes on behind the locked ones.
            self._passed_over.update(busy)
            if len(busy) < len(due) and clock.now() > self._pass_over_until:
                self._passed_over.clear()
                self._pass_over_until = clock.now() + _LONG_BUSY
            return _AT_ONCE
        pauses = [one.due_in for one in found if one.due_in > 0]
        if self._passed_over:
            self._passed_over.clear()
            pauses.append(_LONG_BUSY / 2)
        if self._set_aside:
            pauses.append(min(self._set_aside.values()) - clock.now())
        for one in due:
            if one.pk in busy:
                wait = min(2 * was_busy.get(one.pk, _BUSY / 2), _LONG_BUSY)
                self._busy[one.pk] = wait
                pauses.append(random.uniform(wait / 2, wait))
            elif one.pk not in self._set_aside:
                pauses.append(0.0)  # its next tick may be the first of all
        if not pauses:
            return None
        return max(_AT_ONCE, min(*pauses, _LOOK_EVERY))

    def _read(self, most: int) -> list[_Seen]:
        """Return the schedules with the earliest ticks; in a backlog, first those due last.

        So a tick that is due now does not wait for the backlog, and the oldest are not starved.
        """
        ticking = self._rows.filter(next_tick__isnull=False)
        ticking = db.but_for(ticking, [*self._set_aside, *self._passed_over])
        ticking = db.force_index(ticking, "leasequeue_next_tick")
        rows = firing.read(ticking).values_list(*_Seen._fields)
        with self._bounded:
            found = [_Seen(*row) for row in rows.order_by("next_tick")[:most]]
            if len(found) < most or found[-1].due_in > 0:
                return found
            latest = rows.filter(next_tick__lte=DatabaseNow()).order_by("-next_tick")
            found[:0] = [_Seen(*row) for row in latest[:most]]
        return list({one.pk: one for one in found}.values())

    def _fire_batch(self, due: list[_Seen]) -> set[int]:
        """Make the jobs of these schedules together; return the ids of those that were locked."""
        seen = {one.pk: one for one in due}
        try:
            with self._bounded:
                batch = copy_context().run(
                    firing.make_batch, self._rows, self._jobs, list(seen)
                )
        except BaseException:
            # One by one, a bad schedule stops only itself, and an outage is raised.
            logger.debug("A batch of schedules failed.", exc_info=True)
            return self._fire_each(due)
        for pk, fired in batch.done.items():
            del seen[pk]
            self._log(fired)
        for pk, error in batch.broken.items():
            self._set_broken_aside(seen.pop(pk), error)
        left = [seen.pop(one.pk) for one in due if one.pk in batch.left]
        return self._fire_each(left) | set(seen)

    def _fire_each(self, due: list[_Seen]) -> set[int]:
        """Make the jobs of each in its own transaction; return the ids of the locked ones."""
        busy = set()
        for one in due:
            if self._stop.is_set():
                break
            try:
                with self._bounded, ProjectCode():
                    # In a copy of the context: receivers may set a language, and the like.
                    fired = copy_context().run(
                        firing.make_due_jobs, self._rows, self._jobs, one.pk
                    )
            except BaseException as error:  # a receiver may raise even SystemExit
                if isinstance(error, Error) and self._bounded.is_away(error):
                    raise
                self._set_broken_aside(one, error)
                continue
            if fired is None:
                busy.add(one.pk)
            else:
                self._log(fired)
        return busy

    def _set_broken_aside(self, one: _Seen, error: BaseException) -> None:
        if not isinstance(error, UnknownTask):
            text = storable_text.clean_text(message_of(error), 900)
            self._note(one, f"{type(error).__name__}: {text}")
        # Until then, a worker with newer code may know the task.
        elif -one.due_in > _UNKNOWN_AFTER.total_seconds():
            self._note(one, f"No worker that looked at it knows the task {one.task}.")
        self._set_aside[one.pk] = clock.now() + _BROKEN

    def _note(self, one: _Seen, problem: str) -> None:
        """Store a schedule's problem in its row, and log it once."""
        name = one.name
        if problem != one.problem:
            with self._bounded:
                firing.note_problem(self._rows, one.pk, problem)
        if name not in self._logged:
            self._logged.add(name)
            logger.warning(
                "Schedule %s can't create jobs: %s",
                name,
                problem,
                extra={"schedule": name, "problem": problem},
            )

    def _log(self, fired: firing.TickResult) -> None:
        self._logged.discard(fired.schedule.name)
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

    def _log_declared(self, done: Declared) -> None:
        for name in done.clashing:
            if name not in self._logged:
                self._logged.add(name)
                logger.warning(
                    "The code declares a schedule %s, but a schedule of that name was created in "
                    "the admin or by put() and takes precedence.",
                    name,
                    extra={"schedule": name},
                )
        for word, names in done._asdict().items():
            if names and word not in ("clashing", "busy"):
                listed = ", ".join(sorted(names)[:_MOST_NAMED])
                if len(names) > _MOST_NAMED:
                    listed += f" and {len(names) - _MOST_NAMED:,} more"
                logger.info("Schedules %s: %s.", word, listed)
