"""Time many long jobs in one process: `python -m benchmarks.peers.long_jobs`.

Each async job makes twelve calls of half a second, as to a language model, and records
each as a step. All jobs run at once, so the ideal is six seconds. PostgreSQL is behind a
proxy that adds 1.5 ms to every round trip. The setups take turns. The run fails if a call
is repeated or left out.

See `benchmarks.peers` for what to install.
"""

import argparse
import re
import sys
import time
from collections import Counter, defaultdict
from itertools import product
from typing import Any

from benchmarks.harness.program import create_parser, run_program
from benchmarks.harness.workers import RUNJOBS
from benchmarks.peers.comparison import compare
from benchmarks.peers.job import CALLS_PER_JOB
from benchmarks.peers.measures import SystemBenchmark
from benchmarks.peers.redis import Redis
from benchmarks.peers.report import format_medians, format_versions
from benchmarks.peers.server import PostgresAdmin
from benchmarks.peers.system import WorkerCommand, load_system
from benchmarks.peers.workloads import Figures

FORMATS = {"seconds": ".1f", "CPU seconds": ".1f", "round trips": ",.0f"}
# Each setup is a system and a kind of job.
SETUPS = [
    ("leasequeue", "steps"),
    ("leasequeue", "progress"),
    ("leasequeue", "loop"),
    ("leasequeue", "sleep"),
    ("dbos", "steps"),
]


class LongJobsBenchmark(SystemBenchmark):
    """Measures the long jobs of one queue system."""

    def measure_kind(self, kind: str, count: int) -> Figures:
        """Time `count` jobs, from the first call until all have finished."""
        self._empty_queue()
        self._run_client("many", count)
        if self.name == "leasequeue":
            options = ["--processes=1", f"--async-tasks={count}"]
            command = WorkerCommand([*RUNJOBS, *options])
        else:
            command = self.system.configs[self.system.pick_up_config](1)
        workers = self._run_workers(
            command, self._db_settings, is_distant=True, LONG_JOBS=kind
        )
        with (
            self._server.connect(self._db_settings) as connection,
            workers as (running, [proxy]),
        ):

            def read_counters() -> tuple[float, ...]:
                return time.perf_counter(), running.cpu_seconds(), proxy.round_trips

            running.wait_for(lambda: running.records.processes == 1)
            first = read_counters()
            running.records.release_workers()
            running.wait_for(
                lambda: not connection.execute(self.system.unfinished_sql).fetchone(),
                interval=0.05,
            )
            last = read_counters()
            calls = Counter(number for number, _ in running.records.all())
        assert calls == dict.fromkeys(range(count), CALLS_PER_JOB), calls
        return {
            unit: end - start
            for unit, start, end in zip(FORMATS, first, last, strict=True)
        }


def measure(
    db_settings: dict[str, Any],
    redis: Redis | None,
    names: list[str],
    options: argparse.Namespace,
) -> None:
    """Run the selected setups in rotation, and print their medians."""
    server = PostgresAdmin(db_settings)
    benches = {n: LongJobsBenchmark(n, load_system(n), server, redis) for n in names}
    results = defaultdict(list)
    for _, (system, kind) in product(range(options.turns), options.setups):
        if system in benches:
            name = f"{system}, {kind}"
            figures = benches[system].measure_kind(kind, options.n)
            results[name].append(figures)
            print(format_medians(name, [figures], FORMATS), file=sys.stderr, flush=True)
    print(f"PostgreSQL {server.version()}, {options.n} jobs, {options.turns} turns\n")
    print(f"| setup | {' | '.join(FORMATS)} | seconds, range |")
    print("|---" * (len(FORMATS) + 2) + "|")
    for name, turns in results.items():
        seconds = [figures["seconds"] for figures in turns]
        spread = f"{min(seconds):.1f} to {max(seconds):.1f}"
        print(f"{format_medians(name, turns, FORMATS)} {spread} |")
    print(f"\n{format_versions(names)}")


def parse_args() -> argparse.Namespace:
    parser = create_parser("peers.long_jobs", __doc__, n=100, turns=1, only="")
    options = parser.parse_args()
    options.setups = [s for s in SETUPS if re.search(options.only, ", ".join(s))]
    options.systems = list(dict.fromkeys(system for system, _ in options.setups))
    return options


if __name__ == "__main__":
    run_program(lambda: compare(measure, parse_args()))
