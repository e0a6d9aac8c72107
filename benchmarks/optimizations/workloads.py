"""The situations in which optimizations are measured.

Each takes a kind of database and a number of jobs, starts its servers, and yields a function
that measures once. Most also set up Django, so they import the models only afterwards.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from statistics import mean
from typing import Any

from benchmarks.harness import database, dispatching
from benchmarks.harness.workers import RUNJOBS, process_tree_cpu_seconds, run_workers
from benchmarks.peers.redis import running_redis
from benchmarks.preload import project
from benchmarks.preload.measures import preloading_setup

# Figures by name. Lower is better.
type Costs = dict[str, float]
type Measure = Callable[[], Costs]
type Workload = Callable[[str, int], AbstractContextManager[Measure]]

# These take ten seconds, and so include a worker's periodic checks.
_MAX_STEADY_JOBS = 200
_SETTLING_SECONDS = 1.0
_OPEN_SNAPSHOT_SQL = {
    "postgresql": ["BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1"],
    "mysql": [
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "START TRANSACTION WITH CONSISTENT SNAPSHOT",
    ],
}


@contextmanager
def throughput(
    kind: str, count: int, *, measure: str, prefetch: bool = True
) -> Iterator[Measure]:
    """Take a measure of `benchmarks.speed` that counts jobs per second."""
    settings = json.dumps({"PREFETCH": prefetch})
    with database.django_database(kind, BENCHMARK_SETTINGS=settings) as db_settings:
        from benchmarks.speed.measures import SpeedBenchmark

        run = SpeedBenchmark(db_settings, count).measures()[measure]
        yield lambda: {"ms per job": 1000 / run().value}


@contextmanager
def cached_jobs(kind: str, count: int, *, task: str) -> Iterator[Measure]:
    """Run a backlog of jobs that each read a key from Redis and update a row."""
    with (
        running_redis() as redis,
        database.django_database(kind, BENCHMARK_CACHE=redis.url) as db_settings,
    ):
        from benchmarks.speed.measures import SpeedBenchmark

        run = SpeedBenchmark(db_settings, count).measure_real_jobs
        yield lambda: {"ms per job": 1000 / run(task).value}


@contextmanager
def steady_jobs(
    kind: str,
    count: int,
    *,
    processes: int = 1,
    settling_seconds: float = _SETTLING_SECONDS,
) -> Iterator[Measure]:
    """Dispatch about twenty jobs a second, which each update a row, to an idle worker."""
    with database.temporary_database_and_server(kind) as (db_settings, server):
        database.setup_django(db_settings)
        from benchmarks.models import Row

        count = min(count, _MAX_STEADY_JOBS)
        Row.objects.bulk_create(Row(pk=number) for number in range(count))
        yield partial(
            _measure_steady_jobs,
            db_settings,
            [server.process.pid] if server else [],
            count,
            processes,
            settling_seconds,
        )


def _measure_steady_jobs(
    db_settings: dict[str, Any],
    server_pids: list[int],
    count: int,
    processes: int,
    settling_seconds: float,
) -> Costs:
    from benchmarks.tasks import real
    from django_leasequeue.models import Worker

    with run_workers([*RUNJOBS, f"--processes={processes}"], db_settings) as running:

        def read_cpu_seconds() -> float:
            return sum(map(process_tree_cpu_seconds, running.pids + server_pids))

        records = running.records
        records.release_workers()
        running.wait_for(
            lambda: Worker.objects.live().count() >= processes, interval=0.1
        )
        # One at a time, since a worker adapts only after several slow claims.
        warm = len(dispatching.dispatch_at_intervals(real.dispatch, min(count, 40)))
        running.wait_for(lambda: records.count == warm)
        time.sleep(settling_seconds)
        before = read_cpu_seconds()
        returned = dict(dispatching.dispatch_at_intervals(real.dispatch, count))
        running.wait_for(lambda: records.count == warm + count)
        cpu_seconds = read_cpu_seconds() - before
        # A later start of a number replaces that of the warm-up.
        started = dict(sorted(records.all()))
    # Unlike the median, the mean includes the jobs that arrive during a slow check.
    wait = mean(started[number] - returned[number] for number in returned)
    return {"pick-up, ms": wait / 1e6, "CPU ms per job": 1000 * cpu_seconds / count}


@contextmanager
def old_snapshot(
    kind: str, count: int, *, scale: int, processes: int = 1
) -> Iterator[Measure]:
    """Like `steady_jobs()`, after `scale * count` jobs have finished under an open snapshot."""
    with steady_jobs(kind, count, processes=processes) as measure:
        from django.db import connections

        from benchmarks.harness import rows, state

        holder = connections["direct"]
        with holder.cursor() as cursor:
            for sql in _OPEN_SNAPSHOT_SQL[holder.vendor]:
                cursor.execute(sql)
        rows.insert_and_finish_jobs(scale * count)
        state.analyze(state.JOB_TABLE)
        yield measure


@contextmanager
def large_project(kind: str, count: int) -> Iterator[Measure]:
    """Take the measures of `benchmarks.preload`, on fewer jobs because each is slow."""
    with (
        project.temporary_project(min(count, project.MODULES)) as directory,
        preloading_setup(kind, directory) as setup,
    ):
        yield lambda: {
            "memory, MiB": sum(setup.measure_memory(min(count, 400))) / 2**20,
            "CPU ms per job": 1000 * setup.measure_cpu(max(count // 200, 1)),
        }
