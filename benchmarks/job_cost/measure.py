"""One measurement: dispatch a backlog, start a worker, and read the kernel's counters.

Older versions of the package run this module too, so it must not need their internals.
"""

import contextlib
import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import call_command

import django_leasequeue as leasequeue
from benchmarks import tasks
from benchmarks.harness import state
from benchmarks.harness.workers import (
    RUNJOBS,
    WAIT_TIMEOUT_SECONDS,
    RunningWorkers,
    run_workers,
)
from benchmarks.job_cost.kinds import KINDS, Kind
from benchmarks.models import Row
from benchmarks.peers.workloads import RATE_LIMIT, RATE_PERIOD_SECONDS
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Blocked

# Timing starts after this many seconds, or after a tenth of the jobs if that is sooner.
WARM_UP_SECONDS = 0.3
# More frequent polls would compete with the worker for the CPU.
POLL_SECONDS = 0.01
DAY_SECONDS = 86_400


def measure(
    kind: str, count: int, seconds: float, server_pid: int | None
) -> list[float]:
    """Return jobs per second, and per job the worker's µs, its switches and the server's µs."""
    call_command("flush", interactive=False, verbosity=0)
    if KINDS[kind].is_throttled:
        return measure_burst(kind, count, server_pid)
    if kind != "empty":
        Row.objects.bulk_create(Row(pk=number) for number in range(count))
    dispatch_backlog(kind, count)
    runs_per_job = KINDS[kind].runs_per_job
    with start_worker(kind) as running:
        released = Reading(running, server_pid)
        running.records.release_workers()
        if runs_per_job > 1:
            # All first runs precede the second ones, so no part of the backlog is typical.
            first, seconds = released, WAIT_TIMEOUT_SECONDS
        else:
            wait_for_jobs(running, count // 10, WARM_UP_SECONDS)
            first = Reading(running, server_pid)
            if first.jobs > count / 2:
                first = released  # The warm-up has used up a tiny backlog.
        wait_for_jobs(running, count * runs_per_job, seconds)
        if running.records.count >= count * runs_per_job:
            running.wait_for(lambda: not state.has_unfinished_jobs())
        last = Reading(running, server_pid)
    if Row.objects.filter(changes__gt=1).exists():
        raise AssertionError("A job ran twice.")
    if Job.objects.filter(status="failed").exists():
        raise AssertionError("A job failed.")
    return get_figures(first, last, (last.jobs - first.jobs) / runs_per_job)


def measure_burst(kind: str, count: int, server_pid: int | None) -> list[float]:
    """Like measure(), but for jobs that the worker only puts into waiting lines."""
    customers = min(KINDS[kind].customers, count)
    dispatch_backlog(kind, customers)  # These jobs use the rates up.
    with start_worker(kind) as running:
        running.records.release_workers()
        running.wait_for(lambda: not state.has_unfinished_jobs())
        Queue.objects.pause("default")
        dispatch_backlog(kind, count)
        # This job is behind the burst, so most of the wait for it needs no queries.
        tasks.noop.using(rate=leasequeue.Rate("last", 1, per=1)).dispatch(0)
        first = Reading(running, server_pid)
        Queue.objects.resume("default")
        wait_for_jobs(running, customers + 1, WAIT_TIMEOUT_SECONDS)
        unread = Job.objects.pending().filter(blocked=Blocked.NOT_BLOCKED_WITH_LIMITS)
        running.wait_for(lambda: not unread.exists(), interval=5 * POLL_SECONDS)
        last = Reading(running, server_pid)
    if last.jobs != customers + 1:
        raise AssertionError("A rate was exceeded.")
    return get_figures(first, last, count)


@contextlib.contextmanager
def start_worker(kind: str) -> Iterator[RunningWorkers]:
    """Start a worker, and yield it once it waits in its first job."""
    command = [*RUNJOBS, *KINDS[kind].worker_options]
    db_settings = json.loads(os.environ["BENCHMARK_DATABASE"])
    path = {"PYTHONPATH": os.environ["PYTHONPATH"]}
    with run_workers(command, db_settings, extra_env=path) as running:
        running.wait_for(lambda: running.records.processes == 1)
        yield running


def get_figures(first: "Reading", last: "Reading", jobs: float) -> list[float]:
    """Return the figures of measure() for the jobs between two readings."""
    pairs = zip(first.counters, last.counters, strict=True)
    costs = [(end - start).total() / jobs for start, end in pairs]
    return [jobs / (last.time - first.time), *costs]


def dispatch_backlog(kind: str, count: int) -> None:
    """Dispatch `count` jobs or steps."""
    task = getattr(tasks, KINDS[kind].task)
    if kind == "key":
        task = task.using(concurrency="key")
    elif kind == "rate":
        rate = leasequeue.Rate("api", RATE_LIMIT, per=RATE_PERIOD_SECONDS)
        task = task.using(rate=rate)
    by_customer = [
        task.using(**get_own_options(KINDS[kind], customer))
        for customer in range(KINDS[kind].customers)
    ]
    numbers = [count] if kind == "step" else range(count)
    specs = [by_customer[n % len(by_customer)].spec(n) for n in numbers]
    Job.objects.dispatch_many(leasequeue.chain(*specs) if kind == "chain" else specs)
    for model in apps.get_models():
        if model._base_manager.exists():
            state.analyze(model._meta.db_table)


def get_own_options(kind: Kind, customer: int) -> dict[str, Any]:
    """Return the dispatch options that set one customer's jobs apart."""
    name = f"customer-{customer}"
    rate = (1, DAY_SECONDS) if kind.is_throttled else (RATE_LIMIT, RATE_PERIOD_SECONDS)
    values = {"priority": customer - 100, "rate": leasequeue.Rate(name, *rate)}
    return {option: values.get(option, name) for option in kind.own_options}


def wait_for_jobs(running: RunningWorkers, count: int, seconds: float) -> None:
    """Wait until `count` jobs have started, or until `seconds` have passed and another has."""
    records = running.records
    next_job, deadline = min(records.count + 1, count), time.perf_counter() + seconds
    while records.count < count and time.perf_counter() < deadline:
        time.sleep(POLL_SECONDS)
    running.wait_for(lambda: records.count >= next_job)


class Reading:
    """The number of started jobs and the counters of each thread, at one time."""

    def __init__(self, running: RunningWorkers, server_pid: int | None) -> None:
        self.counters = read_counters(*running.pids)
        self.jobs, self.time = running.records.count, time.perf_counter()
        if server_pid:
            self.counters.append(read_counters(server_pid)[0])


def read_counters(pid: int) -> list[Counter]:
    """Return the CPU microseconds and the context switches of a process tree, by thread."""
    microseconds, switches = Counter(), Counter()
    for thread in list_threads(pid):
        with contextlib.suppress(OSError):  # The thread may have ended.
            nanoseconds, _, runs = map(int, (thread / "schedstat").read_text().split())
            microseconds[thread], switches[thread] = nanoseconds / 1000, runs
    return [microseconds, switches]


def list_threads(pid: int) -> Iterator[Path]:
    """Yield the /proc directory of each thread of a process and its descendants."""
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        yield thread
        with contextlib.suppress(OSError):
            for child in (thread / "children").read_text().split():
                yield from list_threads(int(child))
