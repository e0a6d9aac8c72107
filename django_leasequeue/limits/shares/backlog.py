"""Read the first due jobs of each share in a lane, however long its backlog is."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from math import ceil, inf
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.limits.shares.turns import get_weight
from django_leasequeue.limits.window import micros_to_datetime

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# However many shares there are, each must have a turn left when the current round ends.
_MIN_ROUNDS = 2
# Older SQLite versions allow only 999 parameters, and a range takes seven.
_RANGES_PER_QUERY = 125


class _RangeReader:
    """The jobs that have been read from one range of the index."""

    def __init__(self, share_range: db.ShareRange) -> None:
        self.range = share_range
        self.jobs: list[db.SharedJobRow] = []
        self.is_exhausted = False

    @property
    def weight(self) -> int:
        return get_weight(self.jobs[-1]) if self.jobs else 1

    def build_request(self, rounds: float) -> db.RangeRequest | None:
        """Return a request if jobs with a turn, or for this many rounds, may be unread."""
        if not self.jobs:
            # One more job shows that no turns follow, which saves a query.
            return db.RangeRequest(
                self.range, db.EARLIEST_DUE_TIME, 0, ceil(rounds) + 1
            )
        last = self.jobs[-1]
        missing_rounds = rounds - sum(1 / get_weight(job) for job in self.jobs)
        limit = max(ceil(missing_rounds * self.weight), last.has_turn * len(self.jobs))
        if limit < 1:
            return None
        return db.RangeRequest(
            self.range, micros_to_datetime(last.run_at), last.id, limit
        )


class Backlog:
    """The first due jobs of each of a lane's ranges."""

    def __init__(self, rows: QuerySet[Job], ranges: list[db.ShareRange]) -> None:
        self._rows = rows
        self._readers = {
            share_range: _RangeReader(share_range) for share_range in ranges
        }
        #: The number of rounds for which each share's jobs have been read.
        self.rounds = 0.0

    @property
    def jobs(self) -> list[db.SharedJobRow]:
        """The jobs that have been read."""
        # A job is read twice if it is blocked or unblocked between two queries.
        readers = self._readers.values()
        return list({job.id: job for reader in readers for job in reader.jobs}.values())

    @property
    def read_until(self) -> dict[tuple[str, bool], tuple[int, int]]:
        """The `due_order` after which jobs may be unread, by share and `limits is None`.

        Claims keep no order between the jobs with and without `limits`.
        """
        last = (r.jobs[-1] for r in self._readers.values() if not r.is_exhausted)
        return {
            (job.share, job.limits is None): job.due_order
            for job in sorted(last, reverse=True)
        }

    def read(self, window: int) -> Iterator[bool]:
        """Read all jobs with a turn, and about the `window` jobs that should start next.

        Yield False after each query. Another call reads only the jobs that are missing.
        """
        while True:
            self.rounds = self._count_rounds(window)
            requests = [
                request
                for reader in self._readers.values()
                if not reader.is_exhausted
                and (request := reader.build_request(self.rounds))
            ]
            if not requests:
                return
            for start in range(0, len(requests), _RANGES_PER_QUERY):
                self._fetch(requests[start : start + _RANGES_PER_QUERY])
                yield False

    def _fetch(self, requests: list[db.RangeRequest]) -> None:
        fetched = defaultdict(list)
        for job in sorted(db.ShareStatements(self._rows).read_jobs(requests)):
            fetched[job.share, job.blocked].append(job)
        for request in requests:
            reader = self._readers[request.range]
            jobs = fetched[request.range.share, request.range.blocked]
            reader.jobs += jobs
            reader.is_exhausted = len(jobs) < request.limit

    def _count_rounds(self, window: int) -> float:
        """Divide the part of the window that short backlogs leave among the other shares."""
        readers = self._readers.values()
        weights = {r.range.share: r.weight for r in readers if not r.is_exhausted}
        if not weights:
            return inf
        used = sum(len(r.jobs) for r in readers if r.range.share not in weights)
        rounds = (window - used) // sum(weights.values())
        if len(weights) == 1:
            # The only long backlog needs no turns once the other shares' jobs have started.
            counts = Counter(job.share for job in self.jobs if job.share not in weights)
            rounds = min(rounds, max(counts.values(), default=0) + _MIN_ROUNDS)
        return max(rounds, _MIN_ROUNDS)
