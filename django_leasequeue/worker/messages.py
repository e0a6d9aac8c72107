"""Carries messages between a supervisor and its child processes.

SupervisorLink is what a process that runs jobs reports to the keeper of its leases. In a child
it is PipeToSupervisor; with --in-process the keeper is a thread of the same process. Messages
are JSON objects, one a line, over a pipe in each direction. Which jobs a child has called stands
in memory that both share, so that it is known whatever ends the child: see StartedJobs. A stalled
child may be unable to use its pipe, so its watchdog reports through a WatchdogFile.

A supervisor starts its next child from the files of a newer release if they were installed
meanwhile. So messages keep their names and keys, and the memory its layout.
"""

import contextlib
import json
import mmap
import os
import select
import signal
import struct
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import ClaimedJob, terms_of
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.liveness import Paused
from django_leasequeue.worker.run.outcome_rules import wait_after_timeout

# --- Shared memory

# A token and the id of a job; zeros in an unused line.
_LINE = struct.Struct("=16sq")


class StartedJobs:
    """The jobs that a child has called, in memory that outlives it.

    There is a line for each job that the child may hold. It is written as the job starts, and by
    no other job before the outcome is stored. That costs no system call, and the supervisor reads
    it once the child is dead.
    """

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, 0)
        # The supervisor decides how many there are, and it may be of another release.
        self.lines = len(self._memory) // _LINE.size

    @classmethod
    def make(cls, lines: int) -> tuple["StartedJobs", int]:
        """Return new shared memory, and its descriptor for the other process."""
        descriptor = _anonymous_file()
        try:
            os.ftruncate(descriptor, lines * _LINE.size)
            return cls(descriptor), descriptor
        except BaseException:
            os.close(descriptor)
            raise

    def write(self, line: int, token: UUID, job_id: int) -> None:
        """Note that a job's task is about to be called."""
        _LINE.pack_into(self._memory, line * _LINE.size, token.bytes, job_id)

    def read(self) -> set[tuple[UUID, int]]:
        """Return the last job of each line, by token and id, whether it is held or not."""
        return {
            (UUID(bytes=token), pk) for token, pk in _LINE.iter_unpack(self._memory[:])
        }

    def close(self) -> None:
        """Unmap the memory in this process."""
        self._memory.close()


# A job in one claim: its token and its id.
JobKey = tuple[UUID, int]


@dataclass(frozen=True, slots=True)
class Stall:
    """Threads that make no progress. `jobs`: those they were working on; None if unknown."""

    threads: str
    stacks: str
    jobs: set[JobKey] | None


class WatchdogFile:
    """An anonymous file through which a child's watchdog reports to the supervisor, without locks.

    The first two bytes are shared memory: whether project code is running, and a tick counter
    that is 0 while nothing is watched. JSON lines follow: a stall, and then at each tick the jobs
    with unstored outcomes. On `stacks_signal()`, faulthandler appends its text instead.
    """

    _HEADER = 2

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.memory = mmap.mmap(descriptor, self._HEADER)

    @classmethod
    def make(cls) -> "WatchdogFile":
        """Return a new file, for a child that is about to start."""
        descriptor = _anonymous_file()
        try:
            os.write(descriptor, bytes(cls._HEADER))
            return cls(descriptor)
        except BaseException:
            os.close(descriptor)
            raise

    def close(self) -> None:
        """Close the file in this process."""
        self.memory.close()
        os.close(self.descriptor)

    # For the child.

    def tick(self, is_watching: bool) -> None:
        """Show that Python code still runs, or that no more ticks are to be expected."""
        self.memory[1] = self.ticks % 255 + 1 if is_watching else 0

    def write_stall(self, stall: Stall) -> None:
        """Report a stall."""
        jobs = list(stall.jobs or ())
        self._write({"threads": stall.threads, "stacks": stall.stacks, "jobs": jobs})

    def write_unstored(self, jobs: set[JobKey]) -> None:
        """Report the jobs whose outcomes would be lost if the child were killed now."""
        self._write({"unstored": list(jobs)})

    def _write(self, record: dict[str, Any]) -> None:
        os.write(self.descriptor, json.dumps(record, default=str).encode() + b"\n")

    # For the supervisor.

    @property
    def runs_project_code(self) -> bool:
        """Whether the child is running a task, middleware, a callback or a receiver."""
        return bool(self.memory[0])

    @property
    def ticks(self) -> int:
        """A number that changes at each tick of the watchdog; 0 if it is not watching."""
        return self.memory[1]

    def read_text(self) -> str:
        """Return everything that the child has appended."""
        size = os.fstat(self.descriptor).st_size - self._HEADER
        return os.pread(self.descriptor, size, self._HEADER).decode(errors="replace")

    def read_stall(self) -> Stall | None:
        """Return the stall that the child has reported, if any."""
        for record in self._records("stacks"):
            return Stall(record["threads"], record["stacks"], _job_keys(record["jobs"]))
        return None

    def read_unstored(self) -> set[JobKey]:
        """Return the jobs of the last write_unstored()."""
        records = self._records("unstored")
        return _job_keys(records[-1]["unstored"]) if records else set()

    def _records(self, key: str) -> list[dict[str, Any]]:
        records = []
        for line in self.read_text().splitlines():
            # Skip a line that is still being written, and the text of faulthandler.
            with contextlib.suppress(ValueError):
                records.append(json.loads(line))
        return [record for record in records if key in record]


