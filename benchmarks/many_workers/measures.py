"""The measurements on a set of running workers. Django must be set up before the import."""

import bisect
import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from django.core.management import call_command
from django.db import connection

from benchmarks.many_workers.round_trips import RoundTrip, read_round_trips
from benchmarks.speed.measures import RUNJOBS
from benchmarks.speed.workers import RunningWorkers, run_workers
from benchmarks.tasks import sleep, sleep_in_steps
from benchmarks.versions import import_path
from django_leasequeue.conf import conf
from django_leasequeue.models import Job, Worker

# A process counts as woken if it sends a statement this soon after a job became due.
WAKE_UP_NANOSECONDS = 50_000_000
# (name, jobs a second, seconds that each job takes, seconds by which each is delayed)
TRICKLES = [
    ("1 job a second", 1, 0, 0),
    ("5 jobs a second", 5, 0, 0),
    ("20 jobs a second", 20, 0, 0),
    ("5 jobs of 0.5 s a second", 5, 0.5, 0),
    ("2 delayed jobs a second", 2, 0, 1.7),
]
CONNECTION_COUNT_SQL = {
    "postgresql": "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database()",
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE()",
}


class Fleet:
    """Measures running workers. Each method yields (name, formatted figure) pairs."""

    def __init__(self, running: RunningWorkers, threads: int, seconds: float) -> None:
        self._running, self._threads, self._seconds = running, threads, seconds
        self._pids = set(Worker.objects.values_list("pid", flat=True))
        self._numbers = itertools.count()
        self._idle_round_trips_per_second = self._idle_woken = 0.0

    def measure_idle(self) -> Iterator[tuple[str, str]]:
        """Measure the idle cost, which measure_trickle() subtracts."""
        began, cpu_seconds = time.monotonic_ns(), self._running.cpu_seconds()
        time.sleep(self._seconds)
        ended = time.monotonic_ns()
        cpu_seconds = self._running.cpu_seconds() - cpu_seconds
        trips, seconds = self._read(began, ended), (ended - began) / 1e9
        self._idle_round_trips_per_second = len(trips) / seconds
        windows = range(began, ended - WAKE_UP_NANOSECONDS, WAKE_UP_NANOSECONDS)
        self._idle_woken = self._count_woken(trips, list(windows))
        statements = sum(trip.is_statement for trip in trips)
        yield "idle: statements a second", f"{statements / seconds:.0f}"
        if connection.vendor != "postgresql":
            checks = len(trips) - statements
            yield "idle: checks for changes a second", f"{checks / seconds:.0f}"
        yield "idle: the workers' share of a core", f"{cpu_seconds / seconds:.0%}"
        if connection.vendor in CONNECTION_COUNT_SQL:
            yield "idle: connections", str(count_connections())

    def measure_trickle(
        self, name: str, rate: int, duration: float, delay: float
    ) -> Iterator[tuple[str, str]]:
        """Dispatch single jobs at a steady rate."""
        began, due_times = time.monotonic_ns(), {}
        for index in range(max(round(rate * self._seconds), 1)):
            time.sleep(max(index / rate - (time.monotonic_ns() - began) / 1e9, 0))
            number = next(self._numbers)
            # The time is taken first, since a worker may be faster than the call's return.
            due_times[number] = time.monotonic_ns() + int(delay * 1e9)
            sleep.using(delay=delay).dispatch(number, duration)
        starts = self._wait_for_starts(list(due_times))
        # Include the statements that follow the last job.
        time.sleep(duration + 0.3)
        ended = time.monotonic_ns()
        trips, seconds = self._read(began, ended), (ended - began) / 1e9
        extra = len(trips) - self._idle_round_trips_per_second * seconds
        # Some processes would have sent a statement at that moment anyway.
        woken = (
            self._count_woken(trips, list(due_times.values())) - self._idle_woken
        ) / (1 - self._idle_woken / (len(self._pids) + 1))
        waits = [(starts[number] - at) / 1e6 for number, at in due_times.items()]
        # On MySQL and MariaDB the idle cost varies, so the total is the better figure there.
        yield f"{name}: round trips a second", f"{len(trips) / seconds:.0f}"
        yield f"{name}: processes woken", f"{woken:.1f}"
        yield f"{name}: extra round trips", f"{extra / len(waits):.1f}"
        median = statistics.median(waits)
        yield f"{name}: ms to start (worst)", f"{median:.1f} ({max(waits):.0f})"

    def measure_burst(self) -> Iterator[tuple[str, str]]:
        """Dispatch a long job for each thread, all at once."""
        numbers = list(itertools.islice(self._numbers, self._threads))
        Job.objects.dispatch_many(sleep.spec(number, 3) for number in numbers)
        dispatched = time.monotonic_ns()
        last_start = max(self._wait_for_starts(numbers).values())
        milliseconds = (last_start - dispatched) / 1e6
        yield "a job for each thread: ms until all run", f"{milliseconds:.0f}"
        self._wait_until_finished()

    def measure_busy(self) -> Iterator[tuple[str, str]]:
        """Count the connections during a backlog of jobs with steps."""
        if connection.vendor not in CONNECTION_COUNT_SQL:
            return
        numbers = itertools.islice(self._numbers, 3 * self._threads)
        Job.objects.dispatch_many(sleep_in_steps.spec(number, 1) for number in numbers)
        counts = []
        while _has_unfinished_jobs():
            counts.append(count_connections())
            time.sleep(0.1)
        yield "backlog with steps: most connections", str(max(counts))

    def _read(self, since: int, until: int) -> list[RoundTrip]:
        return read_round_trips(self._running.directory, since, until)

    def _count_woken(self, trips: list[RoundTrip], times: list[int]) -> float:
        """Return how many processes sent a statement just after each time, on average."""
        sent = sorted(
            (trip.sent_at, trip.pid)
            for trip in trips
            if trip.is_statement and trip.pid in self._pids
        )

        def count(at: int) -> int:
            first = bisect.bisect(sent, (at,))
            last = bisect.bisect(sent, (at + WAKE_UP_NANOSECONDS,))
            return len({pid for _, pid in sent[first:last]})

        return statistics.mean(map(count, times))

    def _wait_for_starts(self, numbers: list[int]) -> dict[int, int]:
        records = self._running.records
        self._running.wait_for(lambda: records.count > numbers[-1])
        starts = dict(records.all())
        return {number: starts[number] for number in numbers}

    def _wait_until_finished(self) -> None:
        while _has_unfinished_jobs():
            time.sleep(0.1)


