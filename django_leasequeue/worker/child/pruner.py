"""Remove old jobs and count finished ones, in a background thread of a child process.

One worker at a time does each of these duties. An error in this thread never stops the worker.
"""

import random

from django.db import connections
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Duty, Job, Tally
from django_leasequeue.monitoring import run_counts, trends
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.threads import BackgroundThread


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
