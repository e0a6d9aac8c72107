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

    `bucket_counts` has one entry per bucket in BUCKET_BOUNDS, plus one for longer
    durations.
    """

    bucket_counts: list[int] = field(
        default_factory=lambda: [0] * (len(BUCKET_BOUNDS) + 1)
    )
    total_seconds: float = 0.0

    @property
    def count(self) -> int:
        """The total number of recorded durations."""
        return sum(self.bucket_counts)

    def merge(self, counts: list[int], seconds: float) -> None:
        """Add the counts and the sum of another histogram."""
        self.bucket_counts = [
            a + b for a, b in zip(self.bucket_counts, counts, strict=True)
        ]
        self.total_seconds += seconds

    def quantile(self, fraction: float) -> float | None:
        """Estimate a quantile, such as 0.95, like Prometheus does. Return None if empty."""
        rank, lower = fraction * self.count, 0.0
        for upper, count in zip(BUCKET_BOUNDS, self.bucket_counts, strict=False):
            if count and rank <= count:
                return lower + (upper - lower) * rank / count
            rank, lower = rank - count, upper
        return lower if self.count else None


@dataclass(slots=True)
class RunStats:
    """Statistics for a set of runs: counts by outcome, wait times and run times."""

    outcome_counts: Counter[str] = field(default_factory=Counter)
    wait_times: Histogram = field(default_factory=Histogram)
    run_times: Histogram = field(default_factory=Histogram)

    def record_run(
        self, outcome: str, wait_seconds: float | None, run_seconds: float
    ) -> None:
        """Record the outcome, wait time and duration of one run."""
        self.outcome_counts[outcome] += 1
        self.run_times.bucket_counts[bisect_left(BUCKET_BOUNDS, run_seconds)] += 1
        self.run_times.total_seconds += run_seconds
        if wait_seconds is not None:
            self.wait_times.bucket_counts[bisect_left(BUCKET_BOUNDS, wait_seconds)] += 1
            self.wait_times.total_seconds += wait_seconds

    def as_dict(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serializable dict."""
        # Floats added in a different order can give a slightly lower total, which
        # Prometheus would treat as a counter reset. Rounding the sums to binary
        # fractions such as 1/256 makes their addition exact. Wait times are rounded
        # more coarsely, because with a backlog they soon add up to billions of seconds.
        return {
            "outcomes": self.outcome_counts,
            "wait": [
                self.wait_times.bucket_counts,
                round(self.wait_times.total_seconds * 256) / 256,
            ],
            "run": [
                self.run_times.bucket_counts,
                round(self.run_times.total_seconds * 1024**2) / 1024**2,
            ],
        }

    def merge(self, stored: dict[str, Any]) -> None:
        """Add the statistics from a dict that as_dict() returned."""
        self.outcome_counts.update(stored["outcomes"])
        self.wait_times.merge(*stored["wait"])
        self.run_times.merge(*stored["run"])
