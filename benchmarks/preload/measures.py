"""Measures the memory and the CPU time of one kind of worker."""

import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.harness import database
from benchmarks.harness.workers import (
    RUNJOBS,
    RunningWorkers,
    process_tree_cpu_seconds,
    run_workers,
)

PROCESSES = 4
# A worker is idle if it uses at most this many CPU seconds within the interval.
_IDLE_CPU_SECONDS, _IDLE_INTERVAL_SECONDS = 0.025, 1.0


@dataclass(frozen=True)
class Setup:
    """A way to run the project's jobs. Without `flags` for runjobs, Celery runs them."""

    db_settings: dict[str, Any]
    environment: dict[str, str]
    flags: list[str] | None = None

    def measure_memory(self, jobs: int) -> list[int]:
        """Run `jobs` jobs, and return the PSS in bytes of the worker and, if any, of beat."""
        self._send(jobs)
        with self._run(one_job_per_child=False) as programs:
            worker = programs[0]
            # Each child waits in its first job, so that no other can take all the jobs.
            worker.wait_for(lambda: worker.records.processes == PROCESSES)
            worker.records.release_workers()
            _wait_until_idle(programs, jobs)
            assert worker.records.processes == PROCESSES, "A child was replaced."
            return [program.proportional_memory() for program in programs]

    def measure_cpu(self, jobs: int) -> float:
        """Return the CPU seconds per job, with a new child for each job.

        Both readings find an idle worker with fresh children. Their difference therefore
        holds one start and one exit of a child for each job, but not the worker's start.
        """
        self._send(PROCESSES)
        with self._run(one_job_per_child=True) as programs:
            worker = programs[0]
            worker.records.release_workers()
            before = _wait_until_idle(programs, PROCESSES, after_exits=True)
            self._send(jobs)
            after = _wait_until_idle(programs, PROCESSES + jobs, after_exits=True)
            assert worker.records.processes == PROCESSES + jobs, "A child was reused."
            return (after - before) / jobs

    def _send(self, jobs: int) -> None:
        command = [sys.executable, "-m", "benchmarks.preload.send", str(jobs)]
        database.run(command, self.db_settings, **self.environment)

    @contextlib.contextmanager
    def _run(self, *, one_job_per_child: bool) -> Iterator[list[RunningWorkers]]:
        """Yield the running worker and, for Celery, beat."""
        with contextlib.ExitStack() as stack:

            def start(*command: str) -> RunningWorkers:
                return stack.enter_context(
                    run_workers([*command], self.db_settings, 1, self.environment)
                )

            if self.flags is not None:
                limit = ["--max-jobs=1"] if one_job_per_child else []
                options = [f"--processes={PROCESSES}", *limit]
                yield [start(*RUNJOBS, *options, *self.flags)]
                return
            celery = ["celery", "--app", "benchmarks.preload.tasks"]
            limit = ["--max-tasks-per-child=1"] if one_job_per_child else []
            state = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            worker = start(*celery, "worker", f"--concurrency={PROCESSES}", *limit)
            beat = start(*celery, "beat", f"--schedule={state / 'schedule'}")
            # Beat creates its file once it has loaded the project.
            beat.wait_for(lambda: any(state.iterdir()))
            yield [worker, beat]


@contextlib.contextmanager
def preloading_setup(kind: str, directory: Path) -> Iterator[Setup]:
    """Start a database, and yield the setup of `runjobs --preload` for the project."""
    environment = {
        "DJANGO_SETTINGS_MODULE": "benchmarks.preload.settings",
        "PYTHONPATH": f"{database.ROOT}{os.pathsep}{directory}",
        "BENCHMARK_BROKER": "leasequeue://",
    }
    with database.temporary_database_and_server(kind, **environment) as started:
        yield Setup(started[0], environment, ["--preload"])


def _wait_until_idle(
    programs: list[RunningWorkers], jobs: int, *, after_exits: bool = False
) -> float:
    """Wait until the jobs have run and the programs are idle, and return their CPU seconds.

    With `after_exits`, also wait until each child that ran a job has been replaced.
    """
    worker = programs[0]
    worker.wait_for(lambda: worker.records.count >= jobs)
    if after_exits:
        worker.wait_for(lambda: not worker.records.pids & worker.all_pids)
        worker.wait_for(lambda: len(worker.all_pids) > PROCESSES)

    def read_cpu_seconds() -> float:
        # This includes the children that a supervisor or a fork server has reaped.
        return sum(process_tree_cpu_seconds(program.pids[0]) for program in programs)

    readings = [read_cpu_seconds()]

    def is_idle() -> bool:
        time.sleep(_IDLE_INTERVAL_SECONDS)
        readings.append(read_cpu_seconds())
        return 0 <= readings[-1] - readings[-2] <= _IDLE_CPU_SECONDS

    worker.wait_for(is_idle)
    assert worker.records.count == jobs, "A job ran more than once."
    return readings[-1]
