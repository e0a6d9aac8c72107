"""Notice when claims on InnoDB are slowed down by the index entries of finished jobs.

InnoDB keeps these entries while an old snapshot may need them. MariaDB's locking read
looks up the row of each one: those before the first due job and, unless it reaches its
LIMIT, those after the last. A plain read passes over them a page at a time.

So once locking reads have become slow, a claim first reads its jobs without locks. The
locking read then starts at the first of them, and its LIMIT is their number. This costs
a round trip, which is why it isn't always done.
"""

from math import inf

from django_leasequeue import clock

# A locking read is slow if it takes longer than this, plus some time for each job.
SLOW_SECONDS, _SECONDS_PER_JOB = 0.025, 0.0001
# A single slow read is more likely due to a busy machine.
MAX_CONSECUTIVE_SLOW_READS = 3
# Seconds after which a claim tries again whether the plain read is still needed.
RETRY_SECONDS = 300.0


class SlowLockDetector:
    """Decides from a worker's earlier claims whether the next one should read its jobs first."""

    def __init__(self) -> None:
        self._consecutive_slow_reads = 0
        self._read_first_until = -inf

    @property
    def should_read_first(self) -> bool:
        """Whether to find the jobs with a plain read before locking them."""
        return clock.now() < self._read_first_until

    def record_read(self, seconds: float, job_count: int) -> None:
        """Record a locking read that no plain read has preceded."""
        is_slow = seconds > SLOW_SECONDS + _SECONDS_PER_JOB * job_count
        self._consecutive_slow_reads = (
            self._consecutive_slow_reads + 1 if is_slow else 0
        )
        if self._consecutive_slow_reads >= MAX_CONSECUTIVE_SLOW_READS:
            self._read_first_until = clock.now() + RETRY_SECONDS
