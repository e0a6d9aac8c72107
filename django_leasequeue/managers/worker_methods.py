"""The methods of `Job.objects` that only workers call.

They are undocumented, but earlier releases published them, so their signatures must not change.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING
from uuid import UUID

from django_leasequeue.concurrency import lines, slots
from django_leasequeue.jobs import claim, lease, settle, steps
from django_leasequeue.jobs.cancel import requested
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.jobs.settle import SettleResult
from django_leasequeue.managers.base import VerbQuerySet, alters_data
from django_leasequeue.outcomes import Outcome
from django_leasequeue.workflows import groups

if TYPE_CHECKING:
    from django_leasequeue.models import Job  # noqa: F401 (used in a string below)


class WorkerMethods(VerbQuerySet["Job"]):
    """The base class of JobQuerySet. Each method calls the function that its docstring names."""

    @alters_data
    def claim(
        self,
        selection: QueueSelection,
        limit: int,
        token: UUID,
        worker: str,
        *,
        expired: bool = True,
        since: float | None = None,
        alone: bool = False,
        at_once: int | None = None,
        likely: object = None,
    ) -> Claim:
        """See jobs.claim.claim. `likely` is ignored, and kept for backward compatibility."""
        request = claim.ClaimRequest(
            selection=selection,
            limit=limit,
            token=token,
            worker=worker,
            solo=alone,
            check_overdue=expired,
            at_once=at_once,
        )
        if since is not None:
            return claim.find_claimed(self._rows(), request, since)
        return claim.claim(self._rows(), request)

    @alters_data
    def claim_job(self, pk: int, token: UUID, worker: str) -> ClaimedJob | None:
        """See jobs.claim.claim_job."""
        return claim.claim_job(self._rows(), pk, token, worker)

    @alters_data
    def call_forgotten(self, after: str = "") -> tuple[str, bool]:
        """See concurrency.slots.wake_forgotten."""
        return slots.wake_forgotten(self._rows(), after)

    @alters_data
    def start_left_behind(self) -> None:
        """See workflows.groups.start_left_behind."""
        groups.start_left_behind(self._rows())

    @alters_data
    def prune_slots(self) -> int:
        """See concurrency.slots.prune and concurrency.lines.prune."""
        return slots.prune(self._rows()) + lines.prune(self._rows())

    def cancel_requested(self, tokens: list[UUID]) -> dict[UUID, set[int]]:
        """See jobs.cancel.requested."""
        return requested(self._rows(), tokens)

    @alters_data
    def progress(self, job: ClaimedJob, text: str) -> bool:
        """See jobs.steps.progress."""
        return steps.progress(self._rows(), job, text)

    @alters_data
    def record_step(
        self, job: ClaimedJob, name: str, result: str, seconds: float, *, first: bool
    ) -> bool:
        """See jobs.steps.record_step."""
        return steps.record_step(self._rows(), job, name, result, seconds, first)

    @alters_data
    def renew(self, token: UUID) -> lease.Renewal:
        """See jobs.lease.renew."""
        return self.renew_all([token])[token]

    @alters_data
    def renew_all(self, tokens: list[UUID]) -> dict[UUID, lease.Renewal]:
        """See jobs.lease.renew."""
        return lease.renew(self._rows(), tokens)

    @alters_data
    def renew_own(self, job: ClaimedJob) -> bool:
        """See jobs.lease.renew_own."""
        return lease.renew_own(self._rows(), job)

    @alters_data
    def settle(
        self,
        finished: list[tuple[ClaimedJob, Outcome]],
        *,
        with_writes: bool = False,
        recognise: bool = True,
    ) -> list[SettleResult]:
        """See jobs.settle.settle."""
        return settle.settle(self._rows(), finished, with_writes, recognise)

    @alters_data
    def release(
        self,
        token: UUID,
        ids: Collection[int] | None = None,
        death: str | None = None,
        *,
        alone: bool = False,
        why: str | None = None,
    ) -> set[int]:
        """See jobs.lease.release."""
        return lease.release(self._rows(), token, ids, death, alone, why)

    @alters_data
    def start_after_groups(
        self, seen: groups.GroupState | None = None
    ) -> groups.GroupCheck:
        """See workflows.groups.start."""
        return groups.start(self._rows(), seen)
