"""The columns that a claim reads. ClaimedJob copies those for which it has a field."""

from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple, get_type_hints

from django_leasequeue.db.claim_order import claim_sort_key

# A timestamp in the form that is fastest to read from each database: epoch seconds, a
# string or a datetime.
type RawTimestamp = float | str | datetime


class ClaimedJobRow(NamedTuple):
    """The columns that are read from a job's row when it is claimed, in the order of the SELECT."""

    priority: int
    run_at: RawTimestamp
    concurrency_limit: int | None
    limits: str | None
    timeout: float | None
    # Seconds until the job expires. None if it has no expiry or has started before.
    expires_in: float | None
    expires_at: RawTimestamp | None
    # When the job last stopped being blocked. None if it was never blocked.
    unblocked_at: RawTimestamp | None
    trace_context: str | None
    nonce: int | None
    # The job's creation time. It is only read from the database if `nonce` is None.
    created_at: RawTimestamp | None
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
    redelivered: int | None
    group: str | None
    schedule: str | None
    tick: RawTimestamp | None
    share: str | None
    turn_at: RawTimestamp | None
    run_at_before_turn: RawTimestamp | None
    claims: int
    claimed_at: datetime

    @property
    def sort_key(self) -> tuple[int, RawTimestamp, int]:
        """The key that sorts the jobs of a queue into the order in which they are claimed."""
        return claim_sort_key(self.priority, self.run_at, self.id)


def claimed_job_columns_sql(
    seconds_until_expiry_sql: str,
    timestamp_sql: Callable[[str], str] = str,
    group_sql: str = '"group"',
    operand_sql: Callable[[str], str] = str,
) -> str:
    """Return the SELECT list for a ClaimedJobRow, without its last two columns.

    Each statement appends those two, `claims` and `claimed_at`. `timestamp_sql(column)`
    returns the SQL that reads a datetime column. `group_sql` is the quoted name of `group`.
    For `operand_sql`, see BaseJobStatements.
    """
    started_at, status, attempted_at, nonce = map(
        operand_sql, ["started_at", "status", "last_attempted_at", "nonce"]
    )
    # The job has never started, or is running for the first time.
    is_first_start = (
        f"{started_at} IS NULL OR "
        f"({status} = 'running' AND {started_at} = {attempted_at})"
    )
    expressions = {
        "expires_in": f"CASE WHEN {is_first_start} THEN {seconds_until_expiry_sql} END",
        "created_at": f"CASE WHEN {nonce} IS NULL THEN {timestamp_sql('created_at')} END",
        "errors_text": "errors",
        "group": group_sql,
    }
    for name, annotation in get_type_hints(ClaimedJobRow).items():
        if annotation in (RawTimestamp, RawTimestamp | None):
            expressions.setdefault(name, timestamp_sql(name))
    return ", ".join(expressions.get(name, name) for name in ClaimedJobRow._fields[:-2])
