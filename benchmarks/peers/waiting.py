"""Compare jobs that wait for a web service: `python -m benchmarks.peers.waiting`.

Each job reads a row with Django's ORM, and then waits 200 ms for a web service on
loopback. A worker may run 200 jobs at once, so the limit is 1,000 jobs a second.
PostgreSQL and Redis are behind a proxy that adds 1.5 ms to every round trip. The setups
take turns. The run fails if a job runs twice.

See `benchmarks.peers` for what to install.
"""

import argparse
import contextlib
import re
import sys
import time
from collections import defaultdict
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.workers import RUNJOBS
from benchmarks.peers.comparison import compare
from benchmarks.peers.measures import SystemBenchmark
from benchmarks.peers.report import format_medians, format_versions
from benchmarks.peers.server import PostgresAdmin
from benchmarks.peers.system import WorkerCommand, load_system
from benchmarks.peers.web_service import RESPONSE_SECONDS, running_web_service
from benchmarks.peers.workloads import Figures

# In the warm-up, each thread or coroutine runs this many jobs.
WARM_UP_ROUNDS = 5
POOL_SIZE = 20
FORMATS = {
    "jobs/s": ",.0f",
    "CPU ms": ".2f",
    "MiB": ".0f",
    "connections": ".0f",
    "logins": ".2f",
    "round trips": ".1f",
}


@dataclass(frozen=True)
class Setup:
    """A way to run the jobs. `kind` is "threads", "gevent" or "async"."""

    system: str
    kind: str
    processes: int
    # With a pool, a job returns its connection before it waits.
    has_pool: bool = False

    def get_command(self, at_once: int) -> WorkerCommand:
        """Return the command of a worker that runs `at_once` jobs in all its processes."""
        each = at_once // self.processes
        variables = {"WAITS_IN": self.kind}
        if self.system == "leasequeue":
            limit = "--async-tasks" if self.kind == "async" else "--threads"
            options = [f"--processes={self.processes}", f"{limit}={each}"]
            module = [*RUNJOBS, *options]
            return WorkerCommand(module, 1, variables)
        if self.system == "celery":
            app = ["celery", "--app", "benchmarks.peers.systems.celery_tasks", "worker"]
            options = [f"--pool={self.kind}", f"--concurrency={each}"]
            options += ["--without-gossip", "--without-mingle", "--without-heartbeat"]
            return WorkerCommand([*app, *options], self.processes, variables)
        module = ["django", "procrastinate", "worker", f"--concurrency={each}"]
        return WorkerCommand(module, self.processes, variables)

    def get_database_settings(self) -> dict[str, Any]:
        """Return the changes to the worker's DATABASES entry."""
        if self.has_pool:
            size = POOL_SIZE // self.processes
            pool = {"min_size": size, "max_size": size}
            return {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": pool}}
        # The other queues keep connections only if told to.
        return {"CONN_MAX_AGE": 0 if self.system == "leasequeue" else None}


# The numbers of processes suit two cores. Use --processes to try others.
# procrastinate runs sync tasks in asyncio's few threads, so it has only an async setup.
SETUPS = {
    "leasequeue, threads": Setup("leasequeue", "threads", 2),
    "leasequeue, threads, pool": Setup("leasequeue", "threads", 2, has_pool=True),
    "leasequeue, async": Setup("leasequeue", "async", 2),
    "leasequeue, async, pool": Setup("leasequeue", "async", 2, has_pool=True),
    "celery, threads": Setup("celery", "threads", 8),
    "celery, threads, pool": Setup("celery", "threads", 4, has_pool=True),
    # Each greenlet has its own connection, so without a pool every job would log in.
    "celery, gevent, pool": Setup("celery", "gevent", 4, has_pool=True),
    "procrastinate, async": Setup("procrastinate", "async", 8),
}


class WaitingBenchmark(SystemBenchmark):
    """Measures the setups of one queue system."""

    def measure_setup(self, setup: Setup, at_once: int, seconds: float) -> Figures:
        """Time the worker for `seconds`, after a warm-up. The backlog can't run out."""
        warm_up = WARM_UP_ROUNDS * at_once
        count = warm_up + int((seconds + 1) / RESPONSE_SECONDS * at_once)
        self._server.add_rows(self._db_settings, count)
        self._empty_queue()
        self._run_client("many", count)
        self._server.analyze(self._db_settings)
        command = setup.get_command(at_once)
        db_settings = self._db_settings | setup.get_database_settings()
        with contextlib.ExitStack() as stack:
            variables = stack.enter_context(running_web_service())
            running, proxies = stack.enter_context(
                self._run_workers(command, db_settings, is_distant=True, **variables)
            )
            records = running.records

            def read_counters() -> tuple[float, ...]:
                return (
                    running.cpu_seconds(),
                    time.perf_counter(),
                    records.count,
                    proxies[0].accepted_count,
                    sum(proxy.round_trips for proxy in proxies),
                )

            running.wait_for(lambda: records.processes == setup.processes)
            records.release_workers()
            running.wait_for(lambda: records.count >= warm_up)
            first = read_counters()
            time.sleep(seconds)
            last = read_counters()
            connections = proxies[0].open_count
            memory = running.proportional_memory()
            numbers = [number for number, _ in records.all()]
        assert len(set(numbers)) == len(numbers), f"{self.name} ran a job twice"
        cpu, elapsed, jobs, logins, trips = (
            end - start for start, end in zip(first, last, strict=True)
        )
        return {
            "jobs/s": jobs / elapsed,
            "CPU ms": cpu / jobs * 1000,
            "MiB": memory / 2**20,
            "connections": connections,
            "logins": logins / jobs,
            "round trips": trips / jobs,
        }


def measure(db_settings, redis, names: list[str], options) -> None:
    """Run the selected setups in rotation, and print their medians."""
    server = PostgresAdmin(db_settings)
    benches = {n: WaitingBenchmark(n, load_system(n), server, redis) for n in names}
    selected = [name for name in options.setups if SETUPS[name].system in names]
    results = defaultdict(list)
    for _, name in product(range(options.turns), selected):
        setup = SETUPS[name]
        if options.processes:
            setup = replace(setup, processes=options.processes)
        bench = benches[setup.system]
        figures = bench.measure_setup(setup, options.at_once, options.seconds)
        results[name].append(figures)
        print(format_medians(name, [figures], FORMATS), file=sys.stderr, flush=True)
    print(f"PostgreSQL {server.version()}, {options.turns} turns")
    print("CPU time, logins and round trips are per job.\n")
    print(f"| setup | {' | '.join(FORMATS)} | jobs/s, range |")
    print("|---" * (len(FORMATS) + 2) + "|")
    for name in selected:
        rates = [figures["jobs/s"] for figures in results[name]]
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        print(f"{format_medians(name, results[name], FORMATS)} {spread} |")
    print(f"\n{format_versions(names)}")


def parse_args() -> argparse.Namespace:
    parser = create_parser("peers.waiting", __doc__, seconds=4, turns=1, only="")
    add = parser.add_argument
    add("--at-once", type=int, default=200, help="jobs that may run at once (200)")
    add("--processes", type=int, help="processes of every setup (each its own)")
    options = parser.parse_args()
    options.setups = [name for name in SETUPS if re.search(options.only, name)]
    options.systems = list(dict.fromkeys(SETUPS[n].system for n in options.setups))
    return options


if __name__ == "__main__":
    run_program(lambda: compare(measure, parse_args()))
