"""The sliding window of a rate limit, which counts recent job starts.

Times are integer microseconds since the Unix epoch, from the database's clock, so that
rounding errors can't cause a limit to be exceeded.
"""

from datetime import UTC, datetime, timedelta

SECOND = 1_000_000
_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)
# Number of entries up to which a window stores exact start times. Each start rewrites
# the whole list, so the list has to stay short.
MAX_EXACT_ENTRIES = 250


def to_micros(timestamp: datetime) -> int:
    """Convert an aware datetime to microseconds since the Unix epoch."""
    return (timestamp - _EPOCH) // _MICROSECOND


def to_datetime(micros: int) -> datetime:
    """Convert microseconds since the Unix epoch to an aware datetime."""
    return _EPOCH + micros * _MICROSECOND


class RateWindow:
    """The job starts within the `per` seconds before `now`.

    `stored` is the saved state of an earlier window: a list of [time, number of
    starts], oldest first.
    """

    def __init__(self, stored: list[list[int]], per: float, now: int) -> None:
        self._length, self._now = round(per * SECOND), now
        self.starts = [
            [timestamp, count]
            for timestamp, count in stored
            if timestamp + self._length > now
        ]
        # The state to save. Expired starts are only dropped when a new one is added,
        # because the clock may be set back.
        self.stored = stored
        self.used: int = sum(count for _, count in self.starts)

    def next_start_at(self, limit: int) -> int:
        """Return the earliest time, from now on, at which `limit` allows another start."""
        # If the clock was set back, starts that were already dropped would be in the
        # window again. So allow no start until the clock has caught up with the latest
        # one.
        available_at = max(self._now, self.starts[-1][0]) if self.starts else self._now
        remaining = self.used
        for timestamp, count in self.starts:
            if remaining < limit:
                break
            remaining -= count
            available_at = max(available_at, timestamp + self._length)
        return available_at

    def add_start(self) -> None:
        """Record a job start at the current time."""
        self.used += 1
        count = 1
        # Once the list is long, merge starts that are close together under the latest
        # time. They then stay in the window slightly too long, which never exceeds the
        # limit.
        bucket_size = (
            1
            if len(self.starts) < MAX_EXACT_ENTRIES
            else max(self._length // MAX_EXACT_ENTRIES, 1)
        )
        if (
            self.starts
            and self.starts[-1][0] // bucket_size == self._now // bucket_size
        ):
            count += self.starts.pop()[1]
        self.starts.append([self._now, count])
        self.stored = self.starts
