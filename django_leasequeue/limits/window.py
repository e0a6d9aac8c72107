"""The sliding window of a rate limit, which adds up the costs of recent job starts.

Times are integer microseconds since the Unix epoch, from the database's clock, so that
rounding errors can't cause a limit to be exceeded.
"""

from bisect import bisect_left, bisect_right
from datetime import datetime, timedelta
from operator import itemgetter

from django_leasequeue.clock import UNIX_EPOCH

MICROS_PER_SECOND = 1_000_000
_MICROSECOND = timedelta(microseconds=1)
# A rate limit stores the exact times of up to this many starts, and then merges nearby ones.
# Each job start rewrites the whole list, so the list has to stay short.
MAX_EXACT_START_TIMES = 250


def datetime_to_micros(timestamp: datetime) -> int:
    """Convert an aware datetime to microseconds since the Unix epoch."""
    return (timestamp - UNIX_EPOCH) // _MICROSECOND


def micros_to_datetime(micros: int) -> datetime:
    """Convert microseconds since the Unix epoch to an aware datetime."""
    return UNIX_EPOCH + micros * _MICROSECOND


class RateWindow:
    """The sliding window of a rate limit: the job starts in the `per` seconds before `now`.

    `stored` is the saved state of an earlier window: a list of [time, cost], oldest
    first. A start costs 1, unless its Rate says otherwise.
    """

    def __init__(self, stored: list[list[int]], per: float, now: int) -> None:
        self._length_micros, self._now_micros = round(per * MICROS_PER_SECOND), now
        first = bisect_right(stored, now - self._length_micros, key=itemgetter(0))
        self.recent_starts = stored[first:]
        # The start times to save in the database. Times that are too old to count are
        # kept until a new start is recorded, because they would count again if the
        # clock were set back.
        self.job_starts_to_save = stored
        self.usage: int = sum(map(itemgetter(1), self.recent_starts))

    def get_next_start_time(self, threshold: int) -> int:
        """Return the earliest time, now or later, at which the usage is below `threshold`."""
        # If the clock was set back, allow no start until it has caught up with the
        # latest recorded one. Otherwise the limit could be exceeded, because starts
        # that were already discarded as too old would count again.
        available_at = (
            max(self._now_micros, self.recent_starts[-1][0])
            if self.recent_starts
            else self._now_micros
        )
        remaining = self.usage
        for timestamp, cost in self.recent_starts:
            if remaining < threshold:
                break
            remaining -= cost
            available_at = max(available_at, timestamp + self._length_micros)
        return available_at

    def record_job_start(self, cost: int = 1) -> None:
        """Record a job start at the current time."""
        self.usage += cost
        # To keep the list short, merge starts that are close together into one item
        # with the later time. The earlier starts then count towards the limit for
        # slightly too long, which errs on the safe side.
        bucket_size = 1 if self.usage <= MAX_EXACT_START_TIMES else self._bucket_size
        if (
            self.recent_starts
            and self.recent_starts[-1][0] // bucket_size
            == self._now_micros // bucket_size
        ):
            cost += self.recent_starts.pop()[1]
        self.recent_starts.append([self._now_micros, cost])
        self.job_starts_to_save = self.recent_starts

    def refund(self, started_at: int, cost: int) -> bool:
        """Take back `cost` from the start at `started_at`. Return False if it no longer counts.

        The caller must not take back more than that start has added.
        """
        # If the start was merged, its item has a later time in the same bucket.
        index = bisect_left(self.recent_starts, started_at, key=itemgetter(0))
        is_recent = started_at > self._now_micros - self._length_micros
        if not is_recent or index == len(self.recent_starts):
            return False
        item = self.recent_starts[index]
        if item[0] // self._bucket_size != started_at // self._bucket_size:
            return False
        cost = min(cost, item[1])
        item[1] -= cost
        self.usage -= cost
        if not item[1]:
            # Starts without a cost would never be merged, and could make the list long.
            del self.recent_starts[index]
            self.job_starts_to_save = [one for one in self.job_starts_to_save if one[1]]
        return True

    @property
    def _bucket_size(self) -> int:
        return max(self._length_micros // MAX_EXACT_START_TIMES, 1)
