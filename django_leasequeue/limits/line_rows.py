"""Create, read and prune the WaitingLine row of each limit. See waiting_lines.py."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import Limit
from django_leasequeue.fields import DATABASE_NOW
from django_leasequeue.limits import slots
from django_leasequeue.limits.line_entries import WaitingJobEntry
from django_leasequeue.limits.slots import RETRY_SECONDS, waiting_lines_queryset
from django_leasequeue.limits.window import (
    MICROS_PER_SECOND,
    RateWindow,
    datetime_to_micros,
    micros_to_datetime,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# How long to keep a limit's database row once it is unused: no jobs wait for it, and
# its last job start is too old to count towards the rate.
_EMPTY_LINE_RETENTION_MICROS = 3600 * MICROS_PER_SECOND
USED_AT_PRECISION_MICROS = 60 * MICROS_PER_SECOND


class MissingWaitingLinesError(Exception):
    """Raised if the WaitingLine rows for some rate or concurrency limits don't exist yet.

    A claim can't always create them in its own transaction. The caller then creates them
    with create_waiting_lines() and retries the claim.
    """

    def __init__(self, limits: list[Limit]) -> None:
        self.limits = limits
        super().__init__(limits)


class Reservation(NamedTuple):
    """The cost of a waiting job, for which other queues leave room from the time `since`."""

    job: int
    cost: int
    queue: str
    since: int


@dataclass(slots=True)
class WaitingLineState:
    """A WaitingLine row that this transaction has locked."""

    pk: int
    key: str
    rate_period_seconds: float | None
    # The rate limit's sliding window. None if the line belongs to a concurrency key.
    rate_window: RateWindow | None
    # The ids of the limits that all jobs in this line have.
    shared_limit_ids: set[int]
    has_waiting_jobs: bool
    used_at: int
    # The time of the next check. None if no job waits.
    wake_at: int | None
    reservation: Reservation | None
    # The limit that replaces the jobs' own, if any.
    override: int | None
    # The end of the key's pause. None if the key isn't paused.
    paused_until: int | None
    needs_saving: bool = False
    # Whether a job has started or moved to another line, so that the next must be woken.
    has_advanced: bool = False
    # The number of jobs that have stopped waiting for this limit during this
    # transaction, because they now wait for another of their limits.
    jobs_moved_to_other_lines: int = 0
    # A cache of the line's first entries, keyed by queue and then by job id.
    first_entries_by_queue: dict[str, dict[int, WaitingJobEntry]] = field(
        default_factory=dict
    )

    def check_by(self, time: int) -> None:
        """Make sure that the line's next check is due no later than `time`."""
        if self.wake_at is None or time < self.wake_at:
            self.wake_at, self.needs_saving = time, True

    def get_threshold(self, limit: int, cost: int) -> int:
        """Return the usage below which a job may start, given its own limit and its cost.

        A job that costs more than an override starts when nothing else uses the limit.
        """
        return max((self.override or limit) - cost, 0) + 1

    def get_thresholds(
        self, entries: list[WaitingJobEntry], queue: str, now: int
    ) -> list[int]:
        """Return, for each of a queue's sorted entries, the usage below which its job may start.

        The costs of the entries ahead and another queue's reservation count as used.
        """
        thresholds, total_cost, reservation = [], 0, self.reservation
        if reservation and reservation.queue != queue and reservation.since <= now:
            total_cost = reservation.cost
        for entry in entries:
            thresholds.append(self.get_threshold(entry.limit, entry.cost) - total_cost)
            total_cost += entry.cost
        return thresholds

    def get_column_values(self) -> dict[str, object]:
        """Return the values to store in the line's row."""
        return {
            **get_usage_values(
                self.rate_window, self.rate_period_seconds, self.used_at
            ),
            "shared": json.dumps(sorted(self.shared_limit_ids), separators=(",", ":")),
            "reservation": self.reservation and json.dumps(self.reservation),
            "wake_at": self.wake_at and micros_to_datetime(self.wake_at),
        }


