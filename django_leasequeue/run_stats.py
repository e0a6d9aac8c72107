"""Statistics of runs: counts by outcome, and histograms of wait and run times."""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

# The upper bounds of a histogram's buckets, in seconds. Stored counts depend on them.
BOUNDS = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 21600)


@dataclass(slots=True)
class Histogram:
    """Durations in seconds. `counts`: how many are in each bucket of BOUNDS, and above the last."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    sum: float = 0.0

    @property
    def count(self) -> int:
        """How many durations there are."""
        return sum(self.counts)

    def merge(self, counts: list[int], seconds: float) -> None:
        """Add the counts and the sum of another histogram."""
        self.counts = [a + b for a, b in zip(self.counts, counts, strict=True)]
        self.sum += seconds

    def quantile(self, part: float) -> float | None:
        """Estimate a quantile, such as 0.95, as Prometheus does; None without durations."""
        rank, lower = part * self.count, 0.0
        for upper, count in zip(BOUNDS, self.counts, strict=False):
            if count and rank <= count:
                return lower + (upper - lower) * rank / count
            rank, lower = rank - count, upper
        return lower if self.count else None


@dataclass(slots=True)
class RunStats:
    """Some runs: how many had each outcome, how long they waited, and how long they took."""

    outcomes: Counter[str] = field(default_factory=Counter)
    wait: Histogram = field(default_factory=Histogram)
    run: Histogram = field(default_factory=Histogram)

    def add(self, outcome: str, waited: float | None, seconds: float) -> None:
        """Count one run."""
        self.outcomes[outcome] += 1
        self.run.counts[bisect_left(BOUNDS, seconds)] += 1
        self.run.sum += seconds
        if waited is not None:
            self.wait.counts[bisect_left(BOUNDS, waited)] += 1
            self.wait.sum += waited

    def as_stored(self) -> dict[str, Any]:
        """Return the numbers as JSON values."""
        # Binary fractions add up exactly in any order. A sum that fell by a rounding error would
        # look like a restart to Prometheus. With a backlog, waits soon add up to billions of
        # seconds, so they get a coarser fraction.
        return {
            "outcomes": self.outcomes,
            "wait": [self.wait.counts, round(self.wait.sum * 256) / 256],
            "run": [self.run.counts, round(self.run.sum * 1024**2) / 1024**2],
        }

    def merge(self, stored: dict[str, Any]) -> None:
        """Add what as_stored() has returned for other runs."""
        self.outcomes.update(stored["outcomes"])
        self.wait.merge(*stored["wait"])
        self.run.merge(*stored["run"])
