"""Send the statements of a claim, and return their rows. jobs/claim.py decides which are sent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import DatabaseError
from django.db.models import QuerySet

from django_leasequeue.claim_order import claim_sort_key
from django_leasequeue.db.base import BaseStatements
from django_leasequeue.db.statements import get_statements
from django_leasequeue.db.timestamps import read_time, stored_time
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# A time in the form that is fastest to read from each database: see SortableTime.
RawTime = float | str | datetime


class Lane(NamedTuple):
    """All unblocked pending jobs of one queue and priority.

    They are adjacent in the claim index, in the order of `run_at`, so a claim never sorts. Jobs
    that are not due, or whose queue is paused or not the worker's, cost one index lookup per lane,
    however many they are. Solo jobs and limited jobs have lanes of their own.
    """

    queue: str
    priority: int
    # Seconds until the first job is due.
    due_in: float
    solo: bool
    # False only if no claimable job has a concurrency key, in any lane. Always True on MySQL and
    # MariaDB, where a claim reads its rows before it starts them anyway.
    may_have_keys: bool
    # Whether the jobs have a rate or several concurrency keys.
    limited: bool


class LaneRow(NamedTuple):
    """A row of the statements that find lanes. It is either a lane or the summary of limits."""

    # The columns of a lane. They are all NULL in the summary, which `queue` identifies.
    queue: str | None
    priority: int
    due_in: float
    suspect: int
    may_have_keys: int
    limited: int
    # The columns of the summary: the lowest `blocked` among pending limited jobs, and the seconds
    # until a waiting line is due. MySQL and MariaDB only search for Blocked.NO_BUT_LIMITED.
    min_blocked: int | None
    line_due_in: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimTarget:
    """The jobs that a claim statement may take, and the lease that it gives them."""

    token: UUID
    worker: str
    lease_seconds: float
    # None for a job that is claimed by its id alone.
    lane: Lane | None = None
    # If given, only this job is taken.
    job_id: int | None = None
    even_if_not_due: bool = False

    @property
    def is_limited(self) -> bool:
        """Whether the target is in a lane of limited jobs."""
        return self.lane is not None and self.lane.limited

    def as_parameters(self) -> dict[str, object]:
        """Return the values for the placeholders of the statements."""
        values: dict[str, object] = {
            "token": self.token.hex,
            "worker": self.worker,
            "lease": self.lease_seconds,
            "id": self.job_id,
            "even_if_not_due": self.even_if_not_due,
        }
        if lane := self.lane:
            values.update(
                queue=lane.queue, priority=lane.priority, suspect=int(lane.solo)
            )
        return values


class ClaimedRow(NamedTuple):
    """The columns that a claim reads from a job's row, in the order of its statements."""

    priority: int
    run_at: RawTime
    concurrency_limit: int | None
    limits: str | None
    timeout: float | None
    # Seconds; None if the job does not expire, or has started before.
    expires_in: float | None
    # None if the job was never blocked.
    unblocked_at: RawTime | None
    trace_context: str | None
    nonce: int | None
    # Only read if `nonce` is None.
    created_at: RawTime | None
    id: int
    queue: str
    task: str
    args: str
    kwargs: str
    meta: str
    errors_text: str
    attempts: int
    max_attempts: int
    recoveries: int
    lost_alone: int
    round: int
    concurrency_key: str | None
    claims: int
    claimed_at: datetime

    @property
    def sort_key(self) -> tuple[int, RawTime, int]:
        """The job's position in the claim order of its queue."""
        return claim_sort_key(self.priority, self.run_at, self.id)


def lanes(rows: QuerySet[Job], queues: Sequence[str] | None = None) -> list[Lane]:
    """Return the lanes of all queues that are not paused, in no particular order.

    If `queues` is given, only their lanes are read.
    """
    return lanes_and_lines(rows, queues)[0]


