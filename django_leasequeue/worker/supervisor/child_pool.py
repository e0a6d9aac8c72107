"""Track a supervisor's child processes and decide when to start their replacements.

There is one ChildSlot for each of --processes. An extra slot runs solo jobs (jobs that
need a process of their own) and has a child only while such jobs are due.
"""

import random
from collections.abc import Callable
from dataclasses import replace

from django_leasequeue import clock
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.supervisor.child_process import ChildProcess

# A drain gives up after this many consecutive children in one slot die before starting a job.
_MAX_FAILED_STARTS = 5
# Initial and maximum seconds before restarting a child, from the second consecutive crash on.
_MIN_RESTART_DELAY_SECONDS = 0.5
_MAX_RESTART_DELAY_SECONDS = 30.0
# A child that ran for this many seconds resets the count of consecutive crashes.
_STABLE_UPTIME_SECONDS = 60.0
# Maximum children per slot that are still finishing jobs after retiring because of a
# timeout. With a limit of one, two long jobs next to two timeouts would leave the slot
# idle; with no limit, a burst of timeouts would exhaust memory.
MAX_RETIRED_AFTER_TIMEOUTS = 4


class ChildSlot:
    """A position in the process pool, filled by one active child at a time.

    `quota` is the number of jobs that the slot may still start, or None for no limit.
    After a first crash the child is replaced immediately; each further consecutive
    crash doubles the delay.
    """

    def __init__(self, number: int, quota: int | None, is_solo: bool = False) -> None:
        self.number, self.quota = number, quota
        # Whether this slot is reserved for solo jobs, and whether any are known to be due.
        self.is_solo, self.has_solo_jobs = is_solo, False
        self.child: ChildProcess | None = None
        # Replaced children that have stopped claiming but are still finishing their jobs.
        self.retired: list[ChildProcess] = []
        # The number of replaced children that have exited and whose jobs are being released.
        self.pending_releases = 0
        # The `clock.now()` time at which to start the next child. None while a child is
        # running, while the previous child's jobs are being released, or if no child
        # will follow.
        self.start_at: float | None = None if is_solo else clock.now()
        # Seconds to delay the next child after the previous child's jobs are released.
        self.restart_delay = 0.0
        # Whether no further child will be started in this slot.
        self.is_done = is_solo
        # The number of consecutive crashes, and of those that happened before any job started.
        self.crashes = self.failed_starts = 0

    def on_jobs_released(self, is_stopping: bool) -> None:
        """Schedule the next child, if one is needed, after the last child's jobs are released."""
        if self.child is not None or self.start_at is not None:
            return  # The next child is already running or scheduled.
        unwanted = self.is_solo and not self.has_solo_jobs
        # A drain delays the next child until now so that it sees the released jobs as due.
        if is_stopping or self.quota == 0 or unwanted:
            self.is_done = True
        else:
            self.start_at = clock.now() + self.restart_delay

    def child_options(self, worker_options: WorkerOptions) -> WorkerOptions:
        """Return the WorkerOptions for this slot's next child."""
        if self.is_solo:
            # With `drain`, the child reports when it runs out of jobs, so that it can be stopped.
            return replace(
                worker_options,
                threads=1,
                async_tasks=1,
                suspects="only",
                drain=True,
                max_jobs=None,
            )
        max_jobs = worker_options.max_jobs
        if max_jobs is not None:
            # Add jitter, so that children started together aren't all replaced together.
            max_jobs = random.randint(max(1, max_jobs - max_jobs // 5), max_jobs)
        return replace(worker_options, stop_after=self.quota, max_jobs=max_jobs)

    @property
    def can_replace_child(self) -> bool:
        """Whether the child has stopped claiming and a replacement may start before it exits."""
        # The solo child is never replaced early, because solo jobs must not overlap.
        if self.child is None or not self.child.is_retiring or self.is_solo:
            return False
        return self.can_retire_another(after_timeout=self.child.retires_after_timeout)

    def can_retire_another(self, *, after_timeout: bool) -> bool:
        """Return whether the limit on retired children allows one more.

        Timeouts have a separate limit, so that they don't block --max-jobs and
        --max-memory.
        """
        count = sum(
            child.retires_after_timeout == after_timeout for child in self.retired
        )
        return count < (MAX_RETIRED_AFTER_TIMEOUTS if after_timeout else 1)

    def retire(self) -> None:
        """Mark the current child as retired and schedule its replacement immediately."""
        assert self.child is not None
        self.child.was_replaced = True
        self.retired.append(self.child)
        self.child = None
        self.start_at = clock.now()

    def record_crash(self, child: ChildProcess, started_job: bool) -> float:
        """Record that a child crashed; return the seconds to wait before replacing it.

        `started_job` is whether the child had started any job.
        """
        if clock.now() - child.started_at >= _STABLE_UPTIME_SECONDS:
            self.crashes = 0
        self.crashes += 1
        self.failed_starts = 0 if started_job else self.failed_starts + 1
        return _restart_delay(self.crashes - 1)

    def record_failed_start(self) -> float:
        """Record that a child couldn't be started; return the seconds to wait before retrying."""
        self.crashes += 1
        self.failed_starts += 1
        return _restart_delay(self.crashes)

    @property
    def is_idle(self) -> bool:
        """Whether the slot has no work: its child found no jobs, or no child will follow."""
        if self.retired or self.pending_releases:
            return False
        return self.is_done or (self.child is not None and self.child.is_idle)


class ChildPool:
    """The child processes of a supervisor. Use it only in the supervisor's main thread.

    `on_exit(child)` is called in another thread when a child has exited.
    """

    def __init__(
        self, options: WorkerOptions, on_exit: Callable[[ChildProcess], None]
    ) -> None:
        self._options, self._on_exit = options, on_exit
        quotas = split_quota(options.stop_after, options.processes)
        self._slots = [ChildSlot(n, quota) for n, quota in enumerate(quotas, 1)]
        self._solo_slot: ChildSlot | None = None
        if options.stop_after is None:
            self._solo_slot = ChildSlot(options.processes + 1, None, is_solo=True)
            self._slots.append(self._solo_slot)
        else:
            # With --stop-after there is no solo slot, as its jobs wouldn't count
            # against any quota.
            self._options = replace(options, suspects="between")

    def children(self) -> list[tuple[ChildSlot, ChildProcess]]:
        """Return a (slot, child) pair for each running child."""
        return [
            (slot, child)
            for slot in self._slots
            for child in (slot.child, *slot.retired)
            if child is not None
        ]

    def get_slot(self, child: ChildProcess) -> ChildSlot:
        """Return the slot that a child occupies or used to occupy."""
        return next(slot for slot in self._slots if slot.number == child.number)

    @property
    def active_slot_count(self) -> int:
        """The number of slots that have a child or will get one."""
        return sum(not slot.is_done or bool(slot.retired) for slot in self._slots)

    @property
    def is_idle(self) -> bool:
        """Whether no child has anything to do."""
        return all(slot.is_idle for slot in self._slots)

    def due_at(self) -> float:
        """Return the next `clock.now()` time at which a child must be started or killed."""
        starts = [slot.start_at for slot in self._slots if slot.start_at is not None]
        if self._is_waiting_for_startup:
            starts = []
        kills = [child.kill_deadline for _, child in self.children()]
        return min([*starts, *kills], default=float("inf"))

    def start_next(self) -> tuple[ChildSlot, ChildProcess] | None:
        """Start one child that is due to start, and return (slot, child).

        Return None if no child is due or it can't be started now.
        """
        if self._is_waiting_for_startup:
            return None
        for slot in self._slots:
            if slot.start_at is not None and slot.start_at <= clock.now():
                child = self._start(slot)
                return None if child is None else (slot, child)
        return None

    @property
    def is_crash_looping(self) -> bool:
        """Whether the children of some slot repeatedly die before starting a job."""
        return any(slot.failed_starts >= _MAX_FAILED_STARTS for slot in self._slots)

    @property
    def _is_waiting_for_startup(self) -> bool:
        """Whether the next child must wait until an earlier one has finished starting up.

        With --reload the code may be broken, and only one child should report the
        error.
        """
        return self._options.reload and any(
            child.name is None for _, child in self.children()
        )

    def cancel_pending_starts(self) -> None:
        """Cancel the planned starts of children."""
        for slot in self._slots:
            if slot.start_at is not None:
                slot.start_at, slot.is_done = None, True

    def start_solo_child(self) -> None:
        """Schedule a child for solo jobs, if the pool has a solo slot and it is empty."""
        if self._solo_slot is not None:
            self._solo_slot.has_solo_jobs = True
            if self._solo_slot.is_done:
                self._solo_slot.is_done, self._solo_slot.start_at = False, clock.now()

    def stop_solo_child(self) -> None:
        """Stop the child that runs solo jobs if it has run out of them."""
        child = None if self._solo_slot is None else self._solo_slot.child
        if self._solo_slot and child and child.is_idle and not child.stop_requested:
            self._solo_slot.has_solo_jobs = False
            child.stop_requested = True
            child.send(
                {"do": "stop", "why": "no more jobs need a process of their own"}
            )

    def close(self) -> None:
        """Close the pipes of the remaining children, which makes them stop."""
        for slot, child in self.children():
            child.close()
            slot.child, slot.retired = None, []

    def _start(self, slot: ChildSlot) -> ChildProcess | None:
        slot.has_solo_jobs = False
        try:
            options = slot.child_options(self._options)
            child = ChildProcess(slot.number, options, self._on_exit)
        except (OSError, RuntimeError) as error:
            slot.start_at = clock.now() + slot.record_failed_start()
            logger.error("Could not start child %s: %s", slot.number, error)
            return None
        slot.child, slot.start_at = child, None
        return child


def _restart_delay(crashes: int) -> float:
    if crashes < 1:
        return 0
    return min(
        _MIN_RESTART_DELAY_SECONDS * 2 ** min(crashes - 1, 16),
        _MAX_RESTART_DELAY_SECONDS,
    )


def split_quota(jobs: int | None, processes: int) -> list[int | None]:
    """Divide `jobs` evenly among the children; return each child's quota.

    The list is shorter than `processes` if there are fewer jobs than processes.
    """
    if jobs is None:
        return [None] * processes
    count = min(processes, jobs)
    return [jobs // count + (number < jobs % count) for number in range(count)]
