"""Start a worker's child processes, renew their leases, and replace them when they exit.

The supervisor runs no tasks, so a task can't prevent it from renewing leases. When a
child dies, the supervisor immediately releases its jobs and starts a replacement.
Stalled children are replaced too (see stalls.py). All events (child messages, child
exits, signals and lease keeper callbacks) are handled by one loop in one thread, which
leaves database access to the keeper.

The first signal starts a graceful shutdown: children stop claiming and exit when their
jobs finish or the shutdown timeout expires. A second signal makes them exit
immediately. In both cases, the supervisor releases a child's remaining jobs only after
the child has exited.
"""

import selectors
from collections.abc import Callable
from contextlib import closing
from functools import partial
from math import inf
from queue import SimpleQueue
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.jobs.queues import shortest_lease
from django_leasequeue.worker.child.runs import KilledRun
from django_leasequeue.worker.child.watchdog import log_stall, tick_interval
from django_leasequeue.worker.drain import DrainProgress
from django_leasequeue.worker.log import RELEASED, get_outcome_label, logger, plural
from django_leasequeue.worker.messages import Message, Stall
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import SelfPipe
from django_leasequeue.worker.stopping import (
    EXIT_GRACE_SECONDS,
    RELEASE_TIMEOUT_SECONDS,
    StopLevel,
    StopState,
    create_stop_handler,
    describe_graceful_stop,
    handle_stop_signals,
)
from django_leasequeue.worker.supervisor.child_pool import (
    MAX_RETIRED_AFTER_TIMEOUTS,
    ChildPool,
    ChildSlot,
)
from django_leasequeue.worker.supervisor.child_process import ChildProcess
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat
from django_leasequeue.worker.supervisor.killed_runs import TimedRun
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# Minimum seconds that a child gets to exit after announcing that it will. It holds no
# jobs by then, so this only limits its log handlers and exit handlers.
_MIN_EXIT_WAIT_SECONDS = 30.0
# Seconds between checks of the children's memory usage.
_MEMORY_CHECK_SECONDS = 2.0
# Maximum seconds for one wait, since poll() rejects timeouts of more than 24 days.
_MAX_WAIT_SECONDS = 3600.0
# Appended to the log message when a child dies before it is ready.
_DURING_STARTUP_SUFFIX = " during startup (see its output above)"


