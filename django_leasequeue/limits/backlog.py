"""Estimate when a job's rate limits will let it start, from the jobs ahead of it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from fractions import Fraction
from math import gcd
from typing import TYPE_CHECKING, Any

from django.db.models import (
    Case,
    Model,
    OuterRef,
    Q,
    QuerySet,
    Subquery,
    TextField,
    When,
)

from django_leasequeue import db
from django_leasequeue.concurrency import Limit, parse_limits
from django_leasequeue.db.claim_order import LANE_ORDER, due_earlier_condition
from django_leasequeue.db.queries.bounded_reads import force_index_scans
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits import line_entries, slots
from django_leasequeue.limits.window import (
    RateWindow,
    datetime_to_micros,
    micros_to_datetime,
)
from django_leasequeue.states import Blocked, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

MAX_JOBS_TO_READ = 50_000
_LATEST_MICROS = datetime_to_micros(datetime(9999, 1, 1, tzinfo=UTC))


def estimate_start(
    rows: QuerySet[Job], job: Job, since: datetime, limits: list[Limit], passed: Q
) -> dict[str, Any] | None:
    """Return the data of the cause "rate_backlog", or None if no backlog delays the job.

    `since` is the time from which no pause holds the job back, and `limits` are its limits
    in force. `passed` selects the jobs that don't delay it.
    """
    rates = {rate.waiting_line_id: rate for rate in limits if rate.per}
    if not rates:
        return None
    # Read the starts first. Otherwise a job that starts meanwhile would count twice.
    lines = db.filter_by_ids(slots.waiting_lines_queryset(rows), rates)
    starts = dict(lines.values_list("pk", "starts"))
    ahead, more = _find_jobs_ahead(rows, job, passed)

    def get_start(pk: int) -> datetime:
        _, limit, per, cost = rates[pk]
        assert per is not None
        costs = Counter([*ahead[pk], cost])
        return estimate_last_start(starts.get(pk, []), limit, per, costs, since)

    at, pk = max((get_start(pk), pk) for pk in rates)
    data = {**rates[pk].to_json(), "ahead": len(ahead[pk]), "more": more, "at": at}
    return data if data["ahead"] and at > since else None


def estimate_last_start(
    starts: list[list[int]],
    limit: int,
    per: float,
    costs: Counter[int],
    since: datetime,
) -> datetime:
    """Return the earliest time at which a rate can have started all of some jobs.

    `starts` is the rate's stored window, and `costs` counts the jobs by their cost.
    """
    # A job that costs more than the limit in force starts alone.
    total = sum(min(cost, limit) * count for cost, count in costs.items())
    # Equal costs may leave a part of the limit unused in every period.
    usable = limit - limit % gcd(*(min(cost, limit) for cost in costs))
    periods, rest = divmod(total - 1, usable)
    window = RateWindow(starts, per, datetime_to_micros(since))
    at = window.get_next_start_time(limit - rest) + round(periods * per * 1e6)
    return micros_to_datetime(min(at, _LATEST_MICROS))


def _find_jobs_ahead(
    rows: QuerySet[Job], job: Job, passed: Q
) -> tuple[dict[int, list[int]], bool]:
    """Return the costs of the jobs ahead in the job's queue, and whether there may be more.

    The costs are keyed by waiting line id.
    """
    found: list[tuple[Any, ...]] = []
    with force_index_scans(rows.db):
        for candidates in _iter_candidates(rows, job, passed):
            found += candidates[: MAX_JOBS_TO_READ - len(found)]
    ahead: dict[int, list[int]] = defaultdict(list)
    costs_by_share: dict[tuple[int, str], list[int]] = defaultdict(list)
    rounds: dict[tuple[int, str | None], Fraction] = defaultdict(Fraction)
    groups = Counter({row[0]: row[1:] for row in found if row[1]}.values())
    for (limits, *share), count in groups.items():
        key, weight = share or (None, None)
        for limit in parse_limits(decode_json_column(limits)):
            if key is None:
                ahead[limit.waiting_line_id] += [limit.cost] * count
            else:
                costs_by_share[limit.waiting_line_id, key] += [limit.cost] * count
                rounds[limit.waiting_line_id, key] += Fraction(count, weight or 1)
    # Each share gets as many rounds as the earlier jobs of the job's own share take.
    for (line, key), costs in costs_by_share.items():
        ahead[line] += costs[
            : len(costs) * rounds[line, job.share] // rounds[line, key]
        ]
    return ahead, len(found) == MAX_JOBS_TO_READ


def _iter_candidates(
    rows: QuerySet[Job], job: Job, passed: Q
) -> Iterator[QuerySet[Model, Any]]:
    """Yield a query per index range, for each job's id and, if it may be ahead, its limits.

    Until `job` has a turn, any due job of another share may pass it. Rows then also have
    the share (None at a higher priority) and its weight.
    """
    awaits_turn = job.share is not None and job.run_at == job.due_at
    same_priority = Q(priority=job.priority, run_at__lte=db.DatabaseNow())
    earlier = Q(priority=job.priority) & due_earlier_condition(job.run_at, job.pk)
    if awaits_turn:
        earlier |= same_priority & ~Q(share=job.share)
        earlier &= Q(share__isnull=False)
    pending = Q(status=Status.PENDING, queue=job.queue)
    higher = Q(priority__gt=job.priority, run_at__lte=db.DatabaseNow())
    # As a filter, this condition could make the database read any number of rows.
    limits = Case(
        When(pending & (higher | earlier) & ~passed, then="limits"),
        output_field=TextField(),
    )
    share = Case(When(same_priority, then="share"), output_field=TextField())
    columns: list[Any] = [limits, share, "share_weight"] if awaits_turn else [limits]

    # A job may wait in the line of any of its limits. Its entry outlasts a cancel or a change.
    entries = db.force_index(
        slots.waiting_jobs_queryset(rows), db.WAITING_JOB_INDEX_NAME
    ).order_by(*line_entries.WAITING_JOB_ORDERING)
    entry_job = rows.filter(pk=OuterRef("job")).order_by()
    entry_columns = [Subquery(entry_job.values_list(column)) for column in columns]
    for limit in sorted(parse_limits(job.limits), key=lambda limit: not limit.per):
        line = entries.filter(line=limit.waiting_line_id, queue=job.queue)
        rank, due = -job.priority, datetime_to_micros(job.run_at)
        parts = [Q(rank=rank, due__lt=due), Q(rank=rank, due=due, job__lt=job.pk)]
        for part in Q(rank__lt=rank), *([Q(rank=rank)] if awaits_turn else parts):
            yield line.filter(part).values_list("job", *entry_columns)

    # Other jobs are in no line until a worker tries to claim them.
    ready = (
        db.force_index(rows, "leasequeue_claim")
        .filter(
            pending,
            blocked=Blocked.NOT_BLOCKED_WITH_LIMITS,
            limits__isnull=False,
            suspect=0,
        )
        .order_by("priority", *LANE_ORDER)
    )
    parts = [
        Q(priority=job.priority, run_at__lt=job.run_at),
        Q(priority=job.priority, run_at=job.run_at, pk__lt=job.pk),
    ]
    for part in (
        Q(priority__gt=job.priority),
        *([same_priority] if awaits_turn else parts),
    ):
        yield ready.filter(part).values_list("pk", *columns)