def stacks_signal() -> int:
    """Return the signal on which a child writes the stacks of its threads to its WatchdogFile."""
    # Projects use SIGUSR1 and SIGUSR2 themselves, but macOS has no real-time signals.
    return getattr(signal, "SIGRTMAX", None) or signal.SIGUSR2


def _job_keys(pairs: list[list[Any]]) -> set[JobKey]:
    return {(UUID(token), job_id) for token, job_id in pairs}


def _anonymous_file() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("leasequeue-board")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


# --- What a child reports

# Updates a run with a time limit: the seconds by which to postpone the kill, and the run's
# database sessions as (alias, id).
UpdateRun = Callable[[float, list[tuple[str, int]]], None]


class SupervisorLink(Protocol):
    """What a process that runs jobs reports, so that their leases are renewed."""

    def announce(self, token: UUID) -> bool:
        """Report a token before the claim that uses it, so that no claimed job can be lost.

        Returns whether the report arrived; otherwise the worker must not claim now.
        """
        ...

    def claimed(self, token: UUID, jobs: list[ClaimedJob]) -> None:
        """Report which jobs a claim returned; without any the token is forgotten."""

    def started(self, job: ClaimedJob, line: int) -> None:
        """Report that a job is about to be run: from now on it may end the process.

        `line`: a number below `most_held`, its own until its outcome is stored.
        """

    def began(
        self, job: ClaimedJob, task: TaskOptions, deadline: float
    ) -> UpdateRun | None:
        """Report that a task with a timeout is about to be called; `deadline`: see RunTimeLimit.

        Return the function that updates this report, or None without a supervisor.
        """

    def ended(self, job: ClaimedJob) -> None:
        """Report that this call is over, before anything is done with its result."""

    def finished(self, token: UUID, ids: list[int], word: str) -> None:
        """Report that jobs are held no more; `word`: what became of their runs, see log.WORDS."""

    def idle(self) -> None:
        """Report that nothing runs here and that the last claim found nothing due."""

    def retiring(self, after_timeout: bool) -> None:
        """Report that this process claims no more and ends once its jobs have."""

    def solo_due(self) -> None:
        """Report that solo jobs are due, which this process leaves to another."""

    @property
    def most_held(self) -> int:
        """How many jobs this process may hold."""
        ...

    @property
    def is_supervised(self) -> bool:
        """Whether a supervisor replaces this process when it ends."""
        ...

    @property
    def gives_back(self) -> bool:
        """Whether the keeper gives back the jobs that this process leaves behind."""
        ...


# --- Pipes

Message = dict[str, Any]
# Messages kept while the other side does not read; beyond that the oldest is dropped. What must
# not be lost is sent with a wait.
_LONGEST_BACKLOG = 10_000


