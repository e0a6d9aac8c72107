"""A running copy of the project: its directory, database, gates and processes."""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.functions.gate_server import GateServer
from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT

MANAGE = Path(__file__).with_name("project") / "manage.py"


class Sandbox(contextlib.ExitStack):
    """A context manager that kills all processes of the project when it exits."""

    def __init__(self, mode, database=None):
        super().__init__()
        self.mode, self.commands, self.call_count = mode, [], 0
        # The paths of pytest's directories are too long for Unix sockets.
        self.path = Path(self.enter_context(tempfile.TemporaryDirectory())).resolve()
        self.log = self.path / "log"
        self.database = sqlite3.connect(self.path / "db.sqlite3", timeout=DEADLINE)
        self.callback(self.database.close)
        self.database.row_factory = sqlite3.Row
        if database:
            database.backup(self.database)
        self.gates = self.enter_context(contextlib.closing(GateServer()))
        self.callback(self._kill_all)

    def start(self, *arguments):
        """Start `manage.py` with these arguments."""
        paths = filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.functions.project.settings",
            "LEASEQUEUE_TEST_MODE": self.mode,
            "PYTHONPATH": os.pathsep.join(paths),
            "TMPDIR": str(self.path),
            "no_proxy": "*",
        }
        # Coverage would install a handler for SIGTERM in every process.
        environment.pop("COVERAGE_PROCESS_CONFIG", None)
        with self.log.open("ab") as log:
            command = subprocess.Popen(
                [sys.executable, MANAGE, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.path,
                env=environment,
                start_new_session=True,
            )
        self.commands.append(command)
        return command

    def manage(self, *arguments):
        assert self.start(*arguments).wait(DEADLINE) == 0, self.log.read_text()

    def number_calls(self, names):
        """Return {number: name} and the argument for `script` or `dispatch`.

        A call's number is in the URLs of its gates, and is also its job's id.
        """
        calls = dict(enumerate(names, self.call_count + 1))
        self.call_count += len(calls)
        pairs = [(name, f"{self.gates.url}/{number}") for number, name in calls.items()]
        return calls, json.dumps(pairs)

    def gate(self, number, place, *, renew=False):
        return self.gates.get(f"/{number}/{place}", renew=renew)

    def job(self, number):
        sql = "SELECT * FROM leasequeue_job WHERE id = ?"
        return self.database.execute(sql, [number]).fetchall()[0]

    def processes(self):
        """Return {pid: (parent's pid, command line)} for the project's live processes.

        The directory identifies them, since a process may change its parent, its
        session and its environment.
        """
        found = {}
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/cwd") == str(self.path):
                    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]
                    line = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
                    found[int(pid)] = int(stat.split()[1]), line
        return found

    def programs(self):
        """Return {pid: command line} for the processes that functions have started."""
        processes = self.processes()
        commands = {command.pid for command in self.commands}
        callers = {
            pid
            for pid, (parent, line) in processes.items()
            if parent in commands and ("manage.py" in line or "worker/child" in line)
        }
        return {
            pid: line
            for pid, (parent, line) in processes.items()
            if pid not in commands | callers
            # These two serve all functions of a Python process, and exit after it.
            and "resource_tracker" not in line
            and not ("forkserver" in line and parent in callers)
        }

    def signal_all(self, number):
        """Send a signal to each process, the oldest first, and return how many there were."""
        processes = self.processes()
        for pid in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return len(processes)

    def _kill_all(self):
        eventually(lambda: not self.signal_all(signal.SIGKILL))
        for command in self.commands:
            command.wait()
