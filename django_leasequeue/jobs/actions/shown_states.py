"""Keep a confirmed action from changing a job that is no longer as the user saw it.

A confirmation carries a fingerprint of each job that it shows. The action skips the jobs
whose current fingerprint isn't among them, and JobSelection checks that again under each
row's lock.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from collections.abc import Iterable, Set
from hashlib import blake2b
from typing import Any

from django_leasequeue.jobs.rows import events
from django_leasequeue.states import Status

STATE_COLUMNS = ("pk", "nonce", "status", "round", "claims", "events")


def get_fingerprint(job: Any, ignores_runs: bool = False) -> str:
    """Return a short hash of a job that has the attributes in STATE_COLUMNS.

    With `ignores_runs`, it stays the same while workers run, requeue or cancel the job.
    It changes if the job succeeds or fails, or if somebody retries or edits it.
    """
    state = [getattr(job, name) for name in STATE_COLUMNS]
    if ignores_runs:
        entries = events.parse_events(job.events)
        manual = [e for e in entries if e["kind"] in (events.RETRIED, events.CHANGED)]
        has_outcome = job.status in (Status.SUCCEEDED, Status.FAILED)
        state = [job.pk, job.nonce, has_outcome, manual[-1:]]
    digest = blake2b(ascii(state).encode(), digest_size=6).digest()
    return urlsafe_b64encode(digest).decode()


def find_stale_ids(jobs: Iterable[Any], shown: Set[str] | None) -> set[int]:
    """Return the jobs that match no fingerprint in `shown`. None means that any state will do."""
    if shown is None:
        return set()
    return {
        job.pk
        for job in jobs
        if get_fingerprint(job) not in shown
        and get_fingerprint(job, ignores_runs=True) not in shown
    }
