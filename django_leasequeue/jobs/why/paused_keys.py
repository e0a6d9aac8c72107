"""Tell which pauses and overrides of keys and tasks apply to a job.

A job's row doesn't show a pause: the job is blocked like any job that waits for a limit, or still
unblocked if no worker has tried to claim it yet.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import TYPE_CHECKING

from django.apps import apps
from django.db.models import (
    Case,
    Exists,
    F,
    OuterRef,
    Q,
    QuerySet,
    TextField,
    Value,
    When,
)
from django.db.models.functions import Concat, Length, Replace
from django.db.models.lookups import LessThan

from django_leasequeue.concurrency import (
    Limit,
    get_job_limits,
    get_waiting_line_id,
    limits_to_column_values,
)
from django_leasequeue.limits.limit_keys import (
    IS_PAUSED,
    HasTaskAndLimits,
    LimitsInForce,
    get_own_limits,
    limit_keys_queryset,
)
from django_leasequeue.limits.live.task_keys import get_task_keys, get_task_names
from django_leasequeue.states import Blocked
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def get_job_keys(job: Job | HasTaskAndLimits) -> list[str]:
    """Return the keys whose pause or override applies to the job, its task's first."""
    own_keys = [limit.key for limit in get_own_limits(job)]
    return list(dict.fromkeys([*get_task_keys(job.task), *own_keys]))


def get_throttles(task: str, in_force: LimitsInForce) -> list[Limit]:
    """Return the overrides that limit how many jobs of a task run at once."""
    rows = (in_force.overrides.get(get_waiting_line_id(k)) for k in get_task_keys(task))
    return [Limit(row.key, row.limit) for row in rows if row and row.limit]


def get_limits_in_force(
    job: Job | HasTaskAndLimits, in_force: LimitsInForce
) -> list[Limit]:
    """Return the limits that the job must obey now. `in_force` covers get_job_keys()."""
    own_limits = map(in_force.apply, get_own_limits(job))
    return [*own_limits, *get_throttles(job.task, in_force)]


def hide_attached_key(job: Job) -> None:
    """Remove an attached task key from an instance that is only displayed."""
    if (own_limits := get_own_limits(job)) != get_job_limits(job):
        vars(job).update(limits_to_column_values(own_limits))


def find_paused_keys(rows: QuerySet[Job], jobs: Collection[Job]) -> dict[int, str]:
    """Return the first paused key of each job that has one, by job id, with one query."""
    paused_rows = limit_keys_queryset(rows).filter(IS_PAUSED)
    paused = set(paused_rows.values_list("key", flat=True)) if jobs else set()
    return {
        job.pk: key
        for job in (jobs if paused else ())
        for key in reversed(get_job_keys(job))
        if key in paused
    }


def has_paused_key(using: str | None) -> Q:
    """Return a filter for the jobs whose task or key is paused.

    The filter searches the JSON in an unblocked job's `limits`, in which some characters
    of a key are escaped. To escape them too, this function reads the paused keys from the
    database `using`. With None, it makes no query, and the filter misses such jobs until
    a claim has blocked them.
    """
    # A subquery is evaluated in the database of the queryset that it filters.
    paused, lines, entries = (
        apps.get_model("leasequeue", name)._base_manager.order_by()
        for name in ("LimitKey", "WaitingLine", "WaitingJob")
    )
    paused = paused.filter(IS_PAUSED)
    paused_lines = lines.filter(key__in=paused.values("key")).values("pk")
    keys = paused.using(using).values_list("pk", "key") if using else ()
    escaped = [
        When(pk=pk, then=Value(text))
        for pk, key in keys
        if (text := json.dumps(key)[1:-1]) != key
    ]
    stored_key = Case(*escaped, default=F("key"), output_field=TextField())
    # Only REPLACE() is case-sensitive everywhere: MySQL's INSTR() and SQLite's LIKE aren't.
    limits = OuterRef("limits")
    entry = Concat(Value('"key":"'), stored_key, Value('"'), output_field=TextField())
    in_limits = paused.filter(LessThan(Length(Replace(limits, entry)), Length(limits)))
    condition = (
        Q(task__in=paused.values("task"))
        | Q(concurrency_key__isnull=False, concurrency_key__in=paused.values("key"))
        | Q(Q(blocked=Blocked.NOT_BLOCKED_WITH_LIMITS), Exists(in_limits))
        | Q(Exists(entries.filter(job=OuterRef("pk"), line__in=paused_lines)))
    )
    for names in map(get_task_names, registry.get_task_names()):
        if len(names) > 1:
            condition |= Q(Exists(paused.filter(task__in=names)), task__in=names)
    # The first part is evaluated once, which saves the rest if nothing is paused.
    return Q(Exists(paused)) & condition
