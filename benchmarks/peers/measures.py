"""Throughput and latency measurements for one queue system."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

from benchmarks.harness.database import ROOT, environment
from benchmarks.harness.dispatching import MANY_SCALE, MAX_LATENCY_SAMPLES, get_latency
from benchmarks.harness.distance import DelayingProxy, distant_database
from benchmarks.harness.workers import RunningWorkers, run_workers
from benchmarks.peers.redis import Redis
from benchmarks.peers.server import PostgresAdmin
from benchmarks.peers.system import System, WorkerCommand
from benchmarks.peers.workloads import (
    WORKLOADS,
    Figures,
    time_backlog,
    verify,
)
from django_leasequeue import clock

# CONN_MAX_AGE for each "real" measure: Django's default, and persistent connections.
CONN_MAX_AGES = {"real": 0, "real, kept": None}
MEASURES = (*CONN_MAX_AGES, "one", "many", "drain 1", "drain 2", "pick-up")
# A drain is stopped after this many seconds, and its rate so far is reported.
MAX_DRAIN_SECONDS = 20.0


class SystemBenchmark:
    """Runs the measurements for one queue system in a database of its own."""

    def __init__(
        self, name: str, system: System, server: PostgresAdmin, redis: Redis | None
    ) -> None:
        self.name, self.system, self._server = name, system, server
        self._redis = redis if system.uses_redis else None
        self._db_settings = server.create_database(name)
        self._variables = {"PEER": name}
        if system.settings is not None:
            self._variables["DJANGO_SETTINGS_MODULE"] = "benchmarks.peers.settings"
        if self._redis:
            self._variables["REDIS"] = self._redis.url
        self._run_client("setup", 0)

    def run_measure(self, measure: str, count: int) -> Iterator[tuple[str, Figures]]:
        """Run a measure with `count` jobs (or a multiple) and yield (config name, figures)."""
        system = self.system
        if measure in CONN_MAX_AGES:
            if system.real_jobs_config:
                yield (
                    system.real_jobs_config,
                    self.measure_real_jobs(
                        CONN_MAX_AGES[measure], count * system.scale
                    ),
                )
        elif measure.startswith("drain"):
            processes = int(measure[-1]) * system.processes
            for config in system.configs:
                yield (
                    config,
                    self.measure_drain(config, processes, count * system.scale),
                )
        elif measure == "pick-up":
            yield (
                system.pick_up_config,
                self.measure_pick_up(min(count, MAX_LATENCY_SAMPLES)),
            )
        elif measure == "one":
            yield "", self.measure_enqueue(measure, count)
        elif system.has_bulk_api:
            yield "", self.measure_enqueue(measure, count * MANY_SCALE)

    def measure_real_jobs(self, conn_max_age: int | None, count: int) -> Figures:
        """Measure one worker's throughput with jobs that each update a row."""
        self._server.add_rows(self._db_settings, count)
        db_settings = {**self._db_settings, "CONN_MAX_AGE": conn_max_age}
        system = self.system
        return self.measure_drain(
            system.real_jobs_config, system.processes, count, db_settings, REAL_JOBS="1"
        )

    def measure_enqueue(self, measure: str, count: int) -> Figures:
        """Measure how fast one process enqueues jobs, singly or through the bulk API."""
        self._empty_queue()
        seconds = self._run_client(measure, count, before=self._server.reset_counters)
        return {"jobs/s": count / seconds, **self._server.counters_per_job(count)}

    def measure_drain(
        self,
        config: str,
        processes: int,
        count: int,
        db_settings: dict[str, Any] | None = None,
        **env: str,
    ) -> Figures:
        """Measure how fast the workers empty the queue. Raise AssertionError if a job ran twice.

        `db_settings` overrides the workers' DATABASES entry, and `env` adds environment
        variables.
        """
        server, system = self._server, self.system
        self._empty_queue()
        self._run_client("many", count)
        server.analyze(self._db_settings)
        command = system.configs[config](processes)
        env |= self._worker_env(command)
        with (
            server.connect(self._db_settings) as connection,
            run_workers(
                command.module, db_settings or self._db_settings, command.count, env
            ) as running,
        ):
            records = running.records
            running.wait_for(lambda: records.processes == processes)
            server.reset_counters()
            started = records.release_workers()
            ends = clock.now() + MAX_DRAIN_SECONDS
            running.wait_for(lambda: records.count >= count or clock.now() > ends)
            if records.count >= count:
                running.wait_for(
                    lambda: not connection.execute(system.unfinished_sql).fetchone()
                )
            seconds = (time.monotonic_ns() - started) / 1e9
            numbers = [number for number, _ in records.all()]
            counted = server.counters_per_job(len(numbers))
        assert len(set(numbers)) == len(numbers), f"{self.name} ran a job twice"
        return {"jobs/s": len(numbers) / seconds, **counted}

    def measure_pick_up(self, count: int) -> Figures:
        """Measure the time from the return of a dispatch until an idle worker starts the job."""
        self._empty_queue()
        command = self.system.configs[self.system.pick_up_config](1)
        with run_workers(
            command.module, self._db_settings, command.count, self._worker_env(command)
        ) as running:
            records = running.records
            records.release_workers()
            # The client's warm-up jobs also warm up the worker.
            warm = lambda: running.wait_for(lambda: records.processes == 1)  # noqa: E731
            returned = dict(self._run_client("pick_up", count, before=warm))
            running.wait_for(lambda: returned.keys() <= dict(records.all()).keys())
            started = dict(records.all())
        median, p99 = get_latency(returned, started)
        return {"ms": median, "p99 ms": p99}

    def measure_workload(
        self, name: str, count: int, seconds: float, is_distant: bool
    ) -> Figures | None:
        """Measure a workload with limits or a chain. Return None if the system can't run it."""
        workload = WORKLOADS[name]
        if (command := self.system.worker_for(workload)) is None:
            return None
        # `scale` is about throughput, which doesn't make a chain any faster.
        count = count // 2 if workload.is_chain else count * self.system.scale
        self._empty_queue("peers_insertedrow")
        self._run_client(name, count)
        self._server.analyze(self._db_settings)
        workers = self._run_workers(command, self._db_settings, is_distant)
        with workers as (running, proxies):
            figures = time_backlog(running, count, seconds, proxies)
            running.stop()
            with self._server.connect(self._db_settings) as connection:
                rows = connection.execute("SELECT number FROM peers_insertedrow")
                verify(workload, running.records, [number for (number,) in rows])
        return figures

    @contextlib.contextmanager
    def _run_workers(
        self,
        command: WorkerCommand,
        db_settings: dict[str, Any],
        is_distant: bool,
        **env: str,
    ) -> Iterator[tuple[RunningWorkers, list[DelayingProxy]]]:
        """Yield the running workers and, if they are distant, the proxies, PostgreSQL's first."""
        env |= self._worker_env(command)
        proxies = []
        with contextlib.ExitStack() as stack:
            if is_distant:
                db_settings, proxy = stack.enter_context(distant_database(db_settings))
                proxies.append(proxy)
            if is_distant and self._redis:
                proxy = DelayingProxy("127.0.0.1", self._redis.port)
                stack.callback(proxy.close)
                proxies.append(proxy)
                env["REDIS"] = f"redis://127.0.0.1:{proxy.port}/0"
            with run_workers(
                command.module, db_settings, command.count, env
            ) as running:
                yield running, proxies

    def _empty_queue(self, *other_tables: str) -> None:
        self._server.empty(self._db_settings, (*self.system.tables, *other_tables))
        if self._redis:
            self._redis.empty()

    def _worker_env(self, command) -> dict[str, str]:
        return {**self._variables, **command.variables}

    def _run_client(self, measure: str, count: int, before=None) -> Any:
        process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.peers.client", measure, str(count)],
            cwd=ROOT,
            env=environment(self._db_settings, **self._variables),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        if measure != "setup":
            process.stdout.readline()  # Wait for the client to print READY.
            if before:
                before()
        out, _ = process.communicate("\n")
        if process.returncode:
            raise RuntimeError(f"The client of {self.name} exited with an error.")
        return json.loads(out) if measure != "setup" else None
