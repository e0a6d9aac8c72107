"""Track which leases a supervisor renews, and for which child process.

Leases are grouped by token: one claim, one token, any number of jobs. A token comes in before
its claim is sent, gets its jobs, loses them as they finish, and goes with the last one, or
when the child that runs its jobs is let go. With `--in-process` None stands for the child.
"""

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import LeaseTerms

# A lease is renewed after this part of it, so that two renewals in a row may fail.
_PART = 3
# Seconds until a renewal is tried again for a job whose row another transaction has locked,
# or whose child is stopped.
_BUSY_PAUSE = 1.0


@dataclass(slots=True)
class Term:
    """The lease of one job. `lease` and `buffer` in seconds, `renewed_at` by `clock.now()`."""

    lease: float
    buffer: float
    renewed_at: float

    @property
    def over_at(self) -> float:
        """When the lease must be taken for over: no write would be accepted any more."""
        return self.renewed_at + self.lease - self.buffer


@dataclass(slots=True, eq=False)
class Holding:
    """A token and the jobs that its child holds by it."""

    token: UUID
    child: Any
    # When to renew it next.
    due_at: float
    # By job id; None until the answer to the claim is known.
    terms: dict[int, Term] | None = None


class LeaseTable:
    """The tokens with their jobs. Every method may be called in any thread.

    All times are by `clock.now()`. `shortest_lease`: the seconds to go by until a token's
    jobs are known.
    """

    def __init__(self, shortest_lease: float) -> None:
        self._shortest = shortest_lease
        self._lock = threading.Lock()
        self._holdings: dict[UUID, Holding] = {}

    # What the children report.

    def announce(self, token: UUID, child: Any) -> None:
        """Enter a token that a claim is about to use; a second call changes nothing."""
        now = clock.now()
        holding = Holding(token, child, now + self._shortest / _PART)
        with self._lock:
            self._holdings.setdefault(token, holding)

    def claimed(self, token: UUID, terms: Mapping[LeaseTerms, list[int]]) -> None:
        """Enter the jobs that were claimed with a token, as `terms_of` returns them."""
        with self._lock:
            holding = self._holdings.get(token)
            if holding is None:
                return
            known = holding.terms = holding.terms or {}
            for values, ids in terms.items():
                known.update((job_id, Term(*values)) for job_id in ids)
                lease, _, renewed_at = values
                holding.due_at = min(holding.due_at, renewed_at + lease / _PART)

    def unused(self, token: UUID) -> None:
        """Remove a token with which nothing was claimed."""
        with self._lock:
            self._holdings.pop(token, None)

    def finished(self, token: UUID, ids: Iterable[int]) -> None:
        """Remove jobs whose runs are settled."""
        with self._lock:
            holding = self._holdings.get(token)
            if holding is None or holding.terms is None:
                return
            for job_id in ids:
                holding.terms.pop(job_id, None)
            # `due_at` stays: it is never later than the other jobs need.
            if not holding.terms:
                del self._holdings[token]

    def leave(self, child: Any) -> list[Holding]:
        """Remove and return everything that a child holds."""
        with self._lock:
            left = [h for h in self._holdings.values() if h.child is child]
            for holding in left:
                del self._holdings[holding.token]
            return left

    # What is held.

    def held(self) -> dict[UUID, Any]:
        """Return the tokens by which jobs are held, with their children."""
        with self._lock:
            return {h.token: h.child for h in self._holdings.values() if h.terms}

    def jobs(self) -> set[tuple[UUID, int]]:
        """Return the jobs that are held, by token and id."""
        with self._lock:
            holdings = list(self._holdings.values())
            return {(h.token, job_id) for h in holdings for job_id in h.terms or ()}

    def ids(self, holding: Holding) -> set[int]:
        """Return the ids of the jobs that are held by one token."""
        with self._lock:
            return set(holding.terms or ())

    # What the keeper renews.

    def next_due(self) -> float | None:
        """Return when the next token is to be renewed; None if there is none."""
        with self._lock:
            return min((h.due_at for h in self._holdings.values()), default=None)

    def due(self) -> list[Holding]:
        """Return what is to be renewed now, together with what is due soon anyway.

        So the tokens of many claims come to be renewed together, in few statements.
        """
        now = clock.now()
        with self._lock:
            holdings = list(self._holdings.values())
            if not any(holding.due_at <= now for holding in holdings):
                return []
            soon = self._shortest / _PART / 2
            return [holding for holding in holdings if holding.due_at <= now + soon]

    def renewed(
        self,
        holding: Holding,
        ids: set[int],
        busy: set[int],
        sent_at: float,
    ) -> None:
        """Note a renewal, sent at `sent_at`: `ids` are renewed, `busy` had locked rows."""
        with self._lock:
            terms = holding.terms or {}
            for job_id in ids & terms.keys():
                terms[job_id].renewed_at = sent_at
            shortest = min((t.lease for t in terms.values()), default=self._shortest)
            holding.due_at = sent_at + shortest / _PART
            if busy:
                pause = min(_BUSY_PAUSE, shortest / _PART)
                holding.due_at = min(holding.due_at, clock.now() + pause)

    def postpone(self, holdings: list[Holding]) -> None:
        """Note that these are not renewed now, and are due again soon."""
        with self._lock:
            for holding in holdings:
                holding.due_at = clock.now() + _BUSY_PAUSE

    def take_lost(self, holding: Holding, ids: set[int]) -> set[int]:
        """Remove those of `ids` that have not finished meanwhile, and return them."""
        with self._lock:
            terms = holding.terms or {}
            lost = ids & terms.keys()
            for job_id in lost:
                del terms[job_id]
            # `due_at` stays: it is never later than the other jobs need.
            if lost and not terms:
                self._holdings.pop(holding.token, None)
            return lost