class Sender:
    """The writing end of a pipe. It never blocks for longer than `send()` says."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lock = threading.Lock()
        self._backlog: deque[bytes] = deque(maxlen=_LONGEST_BACKLOG)
        # The end of a line of which the pipe took a part; never dropped from the backlog.
        self._rest = b""
        self._open = self._heard = True
        os.set_blocking(descriptor, False)

    def send(self, message: Message, wait: float = 0) -> bool:
        """Put a message into the pipe, after those still waiting, in order.

        `wait`: seconds to wait while the pipe is full. Returns whether the message is in the
        pipe. Otherwise it stays in the backlog, for the next call, or the pipe is closed.
        """
        line = json.dumps(message, separators=(",", ":")).encode() + b"\n"
        with self._lock:
            self._backlog.append(line)
            if self._write():
                return True
        deadline = clock.now() + wait
        while self._open and self._heard and (left := deadline - clock.now()) > 0:
            # Without the lock, and paused: a stopped reader must not look like a stall here.
            with Paused():
                select.select([], [self._descriptor], [], left)
            with self._lock:
                if self._write():
                    return True
        return False

    def close(self) -> None:
        """Close the pipe; what still waits is dropped."""
        with self._lock:
            if self._open:
                self._open = False
                os.close(self._descriptor)

    def _write(self) -> bool:
        while self._open and (self._rest or self._backlog):
            line = self._rest or self._backlog[0]
            try:
                written = os.write(self._descriptor, line)
            except BlockingIOError:
                return False
            except OSError:
                # The other side is gone, which this one notices where it reads.
                self._heard, self._rest = False, b""
                self._backlog.clear()
            else:
                if not self._rest:
                    self._backlog.popleft()
                self._rest = line[written:]
        return self._open and self._heard


class Receiver:
    """The reading end of a pipe."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.ended = False
        self._rest = b""

    def read(self) -> list[Message]:
        """Return the messages that are there; sets `ended` if there will be no more.

        Blocks only if the descriptor does.
        """
        try:
            data = os.read(self.descriptor, 65536)
        except BlockingIOError:
            return []
        self.ended = not data
        *lines, self._rest = (self._rest + data).split(b"\n")
        return [json.loads(line) for line in lines]

    def __iter__(self) -> Iterator[Message]:
        """Yield messages until the other side closes the pipe."""
        while not self.ended:
            yield from self.read()


# Seconds to wait for room in the pipe. It is full only if the supervisor does not read, and then
# it doesn't renew either.
_SEND_WAIT = 1.0


class PipeToSupervisor:
    """The SupervisorLink of a child: a pipe, and the memory of StartedJobs."""

    is_supervised = True

    def __init__(self, sender: Sender, board: StartedJobs, drain: bool) -> None:
        self._sender, self._board, self._drain = sender, board, drain
        # False once the supervisor is gone.
        self.gives_back = True

    @property
    def most_held(self) -> int:
        return self._board.lines

    def announce(self, token: UUID) -> bool:
        return self._sender.send({"do": "announce", "token": token.hex}, _SEND_WAIT)

    def claimed(self, token: UUID, jobs: list[ClaimedJob]) -> None:
        for term, ids in terms_of(jobs).items():
            self._sender.send(
                {"do": "claimed", "token": token.hex, "term": term, "ids": ids}
            )
        if not jobs:
            self._sender.send({"do": "unused", "token": token.hex})

    def started(self, job: ClaimedJob, line: int) -> None:
        self._board.write(line, job.token, job.id)

    def began(self, job: ClaimedJob, task: TaskOptions, deadline: float) -> UpdateRun:
        """See SupervisorLink.

        The message also says when the job is to run again if this process is killed at the
        timeout: the supervisor knows neither the task's options nor its backoff.
        """
        wait = wait_after_timeout(job, task)
        message = {
            "do": "began",
            "token": job.token.hex,
            "id": job.id,
            "timeout": task.timeout_in(job.queue, job.timeout),
            "deadline": deadline,
            "wait": None if wait is None else wait.total_seconds(),
        }
        self._sender.send(message, _SEND_WAIT)

        def update(postponed: float, sessions: list[tuple[str, int]]) -> None:
            # The deadline itself moves, so that supervisors of earlier releases wait too.
            later = {"deadline": deadline + postponed, "postponed": postponed}
            self._sender.send({**message, **later, "sessions": sessions})

        return update

    def ended(self, job: ClaimedJob) -> None:
        self._sender.send({"do": "ended", "token": job.token.hex, "id": job.id})

    def finished(self, token: UUID, ids: list[int], word: str) -> None:
        self._sender.send(
            {"do": "finished", "token": token.hex, "ids": ids, "word": word}
        )

    def idle(self) -> None:
        """See SupervisorLink. It only matters to a drain."""
        if self._drain:
            self._sender.send({"do": "idle"})

    def retiring(self, after_timeout: bool) -> None:
        """See SupervisorLink. Another child may take this one's place."""
        message = {"do": "retiring", "after_timeout": after_timeout}
        self._sender.send(message, _SEND_WAIT)

    def solo_due(self) -> None:
        self._sender.send({"do": "suspects"})

    def ready(self, name: str, tasks: list[str]) -> None:
        """Report that the first claim is about to be made, and which tasks this child has."""
        self._sender.send({"do": "tasks", "names": tasks})
        # The names may be more than the pipe holds.
        self._sender.send({"do": "ready", "name": name}, _SEND_WAIT)

    def changed(self, path: str) -> None:
        """Report that a file of the project's code has changed."""
        self._sender.send({"do": "changed", "path": path[-1000:]})

    def leaving(self) -> None:
        """Report that this child ends as it was told to, even if jobs still run."""
        self._sender.send({"do": "leaving"}, _SEND_WAIT)
