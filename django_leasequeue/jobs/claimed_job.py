"""ClaimedJob: what a worker knows of a job that it has claimed. Light to make and to pass on."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from math import inf
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_leasequeue import clock, db
from django_leasequeue.fields import read_json
from django_leasequeue.states import Status

if TYPE_CHECKING:
    pass

# Of a job: its `lease`, `buffer` and `renewed_at`.
LeaseTerms = tuple[float, float, float]
# Without a zone, as MySQL and SQLite return their times, which are in UTC.
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001


@dataclass(slots=True, eq=False)
class ClaimedJob:
    """A job as its claim returned it.

    Durations are seconds. Times that are floats are readings of `clock.now()`, which only mean
    something on this machine until it restarts.
    """

    id: int
    queue: str
    task: str
    # JSON texts, parsed where they are used, so that broken JSON fails only this job.
    args: str
    kwargs: str
    meta: str
    errors_text: str
    attempts: int
    max_attempts: int
    # Workers that were lost while they ran it, and those of them that ran nothing else.
    recoveries: int
    lost_alone: int
    round: int
    concurrency_key: str | None
    claims: int
    claimed_at: datetime  # the database's clock, UTC
    worker: str
    token: UUID
    lease: float
    buffer: float
    # When the claim, later the last acknowledged renewal, was sent. The lease ends `lease`
    # seconds after that, or later.
    renewed_at: float = field(default_factory=clock.now)
    # The time limit that its dispatch gave: see the column of Job.
    timeout: float | None = None
    # The job expires then, or a little later, unless its run has begun. None if it does not.
    start_by: float | None = None
    # When the claim's answer came, which is never before `claimed_at`.
    received_at: float = field(default_factory=clock.now)
    # Set before a settle that removes the row, to its final status: the answer may be lost.
    removal_sent: Status | None = None
    # Whether a step was sent to be recorded in this claim.
    has_steps: bool = False
    # The run's latest progress, a JSON text, until it is stored.
    unstored_progress: str | None = None
    # The column `limits`: None unless it has a rate or several concurrency keys.
    limits: object = None
    # The later of `run_at` and `unblocked_at`, and `trace_context`, as the driver returned them.
    due_at: db.RawTime | None = None
    trace_context: str | None = None
    # These tell the job from another with its id: see `identity`. `created_at` is in the same form
    # as `due_at`, and a claim reads it only if `nonce` is None.
    nonce: int | None = None
    created_at: db.RawTime | None = None
    # When its run began, and how long it took; None until then.
    began_at: float | None = None
    seconds: float | None = None

    @classmethod
    def from_row(
        cls,
        row: db.ClaimedRow,
        *,
        worker: str,
        token: UUID,
        lease: float,
        buffer: float,
        sent_at: float,
    ) -> ClaimedJob:
        """Build the job from a row of a claim that was sent at `sent_at`."""
        return cls(
            id=row.id,
            queue=row.queue,
            task=row.task,
            args=row.args,
            kwargs=row.kwargs,
            meta=row.meta,
            errors_text=row.errors_text,
            attempts=row.attempts,
            max_attempts=row.max_attempts,
            recoveries=row.recoveries,
            lost_alone=row.lost_alone,
            round=row.round,
            concurrency_key=row.concurrency_key,
            claims=row.claims,
            claimed_at=row.claimed_at,
            worker=worker,
            token=token,
            lease=lease,
            buffer=buffer,
            renewed_at=sent_at,
            timeout=row.timeout,
            start_by=None if row.expires_in is None else sent_at + row.expires_in,
            limits=None if row.limits is None else read_json(row.limits),
            due_at=row.run_at
            if row.unblocked_at is None
            else max(row.run_at, row.unblocked_at),
            trace_context=row.trace_context,
            nonce=row.nonce,
            created_at=row.created_at,
        )

    @property
    def errors(self) -> list[dict[str, Any]]:
        """The entries of earlier errors, the newest last."""
        return [] if self.errors_text == "[]" else read_json(self.errors_text)

    @property
    def fence(self) -> tuple[int, int]:
        """(job id, number of its claim): rises with every claim of the job."""
        return self.id, self.claims

    @property
    def identity(self) -> str:
        """A text that no other job has, even one that got the same id: see jobs/identity.py."""
        if self.nonce is not None:
            return f"{self.id}:{self.nonce}"
        # An earlier release dispatched the job.
        return f"{self.id}@{_timestamp(self.created_at) or 0:.6f}"

    @property
    def idempotency_key(self) -> str:
        """See JobContext.idempotency_key.

        Never change how it is computed: workers of two releases may run attempts of one round.
        """
        # A replace or change() can give a job new arguments without starting a new round.
        work = [self.identity, self.round, read_json(self.args), read_json(self.kwargs)]
        text = json.dumps(work, sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    @property
    def is_held(self) -> bool:
        """Whether a write would still be accepted, as far as this process knows."""
        return clock.now() < self.renewed_at + self.lease - self.buffer

    @property
    def waited(self) -> float | None:
        """Seconds from when the job was due and unblocked to its start; None if unknown."""
        due = _timestamp(self.due_at)
        # Raw SQL can store '-infinity' on PostgreSQL, and any text on SQLite.
        if due is None or due == -inf or self.began_at is None:
            return None
        waited = self.claimed_at.timestamp() - due + self.began_at - self.received_at
        return waited if waited > 0 else 0.0

    def end_run(self) -> None:
        """Record how long the run took, if it began and that is not recorded yet."""
        if self.began_at is not None and self.seconds is None:
            self.seconds = clock.now() - self.began_at

    def microseconds(self) -> tuple[int, int] | None:
        """Return the time from the claim to the run's start, and the run's length, if it ran."""
        if self.began_at is None or self.seconds is None:
            return None
        return int((self.began_at - self.received_at) * 1e6), int(self.seconds * 1e6)

    def database_time(self) -> datetime:
        """Return the database's present time, computed from the claim's without a query.

        It is behind by the time that the claim's answer took, and never ahead, so that what is
        stored with it sorts before later times of the database.
        """
        elapsed = clock.now() - self.received_at
        return (self.claimed_at + timedelta(seconds=elapsed)).astimezone(UTC)


def _timestamp(at: db.RawTime | None) -> float | None:
    """Return a time that a claim has read as a Unix timestamp; None if it is not a time."""
    if isinstance(at, str):
        try:
            at = datetime.fromisoformat(at)
        except ValueError:
            return None
    if isinstance(at, datetime):
        return at.timestamp() if at.tzinfo else (at - _EPOCH).total_seconds()
    return at


def terms_of(jobs: list[ClaimedJob]) -> dict[LeaseTerms, list[int]]:
    """Return the ids of claimed jobs by the terms of their leases."""
    terms = defaultdict(list)
    for job in jobs:
        terms[job.lease, job.buffer, job.renewed_at].append(job.id)
    return terms


def new_token() -> UUID:
    """Return a token for one claim: a UUID of version 7, of which later ones sort later.

    So their index grows at its end; tokens in random order would split its pages.
    """
    random = int.from_bytes(os.urandom(10))
    value = (time.time_ns() // 1_000_000) << 80 | random
    # The version and variant bits replace some of the random ones.
    value = value & ~(0xF << 76) | 7 << 76
    return UUID(int=value & ~(3 << 62) | 2 << 62)