def lanes_and_lines(
    rows: QuerySet[Job], queues: Sequence[str] | None
) -> tuple[list[Lane], float | None]:
    """Return lanes(), and the seconds until a waiting line is due (None if all are empty)."""
    statements = get_statements(rows)
    values = {"queues": statements.string_list(queues)} if queues else {}

    def fetch(sql: str) -> list[LaneRow]:
        return [LaneRow(*row) for row in statements.fetch_prepared(sql, values)]

    lane_rows = fetch(statements.lanes_and_summary(named_queues=bool(queues)))
    [summary] = [row for row in lane_rows if row.queue is None]
    # Jobs that wait in lines have a higher value, so they don't cost this second statement.
    min_blocked = summary.min_blocked
    if min_blocked is not None and min_blocked <= Blocked.NO_BUT_LIMITED:
        lane_rows = fetch(statements.all_lanes(named_queues=bool(queues)))
    # A process of release 0.1.0 may have put a limited job into an ordinary lane.
    has_misplaced_job = min_blocked == Blocked.NO
    found = [
        Lane(
            queue=row.queue,
            priority=row.priority,
            due_in=float(row.due_in),
            solo=bool(row.suspect),
            may_have_keys=bool(row.may_have_keys) or has_misplaced_job,
            limited=bool(row.limited),
        )
        for row in lane_rows
        if row.queue is not None
    ]
    return found, None if summary.line_due_in is None else float(summary.line_due_in)


def start_due(rows: QuerySet[Job], target: ClaimTarget, limit: int) -> list[ClaimedRow]:
    """Start up to `limit` due jobs of the target's lane, and return them in no particular order.

    Jobs with a concurrency key are skipped, and so are locked rows if the server can do that. Not
    available on MySQL and MariaDB.
    """
    statements = get_statements(rows)
    values = {**target.as_parameters(), "limit": limit}
    return _fetch_claimed(statements, statements.start_due(), values)


def lock_due(
    rows: QuerySet[Job], target: ClaimTarget, limit: int, unwritable: Iterable[int]
) -> list[ClaimedRow]:
    """Lock up to `limit` jobs of the target, and return them in claim order.

    The rows have the values that they will have after start_locked(). Jobs whose ids are in
    `unwritable` are skipped. Call this inside write_transaction().
    """
    statements = get_statements(rows)
    values = target.as_parameters()
    if target.job_id is not None:
        return _fetch_claimed(statements, statements.lock_one(), values)
    values.update(limit=limit, unwritable=statements.id_list(unwritable))
    return _fetch_claimed(statements, statements.lock_due(target.is_limited), values)


def start_locked(
    rows: QuerySet[Job], target: ClaimTarget, locked: list[ClaimedRow]
) -> None:
    """Start jobs that one call of lock_due() has returned in the current transaction."""
    if not locked:
        return
    statements = get_statements(rows)
    values = {
        **target.as_parameters(),
        "ids": statements.id_list(row.id for row in locked),
        # Store the time of the read, not of the UPDATE, so that the row agrees with `locked`.
        "now": stored_time(locked[0].claimed_at, statements.connection),
    }
    if statements.execute(statements.start_locked(), values) != len(locked):
        raise DatabaseError("Locked rows were changed unexpectedly.")


def claimed_rows(rows: QuerySet[Job], token: UUID) -> list[ClaimedRow]:
    """Return the running jobs that were claimed with this token."""
    statements = get_statements(rows)
    return _fetch_claimed(statements, statements.claimed(), {"token": token.hex})


def _fetch_claimed(
    statements: BaseStatements, sql: str, values: Mapping[str, Any]
) -> list[ClaimedRow]:
    fetched = statements.fetch_prepared(sql, values)
    # The last column, `claimed_at`, is usually the same in all rows, so it is parsed only once.
    times = {
        raw: read_time(raw, statements.connection)
        for raw in {row[-1] for row in fetched}
    }
    return [ClaimedRow._make((*row[:-1], times[row[-1]])) for row in fetched]
