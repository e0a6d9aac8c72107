"""Distinguish a job from another job that has the same id.

A database reuses ids after a failover or restore that lost commits, and SQLite reuses
them after a rollback. An instance that was loaded earlier must not act on the new job,
so a job is identified by its id together with its random `nonce`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db.models import Q

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def get_job_lookup_kwargs(job: Job) -> dict[str, Any]:
    """Return the filter() keywords that identify this instance's job.

    Only the id is used if the instance was constructed manually or loaded without its
    nonce.
    """
    if job._state.adding or "nonce" not in job.__dict__:
        return {"pk": job.pk}
    return {"pk": job.pk, "nonce": job.__dict__["nonce"]}


def same_job_filter(job: Job) -> Q:
    """Return a Q object that matches this instance's job, but not a job that reuses its id."""
    return Q(**get_job_lookup_kwargs(job))
