"""Delete old jobs and count finished ones, in a background thread of a child process.

Only one worker at a time does each of these maintenance tasks. An error in this thread
never stops the worker.

Only the holder of a task's lease opens a connection. It doesn't use a shared one, since
its statements have no timeout, and pruning calls the project's signal receivers.
"""

import random
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from django.db import connections
from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import remove
from django_leasequeue.jobs.actions.stored_retention import store_retention
from django_leasequeue.jobs.workflows import skipped_members
from django_leasequeue.models import Duty, Job, Tally
from django_leasequeue.monitoring import stack_requests, trends
from django_leasequeue.monitoring.errors import known_errors
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.worker.chores.chore import BackgroundChore, Chore
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.reporting.log import logger


class MaintenanceLease:
    """A database lease that lets only one worker at a time run a maintenance task.

    It is stored in a Duty row and lasts `lease` seconds. It uses conditional UPDATEs
    instead of locks, so it works on every database.
    """

    def __init__(self, name: str, holder: str, database: str, lease: float) -> None:
        self.holder, self.lease = holder, lease
        self._lease_queryset = Duty.objects.using(database)
        self._maintenance_task_name = name
        self._statement_timeout = StatementTimeout(database)

    def acquire(self) -> bool:
        """Acquire the lease if it is free and the maintenance task is due; return True if so."""
        now = DatabaseNow()
        available = self._lease_queryset.filter(
            name=self._maintenance_task_name, held_until__lte=now, due_at__lte=now
        )
        with self._statement_timeout:
            # The maintenance task is usually not due, so check first with a SELECT,
            # which takes no lock.
            if not available.exists():
                name = self._maintenance_task_name
                if self._lease_queryset.filter(name=name).exists():
                    return False
                duty = Duty(name=name, held_until=now, due_at=now)
                self._lease_queryset.bulk_create([duty], ignore_conflicts=True)
            return self._write_lease(available)

    def renew(self) -> bool:
        """Extend the lease; return False if it has already expired."""
        return self._write_lease(
            self._get_own_lease_rows().filter(held_until__gt=DatabaseNow())
        )

    def release(self, pause: float) -> None:
        """Release the lease, and schedule the maintenance task to run again in `pause` seconds."""
        self._get_own_lease_rows().update(
            holder="", held_until=DatabaseNow(), due_at=DatabaseNow(pause)
        )

    def _get_own_lease_rows(self) -> QuerySet[Duty]:
        return self._lease_queryset.filter(
            name=self._maintenance_task_name, holder=self.holder
        )

    def _write_lease(self, rows: QuerySet[Duty]) -> bool:
        until = DatabaseNow(self.lease)
        return bool(rows.update(holder=self.holder, held_until=until))


# Seconds between checks of whether pruning is due, and the minimum pause between two prunes.
_PRUNE_INTERVAL_SECONDS = 60.0
# After pruning, pause for this many times as long as it took, up to _MAX_PRUNE_PAUSE_SECONDS.
_PRUNE_PAUSE_FACTOR = 20
_MAX_PRUNE_PAUSE_SECONDS = 3600.0
# Workflows can keep any number of old jobs. If a prune that examines them takes longer
# than this, the prunes of the next _MAX_PRUNE_PAUSE_SECONDS skip them.
_SLOW_PRUNE_SECONDS = 3.0
# How long the lease for pruning lasts, and how often it is renewed, in seconds. If the
# pruning worker dies, another one takes over when the lease expires.
_PRUNE_LEASE_SECONDS = 60.0
_LEASE_RENEWAL_INTERVAL_SECONDS = 10.0
# Seconds until the retention rules are stored again. A worker with older tasks may
# have replaced them.
_RECORD_INTERVAL_SECONDS = 600.0


def delete_unused_rows(database: str) -> None:
    """Delete everything besides jobs that workers and `prunejobs` prune."""
    Job.objects.using(database).prune_slots()
    skipped_members.prune(Job._base_manager.using(database))
    stack_requests.delete_expired_requests(database)


class RetentionRecorder(Chore):
    """Stores the tasks' `retention` options, first at the `clock.now()` time `due_at`.

    It runs in the main loop, because a worker may exit before its first pruning.
    """

    def __init__(self, database: str, due_at: float) -> None:
        store, action = partial(store_retention, database), "store retention rules"
        super().__init__(
            store, _RECORD_INTERVAL_SECONDS, database, action, ends_sleep=False
        )
        self.postpone_until(due_at)