class Supervisor:
    """The parent of a multi-process worker. Call `stop.request()` from any thread to stop it."""

    def __init__(self, options: WorkerOptions, progress: DrainProgress) -> None:
        self._options = options
        self._wakeup = SelfPipe()
        self.stop = StopState(self._wakeup.wake)
        # Whether a drain was aborted, and whether the database was responding at shutdown.
        self.gave_up, self.database_answers = False, True
        # The shutdown level that has been sent to the children.
        self._sent_stop_level = StopLevel.NONE
        # The time at which the supervisor exits even if children are still running.
        self._exit_deadline = inf
        # Callables queued by other threads to be run in the main loop.
        self._inbox: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # Killed runs that haven't yet been sent to a child that will call their callbacks.
        self._unsent_killed_runs: list[KilledRun] = []
        self._pool = ChildPool(options, self._on_child_exit)
        self._leases = LeaseTable(shortest_lease(options.selection))
        self._progress = progress
        self._heartbeat = Heartbeat(options)
        self._keeper = LeaseKeeper(
            options.database, self._leases, self, self._heartbeat
        )
        # The `clock.now()` time of the next check of the children's memory usage.
        self._memory_due_at = inf if options.max_memory is None else clock.now()
        # When to check the children for stalls next.
        self._stalls_due_at = inf if conf.stall_timeout is None else clock.now()
        self._selector = selectors.DefaultSelector()

    def run(self) -> int:
        """Run until stopped or drained. Return the number of jobs running here, always 0."""
        children = plural(self._pool.active_slot_count, "child", "children")
        queues, excluded = self._options.queues, self._options.exclude
        self._selector.register(self._wakeup.read_fd, selectors.EVENT_READ)
        # The order matters: restore the signal handlers before closing the pipe that
        # they write to.
        with (
            closing(self._wakeup),
            handle_stop_signals(create_stop_handler(self.stop), self._wakeup.write_fd),
        ):
            logger.info(
                "Starting the worker with %s for queues %s of database %r.",
                children,
                f"{queues} without {excluded}" if excluded else queues,
                self._options.database,
            )
            self._keeper.start()
            try:
                while (
                    self._pool.active_slot_count > 0
                    and clock.now() < self._exit_deadline
                ):
                    self._start_next()
                    self._wait_and_handle_events()
                    # Send killed runs before the steps below can ask the children to stop.
                    self._send_killed_runs()
                    self._check_drain_finished()
                    self._pool.stop_solo_child()
                    self._check_memory()
                    self._check_for_stalls()
                    self._forward_stop_request()
                    self._kill_overdue()
            finally:
                self._shut_down()
        logger.info(
            "The worker has stopped: %s.", self.stop.reason or "all jobs are done"
        )
        return 0

    def _start_next(self) -> None:
        """Start at most one child per iteration, so that signals are handled in between."""
        started = None if self.stop.is_requested else self._pool.start_next()
        if started is not None:
            _, child = started
            self._selector.register(child.descriptor, selectors.EVENT_READ, started)

    def _wait_and_handle_events(self) -> None:
        """Wait for the next event or deadline, then handle child messages and queued calls."""
        due_at = min(
            self._exit_deadline,
            self._pool.due_at(),
            self._memory_due_at,
            self._stalls_due_at,
        )
        pause = max(due_at - clock.now(), 0)
        events = self._selector.select(min(pause, _MAX_WAIT_SECONDS))
        for key, _ in events:
            if key.data is None:
                self._wakeup.clear()
                continue
            self._read_reports(*key.data)
            if key.data[1].is_pipe_closed:
                self._selector.unregister(key.fd)
        while not self._inbox.empty():
            self._inbox.get()()

    def _check_drain_finished(self) -> None:
        """End a drain when all children are idle, or when they keep dying during startup."""
        if not self._options.drain or self.stop.is_requested:
            return
        if self._pool.is_crash_looping:
            self.gave_up = True
            self.stop.request(
                StopLevel.GRACEFUL, "its child processes die during startup"
            )
        if not self._pool.is_idle:
            return
        # Read the pipes once more: a child announces each claim, so one in progress shows up here.
        for slot, child in self._pool.children():
            self._read_reports(slot, child)
        if self._pool.is_idle:
            self.stop.request(StopLevel.GRACEFUL, "nothing is due")

    def _request_solo_child(self) -> None:
        if not self.stop.is_requested:
            self._pool.start_solo_child()

    def _check_memory(self) -> None:
        """Have children replaced that use more than --max-memory."""
        max_mib = self._options.max_memory
        if (
            max_mib is None
            or self.stop.is_requested
            or self._memory_due_at > clock.now()
        ):
            return
        self._memory_due_at = clock.now() + _MEMORY_CHECK_SECONDS
        for slot, child in self._pool.children():
            can_retire = not child.stop_requested and slot.can_retire_another(
                after_timeout=False
            )
            if can_retire and child.exceeds_memory_limit(max_mib):
                child.stop_requested = True
                reason = f"it uses more than {max_mib} MiB of memory"
                child.send({"do": "retire", "why": reason})

    def _retire(self, slot: ChildSlot, child: ChildProcess) -> None:
        """Start a replacement for a child that has stopped claiming and is finishing its jobs."""
        child.stop_requested = child.is_retiring = True
        if self.stop.is_requested or slot.child is not child:
            return
        if slot.can_replace_child:
            slot.retire()
        elif slot.is_solo:
            # More solo jobs may be due, and a drain must not end before a child has checked.
            slot.has_solo_jobs = True
        elif child.retires_after_timeout:
            logger.warning(
                "Child %s is not replaced yet, so it claims no jobs: it and %s earlier children "
                "are still finishing jobs after timeouts.",
                child.number,
                MAX_RETIRED_AFTER_TIMEOUTS,
                extra={"worker": child.name, "child_pid": child.pid},
            )

    def _check_for_stalls(self) -> None:
        """Replace stalled children, and kill them once they have no work they can finish."""
        timeout = conf.stall_timeout
        if timeout is None or self._stalls_due_at > clock.now():
            return
        self._stalls_due_at = clock.now() + tick_interval(timeout)
        for slot, child in self._pool.children():
            if child.was_killed or child.is_exiting:
                continue
            if child.stall is not None:
                if not child.has_work_to_finish(self._leases.jobs()):
                    child.kill_quietly()
            elif (stall := child.check_for_stall(timeout)) is not None:
                self._replace_stalled(slot, child, stall)

    def _replace_stalled(
        self, slot: ChildSlot, child: ChildProcess, stall: Stall
    ) -> None:
        """Stop a stalled child and start a replacement. Its other jobs get the shutdown timeout."""
        # A child that stalls right after starting may not have reported its name yet.
        if child.name is not None:
            self._heartbeat.set_stalled(child.name, True)
        child.stop_requested, child.is_idle = True, False
        child.send({"do": "stop", "why": "it has stalled"})
        kill_at = clock.now() + self._options.shutdown_timeout + EXIT_GRACE_SECONDS
        child.kill_at = min(kill_at, child.kill_at or kill_at)
        remedy = "The supervisor " + (
            "is stopping it" if self.stop.is_requested else "is replacing it"
        )
        log_stall(child.name, stall, remedy, child_pid=child.pid)
        if slot.child is not child:
            return
        # Count a crash, so that a drain gives up if children keep stalling before their first job.
        slot.record_crash(child, child.has_started_job)
        # Don't replace the child before it exits if it runs solo jobs, which must not
        # overlap, or has a --stop-after quota, whose remainder isn't known yet.
        if not (self.stop.is_requested or slot.is_solo or slot.quota is not None):
            slot.retire()

    def _forward_stop_request(self) -> None:
        """Forward a new or escalated shutdown request to the children."""
        if self.stop.level is self._sent_stop_level:
            return
        self._sent_stop_level = self.stop.level
        is_immediate = self._sent_stop_level is StopLevel.IMMEDIATE
        seconds, running = self._options.shutdown_timeout, self._count_running_jobs()
        kill_at = self.stop.get_deadline(seconds) + EXIT_GRACE_SECONDS
        self._exit_deadline = kill_at + RELEASE_TIMEOUT_SECONDS
        self._progress.report_state_change(
            f"The worker is stopping{' immediately' if is_immediate else ''}: {self.stop.reason}.",
            describe_graceful_stop(self.stop, running, seconds),
            running=running,
        )
        for slot, child in self._pool.children():
            self._read_reports(slot, child)
            if child.name is None:
                # A child that is still starting has no jobs, and may not read messages
                # for a while.
                child.kill_quietly()
                continue
            child.send(
                {"do": "leave"}
                if is_immediate
                else {"do": "stop", "why": self.stop.reason}
            )
            child.kill_at = min(kill_at, child.kill_at or kill_at)
        self._pool.cancel_pending_starts()

    def _count_running_jobs(self) -> int:
        """Return the number of jobs that have started and not finished."""
        held = self._leases.jobs()
        return sum(
            len(held & child.started_jobs()) for _, child in self._pool.children()
        )

    def _kill_overdue(self) -> None:
        """Kill children that didn't exit in time or that have a run past its kill deadline."""
        for slot, child in self._pool.children():
            if child.kill_deadline > clock.now():
                continue
            # Read pending messages first, since the run may have just ended.
            self._read_reports(slot, child)
            if child.kill_deadline <= clock.now():
                child.kill()

    def _reload(self, path: str) -> None:
        """Replace all children after a code change. Running jobs get the shutdown timeout."""
        for slot, child in self._pool.children():
            if child.stop_requested or self.stop.is_requested:
                continue
            logger.info("Child %s is restarting: %s has changed.", child.number, path)
            child.stop_requested = True
            if child.name is None:
                child.kill_quietly()
                continue
            child.kill_at = (
                clock.now() + self._options.shutdown_timeout + EXIT_GRACE_SECONDS
            )
            child.send({"do": "stop", "why": "the code has changed"})
            if not slot.is_solo:
                slot.retire()

    def _on_child_exit(self, child: ChildProcess) -> None:
        """Pass a child's exit to the main loop. Called in the thread that waited for the child."""
        self._call_in_loop(partial(self._reap, child))

    def _reap(self, child: ChildProcess) -> None:
        """Handle a child's exit: log any crash, release its jobs and schedule a replacement."""
        slot = self._pool.get_slot(child)
        self._read_reports(slot, child)
        if child.descriptor in self._selector.get_map():
            self._selector.unregister(child.descriptor)
        pause, crash_reason, started_jobs = (
            0.0,
            child.crash_reason,
            child.started_jobs(),
        )
        stalled_jobs = None if crash_reason else child.stalled_jobs()
        if crash_reason is None and not child.timed_out_runs:
            child.record_stuck_runs()
        if child.was_replaced:
            slot.retired.remove(child)
            slot.pending_releases += 1
        else:
            slot.child = None
        if crash_reason is not None:
            pause = (
                0.0
                if child.was_replaced
                else slot.record_crash(child, child.has_started_job)
            )
            logger.error(
                "Child %s was lost: %s%s. Its jobs are released%s.",
                child.number,
                crash_reason,
                "" if child.name else _DURING_STARTUP_SUFFIX,
                ""
                if self.stop.is_requested
                else f", and its replacement starts in {pause:g} s",
                extra={
                    "worker": child.name,
                    "child_pid": child.pid,
                    "death": crash_reason,
                },
            )
        child.close()
        if child.name is not None:
            self._heartbeat.unregister(child.name)
        # Timed-out jobs count against the --stop-after quota only once their outcomes
        # are stored. Until then, it isn't known whether another child is needed.
        is_quota_undecided = slot.quota is not None and (
            child.timed_out_runs or slot.quota == 0
        )
        if child.was_replaced:
            if slot.can_replace_child and not self.stop.is_requested:
                slot.retire()
        elif (
            self._options.drain
            or self.stop.is_requested
            or is_quota_undecided
            or slot.is_solo
        ):
            # Start the next child only after the jobs are released; see
            # ChildSlot.on_jobs_released().
            slot.restart_delay = pause
        else:
            # Don't wait for the jobs to be released: a locked row can delay that for a
            # whole lease.
            slot.start_at = clock.now() + pause
        self._keeper.release_jobs(
            child, crash_reason, child.timed_out_runs, started_jobs, stalled_jobs
        )

    def _on_killed_run_settled(self, child: ChildProcess, killed: KilledRun) -> None:
        self._count_finished(
            self._pool.get_slot(child), get_outcome_label(killed.outcome)
        )
        self._unsent_killed_runs.append(killed)

    def _send_killed_runs(self) -> None:
        """Ask a live child to call the callbacks of runs that were killed with other children."""
        if not self._unsent_killed_runs:
            return
        for _, child in self._pool.children():
            # Skip children that were asked to stop, as they may no longer process messages.
            if child.name and not child.stop_requested and not child.is_exiting:
                for killed in self._unsent_killed_runs:
                    child.send(killed.to_message())
                self._unsent_killed_runs.clear()
                return

    def _on_jobs_released(self, child: ChildProcess, ids: set[int]) -> None:
        """Update a child's slot after its jobs are released, so that the next child can start."""
        if (child.crash_reason or child.stall) and ids:
            # Some jobs of a crashed child must now run alone, so start the solo child right away.
            self._request_solo_child()
        slot = self._pool.get_slot(child)
        if child.was_replaced:
            slot.pending_releases -= 1
            if slot.child is not None:
                # The current child isn't idle until it has polled for the released jobs.
                slot.child.is_idle = False
        else:
            slot.on_jobs_released(self.stop.is_requested)

    def _shut_down(self) -> None:
        if clock.now() >= self._exit_deadline:
            for _, child in self._pool.children():
                # Kill children that haven't exited, since nothing would after the
                # supervisor exits.
                child.kill()
        if self._unsent_killed_runs:
            logger.warning(
                "No child process was left to call the callbacks of these killed runs: %s.",
                ", ".join(str(killed.job_id) for killed in self._unsent_killed_runs),
                extra={
                    "job_ids": [killed.job_id for killed in self._unsent_killed_runs]
                },
            )
        remaining = max(self._exit_deadline - clock.now(), 0)
        self.database_answers = self._keeper.close(
            min(RELEASE_TIMEOUT_SECONDS, remaining)
        )
        self._pool.close()
        self._selector.close()

    def _call_in_loop(self, action: Callable[[], None]) -> None:
        """Queue a callable to be run in the main loop's thread."""
        self._inbox.put(action)
        self._wakeup.wake()

    # Handling of messages from children.

    def _read_reports(self, slot: ChildSlot, child: ChildProcess) -> None:
        """Handle all messages that a child has sent so far."""
        while messages := child.read():
            for message in messages:
                self._handle_message(slot, child, message)

    def _count_finished(
        self, slot: ChildSlot, outcome_label: str, number: int = 1
    ) -> None:
        """Count finished jobs under an outcome label, and deduct them from the slot's quota."""
        self._progress.add(outcome_label, number)
        if slot.quota is not None and outcome_label != RELEASED:
            slot.quota = max(slot.quota - number, 0)

    def _handle_message(
        self, slot: ChildSlot, child: ChildProcess, message: Message
    ) -> None:
        match message:
            case {"do": "announce", "token": token}:
                child.is_idle = False
                self._keeper.announce(UUID(token), child)
            case {"do": "claimed", "token": token, "term": term, "ids": ids}:
                self._keeper.claimed(UUID(token), {tuple(term): ids})
            case {"do": "unused", "token": token}:
                self._leases.remove_token(UUID(token))
            case {"do": "suspects"}:
                self._request_solo_child()
            case {"do": "began"}:
                run = TimedRun.from_report(message)
                child.timed_runs[run.token, run.job_id] = run
            case {"do": "ended", "token": token, "id": job_id}:
                child.timed_runs.pop((UUID(token), job_id), None)
            case {"do": "finished", "token": token, "ids": ids, "word": outcome_label}:
                for job_id in ids:
                    child.timed_runs.pop((UUID(token), job_id), None)
                child.has_finished_job = True
                self._leases.remove_jobs(UUID(token), ids)
                self._count_finished(slot, outcome_label, len(ids))
            case {"do": "idle"}:
                child.is_idle = True
            case {"do": "tasks", "names": names}:
                child.tasks += names
            case {"do": "ready", "name": name}:
                child.name = name
                self._heartbeat.register(name, child.pid, child.tasks)
                logger.info(
                    "Child %s is ready as worker %s.",
                    child.number,
                    name,
                    extra={"worker": name, "child_pid": child.pid},
                )
            case {"do": "changed", "path": path} if not child.stop_requested:
                self._reload(path)
            case {"do": "retiring"}:
                child.retires_after_timeout = message.get("after_timeout", False)
                self._retire(slot, child)
            case {"do": "leaving"}:
                child.is_exiting = True
                # The child waits for its log handlers for up to the shutdown timeout.
                seconds = max(
                    _MIN_EXIT_WAIT_SECONDS,
                    self._options.shutdown_timeout + EXIT_GRACE_SECONDS,
                )
                child.kill_at = clock.now() + seconds

    # KeeperEvents: called by the keeper, in its thread.

    def is_stopped(self, child: ChildProcess) -> bool:
        return child.is_stopped()

    def renewed(
        self, child: ChildProcess, token: UUID, ids: set[int], at: float
    ) -> None:
        child.send({"do": "renewed", "token": token.hex, "ids": list(ids), "at": at})

    def lost(self, child: ChildProcess, token: UUID, ids: set[int], why: str) -> None:
        child.send({"do": "lost", "token": token.hex, "ids": list(ids), "why": why})

    def cancelled(self, child: ChildProcess, token: UUID, ids: set[int]) -> None:
        child.send({"do": "cancel", "token": token.hex, "ids": list(ids)})

    def settled(self, child: ChildProcess, killed: KilledRun) -> None:
        self._call_in_loop(partial(self._on_killed_run_settled, child, killed))

    def released(self, child: ChildProcess, ids: set[int]) -> None:
        self._call_in_loop(partial(self._on_jobs_released, child, ids))
