"""The speed measurements. Each one empties the tables, runs its workload and returns a result."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.harness import state
from benchmarks.harness.database import ROOT, environment
from benchmarks.harness.dispatching import MANY_SCALE, MAX_LATENCY_SAMPLES, get_latency
from benchmarks.harness.workers import RUNJOBS, run_workers
from benchmarks.models import Row

# Empty jobs are fast, so a drain gets this many times more of them.
DRAIN_SCALE = 5


@dataclass(frozen=True)
class Measurement:
    """A measured value with its unit. `extra` holds secondary figures by name."""

    value: float
    unit: str
    extra: dict[str, float]


class SpeedBenchmark:
    """Runs the measurements on one database, with `count` jobs each or a multiple."""

    def __init__(self, db_settings: dict[str, Any], count: int) -> None:
        self._db_settings, self._count = db_settings, count

    def measures(self) -> dict[str, Callable[[], Measurement]]:
        """Return the measurement functions by name, in the order of the results table."""
        return {
            "real jobs": self.measure_real_jobs,
            "dispatch one": partial(self.measure_insert, "dispatch_one"),
            "dispatch many": partial(self.measure_insert, "dispatch_many"),
            "drain": partial(self.measure_drain, "dispatch_many", DRAIN_SCALE),
            "pick-up": self.measure_pick_up,
        }

    def measure_real_jobs(self, task: str = "real") -> Measurement:
        """Measure the throughput of jobs that each update a row."""
        Row.objects.all().delete()
        Row.objects.bulk_create(Row(pk=number) for number in range(self._count))
        measured = self.measure_drain(f"dispatch_many:{task}", scale=1)
        if Row.objects.exclude(changes=1).exists():
            raise AssertionError("A row was not changed exactly once.")
        return measured

    def measure_insert(self, measure: str) -> Measurement:
        """Measure how fast one process inserts jobs."""
        state.delete_jobs()
        count = self._count * (MANY_SCALE if measure.endswith("many") else 1)
        before = state.read_counters()
        seconds = self._run_client(measure, count)
        return Measurement(
            count / seconds, "jobs/s", state.counters_per_job(before, count)
        )

    def measure_drain(self, fill: str, scale: int) -> Measurement:
        """Measure how fast workers empty the queue. Raise AssertionError unless each
        job ran once.
        """
        state.delete_jobs()
        count = self._count * scale
        self._run_client(fill, count)
        state.analyze(state.JOB_TABLE)
        with run_workers(RUNJOBS, self._db_settings) as running:
            records = running.records
            running.wait_for(lambda: records.processes == 1)
            before = state.read_counters()
            started = records.release_workers()
            running.wait_for(lambda: records.count >= count)
            running.wait_for(lambda: not state.has_unfinished_jobs())
            seconds = (time.monotonic_ns() - started) / 1e9
            extra = state.counters_per_job(before, count) | {
                "MiB": running.memory() / 2**20
            }
            numbers = sorted(number for number, _ in records.all())
        if numbers != list(range(count)):
            raise AssertionError(f"{count} jobs had {len(numbers)} runs.")
        return Measurement(count / seconds, "jobs/s", extra)

    def measure_pick_up(self) -> Measurement:
        """Measure the time from the return of a dispatch until an idle worker starts the job."""
        state.delete_jobs()
        with run_workers(RUNJOBS, self._db_settings) as running:
            records = running.records
            records.release_workers()
            # The client's warm-up jobs also warm up the worker.
            self._run_client("dispatch_one", 0)
            running.wait_for(lambda: records.processes == 1)
            running.wait_for(lambda: not state.has_unfinished_jobs())
            warm = records.count
            count = min(self._count, MAX_LATENCY_SAMPLES)
            returned = dict(self._run_client("latency", count))
            running.wait_for(lambda: records.count == warm + len(returned))
            started = dict(records.all())
        median, p99 = get_latency(returned, started)
        return Measurement(median, "ms", {"p99": p99})

    def _run_client(self, measure: str, count: int) -> Any:
        command = [sys.executable, "-m", "benchmarks.speed.client", measure, str(count)]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=environment(self._db_settings),
            stdout=subprocess.PIPE,
            check=True,
        )
        return json.loads(done.stdout)
