"""Apply the pauses and overrides of keys to the jobs that a sweep has read."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.concurrency import limits_to_column_values
from django_leasequeue.db import SharedJobRow
from django_leasequeue.limits.limit_keys import LimitsInForce
from django_leasequeue.limits.shares.turns import get_limits

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def apply_limits_in_force(
    rows: QuerySet[Job], jobs: list[SharedJobRow]
) -> list[SharedJobRow]:
    """Leave out the paused jobs, and give the others the limits in force.

    Turns lie before the oldest job that takes part in them. If that were a paused job,
    all other shares would pass the jobs that became due during the pause.
    """
    in_force = LimitsInForce(
        rows, {limit.key for job in jobs for limit in get_limits(job)}
    )
    result = []
    for job in jobs:
        limits = get_limits(job)
        if any(limit.key in in_force.pauses for limit in limits):
            continue
        if any(limit.waiting_line_id in in_force.overrides for limit in limits):
            columns = limits_to_column_values(map(in_force.apply, limits))
            columns["limits"] = columns["limits"] and json.dumps(columns["limits"])
            job = job._replace(**columns)
        result.append(job)
    return result
