"""Decide which of several idle worker processes reacts to new jobs on PostgreSQL.

Processes that would claim the same jobs are peers. Each one announces its load (the number
of jobs that it holds) with a NOTIFY, or that it can take no more. PostgreSQL delivers
notifications to all listeners in the same order, so the peers agree on a ranking without
asking each other. Only the first one polls when a job is dispatched or becomes due.

The ranking only saves polls, and errors in it are cheap:

- A process doesn't know the announcements from before it connected. It may then rank itself
  too high, which costs a poll, but never too low.
- A frozen or dead process keeps its rank. The others still poll, and one that finds a
  neglected job evicts the first process from everybody's ranking.
"""

import secrets
from math import inf

from django_leasequeue import clock
from django_leasequeue.worker.options import WorkerOptions

# Peers that become full within this many seconds of each other are probably facing a burst.
_BURST_SECONDS = 0.25
# An eviction is this prefix and a list of ids, which must fit in NOTIFY's 8,000 bytes.
_EVICTION_PREFIX, _MAX_IDS_PER_EVICTION = "evict:", 400


def get_peer_group(options: WorkerOptions) -> str:
    """Return a string that is equal for processes that claim the same jobs."""
    selection = options.selection
    if selection.has_wildcard:
        return repr([options.suspects, "except", sorted(selection.exclude)])
    return repr([options.suspects, "only", sorted(selection.queues)])


class PeerRanking:
    """One process's view of the peers that can take jobs, including itself.

    The lowest load ranks first, so that long jobs spread over the processes. Among equal
    loads the latest announcement ranks first, so that quick jobs stay with one process,
    whose connections are open.

    Only one thread may call the methods, but any thread may read the attributes.
    """

    def __init__(self) -> None:
        self._own_id = secrets.token_hex(8)
        # Maps the id of each process to its load, with the latest announcement first.
        self._loads: dict[str, int] = {}
        # The ids of the processes that rank before this one, in order.
        self.ahead: list[str] = []
        self._burst_length, self._last_full_at = 0, -inf
        # The ids that were evicted since an evicted process last turned out to be alive.
        self._evicted: set[str] = set()

    def __len__(self) -> int:
        return len(self._loads)

    @property
    def is_first(self) -> bool:
        """Whether this process must react to new jobs."""
        return not self.ahead

    @property
    def announced_load(self) -> int | None:
        """This process's load as its peers know it, or None if they don't count on it."""
        return self._loads.get(self._own_id)

    def build_announcement(self, load: int | None) -> str:
        """Return the announcement of this process's load. None means that it is full."""
        return self._own_id if load is None else f"{self._own_id} {load}"

    def build_eviction(self) -> str:
        """Return an announcement that removes the first process.

        If that process is alive after all, it announces its load again. Until that happens,
        each eviction removes twice as many, since a machine's processes die together.
        """
        count = min(len(self._evicted) + 1, _MAX_IDS_PER_EVICTION)
        return _EVICTION_PREFIX + ",".join(self.ahead[:count])

    def record_announcement(self, announcement: str) -> bool:
        """Update the ranking, and return whether this process should poll now."""
        was_first = self.is_first
        is_full = False
        if announcement.startswith(_EVICTION_PREFIX):
            self._evict(announcement.removeprefix(_EVICTION_PREFIX).split(","))
        else:
            peer_id, _, load = announcement.partition(" ")
            self._record_load(peer_id, int(load) if load.isdecimal() else None)
            is_full = not load
        ranked = sorted(self._loads, key=self._loads.__getitem__)
        if self._own_id in self._loads:
            del ranked[ranked.index(self._own_id) :]
        self.ahead = ranked
        # The previous first process may have left jobs behind, or known of a delayed one.
        if self.is_first:
            return not was_first
        # Each process that a burst fills makes one more process poll, so that the burst
        # spreads exponentially instead of from one process to the next.
        return (
            is_full and self._own_id in self._loads and len(ranked) < self._burst_length
        )

    def _record_load(self, peer_id: str, load: int | None) -> None:
        if peer_id in self._evicted:
            self._evicted.clear()
        was_full = self._loads.pop(peer_id, None) is None
        if load is None:
            is_burst = clock.now() - self._last_full_at < _BURST_SECONDS
            self._burst_length = self._burst_length + 1 if is_burst else 1
            self._last_full_at = clock.now()
            return
        self._loads = {peer_id: load, **self._loads}
        if was_full:
            # If processes become free as fast as others become full, there is no burst.
            self._burst_length = max(self._burst_length - 1, 0)

    def _evict(self, peer_ids: list[str]) -> None:
        for peer_id in peer_ids:
            self._loads.pop(peer_id, None)
        self._evicted.update(peer_ids)

    def clear(self) -> None:
        """Forget all announcements, because later ones may have been missed."""
        self._loads, self.ahead = {}, []

    def record_dispatch(self) -> None:
        """Record that a job has arrived, which explains the next process that becomes full."""
        self._last_full_at = -inf
