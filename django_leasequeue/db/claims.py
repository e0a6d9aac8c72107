"""Execute the statements that claim jobs. jobs/claim.py decides which of them to run."""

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
from django_leasequeue.db.timestamps import adapt_datetime, parse_db_datetime
from django_leasequeue.states import Blocked

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# A timestamp in the form that is fastest to read from each database. See SortableTime.
RawTime = float | str | datetime


class Lane(NamedTuple):
    """All unblocked pending jobs of one queue and priority.

    The jobs of a lane are adjacent in the claim index and ordered by `run_at`, so a
    claim never sorts. Jobs that are not due, or are in a paused queue or one that the
    worker doesn't serve, cost one index lookup per lane, however many there are. Solo
    jobs (which run in a process of their own) and limited jobs have separate lanes.
    """

    queue: str
    priority: int
    # Seconds until the lane's first job is due. Zero or negative if it is due already.
    due_in_seconds: float
    solo: bool
    # False only if no claimable job has a concurrency key, in any lane. Always True on MySQL and
    # MariaDB, where a claim reads its rows before it starts them anyway.
    may_have_keys: bool
    # Whether the lane's jobs have a rate limit or several concurrency keys.
    limited: bool


class LaneRow(NamedTuple):
    """A result row of the lane queries: either a lane, or the summary row about limited jobs."""

    # These columns describe a lane. They are all NULL in the summary row.
    queue: str | None
    priority: int
    due_in_seconds: float
    suspect: int
    may_have_keys: int
    limited: int
    # These columns are only set in the summary row: the lowest `blocked` value among
    # pending limited jobs, and the seconds until the next waiting line is due. MySQL
    # and MariaDB only search for Blocked.NO_BUT_LIMITED.
    min_blocked: int | None
    line_due_in_seconds: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimTarget:
    """The jobs that a claim statement may select, and the lease that it gives them."""

    token: UUID
    worker: str
    lease_seconds: float
    # The lane (queue and priority) to claim from. None if a job is claimed by id only.
    lane: Lane | None = None
    # If set, only the job with this id is claimed.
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
    # Seconds until the job expires. None if it has no expiry or has started before.
    expires_in: float | None
    # When the job last stopped being blocked. None if it was never blocked.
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


def get_lanes(rows: QuerySet[Job], queues: Sequence[str] | None = None) -> list[Lane]:
    """Return the lanes of all queues that are not paused, in no particular order.

    If `queues` is given, only their lanes are read.
    """
    return get_lanes_and_line_delay(rows, queues)[0]


def get_lanes_and_line_delay(
    rows: QuerySet[Job], queues: Sequence[str] | None
) -> tuple[list[Lane], float | None]:
    """Return the result of get_lanes(), and the seconds until the next waiting line is due.

    The seconds are None if no job waits in a line for a rate or concurrency limit.
    """
    statements = get_statements(rows)
    values = {"queues": statements.string_list(queues)} if queues else {}

    def fetch(sql: str) -> list[LaneRow]:
        return [LaneRow(*row) for row in statements.fetch_prepared(sql, values)]

    lane_rows = fetch(statements.lanes_and_summary(named_queues=bool(queues)))
    [summary] = [row for row in lane_rows if row.queue is None]
    # Run the second query only if a limited job can be claimed. Jobs that are blocked
    # in a waiting line have a higher `blocked` value.
    min_blocked = summary.min_blocked
    if min_blocked is not None and min_blocked <= Blocked.NO_BUT_LIMITED:
        lane_rows = fetch(statements.all_lanes(named_queues=bool(queues)))
    # A process that runs release 0.1.0 may have put a limited job into an ordinary lane.
    has_misplaced_job = min_blocked == Blocked.NO
    result = [
        Lane(
            queue=row.queue,
            priority=row.priority,
            due_in_seconds=float(row.due_in_seconds),
            solo=bool(row.suspect),
            may_have_keys=bool(row.may_have_keys) or has_misplaced_job,
            limited=bool(row.limited),
        )
        for row in lane_rows
        if row.queue is not None
    ]
    return result, None if summary.line_due_in_seconds is None else float(
        summary.line_due_in_seconds
    )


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
    """Lock up to `limit` of the target's jobs, and return them in claim order.

    The returned rows already have the values that start_locked() will write. Jobs whose
    ids are in `unwritable` are skipped. Call this inside write_transaction().
    """
    statements = get_statements(rows)
    values = target.as_parameters()
    if target.job_id is not None:
        return _fetch_claimed(statements, statements.lock_by_id(), values)
    values.update(limit=limit, unwritable=statements.id_list(unwritable))
    return _fetch_claimed(statements, statements.lock_due(target.is_limited), values)


def start_locked(
    rows: QuerySet[Job], target: ClaimTarget, locked: list[ClaimedRow]
) -> None:
    """Mark jobs as running. `locked` must come from one lock_due() call in this transaction."""
    if not locked:
        return
    statements = get_statements(rows)
    values = {
        **target.as_parameters(),
        "ids": statements.id_list(row.id for row in locked),
        # Store the time of the SELECT, not of the UPDATE, so that the rows agree with `locked`.
        "now": adapt_datetime(locked[0].claimed_at, statements.connection),
    }
    if statements.execute(statements.start_locked(), values) != len(locked):
        raise DatabaseError("Locked rows were changed unexpectedly.")


def get_claimed_rows(rows: QuerySet[Job], token: UUID) -> list[ClaimedRow]:
    """Return the running jobs that were claimed with this token."""
    statements = get_statements(rows)
    return _fetch_claimed(statements, statements.select_claimed(), {"token": token.hex})


def _fetch_claimed(
    statements: BaseStatements, sql: str, values: Mapping[str, Any]
) -> list[ClaimedRow]:
    fetched = statements.fetch_prepared(sql, values)
    # The last column, `claimed_at`, is usually the same in all rows, so it is parsed only once.
    times = {
        raw: parse_db_datetime(raw, statements.connection)
        for raw in {row[-1] for row in fetched}
    }
    return [ClaimedRow._make((*row[:-1], times[row[-1]])) for row in fetched]
