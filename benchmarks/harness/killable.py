"""Starts, kills and stops the worker processes of a stress test."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

from benchmarks.harness.database import environment
from benchmarks.harness.versions import import_path
from benchmarks.harness.workers import start_process
from django_leasequeue import clock
from tests.support.databases.proxy import Proxy

# The lease is short so that many leases expire within a one-minute run.
LEASE, SAFETY_BUFFER = 6.0, 1.0
# The ISOLATE_AFTER setting of each queue.
ISOLATE_AFTER = {"default": 1, "tolerant": 2}
SETTINGS = json.dumps(
    {
        "TASK_MODULES": ["benchmarks.tasks"],
        "LEASE": LEASE,
        "SAFETY_BUFFER": SAFETY_BUFFER,
        # The faults are random, so a job that is hit repeatedly must not be failed for it.
        "MAX_RECOVERIES": 1000,
        "QUEUES": {queue: {"ISOLATE_AFTER": n} for queue, n in ISOLATE_AFTER.items()},
    }
)
FORK_SERVER_LOG_LINE = re.compile(r"in the fork server, process (\d+)\.")


class Worker:
    """A supervisor with two children, with its own process group and database proxy.

    `version` is a directory with another version of the package. A change of `settings` or
    `version` applies from the next start.
    """

    def __init__(
        self,
        number,
        db_settings,
        directory,
        settings=SETTINGS,
        preload=False,
        version=None,
    ):
        self.number, self.preload = number, preload
        self.settings, self.version = settings, version
        self.proxy, direct = None, db_settings
        if "PORT" in db_settings:
            self.proxy = Proxy(db_settings["HOST"], int(db_settings["PORT"]))
            db_settings = {**db_settings, "PORT": str(self.proxy.port)}
        self._environment = environment(
            db_settings, BENCHMARK_DIRECT=json.dumps(direct)
        )
        self._log = directory / f"worker-{number}.log"
        self._process_groups = []
        # The time at which to restart the killed worker, or None while it is running.
        self.restart_at = None
        self.start()

    def start(self):
        command = ["django", "runjobs", "--processes=2", "--threads=4"]
        if self.preload:
            command.append("--preload")
        variables = self._environment | {"BENCHMARK_SETTINGS": self.settings}
        if self.version:
            variables |= import_path(self.version)
        with self._log.open("ab") as log:
            self._log_offset = log.tell()
            self.process = start_process(command, variables, log)
        self._process_groups.append(self.process.pid)
        self.restart_at = None

    def replace(self):
        """Start a new supervisor while the old one shuts down, as a rolling deploy does."""
        self.process.terminate()
        self.start()

    @property
    def handles_signals(self):
        """Whether the worker has started far enough to shut down gracefully on SIGTERM."""
        return "Starting the worker" in self.output(self._log_offset)

    @property
    def is_ready(self):
        """Whether a child has started far enough to run jobs."""
        return "is ready" in self.output(self._log_offset)

    @property
    def exited_unexpectedly(self):
        """Whether the supervisor has exited without being killed, which is always a bug."""
        return self.restart_at is None and self.process.poll() is not None

    def children(self):
        """Return the PIDs of the supervisor's live child processes."""
        return list(self.child_kinds())

    def child_kinds(self):
        """Map the PID of each live child to "spawned", "forked" or "orphaned".

        An orphaned child has outlived the fork server.
        """
        fork_server = self._read_fork_server_pid()
        if self.preload and fork_server is None:
            return {}  # The fork server may exist already, but no child does.
        kinds = {self.process.pid: "spawned", fork_server: "forked"}
        return {
            pid: kinds.get(parent, "orphaned")
            for pid, parent in self._read_parents().items()
            if pid not in (self.process.pid, fork_server)
        }

    def fork_server(self):
        """Return the PID of the supervisor's fork server, or None if none is alive."""
        pid = self._read_fork_server_pid()
        return pid if pid in self._read_parents() else None

    def _read_fork_server_pid(self):
        match = FORK_SERVER_LOG_LINE.search(self.output(self._log_offset))
        return int(match[1]) if match else None

    def _read_parents(self):
        """Map each live process of a running worker to its parent."""
        if self.restart_at is not None:
            return {}
        parents = {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                state, parent, group = stat.read_text().rpartition(")")[2].split()[:3]
                # An orphan gets another parent, but stays in the process group.
                if int(group) == self.process.pid and state != "Z":
                    parents[int(stat.parent.name)] = int(parent)
        return parents

    def kill(self, restart_at):
        """Kill the supervisor but not its children, and schedule a restart at `restart_at`."""
        self.process.kill()
        self.process.wait()
        self.restart_at = restart_at

    def signal(self, number, pids):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def wait_until_started(self, seconds):
        """Wait up to `seconds` for the worker to handle signals, and return whether it does.

        Return False immediately if the worker has exited.
        """
        deadline = clock.now() + seconds
        while not self.handles_signals:
            if self.process.poll() is not None or clock.now() > deadline:
                return False
            time.sleep(0.05)
        return True

    def stop_gracefully(self, seconds):
        """Stop the worker with SIGTERM, as a service manager would, and return its exit code.

        The worker may have just been restarted, so first wait until it handles signals.
        Return None if starting or stopping takes longer than `seconds`.
        """
        if not self.wait_until_started(seconds) and self.process.poll() is None:
            return None
        self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None

    def output(self, offset=0):
        return self._log.read_bytes()[offset:].decode(errors="replace")

    def close(self):
        """Kill every process group that was started for this worker, and close the proxy."""
        for group in self._process_groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        self.process.wait()
        if self.proxy is not None:
            self.proxy.close()
