"""The measurements of limits and chains. Each one starts a default worker on empty tables."""

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from django.core.management import call_command

from benchmarks.distance import DelayingProxy
from benchmarks.limit_speed.specs import build_specs
from benchmarks.limit_speed.workloads import (
    TASK_ROUND_TRIPS,
    WORKLOADS,
    Figures,
    Workload,
    time_backlog,
    verify,
)
from benchmarks.models import InsertedRow
from benchmarks.speed import state
from benchmarks.speed.client import DISPATCH_INTERVAL_SECONDS
from benchmarks.speed.measures import RUNJOBS
from benchmarks.speed.workers import RunningWorkers, run_workers
from benchmarks.tasks import insert
from benchmarks.versions import import_path
from django_leasequeue import chain
from django_leasequeue.models import Dependency, Job

# A latency is the median of at least this many samples, after one that warms up.
MIN_SAMPLES = 3
# The number of plain jobs that run just before a chain of two.
OTHER_JOBS = 20


@dataclass(frozen=True)
class Setup:
    """The worker's version and DATABASES entry, and the size of each measurement."""

    version: Path
    db_settings: dict[str, Any]
    proxies: list[DelayingProxy]
    count: int
    seconds: float

    @property
    def round_trips(self) -> int:
        """The number of round trips that the workers have made so far."""
        return sum(proxy.round_trips for proxy in self.proxies)


def measure_backlog(workload: Workload, setup: Setup) -> Figures:
    """Measure a worker's throughput on a backlog."""
    count = workload.size(setup.count)
    _empty_tables()
    Job.objects.dispatch_many(build_specs(insert, workload, count))
    state.analyze(state.JOB_TABLE)
    if workload.is_chain:
        state.analyze(Dependency._meta.db_table)
    with _run_worker(setup, workload) as running:
        figures = time_backlog(running, count, setup.seconds, setup.proxies)
    if workload.is_chain:
        figures["ms"] = 1000 / figures.pop("jobs/s")
    return figures


def measure_job_alone(setup: Setup, has_delayed_keyed_job: bool = False) -> Figures:
    """Measure the time from the dispatch of a plain job to its start on an idle worker."""
    _empty_tables()
    if has_delayed_keyed_job:
        insert.using(concurrency="later", delay=3600).dispatch(-1)
    numbers = itertools.count()

    def sample(running: RunningWorkers) -> tuple[int, int]:
        number, before = next(numbers), setup.round_trips
        insert.dispatch(number)
        dispatched = time.monotonic_ns()
        started = _wait_for_run(running, number)
        # Let the worker store the outcome and become idle again.
        time.sleep(DISPATCH_INTERVAL_SECONDS)
        return started - dispatched, setup.round_trips - before - TASK_ROUND_TRIPS

    return _measure_latency(setup, sample)


def measure_link_after_other_jobs(setup: Setup) -> Figures:
    """Measure the time between the starts of two chained jobs that come after plain jobs."""
    _empty_tables()
    numbers = itertools.count()

    def sample(running: RunningWorkers) -> tuple[int, int]:
        others = list(itertools.islice(numbers, OTHER_JOBS))
        Job.objects.dispatch_many(map(insert.spec, others))
        _wait_for_run(running, others[-1])
        time.sleep(DISPATCH_INTERVAL_SECONDS)
        first, second, before = next(numbers), next(numbers), setup.round_trips
        Job.objects.dispatch_many(chain(insert.spec(first), insert.spec(second)))
        delay = _wait_for_run(running, second) - _wait_for_run(running, first)
        time.sleep(DISPATCH_INTERVAL_SECONDS)
        return delay, (setup.round_trips - before) / 2 - TASK_ROUND_TRIPS

    return _measure_latency(setup, sample)


MEASURES: dict[str, Callable[[Setup], Figures]] = {
    **{name: partial(measure_backlog, load) for name, load in WORKLOADS.items()},
    "a link after other jobs": measure_link_after_other_jobs,
    "a job alone": measure_job_alone,
    "a job alone, a keyed job due in an hour": partial(
        measure_job_alone, has_delayed_keyed_job=True
    ),
}


def _measure_latency(
    setup: Setup, sample: Callable[[RunningWorkers], tuple[int, float]]
) -> Figures:
    """Return the medians of `sample()`, which returns (nanoseconds, round trips per job)."""
    with _run_worker(setup, Workload()) as running:
        running.records.release_workers()
        sample(running)
        samples, deadline = [], time.perf_counter() + setup.seconds
        while len(samples) < MIN_SAMPLES or time.perf_counter() < deadline:
            samples.append(sample(running))
    delays, trips = zip(*samples, strict=True)
    figures = {"ms": statistics.median(delays) / 1e6}
    if setup.proxies:
        figures["round trips"] = statistics.median(trips)
    return figures


@contextlib.contextmanager
def _run_worker(setup: Setup, workload: Workload) -> Iterator[RunningWorkers]:
    """Start a default worker. On exit, stop it and verify the jobs that it has run."""
    path = import_path(setup.version)
    with run_workers(RUNJOBS, setup.db_settings, extra_env=path) as running:
        yield running
        running.stop()
        inserted = list(InsertedRow.objects.values_list("number", flat=True))
        verify(workload, running.records, inserted)
        succeeded = Job.objects.filter(status="succeeded").count()
        if succeeded != running.records.count:
            raise AssertionError(
                f"{running.records.count} jobs ran, but {succeeded} succeeded."
            )


def _wait_for_run(running: RunningWorkers, number: int) -> int:
    """Wait until the job's task has returned, and return its start time."""
    running.wait_for(lambda: number in dict(running.records.ends()))
    return dict(running.records.all())[number]


def _empty_tables() -> None:
    call_command("flush", interactive=False, verbosity=0)
