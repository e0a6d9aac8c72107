"""What a child process does beside running jobs.

In the loop's thread it lets jobs start that waited for a group (GroupChecker). A thread of its
own removes old jobs and counts finished ones (Pruner, MinuteCounter). Nothing that happens in that
thread is a reason for the worker to stop. Another thread stores the counts of runs (RunCounter).
"""

import random
import threading
from collections import defaultdict
from math import inf

from django.db import connections
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Duty, Job, Tally
from django_leasequeue.monitoring import run_counts, trends
from django_leasequeue.outcomes import NAMES
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.database import DatabaseRetry, TimeLimit
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.threads import BackgroundThread
from django_leasequeue.workflows.groups import GroupState


class DutyLease:
    """Has one worker at a time do the duty `name`, by a lease of `lease` seconds on its row.

    It takes no lock for that: guarded updates do, which work on any database.
    """

    def __init__(self, name: str, holder: str, database: str, lease: float) -> None:
        self.holder, self.lease = holder, lease
        self._duties = Duty.objects.using(database)
        self._name = name

    def take(self) -> bool:
        """Take the duty if it is due and free; return whether this worker has it now."""
        now = DatabaseNow()
        free = self._duties.filter(
            name=self._name, held_until__lte=now, due_at__lte=now
        )
        # Mostly the duty is not due, which a read tells without a lock.
        if not free.exists():
            if self._duties.filter(name=self._name).exists():
                return False
            made = Duty(name=self._name, held_until=now, due_at=now)
            self._duties.bulk_create([made], ignore_conflicts=True)
        return self._hold(free)

    def keep(self) -> bool:
        """Renew the lease; return whether it had not ended."""
        return self._hold(self._mine().filter(held_until__gt=DatabaseNow()))

    def give_back(self, pause: float) -> None:
        """Release the duty if this worker still has it; it is due again in `pause` seconds."""
        self._mine().update(
            holder="", held_until=DatabaseNow(), due_at=DatabaseNow(pause)
        )

    def _mine(self) -> QuerySet[Duty]:
        return self._duties.filter(name=self._name, holder=self.holder)

    def _hold(self, rows: QuerySet[Duty]) -> bool:
        until = DatabaseNow(self.lease)
        return bool(rows.update(holder=self.holder, held_until=until))


# --- Groups

# Seconds between two looks if no job has ended here: for what other workers have ended.
_SWEEP_EVERY = 10.0
# Seconds between two looks after outcomes were stored: while no job waits for a group, and while
# some do, which is also at least so many times as long as a look took.
_PAUSE, _SHORT_PAUSE, _GROUP_PAUSE_FACTOR = 1.0, 0.1, 5
# Seconds that one look spends on followers, since the loop claims nothing meanwhile.
_FOLLOWER_SECONDS = 0.1


class GroupChecker:
    """Lets jobs start whose groups or predecessors are done, between two claims of the loop.

    It looks after outcomes were stored, but not after each: while no job waits for a group, one
    look a second is all that groups cost.
    """

    def __init__(self, database: str) -> None:
        self._database = database
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry(
            "unblock jobs that were waiting for a group", database
        )
        self._seen = GroupState()
        # Whether outcomes were stored since the last look.
        self.has_cause = False
        # When to look if outcomes were stored, and when if none were, by `clock.now()`.
        self._with_cause_at = self._sweep_at = 0.0
        # When to begin or go on with the sweep over all followers.
        self._followers_at = 0.0

    @property
    def wants_outcomes(self) -> bool:
        """Whether the next stored outcome should wake the loop, since a follower may start."""
        return self._seen.has_followers and not self.has_cause

    def note_outcomes(self, ids: list[int]) -> None:
        """Have the next look check what follows these jobs."""
        self.has_cause = True
        self._seen.backlog.ended.update(ids)

    @property
    def due_in(self) -> float:
        """Seconds until the next look; 0 or less if it is due."""
        at = self._with_cause_at if self.has_cause else self._sweep_at
        return at - clock.now()

    def look(self, *, thorough: bool = False) -> int:
        """Let the jobs start whose wait is over; return how many. Raises nothing.

        `thorough`: return 0 only after all followers were checked, however long that takes.
        """
        # Before the look: what is stored during it may need another one.
        self.has_cause = False
        began, seen = clock.now(), self._seen
        seen.seconds = inf if thorough else _FOLLOWER_SECONDS
        is_sweep = seen.backlog.is_sweeping = began >= self._followers_at
        try:
            with self._bounded:
                jobs = Job.objects.using(self._database)
                started, others_wait = jobs.start_after_groups(seen)
                if thorough and seen.has_followers and not started:
                    started, others_wait = jobs.start_after_groups()
        except Exception as error:
            self.has_cause = True
            self._with_cause_at = began + max(_PAUSE, self._outage.failed(error))
            return 0
        self._outage.worked()
        now = clock.now()
        pause = max(_SHORT_PAUSE, _GROUP_PAUSE_FACTOR * (now - began))
        self._with_cause_at = now + (pause if others_wait or started else _PAUSE)
        self._sweep_at = now + max(pause, random.uniform(0.8, 1) * _SWEEP_EVERY)
        if is_sweep:
            self._followers_at = self._sweep_at
        if seen.has_followers:
            self._plan_for_followers(now, now - began, started)
        if started:
            logger.debug(
                "Unblocked %s whose groups have finished.", plural(started, "job")
            )
        return started

    def _plan_for_followers(self, now: float, took: float, started: int) -> None:
        """Bring the next look forward while a chain advances, or a backlog is left."""
        backlog = self._seen.backlog
        self.has_cause = bool(backlog.ended or backlog.followers)
        if started or backlog.ended:
            self._with_cause_at = now + took
        if backlog.is_sweeping:
            self._followers_at = now + max(_PAUSE, _GROUP_PAUSE_FACTOR * took)
        self._sweep_at = min(self._sweep_at, self._followers_at)


