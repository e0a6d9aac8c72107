"""Track a supervisor's child processes and decide when to start their replacements.

There is one ChildSlot for each of --processes. An extra slot runs isolated jobs (jobs
that need a process of their own) and has a child only while such jobs are due.
"""

import random
from collections.abc import Callable
from dataclasses import replace

from django_leasequeue import clock
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.preload.client import ForkClient
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.supervisor.child_process import ChildProcess

# With --drain, give up after this many child processes in a row die before starting a job.
_MAX_FAILED_STARTS = 5
# Initial and maximum seconds to wait before restarting a child that keeps crashing.
_MIN_RESTART_DELAY_SECONDS = 0.5
_MAX_RESTART_DELAY_SECONDS = 30.0
# A child that ran for this many seconds resets the count of consecutive crashes.
_STABLE_UPTIME_SECONDS = 60.0
# Seconds for which a child for isolated jobs waits for a job, if the previous one got none.
_ISOLATED_JOB_WAIT_SECONDS = 600.0
# With --max-jobs, only one child of a slot in this many seconds starts with all its chores due.
_CHORE_INTERVAL_SECONDS = 10.0
# When a job times out, its process is replaced, but keeps running until its other jobs
# finish. This is how many such old processes may exist for each of --processes. With
# only one, a few long jobs could hold up the next replacement, and no jobs would be
# claimed. With no limit, a burst of timeouts could exhaust memory.
MAX_RETIRING_CHILDREN_AFTER_TIMEOUTS = 4


