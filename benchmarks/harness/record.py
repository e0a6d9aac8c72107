"""Records the start of each benchmark job by appending to one file per process.

The first job in each process blocks until the benchmark gives the start signal. That
keeps startup time out of the measurement and lets several processes begin together.
"""

import contextlib
import os
import struct
import threading
import time
from collections.abc import Iterator
from pathlib import Path

# A record holds the job's number and the CLOCK_MONOTONIC time in nanoseconds.
RECORD = struct.Struct("<qq")

_lock = threading.Lock()
_file: int | None = None
_ends_file: int | None = None


def record_start(number: int) -> None:
    """Record that the job with this number has started."""
    if _file is None:
        _open()
    os.write(_file, RECORD.pack(number, time.monotonic_ns()))


@contextlib.contextmanager
def record_run(number: int) -> Iterator[None]:
    """Record the start and the end of the job with this number."""
    record_start(number)
    yield
    os.write(_ends_file, RECORD.pack(number, time.monotonic_ns()))


def _open() -> None:
    global _file, _ends_file
    with _lock:
        if _file is not None:
            return
        directory = Path(os.environ["BENCHMARK_FOLDER"])
        flags = os.O_CREAT | os.O_WRONLY | os.O_APPEND
        _ends_file = os.open(directory / f"ended.{os.getpid()}", flags, 0o600)
        opened = os.open(directory / f"ran.{os.getpid()}", flags, 0o600)
        # Polling is cheap here: the directory is local, and timing hasn't started yet.
        while not (directory / "go").exists():
            time.sleep(0.001)
        _file = opened


class StartRecords:
    """Reads the job start records that the worker processes of one measurement write."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def release_workers(self) -> int:
        """Unblock the waiting processes and return the monotonic time in nanoseconds."""
        (self._directory / "go").touch()
        return time.monotonic_ns()

    @property
    def processes(self) -> int:
        """The number of processes that have reached their first job."""
        return len(self._files())

    @property
    def pids(self) -> set[int]:
        """The PIDs of the processes that have reached their first job."""
        return {int(file.suffix[1:]) for file in self._files()}

    @property
    def count(self) -> int:
        """The number of jobs that have started."""
        return sum(file.stat().st_size for file in self._files()) // RECORD.size

    def all(self) -> list[tuple[int, int]]:
        """Return (job number, start time) for every start, grouped by process."""
        return self._read("ran")

    def ends(self) -> list[tuple[int, int]]:
        """Return (job number, end time) for every run that `record_run()` has completed."""
        return self._read("ended")

    def _read(self, prefix: str) -> list[tuple[int, int]]:
        return [
            record
            for file in self._files(prefix)
            for record in RECORD.iter_unpack(file.read_bytes())
        ]

    def _files(self, prefix: str = "ran") -> list[Path]:
        return list(self._directory.glob(f"{prefix}.*"))
