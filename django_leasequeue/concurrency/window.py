"""The sliding window of a rate limit: which starts count now, and when one more is allowed.

Times are microseconds since 1970 by the database's clock, so that no rounding can break a limit.
"""

from datetime import UTC, datetime, timedelta

SECOND = 1_000_000
_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)
# Entries that a window keeps exactly. Each start rewrites the whole list, so it has to be short.
EXACT = 250


def to_micros(at: datetime) -> int:
    """Return an aware datetime as microseconds since 1970."""
    return (at - _EPOCH) // _MICROSECOND


def to_datetime(micros: int) -> datetime:
    """Return microseconds since 1970 as an aware datetime."""
    return _EPOCH + micros * _MICROSECOND


class Window:
    """The starts of the last `per` seconds before `now`.

    `stored`: that of an earlier window: [time, number of starts], oldest first.
    """

    def __init__(self, stored: list[list[int]], per: float, now: int) -> None:
        self._length, self._now = round(per * SECOND), now
        self.starts = [[at, count] for at, count in stored if at + self._length > now]
        # What to store. Old starts go only with a new one, since the clock may be set back.
        self.stored = stored
        self.used: int = sum(count for _, count in self.starts)

    def opens_at(self, limit: int) -> int:
        """Return the first instant, now or later, at which fewer than `limit` starts count."""
        # If the clock was set back, starts that are forgotten by now would count again. So the
        # window stays closed until the clock has caught up with the latest start.
        opens = max(self._now, self.starts[-1][0]) if self.starts else self._now
        left = self.used
        for at, count in self.starts:
            if left < limit:
                break
            left -= count
            opens = max(opens, at + self._length)
        return opens

    def add_start(self) -> None:
        """Count one start now."""
        self.used += 1
        count = 1
        # In a long list, starts that are close together share the time of the latest. They count
        # a little longer than they have to, and never shorter.
        step = 1 if len(self.starts) < EXACT else max(self._length // EXACT, 1)
        if self.starts and self.starts[-1][0] // step == self._now // step:
            count += self.starts.pop()[1]
        self.starts.append([self._now, count])
        self.stored = self.starts
