"""The speed measurements. Each one empties the tables, runs its workload and returns a result."""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks import floors
from benchmarks.database import ROOT, environment
from benchmarks.models import Row
from benchmarks.speed import backlog, pruning, state
from benchmarks.speed.workers import run_workers

# "orm_job" inserts the same row as a dispatch, with create() and bulk_create(). The
# other baselines insert the smallest row that a queue needs.
BASELINES = {
    "driver": "bare driver",
    "orm": "bare ORM",
    "orm_job": "bare ORM, same row",
}
RUNJOBS = ["django", "runjobs", "--verbosity=0"]
# Maximum number of jobs whose pick-up latency is measured.
MAX_LATENCY_SAMPLES = 100
# Fast operations get this many times more jobs, so that they last long enough to time.
DRAIN_SCALE = 5
MANY_SCALE = 10


@dataclass(frozen=True)
class Measurement:
    """A measured value with its unit. `extra` holds secondary figures by name."""

    value: float
    unit: str
    extra: dict[str, float]


class SpeedBenchmark:
    """Runs the measurements on one database, with `count` jobs each and `backlog_size`
    other rows.
    """

    def __init__(
        self, db_settings: dict[str, Any], count: int, backlog_size: int
    ) -> None:
        self._db_settings, self._count, self._backlog_size = (
            db_settings,
            count,
            backlog_size,
        )

    def measures(self) -> dict[str, Callable[[], Measurement]]:
        """Return the measurement functions by name, in the order of the results table."""
        measures: dict[str, Callable[[], Measurement]] = {
            "real jobs, bare ORM": partial(
                self.measure_real_jobs,
                ["benchmarks.floors", "orm", "real"],
                "orm_many",
                floors.TABLE,
            ),
            "real jobs": partial(
                self.measure_real_jobs, RUNJOBS, "dispatch_many_real", state.JOB_TABLE
            ),
            "real jobs, persistent connections": partial(
                self.measure_real_jobs,
                RUNJOBS,
                "dispatch_many_real",
                state.JOB_TABLE,
                conn_max_age=None,
            ),
        }
        for kind in ("one", "many"):
            for method in (*BASELINES, "dispatch"):
                name = (
                    f"insert {kind}, {BASELINES[method]}"
                    if method in BASELINES
                    else f"dispatch {kind}"
                )
                measures[name] = partial(self.measure_insert, f"{method}_{kind}")
        measures["dispatch one, new dedup id"] = partial(
            self.measure_insert, "dispatch_dedup_new"
        )
        measures["dispatch one, skipped"] = partial(
            self.measure_insert, "dispatch_dedup_skip"
        )
        for kind in ("driver", "orm"):
            module = ["benchmarks.floors", kind]
            measures[f"drain, {BASELINES[kind]}"] = partial(
                self.measure_drain, module, "orm_many", floors.TABLE
            )
        for name, options, fill in (
            ("drain", {}, "dispatch_many"),
            ("drain, 2 processes", {"processes": 2}, "dispatch_many"),
            ("drain, async def", {}, "dispatch_many_async"),
            # Atomic jobs need one transaction each and are much slower, so use fewer.
            ("drain, atomic", {"scale": 1}, "dispatch_many_atomic"),
        ):
            module = [*RUNJOBS, f"--processes={options.get('processes', 1)}"]
            measures[name] = partial(
                self.measure_drain, module, fill, state.JOB_TABLE, **options
            )
        measures["pick-up by an idle worker"] = self.measure_pick_up
        for name, rows in backlog.get_backlogs(self._backlog_size).items():
            measures[f"first jobs, {name}"] = partial(self.measure_backlog, rows)
        measures["prune"] = self.prune
        return measures

    def measure_real_jobs(
        self, module: list[str], fill: str, table: str, conn_max_age: int | None = 0
    ) -> Measurement:
        """Measure the throughput of jobs that each update a row."""
        Row.objects.all().delete()
        Row.objects.bulk_create(Row(pk=number) for number in range(self._count))
        bench = SpeedBenchmark(
            {**self._db_settings, "CONN_MAX_AGE": conn_max_age},
            self._count,
            self._backlog_size,
        )
        measured = bench.measure_drain(module, fill, table, scale=1)
        if Row.objects.exclude(changes=1).exists():
            raise AssertionError("A row was not changed exactly once.")
        return measured

    def measure_insert(self, measure: str) -> Measurement:
        """Measure how fast one process inserts jobs."""
        state.empty_tables()
        count = self._count * (MANY_SCALE if measure.endswith("many") else 1)
        before = state.read_counters()
        seconds = self._run_client(measure, count)
        return Measurement(
            count / seconds, "jobs/s", state.counters_per_job(before, count)
        )

    def measure_drain(
        self,
        module: list[str],
        fill: str,
        table: str,
        processes: int = 1,
        scale: int = DRAIN_SCALE,
    ) -> Measurement:
        """Measure how fast workers empty the queue. Raise AssertionError unless each
        job ran once.
        """
        state.empty_tables()
        count = self._count * scale
        self._run_client(fill, count)
        state.analyze(table)
        with run_workers(module, self._db_settings) as running:
            records = running.records
            running.wait_for(lambda: records.processes == processes)
            before = state.read_counters()
            started = records.release_workers()
            running.wait_for(lambda: records.count >= count)
            running.wait_for(lambda: not state.has_unfinished_jobs(table))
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
        state.empty_tables()
        with run_workers(RUNJOBS, self._db_settings) as running:
            records = running.records
            records.release_workers()
            # The client's warm-up jobs also warm up the worker.
            self._run_client("dispatch_one", 0)
            running.wait_for(lambda: records.processes == 1)
            running.wait_for(lambda: not state.has_unfinished_jobs(state.JOB_TABLE))
            warm = records.count
            count = min(self._count, MAX_LATENCY_SAMPLES)
            returned = dict(self._run_client("latency", count))
            running.wait_for(lambda: records.count == warm + len(returned))
            started = dict(records.all())
        waits = sorted(
            (started[number] - returned[number]) / 1e6 for number in returned
        )
        p99 = waits[max(int(len(waits) * 0.99) - 1, 0)]
        return Measurement(statistics.median(waits), "ms", {"p99": p99})

    def measure_backlog(self, rows: backlog.Backlog) -> Measurement:
        """Measure the throughput of a worker's first jobs when the table has a backlog."""
        count = max(self._count // 2, 1)
        rate, costs = backlog.measure_first_jobs(
            self._db_settings, rows, self._backlog_size, count, RUNJOBS
        )
        return Measurement(rate, "jobs/s", costs)

    def prune(self) -> Measurement:
        """Measure the rows pruned per second and the effect on concurrent dispatches and jobs."""
        rate, waits = pruning.measure_prune_under_load(
            self._db_settings, self._backlog_size, RUNJOBS
        )
        return Measurement(rate, "rows/s", waits)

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
