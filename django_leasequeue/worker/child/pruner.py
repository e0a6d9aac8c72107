"""Delete old jobs and count finished ones, in a background thread of a child process.

Each of these maintenance chores ("duties") is done by one worker at a time. An error in
this thread never stops the worker.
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
    """A lease on a Duty row, so that only one worker at a time does that maintenance chore.

    The lease lasts `lease` seconds. It uses conditional UPDATEs instead of locks, so it
    works on every database.
    """

    def __init__(self, name: str, holder: str, database: str, lease: float) -> None:
        self.holder, self.lease = holder, lease
        self._duties = Duty.objects.using(database)
        self._name = name

    def acquire(self) -> bool:
        """Acquire the lease if the duty is due and not held; return whether that succeeded."""
        now = DatabaseNow()
        available = self._duties.filter(
            name=self._name, held_until__lte=now, due_at__lte=now
        )
        # The duty is usually not due, so check with a SELECT first, which takes no lock.
        if not available.exists():
            if self._duties.filter(name=self._name).exists():
                return False
            duty = Duty(name=self._name, held_until=now, due_at=now)
            self._duties.bulk_create([duty], ignore_conflicts=True)
        return self._set_holder(available)

    def renew(self) -> bool:
        """Extend the lease; return False if it has already expired."""
        return self._set_holder(self._held_rows().filter(held_until__gt=DatabaseNow()))

    def release(self, pause: float) -> None:
        """Release the lease if it is still held, and make the duty due in `pause` seconds."""
        self._held_rows().update(
            holder="", held_until=DatabaseNow(), due_at=DatabaseNow(pause)
        )

    def _held_rows(self) -> QuerySet[Duty]:
        return self._duties.filter(name=self._name, holder=self.holder)

    def _set_holder(self, rows: QuerySet[Duty]) -> bool:
        until = DatabaseNow(self.lease)
        return bool(rows.update(holder=self.holder, held_until=until))


# Seconds between checks of whether pruning is due, and the minimum pause between two prunes.
_PRUNE_INTERVAL_SECONDS = 60.0
# The pause after a prune is this many times its duration, up to _MAX_PAUSE_SECONDS.
_PAUSE_FACTOR = 20
_MAX_PAUSE_SECONDS = 3600.0
# The pruning lease, after which another worker can take over from a dead one, and the
# interval at which it is renewed.
_PRUNE_LEASE_SECONDS = 60.0
_RENEW_INTERVAL_SECONDS = 10.0


class Pruner(BackgroundThread):
    """A background thread that deletes old jobs, running from `start()` to `close()`.

    About once a minute, it checks whether pruning is due and no other worker is doing
    it. The worker that gets the lease prunes the whole table, pausing after each batch
    for as long as the batch took. It holds nothing but the lease between batches, so if
    it is killed, another worker takes over when the lease expires.
    """

    def __init__(self, database: str, worker: str) -> None:
        super().__init__("leasequeue-pruner")
        self._database = database
        self._lease = DutyLease("prune", worker, database, _PRUNE_LEASE_SECONDS)
        self._counter = MinuteCounter(database, worker)
        self._retry = DatabaseRetry("prune", database)
        self._renew_at = self._batch_started_at = 0.0

    def work(self) -> None:
        # Wait a random time first, so that workers started together don't all check together.
        while not self._stop.wait(
            random.uniform(_PRUNE_INTERVAL_SECONDS / 2, _PRUNE_INTERVAL_SECONDS)
        ):
            # Count finished jobs before pruning deletes them.
            self._counter.count_if_due()
            try:
                with self._retry:
                    self._prune_if_due()
            finally:
                connections.close_all()

    def _prune_if_due(self) -> None:
        if not self._lease.acquire():
            return
        began = clock.now()
        pause = _PRUNE_INTERVAL_SECONDS
        try:
            self._prune()
            pause = min(
                max(pause, (clock.now() - began) * _PAUSE_FACTOR), _MAX_PAUSE_SECONDS
            )
        finally:
            self._lease.release(0.0 if self._stop.is_set() else pause)

    def _prune(self) -> None:
        self._batch_started_at = clock.now()
        self._renew_at = self._batch_started_at + _RENEW_INTERVAL_SECONDS
        jobs = Job.objects.using(self._database)
        counts = jobs.prune(after_step=self._pause_and_renew)
        jobs.prune_slots()
        if counts:
            logger.info(
                "Removed finished jobs: %s.",
                ", ".join(f"{n:,} {status}" for status, n in sorted(counts.items())),
                extra={"removed": dict(counts), "database": self._database},
            )

    def _pause_and_renew(self) -> bool:
        """Pause after a batch and renew the lease; return whether to continue pruning."""
        now = clock.now()
        if self._stop.wait(now - self._batch_started_at):
            return False
        if now >= self._renew_at:
            self._renew_at = now + _RENEW_INTERVAL_SECONDS
            if not self._lease.renew():
                return False
        self._batch_started_at = clock.now()
        return True


# Seconds between counts, and the lease after which another worker can take over from a dead one.
_COUNT_INTERVAL_SECONDS, _COUNT_LEASE_SECONDS = 30.0, 60.0


class MinuteCounter:
    """Counts the jobs finished in each past minute, unless another worker has just done so.

    It runs in the pruner's thread but has its own lease, so that another worker can
    count while this one is busy with a long prune.
    """

    def __init__(self, database: str, worker: str) -> None:
        self._jobs: QuerySet[Job] = QuerySet(Job, using=database)
        self._tallies: QuerySet[Tally] = QuerySet(Tally, using=database)
        self._lease = DutyLease("tally", worker, database, _COUNT_LEASE_SECONDS)
        self._retry = DatabaseRetry("count finished jobs", database)

    def count_if_due(self) -> None:
        """Count the jobs of completed minutes if that is due. Errors are logged, not raised."""
        with self._retry:
            if self._lease.acquire():
                try:
                    run_counts.merge_reports(self._jobs.db)
                    trends.record_tallies(self._jobs, self._tallies)
                finally:
                    self._lease.release(_COUNT_INTERVAL_SECONDS)
