"""Times dispatches and pick-ups in the same way for every database and queue."""

import statistics
import time
from collections.abc import Callable, Iterable

BATCH_SIZE = 1000
# The warm-up makes enough calls for psycopg to start preparing the statement.
WARM_UP_CALLS = 6
# Seconds between two dispatches to an idle worker.
DISPATCH_INTERVAL_SECONDS = 0.05
# Maximum number of jobs whose pick-up latency is measured.
MAX_LATENCY_SAMPLES = 100
# A bulk dispatch gets this many times more jobs, so that it lasts long enough to time.
MANY_SCALE = 10

type DispatchOne = Callable[[int], object]


def warm_up(dispatch: DispatchOne) -> None:
    """Dispatch a few jobs with negative numbers."""
    for number in range(-WARM_UP_CALLS, 0):
        dispatch(number)


def time_singly(dispatch: DispatchOne, count: int) -> float:
    """Dispatch `count` jobs one by one, and return the elapsed seconds."""
    started = time.perf_counter()
    for number in range(count):
        dispatch(number)
    return time.perf_counter() - started


def time_batches(dispatch: Callable[[Iterable[int]], object], count: int) -> float:
    """Dispatch `count` jobs in batches, and return the elapsed seconds."""
    started = time.perf_counter()
    for start in range(0, count, BATCH_SIZE):
        dispatch(range(start, min(start + BATCH_SIZE, count)))
    return time.perf_counter() - started


def dispatch_at_intervals(dispatch: DispatchOne, count: int) -> list[tuple[int, int]]:
    """Dispatch jobs at intervals and return (job number, time the call returned) for each."""
    returned = []
    for number in range(count):
        dispatch(number)
        returned.append((number, time.monotonic_ns()))
        time.sleep(DISPATCH_INTERVAL_SECONDS)  # Let the worker become idle again.
    return returned


def get_latency(
    returned: dict[int, int], started: dict[int, int]
) -> tuple[float, float]:
    """Return the median and the p99 of the milliseconds from a dispatch to its job's start."""
    waits = sorted((started[number] - returned[number]) / 1e6 for number in returned)
    return statistics.median(waits), waits[max(int(len(waits) * 0.99) - 1, 0)]
