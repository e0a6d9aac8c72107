"""One child process as its supervisor sees it: its start, its pipes, its memory and its death."""

import os
import random
import signal
import subprocess
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.worker.child.__main__ import HELD_BACK, ChildBootstrap, command
from django_leasequeue.worker.log import logger, plural
from django_leasequeue.worker.messages import (
    JobKey,
    Message,
    Receiver,
    Sender,
    Stall,
    StartedJobs,
    WatchdogFile,
)
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun, TimedRun
from django_leasequeue.worker.supervisor.stalls import StallMonitor

_MIB = 1024 * 1024
# The part of --max-memory from which on a child may be replaced: it differs from child to
# child, so that those that grow alike are not replaced together.
_FROM = 0.9
# The states of a process that a signal has stopped, and a debugger (proc_pid_stat(5)).
_STOPPED, _TRACED = "T", "t"


class ChildProcess:
    """One running child. `ended(self)` is called, in another thread, once it is dead.

    Only `tell()` and `is_stopped()` may be called in other threads than the supervisor's.
    """

    def __init__(
        self,
        number: int,
        options: WorkerOptions,
        ended: Callable[["ChildProcess"], None],
    ) -> None:
        self.number = number
        self.started_at = clock.now()
        # Its worker name in the jobs' rows; None until it is ready to work.
        self.name: str | None = None
        # The names of the tasks that it knows, as far as it has reported them.
        self.tasks: list[str] = []
        # Whether it has reported that it finds no jobs; whether it was told to claim no more;
        # and whether it has reported that it ends.
        self.is_idle = self.was_told = self.is_leaving = False
        # Whether a signal had stopped it at the last look.
        self._was_stopped = False
        # Whether it has run a job to its end; whether it claims no more; and whether another
        # child has its place already.
        self.has_finished = self.is_retiring = self.was_replaced = False
        # Whether the child retires because one of its runs has timed out.
        self.retires_after_timeout = False
        # When to kill it, by `clock.now()`; and whether that was done.
        self.kill_at: float | None = None
        self.was_killed = False
        # Its runs with a time limit, and those of them that it was killed for.
        self.timed: dict[tuple[UUID, int], TimedRun] = {}
        self.overdue: list[TimedOutRun] = []
        # Set by check_for_stall().
        self.stall: Stall | None = None
        self._process = self._spawn(number, options)
        self._monitor = StallMonitor(
            self._watchdog, self.pid, lambda: _state(self.pid) in (_STOPPED, _TRACED)
        )
        watcher = threading.Thread(
            target=self._wait, args=(ended,), name=f"leasequeue-{self.pid}", daemon=True
        )
        try:
            watcher.start()
        except RuntimeError:  # no more threads, so its death would go unnoticed
            self._process.kill()
            self._process.wait()
            self.close()
            raise

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def descriptor(self) -> int:
        """The file descriptor of the pipe with its reports."""
        return self._reports.descriptor

    @property
    def said_all(self) -> bool:
        """Whether it has closed the pipe, so that no more reports come."""
        return self._reports.ended

    @property
    def has_worked(self) -> bool:
        """Whether the child has started a job."""
        return self.has_finished or any(job_id for _, job_id in self.ran())

    def ran(self) -> set[tuple[UUID, int]]:
        """Return jobs that it has run or runs, by token and id: see StartedJobs.read()."""
        return self._board.read()

    def read(self) -> list[Message]:
        """Return the reports that are there."""
        return [] if self._reports.ended else self._reports.read()

    def tell(self, message: Message) -> None:
        """Send a message to the child. Never waits."""
        self._control.send(message)

    @property
    def dies_at(self) -> float:
        """When it is to be killed, for one of its runs or for itself."""
        if self.was_killed:
            return float("inf")
        times = [run.kill_at for run in self.timed.values()]
        return min([*times, float("inf") if self.kill_at is None else self.kill_at])

    def is_stopped(self) -> bool:
        """Whether a signal has stopped it, so that it does nothing for its jobs."""
        stopped = is_stopped(self.pid)
        if stopped != self._was_stopped:
            self._was_stopped = stopped
            what = "was resumed"
            if stopped:
                what = "was stopped by a signal, so its leases are not renewed until it is resumed"
            logger.warning("Child %s %s.", self.number, what)
        return stopped

    def check_for_stall(self, timeout: float) -> Stall | None:
        """Set `stall` and return it. See StallMonitor.check()."""
        self.stall = self._monitor.check(timeout)
        return self.stall

    def has_work_to_finish(self, held: set[JobKey]) -> bool:
        """Whether a stalled child may still finish one of the `held` jobs, or a callback."""
        assert self.stall is not None
        if self.stall.jobs is None:
            return False
        unaffected = (held & self.ran()) - self.stall.jobs
        return bool(unaffected) or self._watchdog.runs_project_code

    def lost_to_stall(self) -> set[JobKey] | None:
        """Return the jobs for which its stall counts as a crash; None if it has not stalled.

        The tasks of its other jobs were still running, so the stall was not their doing.
        """
        if self.stall is None:
            return None
        if self.stall.jobs is None:
            return self.ran()
        return self.stall.jobs | self._watchdog.read_unstored()

    def is_too_large(self, most: int) -> bool:
        """Whether it has run a job and uses more than `most` MiB of resident memory.

        Without the first condition a limit below what the project itself needs would have
        children replaced for ever.
        """
        # The same part for a child at each look.
        part = random.Random(self.pid).uniform(_FROM, 1)
        return self.has_finished and resident_memory(self.pid) > most * _MIB * part

    def kill(self) -> None:
        """End it by SIGKILL, since it or one of its runs did not end in time."""
        now = clock.now()
        self.overdue = [
            TimedOutRun(run, run.timeout + now - run.deadline)
            for run in self.timed.values()
            if run.deadline <= now
        ]
        self.was_killed = True
        self._process.kill()
        jobs, why = [late.run.job_id for late in self.overdue], "did not exit in time"
        if jobs:
            late = plural(
                len(jobs),
                "job that did not stop at its timeout",
                "jobs that did not stop at their timeouts",
            )
            why = f"is running {late} ({', '.join(map(str, jobs))})"
        logger.warning(
            "Child %s %s and was killed.",
            self.number,
            why,
            extra={"child_pid": self.pid, "job_ids": jobs},
        )

    def record_stuck_runs(self) -> None:
        """Count as timed out the runs whose kill was postponed until the child had ended anyway."""
        now = clock.now()
        self.overdue = [
            TimedOutRun(run, run.timeout + now - run.deadline, caused_kill=False)
            for run in self.timed.values()
            if run.kill_at - run.postponed <= now
        ]

    def end(self) -> None:
        """End it by SIGKILL, since it has no jobs that it can finish."""
        self.was_killed = True
        self._process.kill()

    def close(self) -> None:
        """Close the pipes and the shared memory of a child that is dead."""
        self._control.close()
        self._board.close()
        self._watchdog.close()
        os.close(self._reports.descriptor)

    @property
    def death(self) -> str | None:
        """How it died, such as "killed by SIGKILL"; None if it left as it was told to."""
        code = self._process.returncode
        if self.was_killed or (self.is_leaving and code == 0):
            return None
        if code >= 0:
            return f"exited with code {code}"
        try:
            return f"killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"killed by signal {-code}"

    def _spawn(self, number: int, options: WorkerOptions) -> subprocess.Popen[bytes]:
        """Start the process, with a pipe in each direction and memory that both share.

        `mine` closes the supervisor's ends if that fails, `its` the child's ends in any case.
        """
        with ExitStack() as mine, ExitStack() as its:
            reports_in, reports_out = os.pipe()
            mine.callback(os.close, reports_in)
            its.callback(os.close, reports_out)
            control_in, control_out = os.pipe()
            mine.callback(os.close, control_out)
            its.callback(os.close, control_in)
            os.set_blocking(reports_in, False)
            self._reports, self._control = Receiver(reports_in), Sender(control_out)
            self._board, board = StartedJobs.make(options.most_held)
            mine.callback(self._board.close)
            its.callback(os.close, board)
            self._watchdog = WatchdogFile.make()
            mine.callback(self._watchdog.close)
            watchdog = self._watchdog.descriptor
            bootstrap = ChildBootstrap.make(
                options.to_json(), reports_out, control_in, board, watchdog
            )
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, HELD_BACK)
            its.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            process = subprocess.Popen(
                command(number),
                env=bootstrap.environment(),
                stdin=subprocess.DEVNULL,
                pass_fds=(reports_out, control_in, board, watchdog),
            )
            mine.pop_all()  # from here on close() does it
        return process

    def _wait(self, ended: Callable[["ChildProcess"], None]) -> None:
        self._process.wait()
        ended(self)


# What the operating system says of another process.


def is_stopped(pid: int) -> bool:
    """Whether a signal has stopped a process; False where the system doesn't say."""
    return _state(pid) == _STOPPED


def _state(pid: int) -> str | None:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # The state follows the name, which stands in brackets and may hold anything.
    return stat.rpartition(")")[2].split()[0]


def tells_memory() -> bool:
    """Whether the system says how much memory a process uses."""
    return Path("/proc/self/statm").exists()


def resident_memory(pid: int) -> int:
    """Return the bytes of memory that a process uses now; 0 where the system doesn't say."""
    try:
        pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
    except (OSError, IndexError):
        return 0
    return int(pages) * os.sysconf("SC_PAGESIZE")