@contextlib.contextmanager
def run_fleet(version: Path, db_settings: dict[str, Any], options) -> Iterator[Fleet]:
    """Start workers of one version on empty tables, and wait until they are idle."""
    call_command("flush", interactive=False, verbosity=0)
    threads = options.threads or conf.threads
    command = [*RUNJOBS, f"--processes={options.processes}", f"--threads={threads}"]
    variables = {
        **import_path(version),
        "DJANGO_SETTINGS_MODULE": "benchmarks.many_workers.settings",
    }
    queues = ["--queues=default"] * options.workers + [
        "--queues=other"
    ] * options.others
    with run_workers(command, db_settings, len(queues), variables, queues) as running:
        total = options.processes * len(queues)
        running.wait_for(lambda: Worker.objects.count() == total)
        running.records.release_workers()
        time.sleep(options.settling)
        threads *= options.processes * options.workers
        yield Fleet(running, threads, options.seconds)


def count_connections() -> int:
    """Return the number of connections to the database, apart from this one."""
    with connection.cursor() as cursor:
        cursor.execute(CONNECTION_COUNT_SQL[connection.vendor])
        return cursor.fetchone()[0] - 1


def _has_unfinished_jobs() -> bool:
    return Job.objects.filter(status__in=["pending", "running"]).exists()