# --- Removing and counting finished jobs

# Seconds between two looks, and between two prunes if they are short.
_PRUNE_EVERY = 60.0
# A prune that takes long is followed by a pause many times as long, up to this.
_PAUSE_FACTOR = 20
_LONGEST_PAUSE = 3600.0
# Seconds after which another worker may take the duty of a pruner that died, and between
# renewals.
_PRUNE_LEASE = 60.0
_RENEW_EVERY = 10.0


class Pruner(BackgroundThread):
    """Removes old jobs in a thread of its own, from `start()` to `close()`.

    Every minute or so it looks whether the duty is due and free. The worker that gets it prunes
    the whole table, leaving the database at least as much time between two steps as they take.
    It holds no lock meanwhile but the duty's lease: if it is killed, another worker takes over
    when that ends.
    """

    def __init__(self, database: str, worker: str) -> None:
        super().__init__("leasequeue-pruner")
        self._database = database
        self._turn = DutyLease("prune", worker, database, _PRUNE_LEASE)
        self._counter = MinuteCounter(database, worker)
        self._outage = DatabaseRetry("prune", database)
        self._renew_at = self._step_began = 0.0

    def work(self) -> None:
        # Not at once, so that workers that start together do not look together.
        while not self._stop.wait(random.uniform(_PRUNE_EVERY / 2, _PRUNE_EVERY)):
            # Before anything is removed that is to be counted.
            self._counter.look()
            try:
                with self._outage:
                    self._look()
            finally:
                connections.close_all()

    def _look(self) -> None:
        if not self._turn.take():
            return
        began = clock.now()
        pause = _PRUNE_EVERY
        try:
            self._prune()
            pause = min(
                max(pause, (clock.now() - began) * _PAUSE_FACTOR), _LONGEST_PAUSE
            )
        finally:
            self._turn.give_back(0.0 if self._stop.is_set() else pause)

    def _prune(self) -> None:
        self._step_began = clock.now()
        self._renew_at = self._step_began + _RENEW_EVERY
        jobs = Job.objects.using(self._database)
        counts = jobs.prune(after_step=self._may_go_on)
        jobs.prune_slots()
        if counts:
            logger.info(
                "Removed finished jobs: %s.",
                ", ".join(f"{n:,} {status}" for status, n in sorted(counts.items())),
                extra={"removed": dict(counts), "database": self._database},
            )

    def _may_go_on(self) -> bool:
        """Pause after a step, and renew the lease; return whether to take the next step."""
        now = clock.now()
        if self._stop.wait(now - self._step_began):
            return False
        if now >= self._renew_at:
            self._renew_at = now + _RENEW_EVERY
            if not self._turn.keep():
                return False
        self._step_began = clock.now()
        return True


# Seconds between two counts, and after which another worker may take the duty of one that died.
_EVERY, _LEASE = 30.0, 60.0


class MinuteCounter:
    """Counts the finished jobs of each past minute, unless another worker has just done so.

    It runs in the pruner's thread, with a duty of its own: while a prune takes long in one
    worker, another counts.
    """

    def __init__(self, database: str, worker: str) -> None:
        self._jobs: QuerySet[Job] = QuerySet(Job, using=database)
        self._tallies: QuerySet[Tally] = QuerySet(Tally, using=database)
        self._turn = DutyLease("tally", worker, database, _LEASE)
        self._outage = DatabaseRetry("count finished jobs", database)

    def look(self) -> None:
        """Count the minutes that are over, if the duty is due. Raises nothing."""
        with self._outage:
            if self._turn.take():
                try:
                    run_counts.sum_reports(self._jobs.db)
                    trends.tally(self._jobs, self._tallies)
                finally:
                    self._turn.give_back(_EVERY)


# --- Counting runs

# Seconds between two reports: Prometheus' usual scrape interval.
_REPORT_EVERY = 15.0


class RunCounter(BackgroundThread):
    """Counts the runs of this process, and stores a report every 15 s and at its end."""

    def __init__(self, database: str) -> None:
        super().__init__("leasequeue-counter")
        self._database = database
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry("store run counts", database)
        self._lock = threading.Lock()
        self._counts: run_counts.Counts = defaultdict(run_counts.RunStats)
        self._unsent: run_counts.Report | None = None

    def count(self, ended: list[Run]) -> None:
        """Count runs whose outcomes are stored or refused, but no job that did not start."""
        with self._lock:
            for run in ended:
                job = run.job
                if job.seconds is not None:
                    # A row can name any task, and must not use up the labels.
                    name = job.task if run.task else run_counts.OTHER
                    outcome = NAMES[type(run.stored)]
                    self._counts[job.queue, name].add(outcome, job.waited, job.seconds)

    def work(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._stop.wait(_REPORT_EVERY)
            if self._counts or self._unsent:
                with self._outage, self._bounded:
                    self.report()
                connections.close_all()

    def report(self) -> None:
        """Store what was counted since the last report. After an error the next call does."""
        self._send()
        with self._lock:
            counts, self._counts = self._counts, defaultdict(run_counts.RunStats)
        if counts:
            self._unsent = run_counts.Report(self._database, counts)
            self._send()

    def _send(self) -> None:
        if self._unsent is not None:
            self._unsent.send()
            self._unsent = None
