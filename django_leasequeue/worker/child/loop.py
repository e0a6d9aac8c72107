"""The loop of a child process: it claims jobs, has them run, and waits for more.

It claims as many jobs as would start at once or very soon, until it is asked to stop or has
started as many as it may. Then it claims nothing more, and waits for what runs: until all has
ended, until the shutdown timeout, or until it is told to go at once.
"""

import threading
import time
from math import inf

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.private_api.framework import has_receivers
from django_leasequeue.schedules.scheduler import Scheduler
from django_leasequeue.signals import worker_started, worker_stopped
from django_leasequeue.worker import output
from django_leasequeue.worker.child.claimer import Claimer, Claims
from django_leasequeue.worker.child.dependency_checker import GroupChecker
from django_leasequeue.worker.child.executor import Executor
from django_leasequeue.worker.child.idle import idle_sleep
from django_leasequeue.worker.child.pruner import Pruner
from django_leasequeue.worker.child.runs import HeldRuns
from django_leasequeue.worker.database import DatabaseReach
from django_leasequeue.worker.liveness import Watched
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.run.callbacks import send_about_worker
from django_leasequeue.worker.run.connections import close_idle
from django_leasequeue.worker.sleeping import Pace, Wakeup
from django_leasequeue.worker.statement_timeout import lift_time_limit
from django_leasequeue.worker.stopping import Level, Stop
from django_leasequeue.worker.threads import untraced

# Seconds between looks at leases that end and at jobs that do not start.
_LOOK_EVERY = 0.5
# Seconds to store the last outcomes, at a graceful stop and at one at once. What is not
# stored by then is run again.
_FLUSH, _FLUSH_AT_ONCE = 5.0, 1.0
# Seconds in which threads that wait for a job start it, since one thread runs at a time. After
# an idle time they take longer, which is granted if the claim has left no job behind.
_OUT_OF_THE_WAY, _LONG_OUT_OF_THE_WAY = 0.0001, 0.0005
# Seconds for the last step of the pruner and of the scheduler; what does not end in time is
# rolled back.
_BACKGROUND = 1.0
# Seconds to export the last spans.
_EXPORT = 1.0
# More seconds than all the waits for threads at the end of the loop add up to.
_MAX_CLOSE_SECONDS = 60.0


