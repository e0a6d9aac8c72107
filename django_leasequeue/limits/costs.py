"""Correct the cost that a job's start has added to a rate, for `context.set_cost()`.

A correction belongs to a start in the rate's window, and doesn't touch the job's row. So
it needs no lease, and may be stored after the run has ended.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.db import Error, connections
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import Limit
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits import line_rows, slots
from django_leasequeue.limits.window import RateWindow, datetime_to_micros

if TYPE_CHECKING:
    from django_leasequeue.models import Job


class Charge(NamedTuple):
    """A cost that was added to a rate's window, and the time in microseconds."""

    time: int
    cost: int


@dataclass(slots=True, eq=False)
class RateUsage:
    """The charges of one run to one rate: its start, and then each excess.

    The window merges the costs of different jobs, so only this list can bound a refund.
    """

    rate: Limit
    charges: list[Charge]

    @property
    def cost(self) -> int:
        """The total of the charges."""
        return sum(charge.cost for charge in self.charges)


def store_costs(rows: QuerySet[Job], costs: Mapping[RateUsage, int]) -> None:
    """Change each usage to its given cost, in the database and in the RateUsage.

    A usage stays unchanged if its rate is locked or missing, or after a database error.
    The caller then tries again.
    """
    rates = {usage.rate.waiting_line_id: usage.rate for usage in costs}
    corrected: dict[RateUsage, list[Charge]] = {}
    try:
        with db.write_transaction(rows):
            statements = db.LimitStatements(rows)
            lines = {row.id: _LockedRate(row) for row in statements.lock_lines(rates)}
            charges = {
                usage: line.correct(usage, cost)
                for usage, cost in costs.items()
                if (line := lines.get(usage.rate.waiting_line_id))
            }
            statements.save_lines({pk: line.columns for pk, line in lines.items()})
            if any(line.wakes_jobs for line in lines.values()):
                db.notify_workers(rows.db, rows.model._meta.db_table)
            corrected = charges
    except Error as error:
        # The commit may have succeeded. To stay within the limit either way, a refund
        # counts as stored, while an excess is charged again.
        if not db.is_transient(error, connections[rows.db]):
            for usage in corrected:
                if costs[usage] < usage.cost:
                    usage.charges = corrected[usage]
        raise
    for usage, stored in corrected.items():
        usage.charges = stored
    if skipped := rates.keys() - lines.keys():
        # A run can outlast its rate's row, which is pruned once it is unused.
        existing = db.filter_by_ids(slots.waiting_lines_queryset(rows), skipped)
        if missing := skipped - set(existing.values_list("pk", flat=True)):
            line_rows.create_waiting_lines(rows, [rates[pk] for pk in missing])


class _LockedRate:
    """The locked WaitingLine row of a rate, and the corrections to its window."""

    def __init__(self, row: db.LockedLineRow) -> None:
        assert row.per is not None
        starts = decode_json_column(row.starts)
        # The starts must stay in order, even if the clock was set back, or a claim has
        # recorded one since the clock was read.
        self._now = max(datetime_to_micros(row.now), starts[-1][0] if starts else 0)
        self._row, self._window = row, RateWindow(starts, row.per, self._now)
        self.wakes_jobs = False

    def correct(self, usage: RateUsage, cost: int) -> list[Charge]:
        """Charge an excess now, or refund the latest charges. Return the usage's new charges."""
        charges, change = usage.charges.copy(), cost - usage.cost
        if change > 0:
            self._window.record_job_start(change)
            charges.append(Charge(self._now, change))
        while change < 0:
            last = charges.pop()
            refund = min(-change, last.cost)
            if self._window.refund(last.time, refund) and self._row.wake_at:
                self.wakes_jobs = True
            if refund < last.cost:
                charges.append(Charge(last.time, last.cost - refund))
            change += refund
        return charges

    @property
    def columns(self) -> dict[str, object]:
        """The values to store in the row."""
        row = self._row
        values = line_rows.get_usage_values(self._window, row.per, self._now)
        return values | {"wake_at": row.now if self.wakes_jobs else row.wake_at}
