"""Track which leases a supervisor renews, and for which child process.

Leases are grouped by token; each claim has one token and any number of jobs. A token is
added before its claim is sent, and removed when its last job finishes or its child
exits. With `--in-process`, the child is None.
"""

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.claimed_job import LeaseTerms

# A lease is renewed this many times per lease period, so that it survives failed renewals.
_RENEWALS_PER_LEASE = 3
# Seconds before retrying a renewal when the job's row is locked or its child is suspended.
_RETRY_DELAY_SECONDS = 1.0


@dataclass(slots=True)
class JobLease:
    """The lease of one job. `lease` and `buffer` are seconds; `renewed_at` is a
    clock.now() time.
    """

    lease: float
    buffer: float
    renewed_at: float

    @property
    def expires_at(self) -> float:
        """When the lease effectively expires: from the safety buffer on, writes are refused."""
        return self.renewed_at + self.lease - self.buffer


@dataclass(slots=True, eq=False)
class HeldClaim:
    """A claim token, the child that owns it, and the leases of the jobs claimed with it."""

    token: UUID
    child: Any
    # When the token's next renewal is due.
    due_at: float
    # The leases by job id, or None until the child has reported the claim's result.
    terms: dict[int, JobLease] | None = None


class LeaseTable:
    """A thread-safe registry of claim tokens and the leases of their jobs.

    All times are `clock.now()` values. `shortest_lease` is the lease, in seconds, that
    is assumed until a token's jobs are known.
    """

    def __init__(self, shortest_lease: float) -> None:
        self._shortest_lease = shortest_lease
        self._lock = threading.Lock()
        self._claims: dict[UUID, HeldClaim] = {}

    # Methods that record the children's reports.

    def announce(self, token: UUID, child: Any) -> None:
        """Add a token that a claim is about to use, unless it is already present."""
        now = clock.now()
        claim = HeldClaim(
            token, child, now + self._shortest_lease / _RENEWALS_PER_LEASE
        )
        with self._lock:
            self._claims.setdefault(token, claim)

    def add_jobs(self, token: UUID, terms: Mapping[LeaseTerms, list[int]]) -> None:
        """Add the jobs claimed with a token. `terms` maps lease terms to job ids."""
        with self._lock:
            claim = self._claims.get(token)
            if claim is None:
                return
            leases = claim.terms = claim.terms or {}
            for values, ids in terms.items():
                leases.update((job_id, JobLease(*values)) for job_id in ids)
                lease, _, renewed_at = values
                claim.due_at = min(
                    claim.due_at, renewed_at + lease / _RENEWALS_PER_LEASE
                )

    def remove_token(self, token: UUID) -> None:
        """Remove a token whose claim returned no jobs."""
        with self._lock:
            self._claims.pop(token, None)

    def remove_jobs(self, token: UUID, ids: Iterable[int]) -> None:
        """Remove jobs whose outcomes are stored, and the token if it has no jobs left."""
        with self._lock:
            claim = self._claims.get(token)
            if claim is None or claim.terms is None:
                return
            for job_id in ids:
                claim.terms.pop(job_id, None)
            # `due_at` needs no update: it is already early enough for the remaining jobs.
            if not claim.terms:
                del self._claims[token]

    def remove_child(self, child: Any) -> list[HeldClaim]:
        """Remove and return all claims of a child."""
        with self._lock:
            removed = [h for h in self._claims.values() if h.child is child]
            for claim in removed:
                del self._claims[claim.token]
            return removed

    # Methods that query the held jobs.

    def children_by_token(self) -> dict[UUID, Any]:
        """Return a dict that maps each token that has jobs to its child."""
        with self._lock:
            return {
                claim.token: claim.child
                for claim in self._claims.values()
                if claim.terms
            }

    def jobs(self) -> set[tuple[UUID, int]]:
        """Return (token, job id) for every held job."""
        with self._lock:
            claims = list(self._claims.values())
            return {
                (claim.token, job_id)
                for claim in claims
                for job_id in claim.terms or ()
            }

    def ids(self, claim: HeldClaim) -> set[int]:
        """Return the ids of the jobs held under one claim's token."""
        with self._lock:
            return set(claim.terms or ())

    # Methods that the lease keeper uses for renewals.

    def next_due(self) -> float | None:
        """Return when the next renewal is due, or None if there are no tokens."""
        with self._lock:
            return min((claim.due_at for claim in self._claims.values()), default=None)

    def due_claims(self) -> list[HeldClaim]:
        """Return the claims that are due for renewal and, if any, those that are due soon.

        Renewing some early aligns the tokens' schedules, so that fewer statements are
        needed.
        """
        now = clock.now()
        with self._lock:
            claims = list(self._claims.values())
            if not any(claim.due_at <= now for claim in claims):
                return []
            soon = self._shortest_lease / _RENEWALS_PER_LEASE / 2
            return [claim for claim in claims if claim.due_at <= now + soon]

    def record_renewal(
        self,
        claim: HeldClaim,
        ids: set[int],
        busy: set[int],
        sent_at: float,
    ) -> None:
        """Record a renewal sent at `sent_at`: `ids` were renewed; `busy` rows were locked."""
        with self._lock:
            terms = claim.terms or {}
            for job_id in ids & terms.keys():
                terms[job_id].renewed_at = sent_at
            shortest = min(
                (t.lease for t in terms.values()), default=self._shortest_lease
            )
            claim.due_at = sent_at + shortest / _RENEWALS_PER_LEASE
            if busy:
                pause = min(_RETRY_DELAY_SECONDS, shortest / _RENEWALS_PER_LEASE)
                claim.due_at = min(claim.due_at, clock.now() + pause)

    def postpone(self, claims: list[HeldClaim]) -> None:
        """Postpone the renewal of these claims for a short time."""
        with self._lock:
            for claim in claims:
                claim.due_at = clock.now() + _RETRY_DELAY_SECONDS

    def take_lost(self, claim: HeldClaim, ids: set[int]) -> set[int]:
        """Remove and return the jobs among `ids` that haven't finished in the meantime."""
        with self._lock:
            terms = claim.terms or {}
            lost = ids & terms.keys()
            for job_id in lost:
                del terms[job_id]
            # `due_at` needs no update: it is already early enough for the remaining jobs.
            if lost and not terms:
                self._claims.pop(claim.token, None)
            return lost
