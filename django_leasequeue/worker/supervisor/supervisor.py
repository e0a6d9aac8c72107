"""Starts the child processes of a worker, keeps their leases renewed, and outlives them.

The supervisor runs no task, so nothing that a task does keeps it from renewing. A child that
dies is noticed at once: its jobs are given back, and another child takes its place. Everything
that happens (a report, a death, a signal, news from the keeper) wakes one loop in one thread;
only the keeper uses the database. A child that stalls is replaced too: see stalls.py.

A first signal stops gracefully: children claim nothing more and leave once their jobs have
ended, at the latest after the shutdown timeout. At a second one they leave at once. Either
way the supervisor gives back what a child leaves behind, when it can run no longer.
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
from django_leasequeue.worker.log import RELEASED, logger, plural, word_for
from django_leasequeue.worker.messages import Message, Stall
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import SelfPipe
from django_leasequeue.worker.stopping import (
    GIVING_BACK,
    GRACE,
    Level,
    Stop,
    handled,
    stopper,
    what_follows,
)
from django_leasequeue.worker.supervisor.child_pool import (
    MAX_RETIRED_AFTER_TIMEOUTS,
    ChildPlace,
    ChildPool,
)
from django_leasequeue.worker.supervisor.child_process import ChildProcess
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat
from django_leasequeue.worker.supervisor.killed_runs import TimedRun
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# Minimum seconds that a child has to end after it has said that it leaves. It holds no job by
# then, so this only bounds its log handlers and exit handlers.
_LEAVING = 30.0
# Seconds between two looks at the children's memory.
_LOOK_EVERY = 2.0
# Seconds of the longest wait: poll() takes no more than 24 days.
_LONGEST_PAUSE = 3600.0
# Added to the log line for the death of a child that was never ready to work.
_UNREADY = " during startup (see its output above)"


class Supervisor:
    """A worker of several processes. From another thread, `stop.request()` ends it."""

    def __init__(self, options: WorkerOptions, progress: DrainProgress) -> None:
        self._options = options
        self._wakeup = SelfPipe()
        self.stop = Stop(self._wakeup.wake)
        # Whether a drain was given up, and whether the database answered in the end.
        self.gave_up, self.database_answers = False, True
        # The level of the stop that the children have been told.
        self._stopping = Level.NO
        # When to end, whether the children have or not.
        self._leave_at = inf
        # What other threads want done in the loop's thread.
        self._inbox: SimpleQueue[Callable[[], None]] = SimpleQueue()
        # Runs that were killed, until a child is told to call their callbacks.
        self._untold: list[KilledRun] = []
        self._pool = ChildPool(options, self._ended)
        self._leases = LeaseTable(shortest_lease(options.selection))
        self._progress = progress
        self._heartbeat = Heartbeat(options)
        self._keeper = LeaseKeeper(
            options.database, self._leases, self, self._heartbeat
        )
        # When to look at the children's memory next, by `clock.now()`.
        self._memory_due_at = inf if options.max_memory is None else clock.now()
        # When to check the children for stalls next.
        self._stalls_due_at = inf if conf.stall_timeout is None else clock.now()
        self._selector = selectors.DefaultSelector()

    def run(self) -> int:
        """Work until stopped or done; return 0, as no job runs in this process."""
        children = plural(self._pool.expected, "child", "children")
        queues, without = self._options.queues, self._options.exclude
        self._selector.register(self._wakeup.descriptor, selectors.EVENT_READ)
        # The pipe is closed once no signal is written to it.
        with (
            closing(self._wakeup),
            handled(stopper(self.stop), self._wakeup.waking),
        ):
            logger.info(
                "Starting the worker with %s for queues %s of database %r.",
                children,
                f"{queues} without {without}" if without else queues,
                self._options.database,
            )
            self._keeper.start()
            try:
                while self._pool.expected > 0 and clock.now() < self._leave_at:
                    self._start_next()
                    self._listen()
                    # Before any child is told to stop.
                    self._tell_killed()
                    self._look_at_drain()
                    self._pool.stop_solo_child()
                    self._look_at_memory()
                    self._check_for_stalls()
                    self._look_at_stop()
                    self._kill_overdue()
            finally:
                self._end()
        logger.info("The worker has stopped: %s.", self.stop.why or "all jobs are done")
        return 0

    def _start_next(self) -> None:
        """Start a child if one is due: one in each turn, as a signal must not wait for all."""
        started = None if self.stop.asked else self._pool.start_next()
        if started is not None:
            _, child = started
            self._selector.register(child.descriptor, selectors.EVENT_READ, started)

    def _listen(self) -> None:
        """Wait until something happens or is due, and handle the reports of children."""
        due_at = min(
            self._leave_at,
            self._pool.due_at(),
            self._memory_due_at,
            self._stalls_due_at,
        )
        pause = max(due_at - clock.now(), 0)
        events = self._selector.select(min(pause, _LONGEST_PAUSE))
        for key, _ in events:
            if key.data is None:
                self._wakeup.clear()
                continue
            self._read_reports(*key.data)
            if key.data[1].said_all:
                self._selector.unregister(key.fd)
        while not self._inbox.empty():
            self._inbox.get()()

    def _look_at_drain(self) -> None:
        """Stop a drain once no child finds work, or none comes to work."""
        if not self._options.drain or self.stop.asked:
            return
        if self._pool.is_hopeless:
            self.gave_up = True
            self.stop.request(Level.GRACEFUL, "its child processes die during startup")
        if not self._pool.is_idle:
            return
        # A child announces a claim before it sends it, so by now the pipe would say so.
        for place, child in self._pool.children():
            self._read_reports(place, child)
        if self._pool.is_idle:
            self.stop.request(Level.GRACEFUL, "nothing is due")

    def _want_solo_child(self) -> None:
        if not self.stop.asked:
            self._pool.start_solo_child()

    def _look_at_memory(self) -> None:
        """Have children replaced that use more than --max-memory."""
        most = self._options.max_memory
        if most is None or self.stop.asked or self._memory_due_at > clock.now():
            return
        self._memory_due_at = clock.now() + _LOOK_EVERY
        for place, child in self._pool.children():
            may_retire = not child.was_told and place.has_room(after_timeout=False)
            if may_retire and child.is_too_large(most):
                child.was_told = True
                why = f"it uses more than {most} MiB of memory"
                child.tell({"do": "retire", "why": why})

    def _retire(self, place: ChildPlace, child: ChildProcess) -> None:
        """Start the successor of a child that claims no more, while its last jobs still run."""
        child.was_told = child.is_retiring = True
        if self.stop.asked or place.child is not child:
            return
        if place.may_retire:
            place.retire()
        elif place.is_solo:
            # More solo jobs may be due, and a drain must not end before a child has checked.
            place.is_wanted = True
        elif child.retires_after_timeout:
            logger.warning(
                "Child %s is not replaced yet, so it claims no jobs: it and %s earlier children "
                "are still finishing jobs after timeouts.",
                child.number,
                MAX_RETIRED_AFTER_TIMEOUTS,
                extra={"worker": child.name, "child_pid": child.pid},
            )

    def _check_for_stalls(self) -> None:
        """Replace children that have stalled, and kill them once they can finish nothing more."""
        timeout = conf.stall_timeout
        if timeout is None or self._stalls_due_at > clock.now():
            return
        self._stalls_due_at = clock.now() + tick_interval(timeout)
        for place, child in self._pool.children():
            if child.was_killed or child.is_leaving:
                continue
            if child.stall is not None:
                if not child.has_work_to_finish(self._leases.jobs()):
                    child.end()
            elif (stall := child.check_for_stall(timeout)) is not None:
                self._replace_stalled(place, child, stall)

    def _replace_stalled(
        self, place: ChildPlace, child: ChildProcess, stall: Stall
    ) -> None:
        """Stop a stalled child, whose other jobs get the shutdown timeout, and start the next."""
        # A child that stalls at once may not have got its name through the pipe.
        if child.name is not None:
            self._heartbeat.set_stalled(child.name, True)
        child.was_told, child.is_idle = True, False
        child.tell({"do": "stop", "why": "it has stalled"})
        kill_at = clock.now() + self._options.shutdown_timeout + GRACE
        child.kill_at = min(kill_at, child.kill_at or kill_at)
        remedy = "The supervisor " + (
            "is stopping it" if self.stop.asked else "is replacing it"
        )
        log_stall(child.name, stall, remedy, child_pid=child.pid)
        if place.child is not child:
            return
        # A drain gives up if its children keep stalling before they start a job.
        place.lost(child, child.has_worked)
        # Solo jobs must not overlap, and the share of --stop-after is not known yet.
        if not (self.stop.asked or place.is_solo or place.share is not None):
            place.retire()

    def _look_at_stop(self) -> None:
        """Tell the children of a stop, or that it has become more urgent."""
        if self.stop.level is self._stopping:
            return
        self._stopping = self.stop.level
        at_once = self._stopping is Level.AT_ONCE
        seconds, running = self._options.shutdown_timeout, self._running()
        kill_at = self.stop.ends_at(seconds) + GRACE
        self._leave_at = kill_at + GIVING_BACK
        self._progress.tell(
            f"The worker is stopping{' immediately' if at_once else ''}: {self.stop.why}.",
            what_follows(self.stop, running, seconds),
            running=running,
        )
        for place, child in self._pool.children():
            self._read_reports(place, child)
            if child.name is None:
                # It has no jobs yet, and may take long until it can be told.
                child.end()
                continue
            child.tell(
                {"do": "leave"} if at_once else {"do": "stop", "why": self.stop.why}
            )
            child.kill_at = min(kill_at, child.kill_at or kill_at)
        self._pool.start_no_more()

    def _running(self) -> int:
        """Return how many jobs have begun and not ended."""
        held = self._leases.jobs()
        return sum(len(held & child.ran()) for _, child in self._pool.children())

    def _kill_overdue(self) -> None:
        """Kill children that did not leave in time, or one of whose runs did not end."""
        for place, child in self._pool.children():
            if child.dies_at > clock.now():
                continue
            # Its last report may be that the run has ended.
            self._read_reports(place, child)
            if child.dies_at <= clock.now():
                child.kill()

    def _reload(self, path: str) -> None:
        """Replace all children since the code has changed; their jobs get the time of a stop."""
        for place, child in self._pool.children():
            if child.was_told or self.stop.asked:
                continue
            logger.info("Child %s is restarting: %s has changed.", child.number, path)
            child.was_told = True
            if child.name is None:
                child.end()
                continue
            child.kill_at = clock.now() + self._options.shutdown_timeout + GRACE
            child.tell({"do": "stop", "why": "the code has changed"})
            if not place.is_solo:
                place.retire()

    def _ended(self, child: ChildProcess) -> None:
        """Handle the death of a child. Called in the thread that waited for it."""
        self._do(partial(self._reap, child))

    def _reap(self, child: ChildProcess) -> None:
        """Log a child's death, have its jobs given back, and plan the start of the next."""
        place = self._pool.place_of(child)
        self._read_reports(place, child)
        if child.descriptor in self._selector.get_map():
            self._selector.unregister(child.descriptor)
        pause, death, ran = 0.0, child.death, child.ran()
        lost_to_stall = None if death else child.lost_to_stall()
        if death is None and not child.overdue:
            child.record_stuck_runs()
        if child.was_replaced:
            place.retired.remove(child)
            place.returning += 1
        else:
            place.child = None
        if death is not None:
            pause = 0.0 if child.was_replaced else place.lost(child, child.has_worked)
            logger.error(
                "Child %s was lost: %s%s. Its jobs are released%s.",
                child.number,
                death,
                "" if child.name else _UNREADY,
                ""
                if self.stop.asked
                else f", and its replacement starts in {pause:g} s",
                extra={"worker": child.name, "child_pid": child.pid, "death": death},
            )
        child.close()
        if child.name is not None:
            self._heartbeat.leave(child.name)
        # Overdue jobs count for the share once they are settled; only then is it known
        # whether another child is to follow.
        share_is_open = place.share is not None and (child.overdue or place.share == 0)
        if child.was_replaced:
            if place.may_retire and not self.stop.asked:
                place.retire()
        elif self._options.drain or self.stop.asked or share_is_open or place.is_solo:
            # What follows waits for the jobs to be given back: see ChildPlace.vacated.
            place.pause = pause
        else:
            # Before the jobs are given back: a locked row may take as long as its lease.
            place.start_at = clock.now() + pause
        self._keeper.give_back(child, death, child.overdue, ran, lost_to_stall)

    def _killed_settled(self, child: ChildProcess, killed: KilledRun) -> None:
        self._count(self._pool.place_of(child), word_for(killed.outcome))
        self._untold.append(killed)

    def _tell_killed(self) -> None:
        """Tell a child to call the callbacks of runs that were killed with other children."""
        if not self._untold:
            return
        for _, child in self._pool.children():
            # A child that was told to stop may no longer look at what it is told.
            if child.name and not child.was_told and not child.is_leaving:
                for killed in self._untold:
                    child.tell(killed.to_message())
                self._untold.clear()
                return

    def _released(self, child: ChildProcess, ids: set[int]) -> None:
        """Note that the jobs of a dead child are given back: the next child may start."""
        if (child.death or child.stall) and ids:
            # Some of them are to run solo now, so the child for them can start at once.
            self._want_solo_child()
        place = self._pool.place_of(child)
        if child.was_replaced:
            place.returning -= 1
            if place.child is not None:
                # It has not looked for the jobs that came back.
                place.child.is_idle = False
        else:
            place.vacated(self.stop.asked)

    def _end(self) -> None:
        if clock.now() >= self._leave_at:
            for _, child in self._pool.children():
                # It does not leave, and no process would end it after this one.
                child.kill()
        if self._untold:
            logger.warning(
                "No child process was left to call the callbacks of these killed runs: %s.",
                ", ".join(str(killed.job_id) for killed in self._untold),
                extra={"job_ids": [killed.job_id for killed in self._untold]},
            )
        left = max(self._leave_at - clock.now(), 0)
        self.database_answers = self._keeper.close(min(GIVING_BACK, left))
        self._pool.close()
        self._selector.close()

    def _do(self, action: Callable[[], None]) -> None:
        """Have something done in the loop's thread."""
        self._inbox.put(action)
        self._wakeup.wake()

    # What children report.

    def _read_reports(self, place: ChildPlace, child: ChildProcess) -> None:
        """Handle what a child has reported by now."""
        while messages := child.read():
            for message in messages:
                self._handle(place, child, message)

    def _count(self, place: ChildPlace, word: str, number: int = 1) -> None:
        """Count jobs of this place that have ended, by a word of `log.WORDS`."""
        self._progress.add(word, number)
        if place.share is not None and word != RELEASED:
            place.share = max(place.share - number, 0)

    def _handle(self, place: ChildPlace, child: ChildProcess, message: Message) -> None:
        match message:
            case {"do": "announce", "token": token}:
                child.is_idle = False
                self._keeper.announce(UUID(token), child)
            case {"do": "claimed", "token": token, "term": term, "ids": ids}:
                self._keeper.claimed(UUID(token), {tuple(term): ids})
            case {"do": "unused", "token": token}:
                self._leases.unused(UUID(token))
            case {"do": "suspects"}:
                self._want_solo_child()
            case {"do": "began"}:
                run = TimedRun.from_report(message)
                child.timed[run.token, run.job_id] = run
            case {"do": "ended", "token": token, "id": job_id}:
                child.timed.pop((UUID(token), job_id), None)
            case {"do": "finished", "token": token, "ids": ids, "word": word}:
                for job_id in ids:
                    child.timed.pop((UUID(token), job_id), None)
                child.has_finished = True
                self._leases.finished(UUID(token), ids)
                self._count(place, word, len(ids))
            case {"do": "idle"}:
                child.is_idle = True
            case {"do": "tasks", "names": names}:
                child.tasks += names
            case {"do": "ready", "name": name}:
                child.name = name
                self._heartbeat.enter(name, child.pid, child.tasks)
                logger.info(
                    "Child %s is ready as worker %s.",
                    child.number,
                    name,
                    extra={"worker": name, "child_pid": child.pid},
                )
            case {"do": "changed", "path": path} if not child.was_told:
                self._reload(path)
            case {"do": "retiring"}:
                child.retires_after_timeout = message.get("after_timeout", False)
                self._retire(place, child)
            case {"do": "leaving"}:
                child.is_leaving = True
                # The child waits for its log handlers for up to the shutdown timeout.
                seconds = max(_LEAVING, self._options.shutdown_timeout + GRACE)
                child.kill_at = clock.now() + seconds

    # KeeperEvents: called by the keeper, in its thread.

    def is_stopped(self, child: ChildProcess) -> bool:
        return child.is_stopped()

    def renewed(
        self, child: ChildProcess, token: UUID, ids: set[int], at: float
    ) -> None:
        child.tell({"do": "renewed", "token": token.hex, "ids": list(ids), "at": at})

    def lost(self, child: ChildProcess, token: UUID, ids: set[int], why: str) -> None:
        child.tell({"do": "lost", "token": token.hex, "ids": list(ids), "why": why})

    def cancelled(self, child: ChildProcess, token: UUID, ids: set[int]) -> None:
        child.tell({"do": "cancel", "token": token.hex, "ids": list(ids)})

    def settled(self, child: ChildProcess, killed: KilledRun) -> None:
        self._do(partial(self._killed_settled, child, killed))

    def released(self, child: ChildProcess, ids: set[int]) -> None:
        self._do(partial(self._released, child, ids))
