"""Track which leases a supervisor renews, and for which child process.

A child claims several jobs with one query, and marks them with a unique id, the claim
token. Leases are grouped by that token. A token is added before the query is sent, and
removed when its last job finishes or its child exits. With `--in-process`, the child is
None.
"""

import threading
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import LeaseTerms

# A lease is renewed this many times per lease period, so that it survives failed renewals.
_RENEWALS_PER_LEASE_PERIOD = 3
# Seconds before retrying a renewal when the job's row is locked or its child is suspended.
_RENEWAL_RETRY_DELAY_SECONDS = 1.0


@dataclass(slots=True)
class JobLease:
    """The lease of one job: how long it lasts and when it was last renewed.

    The worker stops relying on the lease `safety_buffer_seconds` before it really ends.
    """

    lease_seconds: float
    safety_buffer_seconds: float
    renewed_at: float

    @property
    def expires_at(self) -> float:
        """The time at which the worker treats the lease as expired, a little before its
        real end.
        """
        return self.renewed_at + self.lease_seconds - self.safety_buffer_seconds


@dataclass(slots=True, eq=False)
class HeldClaim:
    """Jobs that a child process claimed together, and their leases.

    `token` is the unique id that the claim wrote to the jobs' rows.
    """

    token: UUID
    child: Any
    # When the token's next renewal is due.
    next_renewal_at: float
    # The leases by job id, or None until the child has reported the claim's result.
    leases_by_job_id: dict[int, JobLease] | None = None
    # When the claim's jobs were added to the table.
    claimed_at: float = inf


