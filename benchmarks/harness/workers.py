"""Starts, monitors and stops the worker processes of one measurement."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from benchmarks.harness.database import ROOT, environment
from benchmarks.harness.record import StartRecords
from django_leasequeue import clock

# At the default verbosity, since users pay for the log records too.
RUNJOBS = ["django", "runjobs"]
# Seconds before a wait times out. This is generous, because the machine may be busy.
WAIT_TIMEOUT_SECONDS = 300.0
_STOP_TIMEOUT_SECONDS = 30.0


class WorkersNotReady(Exception):
    """A worker exited or a wait timed out. The message ends with the workers' log."""


class RunningWorkers:
    """A set of running worker processes and the records of the jobs that they have started."""

    def __init__(self, directory: Path, processes: list[subprocess.Popen]) -> None:
        self.records = StartRecords(directory)
        self.directory, self._processes = directory, processes

    @property
    def pids(self) -> list[int]:
        """The PIDs of the started processes, not including their children."""
        return [process.pid for process in self._processes]

    @property
    def all_pids(self) -> set[int]:
        """The PIDs of the started processes and their descendants."""
        return set(self._stats())

    def wait_for(
        self,
        condition: Callable[[], bool],
        seconds: float = WAIT_TIMEOUT_SECONDS,
        interval: float = 0.002,
    ) -> None:
        """Wait until `condition()` is true. Raise WorkersNotReady on timeout or if a
        worker exits.
        """
        deadline = clock.now() + seconds
        while not condition():
            died = [
                process for process in self._processes if process.poll() is not None
            ]
            if died or clock.now() > deadline:
                log = (self.directory / "log").read_text(errors="replace")
                raise WorkersNotReady(f"The workers are not ready:\n{log[-3000:]}")
            time.sleep(interval)

    def stop(self) -> None:
        """Stop the workers gracefully. Their records can still be read."""
        for process in self._processes:
            _stop(process)

    def memory(self) -> int:
        """Return the total resident memory of the workers and their children, in bytes."""
        pages = sum(int(fields[21]) for fields in self._stats().values())
        return pages * os.sysconf("SC_PAGE_SIZE")

    def proportional_memory(self) -> int:
        """Like `memory()`, but divide each page among the processes that share it (PSS)."""
        texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in self.all_pids)
        return 1024 * sum(int(text.partition("Pss:")[2].split()[0]) for text in texts)

    def cpu_seconds(self) -> float:
        """Return the total user and system CPU time of the workers and their children."""
        ticks = sum(
            int(fields[11]) + int(fields[12]) for fields in self._stats().values()
        )
        return ticks / os.sysconf("SC_CLK_TCK")

    def _stats(self) -> dict[int, list[str]]:
        stats = {}
        sessions = {process.pid for process in self._processes}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                fields = stat.read_text().rpartition(")")[2].split()
                if int(fields[3]) in sessions:
                    stats[int(stat.parent.name)] = fields
        return stats


@contextlib.contextmanager
def run_workers(
    module: list[str],
    db_settings: dict[str, Any],
    count: int = 1,
    extra_env: dict[str, str] | None = None,
) -> Iterator[RunningWorkers]:
    """Start `count` processes of a module on the given database, and stop them on exit.

    `extra_env` holds additional environment variables.
    """
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        variables = environment(
            db_settings, **{**(extra_env or {}), "BENCHMARK_FOLDER": name}
        )
        processes = []
        try:
            with (directory / "log").open("wb") as log:
                processes += [
                    start_process(module, variables, log) for _ in range(count)
                ]
            yield RunningWorkers(directory, processes)
        finally:
            for process in processes:
                _stop(process)


def start_process(
    module: list[str], variables: dict[str, str], log: BinaryIO
) -> subprocess.Popen:
    """Run `python -m` with the `module` arguments, in a process group of its own."""
    return subprocess.Popen(
        [sys.executable, "-m", *module],
        cwd=ROOT,
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        start_new_session=True,
    )


def process_tree_cpu_seconds(root: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have exited."""
    parents, ticks = {}, {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = stat.read_text().rpartition(")")[2].split()
            pid = int(stat.parent.name)
            parents[pid], ticks[pid] = int(fields[1]), sum(map(int, fields[11:15]))
    tree = {root}
    while children := {pid for pid, parent in parents.items() if parent in tree} - tree:
        tree |= children
    return sum(ticks.get(pid, 0) for pid in tree) / os.sysconf("SC_CLK_TCK")


def _stop(process: subprocess.Popen) -> None:
    # Signal the whole process group to stop the children too; benchmark jobs are disposable.
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
    try:
        process.wait(_STOP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