class ChildSlot:
    """A position in the process pool, filled by one active child at a time.

    `quota` is the number of jobs that the slot may still start, or None for no limit.
    After a first crash the child is replaced immediately; each further consecutive
    crash doubles the delay.
    """

    def __init__(
        self, number: int, quota: int | None, is_for_isolated_jobs: bool = False
    ) -> None:
        self.number, self.remaining_job_quota = number, quota
        # Whether this slot is reserved for jobs that must run in isolation, and whether
        # any are due.
        self.is_for_isolated_jobs = is_for_isolated_jobs
        self.has_due_isolated_jobs = False
        self.child: ChildProcess | None = None
        # Replaced children that have stopped claiming but are still finishing their jobs.
        self.retiring_children: list[ChildProcess] = []
        # The number of replaced children that have exited and whose jobs are being released.
        self.children_awaiting_job_release = 0
        # The `clock.now()` time at which to start the next child. None while a child is
        # running, while the previous child's jobs are being released, or if no child
        # will follow.
        self.next_child_start_at: float | None = (
            None if is_for_isolated_jobs else clock.now()
        )
        # Seconds to delay the next child after the previous child's jobs are released.
        self.restart_delay = 0.0
        # Whether no further child will be started in this slot.
        self.needs_no_more_children = is_for_isolated_jobs
        # The number of consecutive crashes, and of those that happened before any job started.
        self.consecutive_crashes = self.consecutive_failed_starts = 0
        # The `clock.now()` time at which a child of this slot last claimed a job.
        self.last_claim_at = clock.now()
        self._chores_due_at = 0.0

    def on_jobs_released(self, is_stopping: bool) -> None:
        """Schedule the next child process, if one is needed.

        This is called once the unfinished jobs of the previous child are back in the
        queue.
        """
        if self.child is not None or self.next_child_start_at is not None:
            return  # The next child is already running or scheduled.
        unwanted = self.is_for_isolated_jobs and not self.has_due_isolated_jobs
        # With --drain, the next child starts only after the previous child's jobs are
        # released, so that it finds them in the queue.
        if is_stopping or self.remaining_job_quota == 0 or unwanted:
            self.needs_no_more_children = True
        else:
            self.next_child_start_at = clock.now() + self.restart_delay

    def build_child_options(self, worker_options: WorkerOptions) -> WorkerOptions:
        """Return the WorkerOptions for this slot's next child."""
        if self.is_for_isolated_jobs:
            # With `drain`, the child reports when it runs out of jobs, so that it can be stopped.
            return replace(
                worker_options,
                threads=1,
                async_tasks=1,
                suspects="only",
                drain=True,
                duration=None,
                max_jobs=None,
            )
        max_jobs = worker_options.max_jobs
        if max_jobs is not None:
            # Add jitter, so that children started together aren't all replaced together.
            max_jobs = random.randint(max(1, max_jobs - max_jobs // 5), max_jobs)
            if (due_at := self._chores_due_at) <= clock.now():
                self._chores_due_at = clock.now() + _CHORE_INTERVAL_SECONDS
            elif not worker_options.reload:
                worker_options = replace(worker_options, chores_due_at=due_at)
        return replace(
            worker_options, stop_after=self.remaining_job_quota, max_jobs=max_jobs
        )

    @property
    def can_replace_child(self) -> bool:
        """Whether the child has stopped claiming and a replacement may start before it exits."""
        # Don't start the replacement early in the slot for isolated jobs, which must
        # run one at a time.
        if (
            self.child is None
            or not self.child.is_retiring
            or self.is_for_isolated_jobs
        ):
            return False
        return self.can_retire_another_child(
            after_timeout=self.child.is_replaced_due_to_timeout
        )

    def can_retire_another_child(self, *, after_timeout: bool) -> bool:
        """Return whether another child may be replaced while it is still finishing its jobs.

        The number of such old processes is limited. Those replaced after a timeout have
        a limit of their own, so that they don't hold up replacements for --max-jobs and
        --max-memory.
        """
        count = sum(
            child.is_replaced_due_to_timeout == after_timeout
            for child in self.retiring_children
        )
        return count < (MAX_RETIRING_CHILDREN_AFTER_TIMEOUTS if after_timeout else 1)

    def tell_child_if_replaceable(self) -> None:
        """Tell the child whether a replacement would start if it stopped at --max-jobs."""
        if self.child is not None:
            value = self.can_retire_another_child(after_timeout=False)
            self.child.send({"do": "replaceable", "value": value})

    def replace_child(self) -> None:
        """Schedule a replacement for the current child, which keeps running until its jobs end."""
        assert self.child is not None
        self.child.was_replaced = True
        self.retiring_children.append(self.child)
        self.child = None
        self.next_child_start_at = clock.now()

    def record_crash(self, child: ChildProcess, started_job: bool) -> float:
        """Record that a child crashed; return the seconds to wait before replacing it.

        `started_job` is whether the child had started any job.
        """
        if clock.now() - child.started_at >= _STABLE_UPTIME_SECONDS:
            self.consecutive_crashes = 0
        self.consecutive_crashes += 1
        self.consecutive_failed_starts = (
            0 if started_job else self.consecutive_failed_starts + 1
        )
        return _get_restart_delay(self.consecutive_crashes - 1)

    def record_failed_start(self) -> float:
        """Record that a child couldn't be started; return the seconds to wait before retrying."""
        self.consecutive_crashes += 1
        self.consecutive_failed_starts += 1
        return _get_restart_delay(self.consecutive_crashes)

    @property
    def is_idle(self) -> bool:
        """Whether the slot has no work: its child found no jobs, or no child will follow."""
        if self.retiring_children or self.children_awaiting_job_release:
            return False
        return self.needs_no_more_children or (
            self.child is not None and self.child.is_idle
        )


class ChildPool:
    """The child processes of a supervisor. Use it only in the supervisor's main thread.

    `on_exit(child)` is called in another thread when a child has exited.
    """

    def __init__(
        self,
        options: WorkerOptions,
        on_exit: Callable[[ChildProcess], None],
        fork_client: ForkClient | None = None,
    ) -> None:
        self._fork_client = fork_client
        self._options, self._on_child_exit = options, on_exit
        quotas = split_job_quota(options.stop_after, options.processes)
        self._slots = [ChildSlot(n, quota) for n, quota in enumerate(quotas, 1)]
        self._isolated_job_slot: ChildSlot | None = None
        self._was_isolated_child_unused = False
        if options.stop_after is None and not options.has_one_job_per_process:
            self._isolated_job_slot = ChildSlot(
                options.processes + 1, None, is_for_isolated_jobs=True
            )
            self._slots.append(self._isolated_job_slot)
        else:
            # An extra child for jobs that must run alone would exceed --stop-after or
            # --processes. The regular children run such jobs between their other jobs.
            self._options = replace(options, suspects="between")

    def get_running_children(self) -> list[tuple[ChildSlot, ChildProcess]]:
        """Return a (slot, child) pair for each running child."""
        return [
            (slot, child)
            for slot in self._slots
            for child in (slot.child, *slot.retiring_children)
            if child is not None
        ]

    def get_slot(self, child: ChildProcess) -> ChildSlot:
        """Return the slot that a child occupies or used to occupy."""
        return next(slot for slot in self._slots if slot.number == child.slot_number)

    @property
    def active_slot_count(self) -> int:
        """The number of positions in the pool that have a child process or will get one."""
        return sum(
            not slot.needs_no_more_children or bool(slot.retiring_children)
            for slot in self._slots
        )

    @property
    def is_idle(self) -> bool:
        """Whether no child has anything to do."""
        return all(slot.is_idle for slot in self._slots)

    def get_next_start_or_kill_time(self) -> float:
        """Return the next `clock.now()` time at which a child must be started or killed."""
        starts = [
            slot.next_child_start_at
            for slot in self._slots
            if slot.next_child_start_at is not None
        ]
        if self._is_waiting_for_child_startup:
            starts = []
        kills = [child.kill_deadline for _, child in self.get_running_children()]
        return min([*starts, *kills], default=float("inf"))

    def start_next_due_child(self) -> tuple[ChildSlot, ChildProcess] | None:
        """Start one child that is due to start, and return (slot, child).

        Return None if no child is due or it can't be started now.
        """
        if self._is_waiting_for_child_startup:
            return None
        for slot in self._slots:
            if (
                slot.next_child_start_at is not None
                and slot.next_child_start_at <= clock.now()
            ):
                child = self._start_child(slot)
                return None if child is None else (slot, child)
        return None

    @property
    def has_failed_start(self) -> bool:
        """Whether a child has died before it started any job."""
        return any(slot.consecutive_failed_starts for slot in self._slots)

    @property
    def is_crash_looping(self) -> bool:
        """Whether a child and its replacements keep dying before they start any job."""
        return any(
            slot.consecutive_failed_starts >= _MAX_FAILED_STARTS for slot in self._slots
        )

    @property
    def _is_waiting_for_child_startup(self) -> bool:
        """Whether the next child must wait until an earlier one has finished starting up.

        With --reload the code may be broken, and only one child should report the
        error.
        """
        return self._options.reload and any(
            child.worker_name is None for _, child in self.get_running_children()
        )

    def cancel_pending_starts(self) -> None:
        """Cancel the planned starts of children."""
        for slot in self._slots:
            if slot.next_child_start_at is not None:
                slot.next_child_start_at, slot.needs_no_more_children = None, True

    def start_child_for_isolated_jobs(self) -> None:
        """Schedule a child process for jobs that must run in isolation, unless one exists."""
        if (slot := self._isolated_job_slot) is not None:
            slot.has_due_isolated_jobs = True
            if slot.needs_no_more_children:
                slot.needs_no_more_children = False
                slot.next_child_start_at = clock.now()

    def stop_idle_isolated_child(self) -> None:
        """Stop the child process that runs isolated jobs if it has none left."""
        slot = self._isolated_job_slot
        if (
            slot
            and (child := slot.child)
            and child.is_idle
            and not child.stop_requested
        ):
            # A job that is due but can't be claimed would start one child after another.
            is_unused = not child.has_started_any_job
            is_new = clock.now() - child.started_at < _ISOLATED_JOB_WAIT_SECONDS
            if is_unused and is_new and self._was_isolated_child_unused:
                return
            self._was_isolated_child_unused = is_unused
            slot.has_due_isolated_jobs = False
            child.stop_requested = True
            child.send(
                {"do": "stop", "why": "no more jobs need a process of their own"}
            )

    def close(self) -> None:
        """Close the pipes of the remaining children, which makes them stop."""
        for slot, child in self.get_running_children():
            child.close()
            slot.child, slot.retiring_children = None, []

    def _start_child(self, slot: ChildSlot) -> ChildProcess | None:
        slot.has_due_isolated_jobs = False
        try:
            options = slot.build_child_options(self._options)
            child = ChildProcess(
                slot.number, options, self._on_child_exit, self._fork_client
            )
        except (OSError, RuntimeError) as error:
            slot.next_child_start_at = clock.now() + slot.record_failed_start()
            logger.error("Could not start child %s: %s", slot.number, error)
            return None
        slot.child, slot.next_child_start_at = child, None
        slot.tell_child_if_replaceable()
        return child


def _get_restart_delay(crashes: int) -> float:
    if crashes < 1:
        return 0
    return min(
        _MIN_RESTART_DELAY_SECONDS * 2 ** min(crashes - 1, 16),
        _MAX_RESTART_DELAY_SECONDS,
    )


def split_job_quota(jobs: int | None, processes: int) -> list[int | None]:
    """Divide `jobs` evenly among the children; return each child's quota.

    The list is shorter than `processes` if there are fewer jobs than processes.
    """
    if jobs is None:
        return [None] * processes
    count = min(processes, jobs)
    return [jobs // count + (number < jobs % count) for number in range(count)]
