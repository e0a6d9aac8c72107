"""Give turns to the jobs that have a share. Runs in the child's main loop, between claims."""

from collections.abc import Callable, Iterator
from uuid import uuid4

from django.db.models import QuerySet

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.limits.shares.sweep import Sweeper
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from django_leasequeue.worker.chores.chore import Chore
from django_leasequeue.worker.chores.pruner import MaintenanceLease
from django_leasequeue.worker.options import WorkerOptions

# Seconds between sweeps. The short pause applies if turns are about to run out.
_PAUSE_SECONDS, _SHORT_PAUSE_SECONDS = 0.5, 0.1
# The pause is at least this many times as long as it took to list the shares and, if they
# are many or a query is slow, to read their jobs.
_READ_DURATION_FACTOR, _MANY_SHARES = 5, 500
# Seconds for which a sweep may keep the loop from claiming, apart from its last step. It may
# take longer if turns are about to run out, before the process's first claim, and at its exit.
_SLICE_SECONDS, _URGENT_SLICE_SECONDS, _MAX_SLICE_SECONDS = 0.05, 0.25, 1.0
# While workers start all jobs within this many seconds, no turns are given.
_MIN_WAIT_SECONDS = 0.2
# Another process takes over this many seconds after the sweeping one has died.
_LEASE_SECONDS = 3.0
# Seconds between renewals of that lease, and between the other processes' tries to get it.
_LEASE_CHECK_SECONDS = 1.0


class ShareSweeper(Chore):
    """Sweeps all queues of the database, unless another process is doing so.

    It sends no query until it knows that the worker's queues have shares, from a task's
    options or from a claimed job. An idle process stops once no job with a share is due.
    Those of paused queues count, so that they are in a fair order when the queue resumes.

    `is_busy()` is whether the process runs jobs, and so may not notice new ones.
    """

    def __init__(
        self, options: WorkerOptions, worker: str, is_busy: Callable[[], object]
    ) -> None:
        database = options.database
        super().__init__(self._sweep, 0, database, "give turns to shares")
        self.is_needed, self._is_busy = self._has_work, is_busy
        self._sweeper = Sweeper(QuerySet(Job, using=database))
        # The children of one worker have the same name.
        holder = f"{worker[:200]} {uuid4().hex}"
        self._lease = MaintenanceLease("shares", holder, database, _LEASE_SECONDS)
        self._is_allowed = options.suspects != "only"
        self._has_shares = any(
            task.share and options.selection.get_queue_position(task.queue) is not None
            for task in map(registry.get, registry.get_task_names())
        )
        self._may_have_due_jobs = True
        self._has_claimed = self._is_retiring = False
        # When this process last wrote the lease, or None if it doesn't hold it.
        self._leased_at: float | None = None
        # The sweep in progress, and the seconds that it has spent on reading.
        self._steps: Iterator[bool] | None = None
        self._read_seconds = 0.0

    def _has_work(self) -> bool:
        has_work = self._may_have_due_jobs or self._leased_at is not None
        return self._is_allowed and self._has_shares and has_work

    def record_claim(self, claim: ClaimResult) -> None:
        """Note whether the claim has seen due jobs, and jobs with a share."""
        self._has_claimed = True
        self._has_shares = self._has_shares or any(job.has_share for job in claim.jobs)
        if claim.seconds_until_due is not None and claim.seconds_until_due <= 0:
            self._may_have_due_jobs = True

    def run_if_due(self) -> None:
        self._may_have_due_jobs |= bool(self._is_busy())
        super().run_if_due()

    def close(self, *, is_retiring: bool = False) -> None:
        """Stop sweeping, and let another process take over.

        A process that is being replaced may have learned of shares only from its last
        claim. So it does a sweep that is due, and the next process keeps the pause.
        """
        self._is_retiring, pause = is_retiring, 0.0
        if is_retiring:
            self.run_if_due()
            pause = self.seconds_until_due
        self._is_allowed = False
        if self._leased_at is not None:
            self.run(final=True, pause=pause)

    def _sweep(self, *, final: bool = False, pause: float = 0) -> None:
        """Start or continue a sweep, or give up the lease until `pause` has passed."""
        if final and self._sweeper.has_slow_limits:
            # The next process can't tell whether these limits have sped up.
            self._run_steps(_MAX_SLICE_SECONDS)
        if final or (self._steps is None and not self._may_have_due_jobs):
            self._leased_at = None
            self._lease.release(pause)
        elif self._hold_lease():
            self._run_steps(self._get_slice_seconds())
        else:
            self._steps, self._may_have_due_jobs = None, False
            self.run_in(_LEASE_CHECK_SECONDS)

    def _after_error(self) -> None:
        self._steps, self._may_have_due_jobs = None, True
        self.run_in(max(self.seconds_until_due, _PAUSE_SECONDS))

    def _get_slice_seconds(self) -> float:
        if self._is_retiring or not self._has_claimed:
            return _MAX_SLICE_SECONDS
        is_urgent = self._sweeper.is_short_of_turns
        return _URGENT_SLICE_SECONDS if is_urgent else _SLICE_SECONDS

    def _run_steps(self, seconds: float) -> None:
        if self._steps is None:
            min_wait = _MIN_WAIT_SECONDS if self._has_claimed else 0
            self._steps = self._sweeper.sweep_in_steps(min_wait)
            self._read_seconds, self._may_have_due_jobs = 0.0, False
        deadline = clock.now() + seconds
        while (began := clock.now()) < deadline:
            has_written = next(self._steps, None)
            is_first_step = not self._read_seconds
            has_many_shares = self._sweeper.range_count > _MANY_SHARES
            is_slow = clock.now() - began > _URGENT_SLICE_SECONDS
            if is_first_step or ((has_many_shares or is_slow) and not has_written):
                self._read_seconds += clock.now() - began
            if has_written is None:
                self._schedule_next_sweep()
                return

    def _schedule_next_sweep(self) -> None:
        self._steps = None
        self._may_have_due_jobs |= self._sweeper.range_count > 0
        pause = (
            _SHORT_PAUSE_SECONDS if self._sweeper.is_short_of_turns else _PAUSE_SECONDS
        )
        pause = max(pause, _READ_DURATION_FACTOR * self._read_seconds)
        self.run_in(pause)
        if pause > _LEASE_CHECK_SECONDS:
            # Keep the other processes from sweeping during the pause.
            self._lease.lease = _LEASE_SECONDS + pause
            self._lease.renew()

    def _hold_lease(self) -> bool:
        """Acquire or renew the lease if necessary, and return whether this process holds it."""
        now, leased_at = clock.now(), self._leased_at
        if leased_at is None or now - leased_at >= _LEASE_CHECK_SECONDS:
            self._lease.lease = _LEASE_SECONDS + self._read_seconds
            is_renewed = leased_at is not None and self._lease.renew()
            self._leased_at = now if is_renewed or self._lease.acquire() else None
        return self._leased_at is not None
