"""Tell a job from another job that has the same id.

A database hands out ids again after a failover or a restore that lost commits, and SQLite does
after a rollback. An instance that was read before then must not act on the new job, so a job is
identified by its id together with its random `nonce`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import Q

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def identity_of(job: Job) -> dict[str, Any]:
    """Return the field values that identify this instance's job.

    Only the id is known of an instance that was made by hand or read without its nonce.
    """
    if job._state.adding or "nonce" not in job.__dict__:
        return {"pk": job.pk}
    return {"pk": job.pk, "nonce": job.__dict__["nonce"]}


def same_job(job: Job) -> Q:
    """Return the condition that a row is this instance's job."""
    return Q(**identity_of(job))