class Loop:
    """Claims jobs as `worker` and has them run, in the thread that calls `run()`.

    `claimer`: what claims the jobs; a Claimer unless given.
    """

    def __init__(
        self,
        options: WorkerOptions,
        worker: str,
        leases: SupervisorLink,
        running: HeldRuns,
        stop: Stop,
        wakeup: Wakeup,
        claimer: Claims | None = None,
    ) -> None:
        self._options, self._worker = options, worker
        self._leases, self._running = leases, running
        self._stop, self._wakeup = stop, wakeup
        self._idle, self._pace = idle_sleep(options, wakeup), Pace()
        # How many jobs this process may still start, and how many until a fresh process
        # replaces it; None for any number.
        self._left = options.stop_after
        self._left_until_retired = options.max_jobs
        # When to look at what runs and waits, by `clock.now()`.
        self._look_at = 0.0
        self._solo = SoloPolicy(options.suspects)
        reach = DatabaseReach(options.database)
        self._claimer = claimer or Claimer(options, worker, leases, wakeup, reach)
        self._executor = Executor(options, leases, running, stop, wakeup.wake, reach)
        self._background: list[Pruner | Scheduler] = []
        # A caller that asked for one job alone waits for no other work.
        if options.job is None:
            self._background.append(Pruner(options.database, worker))
            if not options.drain:
                self._background.append(Scheduler(options.database))
        self._groups = GroupChecker(options.database)

    def run(self) -> int:
        """Work; return how many jobs and callbacks still ran when it ended.

        Their threads can't be ended, and are in the way of an orderly end of the process.
        """
        is_worker, using = self._options.job is None, self._options.database
        if is_worker:
            send_about_worker(worker_started, self._worker, using)
        try:
            with untraced(), Watched() as watched:
                left = self._work(watched)
        finally:
            if is_worker and has_receivers(worker_stopped):
                # A receiver may flush an exporter, which needs the last spans and lines by then.
                output.flush(_EXPORT)
                # The receivers pause only the inner watch. Without the outer one, a child that
                # is being replaced could keep its place for ever.
                with Watched() as outer, Watched():
                    outer.extra_seconds = self._options.shutdown_timeout
                    send_about_worker(worker_stopped, self._worker, using)
        if left and conf.tracing:
            # The process will skip its exit handlers, in which the SDK exports its last spans.
            conf.tracer.flush(_EXPORT)
        return left

    def rescue(self, stalled: list[threading.Thread]) -> None:
        """Store the outcomes that wait for one of these stalled threads. For another thread."""
        self._executor.rescue(stalled)

    def _work(self, watched: Watched) -> int:
        self._executor.counter.start()
        for thread in self._background:
            thread.start()
        try:
            while not self._stop.asked and self._left != 0 and not self._stop.retires:
                self._turn()
                watched.step()
            for thread in self._background:
                thread.stop()
            # With --stop-after, the next child's share is known only once this one has ended.
            if self._stop.retires and not self._stop.asked and self._left is None:
                self._leases.retiring(self._executor.time_limits.is_retiring)
            self._log_end()
            self._claimer.close()
            self._wait_for_runs()
            watched.extra_seconds = _MAX_CLOSE_SECONDS
            left = self._executor.abandon(give_back=not self._leases.gives_back)
            at_once = self._stop.level is Level.AT_ONCE
            calling = self._executor.close(_FLUSH_AT_ONCE if at_once else _FLUSH, left)
            self._look_at_groups(last=not at_once)
        finally:
            spare = self._stop.ends_at(self._options.shutdown_timeout) - clock.now()
            self._executor.counter.close(min(max(spare, _BACKGROUND), _FLUSH))
            for thread in self._background:
                thread.close(_BACKGROUND)
            self._idle.close()
            lift_time_limit(self._options.database)
            close_idle()
        if left:
            logger.warning(
                "Releasing jobs that did not finish in time (%s): %s.",
                self._stop.why,
                left,
                extra={"jobs": left},
            )
        return left + calling

    def _turn(self) -> None:
        """Claim once, and start what was claimed or sleep until there may be a job."""
        self._look_at_runs()
        self._executor.call_for_killed()
        limit = self._executor.room()
        for left in (self._left, self._left_until_retired):
            limit = limit if left is None else min(limit, left)
        solo = self._solo.choose(len(self._running))
        if limit < 1 or solo is None:
            self._wakeup.sleep(_LOOK_EVERY)
            return
        # Looked at before the claim: what ends after it may leave another job due.
        busy = len(self._running) > 0
        claim = self._claimer.claim(1 if solo else limit, solo, self._executor.free)
        if claim is None:
            return
        self._solo.saw(solo, claim)
        if self._solo.leaves(claim):
            self._leases.solo_due()
        if claim.jobs:
            self._executor.start(claim.jobs)
            self._idle.found()
            self._pace.found()
            self._count(len(claim.jobs))
            if self._executor.free >= 0:
                # All of them start at once, if this thread is out of the way.
                took_all = len(claim.jobs) < limit
                time.sleep(_LONG_OUT_OF_THE_WAY if took_all else _OUT_OF_THE_WAY)
            return
        if claim.moved_lines and (claim.due_in or 0) < 0:
            return  # jobs behind those that wait now may start
        if self._solo.choose(len(self._running)) != solo:
            return  # by what the claim saw it is the turn of the others
        if not busy and (claim.due_in is None or claim.due_in > 0):
            # A drain ends as soon as all children are idle, so it must look at groups first.
            if self._options.drain and self._look_at_all():
                return
            self._leases.idle()
        pause = self._pace.pause(claim.due_in, self._idle.interval)
        at_most = _LOOK_EVERY if self._running else inf
        self._idle.sleep(min(pause, at_most, max(self._groups.due_in, 0)))

    def _count(self, claimed: int) -> None:
        if self._left is not None:
            self._left = max(self._left - claimed, 0)
        if self._left_until_retired is not None:
            self._left_until_retired = max(self._left_until_retired - claimed, 0)
            if self._left_until_retired == 0:
                self._stop.retire(f"it has run {self._options.max_jobs} jobs")

    def _look_at_runs(self) -> None:
        """Note leases that are lost, and give back jobs that do not come to start."""
        if clock.now() >= self._look_at:
            self._look_at = clock.now() + _LOOK_EVERY
            self._running.lose_overdue()
            self._executor.give_back_late()
        self._look_at_groups()

    def _look_at_groups(self, *, last: bool = False) -> None:
        """Let jobs start whose groups are done, if a look is due.

        `last`: look in any case if outcomes were stored here since the last look.
        """
        self._take_stored()
        is_due = self._groups.due_in <= 0 and self._options.job is None
        if is_due or (last and self._groups.has_cause):
            self._groups.look()
        self._executor.wakes_on_store = self._groups.wants_outcomes

    def _look_at_all(self) -> int:
        """Let jobs start before a drain may end; return how many."""
        self._take_stored()
        return self._groups.look(thorough=True)

    def _take_stored(self) -> None:
        while self._executor.stored:
            self._groups.note_outcomes(self._executor.stored.popleft())

    def _log_end(self) -> None:
        logger.info(
            "Worker %s stopped claiming jobs: %s.",
            self._worker,
            self._stop.why
            or self._stop.retires
            or "it has run its share of --stop-after",
            extra={"worker": self._worker},
        )

    def _wait_for_runs(self) -> None:
        """Wait for the jobs that run, as long as the stop allows."""
        while len(self._running) and self._stop.level is not Level.AT_ONCE:
            self._look_at_runs()
            self._executor.call_for_killed()
            left = self._stop.ends_at(self._options.shutdown_timeout) - clock.now()
            if left <= 0:
                return
            self._wakeup.sleep(min(left, _LOOK_EVERY))


class SoloPolicy:
    """Chooses what to claim next: a job that runs solo, or others. Never both at a time.

    `choice`: what this process does about solo jobs: "leave" them to another child, run
    "only" them, or run one "between" others whenever nothing else runs.
    """

    def __init__(self, choice: str) -> None:
        self._choice = choice
        self._one_runs = self._one_is_due = False

    def choose(self, running: int) -> bool | None:
        """Return whether to claim a solo job; None to claim nothing now.

        `running`: how many jobs run here.
        """
        if self._choice == "leave":
            return False
        if self._choice == "only":
            # The last one's outcome is stored before the next one can end the process.
            return None if running else True
        if running:
            # Nothing new starts while a solo job runs, nor while one waits for its turn.
            return None if self._one_runs or self._one_is_due else False
        self._one_runs = False
        return self._one_is_due

    def saw(self, solo: bool, claim: Claim) -> None:
        """Note the answer to a claim for solo jobs, or for others."""
        self._one_runs = solo and bool(claim.jobs)
        self._one_is_due = claim.solo_due and not (solo and not claim.jobs)

    def leaves(self, claim: Claim) -> bool:
        """Whether a claim saw solo jobs due that are for another child."""
        return claim.solo_due and self._choice == "leave"