class LeaseTable:
    """A thread-safe record of the jobs whose leases must be renewed, and when.

    Jobs that were claimed together are grouped under the unique id of that claim, its
    token. A token is registered before its jobs and their lease durations are known.
    Until they are, its renewal is scheduled as if the lease lasted `shortest_lease`
    seconds.

    All times are `clock.now()` values.
    """

    def __init__(self, shortest_lease: float) -> None:
        self._shortest_lease_seconds = shortest_lease
        self._lock = threading.Lock()
        self._claims_by_token: dict[UUID, HeldClaim] = {}
        # The child of each (token, job id) that has lost its lease, but hasn't finished.
        self._children_by_lost_run: dict[tuple[UUID, int], Any] = {}

    # Methods that record the children's reports.

    def register_claim_token(self, token: UUID, child: Any) -> None:
        """Register the token of an upcoming claim, unless it is already registered."""
        now = clock.now()
        claim = HeldClaim(
            token,
            child,
            now + self._shortest_lease_seconds / _RENEWALS_PER_LEASE_PERIOD,
        )
        with self._lock:
            self._claims_by_token.setdefault(token, claim)

    def add_jobs(self, token: UUID, terms: Mapping[LeaseTerms, list[int]]) -> None:
        """Add the jobs claimed with a token.

        `terms` maps (lease seconds, safety buffer, renewal time) to the ids of the
        jobs.
        """
        with self._lock:
            claim = self._claims_by_token.get(token)
            if claim is None:
                return
            leases = claim.leases_by_job_id = claim.leases_by_job_id or {}
            claim.claimed_at = clock.now()
            for values, ids in terms.items():
                leases.update((job_id, JobLease(*values)) for job_id in ids)
                lease, _, renewed_at = values
                claim.next_renewal_at = min(
                    claim.next_renewal_at,
                    renewed_at + lease / _RENEWALS_PER_LEASE_PERIOD,
                )

    def remove_token(self, token: UUID) -> None:
        """Remove a token whose claim returned no jobs."""
        with self._lock:
            self._claims_by_token.pop(token, None)

    def remove_jobs(
        self, token: UUID, ids: Collection[int], *, are_lost: bool = False
    ) -> set[int]:
        """Remove jobs that are finished or lost, and the token if it has no jobs left.

        Return the ids that were still tracked.
        """
        with self._lock:
            if self._children_by_lost_run and not are_lost:
                for pk in ids:
                    self._children_by_lost_run.pop((token, pk), None)
            claim = self._claims_by_token.get(token)
            if claim is None or claim.leases_by_job_id is None:
                return set()
            removed = {pk for pk in ids if claim.leases_by_job_id.pop(pk, None)}
            if are_lost:
                for pk in removed:
                    self._children_by_lost_run[token, pk] = claim.child
            # `next_renewal_at` needs no update: it is already early enough for the remaining jobs.
            if not claim.leases_by_job_id:
                del self._claims_by_token[token]
            return removed

    def remove_child(self, child: Any) -> list[HeldClaim]:
        """Remove and return all claims of a child."""
        with self._lock:
            removed = [h for h in self._claims_by_token.values() if h.child is child]
            for claim in removed:
                del self._claims_by_token[claim.token]
            return removed

    def pop_lost_runs(self, child: Any) -> list[tuple[UUID, int]]:
        """Remove and return a child's unfinished runs that have lost their leases."""
        with self._lock:
            children = self._children_by_lost_run
            runs = [run for run in children if children[run] is child]
            for run in runs:
                del children[run]
            return runs

    # Methods that query the held jobs.

    def get_children_by_token(self, claimed_before: float = inf) -> dict[UUID, Any]:
        """Return a dict that maps each claim token to the child process that claimed with it.

        Tokens without any known jobs are left out, as are claims after `claimed_before`.
        """
        with self._lock:
            return {
                claim.token: claim.child
                for claim in self._claims_by_token.values()
                if claim.leases_by_job_id and claim.claimed_at <= claimed_before
            }

    def get_held_jobs(self) -> set[tuple[UUID, int]]:
        """Return (token, job id) for every held job."""
        with self._lock:
            claims = list(self._claims_by_token.values())
            return {
                (claim.token, job_id)
                for claim in claims
                for job_id in claim.leases_by_job_id or ()
            }

    def get_job_ids(self, claim: HeldClaim) -> set[int]:
        """Return the ids of the jobs held under one claim's token."""
        with self._lock:
            return set(claim.leases_by_job_id or ())

    # Methods that the lease keeper uses for renewals.

    def get_next_renewal_time(self) -> float | None:
        """Return when the next renewal is due, or None if there are no tokens."""
        with self._lock:
            return min(
                (claim.next_renewal_at for claim in self._claims_by_token.values()),
                default=None,
            )

    def get_claims_due_for_renewal(self) -> list[HeldClaim]:
        """Return the claims whose leases are due for renewal.

        If there are any, also include those that are due soon. Renewing them together
        takes fewer queries.
        """
        now = clock.now()
        with self._lock:
            claims = list(self._claims_by_token.values())
            if not any(claim.next_renewal_at <= now for claim in claims):
                return []
            soon = self._shortest_lease_seconds / _RENEWALS_PER_LEASE_PERIOD / 2
            return [claim for claim in claims if claim.next_renewal_at <= now + soon]

    def record_renewal(
        self,
        claim: HeldClaim,
        renewed_ids: set[int],
        locked_ids: set[int],
        sent_at: float,
    ) -> None:
        """Record the result of a lease renewal that was sent at `sent_at`.

        The jobs in `renewed_ids` were renewed. Those in `locked_ids` had locked rows
        and are retried soon.
        """
        with self._lock:
            terms = claim.leases_by_job_id or {}
            for job_id in renewed_ids & terms.keys():
                terms[job_id].renewed_at = sent_at
            shortest = min(
                (t.lease_seconds for t in terms.values()),
                default=self._shortest_lease_seconds,
            )
            claim.next_renewal_at = sent_at + shortest / _RENEWALS_PER_LEASE_PERIOD
            if locked_ids:
                pause = min(
                    _RENEWAL_RETRY_DELAY_SECONDS, shortest / _RENEWALS_PER_LEASE_PERIOD
                )
                claim.next_renewal_at = min(claim.next_renewal_at, clock.now() + pause)

    def postpone_renewal(self, claims: list[HeldClaim]) -> None:
        """Postpone the renewal of these claims for a short time."""
        with self._lock:
            for claim in claims:
                claim.next_renewal_at = clock.now() + _RENEWAL_RETRY_DELAY_SECONDS