def get_usage_values(
    window: RateWindow | None, per: float | None, used_at: int
) -> dict[str, object]:
    """Return the values of the columns that record a limit's recent use."""
    retention = round((per or 0) * MICROS_PER_SECOND) + _EMPTY_LINE_RETENTION_MICROS
    # Round up, because an update is far cheaper if no indexed column changes.
    kept_until = used_at + retention
    kept_until += -kept_until % USED_AT_PRECISION_MICROS
    starts = window.job_starts_to_save if window else []
    return {
        "starts": json.dumps(starts, separators=(",", ":")),
        "used_at": micros_to_datetime(used_at),
        "kept_until": micros_to_datetime(kept_until),
    }


def insert_lines(
    statements: db.LimitStatements, limits: Iterable[Limit]
) -> list[db.LockedLineRow] | None:
    return statements.create_lines(
        [(limit.waiting_line_id, limit.key, limit.per) for limit in limits],
        _EMPTY_LINE_RETENTION_MICROS / MICROS_PER_SECOND,
    )


def create_waiting_lines(rows: QuerySet[Job], limits: list[Limit]) -> set[int]:
    """Create the lines that a claim lacked. Return the ids of those that another claim creates."""
    created = db.retry_transient(
        rows.db,
        RETRY_SECONDS,
        lambda: insert_lines(db.LimitStatements(rows, between_claims=True), limits),
    )
    if created is not None:
        return {limit.waiting_line_id for limit in limits} - {row.id for row in created}
    table = waiting_lines_queryset(rows)
    times = {
        "used_at": db.DatabaseNow(),
        "kept_until": db.DatabaseNow(_EMPTY_LINE_RETENTION_MICROS / MICROS_PER_SECOND),
    }
    new_lines = [
        table.model(pk=limit.waiting_line_id, key=limit.key, per=limit.per, **times)
        for limit in sorted(limits, key=lambda limit: limit.waiting_line_id)
    ]
    create = partial(table.bulk_create, new_lines, ignore_conflicts=True)
    db.retry_transient(rows.db, RETRY_SECONDS, create)
    return set()


def get_exhausted_rate_limits(
    rows: QuerySet[Job], limits: list[Limit]
) -> dict[Limit, datetime]:
    """Return the rate limits that are used up, each with the time when it next allows a start.

    No locks are taken.
    """
    rates = {limit.waiting_line_id: limit for limit in limits if limit.per is not None}
    queryset = db.filter_by_ids(waiting_lines_queryset(rows), rates).order_by(
        "key", "per"
    )
    exhausted = {}
    for pk, starts, per, now in queryset.values_list(
        "pk", "starts", "per", DATABASE_NOW
    ):
        available_at = micros_to_datetime(
            RateWindow(starts, per, datetime_to_micros(now)).get_next_start_time(
                rates[pk].threshold
            )
        )
        if available_at > now:
            exhausted[rates[pk]] = available_at
    return exhausted


def prune_unused_waiting_lines(rows: QuerySet[Job]) -> int:
    """Delete the rows of limits with no waiting jobs or recent starts. Return the count."""
    table, removed = waiting_lines_queryset(rows), 0
    unused = {"wake_at__isnull": True, "kept_until__lt": db.DatabaseNow()}

    def delete_if_unused(ids: list[int]) -> int:
        with db.write_transaction(rows):
            locked_ids = db.lock_available_ids(db.filter_by_ids(table, ids, **unused))
            return (
                db.delete_rows(db.filter_by_ids(table, locked_ids)) if locked_ids else 0
            )

    while True:
        ids = list(
            table.filter(**unused).values_list("pk", flat=True)[: slots.KEY_BATCH_SIZE]
        )
        count = (
            db.retry_transient(rows.db, RETRY_SECONDS, delete_if_unused, ids)
            if ids
            else 0
        )
        removed += count
        if count < slots.KEY_BATCH_SIZE:
            return removed
