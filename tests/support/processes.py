"""Start real worker processes for the tests, and stop them."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from django.db import OperationalError

from tests.support.helpers import (
    DEADLINE,
    eventually,
    new_connection,
    worker_environment,
)

ROOT = Path(__file__).resolve().parents[2]


def _read_proc_stats(pattern):
    """Yield (path, (state, parent pid, process group)) for each matching stat file in /proc."""
    for path in Path("/proc").glob(pattern):
        try:
            # Parse the fields after the command name, which may contain any character.
            yield path, path.read_text().rpartition(")")[2].split()[:3]
        except OSError:
            continue  # The process has just exited.


def is_alive(pid):
    """Return whether a process exists and is no zombie."""
    return any(state != "Z" for _, (state, *_) in _read_proc_stats(f"{pid}/stat"))


def list_open_files(pid):
    """Return the targets of a process's file descriptors, other than the standard streams."""
    files = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if int(path.name) > 2:
                files.append(str(path.readlink()))
    return files


def suspend(*pids):
    """Suspend processes with SIGSTOP, whatever locks they hold."""

    def are_stopped():
        states = [
            state
            for pid in pids
            for _, (state, *_) in _read_proc_stats(f"{pid}/task/[0-9]*/stat")
        ]
        assert set(states) <= set("TZX"), states
        return True

    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    # A thread may finish its current system call before it stops.
    eventually(are_stopped)


def freeze(*pids, job_id=None):
    """Suspend processes at a moment when none holds a lock on the job, by default on any job."""

    def try_to_freeze():
        suspend(*pids)
        if _no_write_locks_held(job_id):
            return True
        thaw(*pids)
        return False

    eventually(try_to_freeze)


def thaw(*pids):
    """Resume processes that freeze() has suspended."""
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def _no_write_locks_held(job_id):
    """Return whether no other connection holds a lock on a job, or SQLite's write lock."""
    with new_connection() as other, other.cursor() as cursor:
        try:
            if other.vendor == "sqlite":
                cursor.execute("PRAGMA busy_timeout = 0")
                cursor.execute("BEGIN IMMEDIATE")
                cursor.execute("ROLLBACK")
            else:
                other.set_autocommit(False)
                where = f"WHERE id = {job_id}" if job_id else ""
                cursor.execute(
                    f"SELECT id FROM leasequeue_job {where} FOR UPDATE NOWAIT"
                )
                other.rollback()
        except OperationalError:
            return False
        return True


class WorkerProcess:
    """A running `python -m django COMMAND ...`, in a process group of its own."""

    def __init__(self, arguments, log, settings=None, env=None):
        self.log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "django", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=ROOT,
                env={**worker_environment(settings), **(env or {})},
                start_new_session=True,
            )

    @property
    def pid(self):
        return self.process.pid

    @property
    def output(self):
        """Everything that the process has written to stdout and stderr so far."""
        return self.log.read_text(errors="replace")

    @property
    def is_running(self):
        return self.process.poll() is None

    @property
    def fork_server(self):
        """The pid of the fork server, or None if the worker hasn't started one."""
        match = re.search(r"in the fork server, process (\d+)", self.output)
        return match and int(match[1])

    def children(self):
        """Return the pids of the running child processes, whoever has started them."""
        parents = {self.pid, self.fork_server}
        return sorted(
            pid
            for path, (state, parent, _) in _read_proc_stats("[0-9]*/stat")
            if int(parent) in parents
            and state != "Z"
            and (pid := int(path.parent.name)) not in parents
        )

    def all_pids(self):
        """Return the pids of this process and its children."""
        return [self.pid, *self.children()]

    def send(self, signum):
        """Send a signal to the process itself, not to its children."""
        self.process.send_signal(signum)

    def kill(self):
        """Kill the process and its children, and wait until all their threads are gone.

        Until then, a thread that is blocked on a FIFO could consume data meant for
        another process: a killed thread only dies when it is next scheduled, and it
        tries the read once more first.
        """
        os.killpg(self.pid, signal.SIGKILL)
        self.process.wait()

        def all_threads_exited():
            # Check every thread, because a process shows as a zombie once its main thread exits.
            live_threads = [
                path
                for path, (state, _, group) in _read_proc_stats("[0-9]*/task/*/stat")
                if group == str(self.pid) and state not in "ZX"
            ]
            assert not live_threads
            return True

        eventually(all_threads_exited)

    def wait(self, timeout=4 * DEADLINE):
        """Wait for the process and return its exit code, which is negative for a signal."""
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(
                f"Process {self.pid} still runs after {timeout} s:\n{self.output}"
            ) from None

    def wait_for(self, text, timeout=DEADLINE):
        """Wait until the process has printed `text`."""

        def has_printed():
            output = self.output
            assert text in output or self.is_running, f"It ended first:\n{output}"
            assert text in output, f"{text!r} is not in its output:\n{output}"
            return True

        eventually(has_printed, timeout)

    def assert_few_retry_messages(self):
        """Assert that the process didn't log each of its many retries during an outage."""
        message_counts = Counter(re.findall(r"Cannot (.+?), retrying", self.output))
        # Each of the worker's processes logs the outage, and logs it again if it recurs.
        assert max(message_counts.values(), default=0) <= 6, message_counts

    def stop(self):
        """Terminate the process and all its children, even if they are suspended or hung."""
        if self.is_running:
            self.send(signal.SIGCONT)
            self.send(signal.SIGTERM)
            try:
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                self.process.kill()
        # The process group contains only this process and its children.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.process.wait()