class Pruner(BackgroundChore):
    """A background thread that deletes old jobs, running from `start()` to `close()`.

    About once a minute, it checks whether pruning is due and no other worker is doing
    it. The worker that gets the lease prunes the whole table, pausing after each batch
    for as long as the batch took. It holds nothing but the lease between batches, so if
    it is killed, another worker takes over when the lease expires.
    """

    def __init__(self, database: str, worker: str, worker_age: float = 0) -> None:
        super().__init__(
            self._run_due_maintenance, 0, database, "prune", thread="leasequeue-pruner"
        )
        self.timeout = nullcontext()
        self._schedule_next_check(seconds_waited=worker_age)
        self._maintenance_lease = MaintenanceLease(
            "prune", worker, database, _PRUNE_LEASE_SECONDS
        )
        # Only this duty's due time matters, since the lease above excludes other workers.
        self._full_prune = MaintenanceLease("full prune", worker, database, 0)
        self._finished_job_counter = FinishedJobCounter(database, worker)
        self._next_lease_renewal_at = self._batch_started_at = 0.0

    def _schedule_next_check(self, seconds_waited: float = 0) -> None:
        # Wait a random time, so that workers started together don't all check together.
        self.run_in(random.uniform(0.5, 1) * _PRUNE_INTERVAL_SECONDS - seconds_waited)

    def _run_due_maintenance(self) -> None:
        # Count finished jobs before pruning deletes them.
        self._finished_job_counter.count_finished_jobs_if_due()
        try:
            self._prune_if_due()
        finally:
            self._schedule_next_check()
            connections.close_all()

    def _prune_if_due(self) -> None:
        if not self._maintenance_lease.acquire():
            return
        began = clock.now()
        pause = _PRUNE_INTERVAL_SECONDS
        try:
            self._prune_old_jobs()
            pause = min(
                max(pause, (clock.now() - began) * _PRUNE_PAUSE_FACTOR),
                _MAX_PRUNE_PAUSE_SECONDS,
            )
        finally:
            self._maintenance_lease.release(0.0 if self._stop_event.is_set() else pause)

    def _prune_old_jobs(self) -> None:
        is_full = self._full_prune.acquire()
        began = self._batch_started_at = clock.now()
        self._next_lease_renewal_at = (
            self._batch_started_at + _LEASE_RENEWAL_INTERVAL_SECONDS
        )
        # Job.objects.prune() would search for task modules again. After a deploy, that
        # could import new code into this running process.
        rows: QuerySet[Job] = QuerySet(Job, using=self._database)
        counts = remove.prune(
            rows, after_step=self._pause_and_renew_lease, recent_only=not is_full
        )
        # A worker that stops in the middle of a backlog leaves the rest to the next one.
        has_backlog = bool(counts) and self._stop_event.is_set()
        if is_full and not has_backlog and clock.now() - began > _SLOW_PRUNE_SECONDS:
            self._full_prune.release(_MAX_PRUNE_PAUSE_SECONDS)
        if counts:
            logger.info(
                "Removed finished jobs: %s.",
                ", ".join(f"{n:,} {status}" for status, n in sorted(counts.items())),
                extra={"removed": dict(counts), "database": self._database},
            )
        delete_unused_rows(self._database)

    def _pause_and_renew_lease(self) -> bool:
        """Pause after a batch and renew the lease; return whether to continue pruning."""
        now = clock.now()
        if self._stop_event.wait(now - self._batch_started_at):
            return False
        if now >= self._next_lease_renewal_at:
            self._next_lease_renewal_at = now + _LEASE_RENEWAL_INTERVAL_SECONDS
            if not self._maintenance_lease.renew():
                return False
        self._batch_started_at = clock.now()
        return True


class TimedPruner(Pruner):
    """The pruner of a timed worker, which may exit long before the first periodic check.

    It checks immediately, and then calls `wake_loop()`.
    """

    has_due_work = True

    def __init__(
        self, database: str, worker: str, wake_loop: Callable[[], None]
    ) -> None:
        super().__init__(database, worker)
        self._wake_loop = wake_loop

    def _run_periodically(self) -> None:
        try:
            self.run()
        finally:
            self.has_due_work = False
            self._wake_loop()
        super()._run_periodically()


# Seconds between two counts of finished jobs, and the duration of the lease for
# counting. If the counting worker dies, another one takes over when the lease expires.
_COUNT_INTERVAL_SECONDS, _COUNT_LEASE_SECONDS = 30.0, 60.0


class FinishedJobCounter:
    """Counts the jobs finished in each past minute, unless another worker has just done so.

    It also records the causes of errors. It runs in the pruner's thread but has its own
    lease, so that another worker can count while this one is busy with a long prune.
    """

    def __init__(self, database: str, worker: str) -> None:
        self._job_queryset: QuerySet[Job] = QuerySet(Job, using=database)
        self._tally_queryset: QuerySet[Tally] = QuerySet(Tally, using=database)
        self._maintenance_lease = MaintenanceLease(
            "tally", worker, database, _COUNT_LEASE_SECONDS
        )
        self._database_retry = DatabaseRetry("count finished jobs", database)

    def count_finished_jobs_if_due(self) -> None:
        """Update the per-minute counts of finished jobs if due. Errors are logged, not raised."""
        with self._database_retry:
            if self._maintenance_lease.acquire():
                try:
                    run_counts.merge_worker_reports(self._job_queryset.db)
                    known_errors.record_known_errors(self._job_queryset)
                    trends.record_minute_counts(
                        self._job_queryset, self._tally_queryset
                    )
                finally:
                    self._maintenance_lease.release(_COUNT_INTERVAL_SECONDS)
