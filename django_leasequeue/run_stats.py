"""Statistics of runs: counts by outcome, and histograms of wait and run times."""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

# The upper bounds of the histogram buckets, in seconds. Changing them would invalidate
# the counts stored in the database.
BUCKET_BOUNDS = (
    0.005,
    0.025,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
    60,
    300,
    900,
    3600,
    21600,
)


@dataclass(slots=True)
class Histogram:
    """A histogram of durations in seconds.

    `counts` has one entry per bucket in BUCKET_BOUNDS, plus one for longer durations.
    """

    counts: list[int] = field(default_factory=lambda: [0] * (len(BUCKET_BOUNDS) + 1))
    sum: float = 0.0

    @property
    def count(self) -> int:
        """The total number of recorded durations."""
        return sum(self.counts)

    def merge(self, counts: list[int], seconds: float) -> None:
        """Add the counts and the sum of another histogram."""
        self.counts = [a + b for a, b in zip(self.counts, counts, strict=True)]
        self.sum += seconds

    def quantile(self, fraction: float) -> float | None:
        """Estimate a quantile, such as 0.95, like Prometheus does. Return None if empty."""
        rank, lower = fraction * self.count, 0.0
        for upper, count in zip(BUCKET_BOUNDS, self.counts, strict=False):
            if count and rank <= count:
                return lower + (upper - lower) * rank / count
            rank, lower = rank - count, upper
        return lower if self.count else None


@dataclass(slots=True)
class RunStats:
    """Statistics for a set of runs: counts by outcome, wait times and run times."""

    outcomes: Counter[str] = field(default_factory=Counter)
    wait: Histogram = field(default_factory=Histogram)
    run: Histogram = field(default_factory=Histogram)

    def add(self, outcome: str, wait_seconds: float | None, run_seconds: float) -> None:
        """Record the outcome, wait time and duration of one run."""
        self.outcomes[outcome] += 1
        self.run.counts[bisect_left(BUCKET_BOUNDS, run_seconds)] += 1
        self.run.sum += run_seconds
        if wait_seconds is not None:
            self.wait.counts[bisect_left(BUCKET_BOUNDS, wait_seconds)] += 1
            self.wait.sum += wait_seconds

    def as_dict(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serializable dict."""
        # Round the sums to binary fractions, which add up exactly in any order.
        # Prometheus would mistake a sum that decreased through a rounding error for a
        # counter reset. With a backlog, wait times soon add up to billions of seconds,
        # so they are rounded more coarsely.
        return {
            "outcomes": self.outcomes,
            "wait": [self.wait.counts, round(self.wait.sum * 256) / 256],
            "run": [self.run.counts, round(self.run.sum * 1024**2) / 1024**2],
        }

    def merge(self, stored: dict[str, Any]) -> None:
        """Add the statistics from a dict that as_dict() returned."""
        self.outcomes.update(stored["outcomes"])
        self.wait.merge(*stored["wait"])
        self.run.merge(*stored["run"])
