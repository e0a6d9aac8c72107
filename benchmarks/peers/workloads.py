"""The backlogs of limited and chained jobs, and how they are timed and verified.

Every queue gets the same backlogs, so nothing here needs Django.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.harness.distance import DelayingProxy
from benchmarks.harness.record import StartRecords
from benchmarks.harness.workers import RunningWorkers

# No run comes close to this rate, so the figures show the cost of counting alone.
RATE_LIMIT, RATE_PERIOD_SECONDS = 100_000, 60
# Timing starts after this many seconds, or after a tenth of the jobs if that is sooner.
WARM_UP_SECONDS = 0.5
# The task's INSERT, which is left out of the round trips.
TASK_ROUND_TRIPS = 1
# The heading for each place of the server: direct, and behind the proxy.
PLACES = {"near": "near", "far": "1.5 ms away"}

# Maps a unit, such as "jobs/s", to the measured value.
type Figures = dict[str, float]


@dataclass(frozen=True)
class Workload:
    """A backlog of jobs that each insert a row.

    The jobs take turns among `keys` concurrency keys, which each have this `limit`.
    With `as_steps`, the links of a chain are the steps of a single job.
    """

    keys: int = 0
    limit: int = 1
    has_rate: bool = False
    is_chain: bool = False
    as_steps: bool = False

    def key(self, number: int) -> str:
        """Return the concurrency key of the job with this number."""
        return f"key {number % self.keys}"


WORKLOADS = {
    "plain jobs": Workload(),
    "200 keys of limit 1": Workload(keys=200),
    "one key of limit 4": Workload(keys=1, limit=4),
    "one key of limit 1": Workload(keys=1),
    "a rate that has room": Workload(has_rate=True),
    "50 keys and a rate": Workload(keys=50, has_rate=True),
    "one key of limit 1 and a rate": Workload(keys=1, has_rate=True),
    "a link of a chain": Workload(is_chain=True),
    # Steps are the usual way to write a sequence in DBOS, so they are compared as well.
    "a step of one job": Workload(is_chain=True, as_steps=True),
}


def time_backlog(
    running: RunningWorkers,
    count: int,
    seconds: float,
    proxies: Sequence[DelayingProxy],
) -> Figures:
    """Release the workers and time them after a warm-up, for `seconds` or until the last job."""
    records = running.records

    def read_counters() -> tuple[float, ...]:
        trips = sum(proxy.round_trips for proxy in proxies)
        return records.count, time.perf_counter(), trips

    def read_counters_after(jobs: int, max_seconds: float) -> tuple[float, ...]:
        deadline = time.perf_counter() + max_seconds
        running.wait_for(
            lambda: records.count >= jobs or time.perf_counter() > deadline
        )
        # Read the counters just after a job has started, so that they cover whole jobs.
        next_job = min(records.count + 1, count)
        running.wait_for(lambda: records.count >= next_job)
        return read_counters()

    running.wait_for(lambda: records.processes > 0)
    released = read_counters()
    records.release_workers()
    first = read_counters_after(count // 10, WARM_UP_SECONDS)
    if first[0] >= count:
        # A tiny backlog can be gone by the end of the warm-up.
        first = released
    last = read_counters_after(count, seconds)
    jobs, elapsed, trips = (end - start for start, end in zip(first, last, strict=True))
    figures = {"jobs/s": jobs / elapsed}
    if proxies:
        figures["round trips"] = trips / jobs - TASK_ROUND_TRIPS
    return figures


def verify(workload: Workload, records: StartRecords, inserted: list[int]) -> None:
    """Raise AssertionError if a job ran twice, exceeded its limit or overtook its predecessor.

    Call this after the workers have stopped. `inserted` has the numbers of the rows.
    """
    starts, ends = records.all(), dict(records.ends())
    for numbers in ([number for number, _ in starts], inserted):
        if repeated := [n for n, runs in Counter(numbers).items() if runs > 1]:
            raise AssertionError(f"These jobs ran more than once: {repeated[:10]}.")
    if missing := ends.keys() - set(inserted):
        raise AssertionError(f"These jobs have no row: {sorted(missing)[:10]}.")
    changes = defaultdict(list)
    for number, started in starts:
        if workload.is_chain and number and ends.get(number - 1, started + 1) > started:
            raise AssertionError(f"Job {number} started before its predecessor ended.")
        if workload.keys:
            changes[workload.key(number)].append((started, 1))
            if number in ends:
                changes[workload.key(number)].append((ends[number], -1))
    for key, steps in changes.items():
        concurrent = 0
        for _, step in sorted(steps):
            concurrent += step
            if concurrent > workload.limit:
                raise AssertionError(f"{concurrent} jobs of {key!r} ran at once.")
