"""Read the pauses and overrides that replace the limits in jobs' rows. See live/.

db/queries/limits.py reads the same rows as part of a claim's statements.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Protocol

from django.db.models import Model, Q, QuerySet

from django_leasequeue import db
from django_leasequeue.concurrency import (
    MAX_KEY_LENGTH,
    HasLimitColumns,
    Limit,
    get_job_limits,
    get_waiting_line_id,
)

if TYPE_CHECKING:
    from django_leasequeue.models import Job, LimitKey

# The `paused_until` of a pause that lasts until it is resumed.
FOREVER = datetime(9999, 1, 1, tzinfo=UTC)
IS_PAUSED = Q(paused_until__gt=db.DatabaseNow())
IS_ACTIVE = IS_PAUSED | Q(limit__isnull=False)

TASK_KEY_PREFIX = "task:"
# The limit with which a claim attaches a task's key to a job (limits/live/task_keys.py).
# No task reaches it, and its unusual value distinguishes the key from the job's own keys.
ATTACHED_KEY_LIMIT = 2_147_483_629


class HasTaskAndLimits(HasLimitColumns, Protocol):
    """A job or a values_list() row that has the task's name as well as the limits."""

    @property
    def task(self) -> str: ...


def limit_keys_queryset(rows: QuerySet[Model, Any]) -> QuerySet[LimitKey]:
    """Return a queryset of all LimitKey rows in the same database as `rows`."""
    return QuerySet(db.get_model_from_same_app(rows.model, "LimitKey"), using=rows.db)


def get_task_key(name: str) -> str:
    """Return the key that pauses or throttles a task. A long name ends in a hash."""
    key = TASK_KEY_PREFIX + name
    if len(key) <= MAX_KEY_LENGTH:
        return key
    digest = blake2b(name.encode(), digest_size=8).hexdigest()
    return key[: MAX_KEY_LENGTH - len(digest)] + digest


def is_attached(limit: Limit) -> bool:
    """Return whether the limit is a task's key that a claim has attached to the job."""
    return limit.limit == ATTACHED_KEY_LIMIT and limit.key.startswith(TASK_KEY_PREFIX)


def get_own_limits(job: Job | HasLimitColumns) -> list[Limit]:
    """Return the limits that a job has from its task, its queue or its dispatch."""
    return [limit for limit in get_job_limits(job) if not is_attached(limit)]


def read_active_rows(rows: QuerySet[Job], keys: Iterable[str]) -> list[LimitKey]:
    """Return the rows of these keys that have a pause or an override. Takes no locks.

    A row's `is_paused_now` says whether it is paused by the database's clock.
    """
    active = limit_keys_queryset(rows).filter(IS_ACTIVE, key__in=sorted(set(keys)))
    return list(active.annotate(is_paused_now=IS_PAUSED))


class LimitsInForce:
    """The current pauses and overrides of some keys, read with one query."""

    def __init__(self, rows: QuerySet[Job], keys: Collection[str]) -> None:
        active: list[Any] = read_active_rows(rows, keys)
        #: The rows of the paused keys, by key.
        self.pauses: dict[str, LimitKey] = {
            row.key: row for row in active if row.is_paused_now
        }
        #: The rows of the overridden limits, by waiting line id.
        self.overrides: dict[int, LimitKey] = {
            get_waiting_line_id(row.key, row.per): row for row in active if row.limit
        }

    def apply(self, limit: Limit) -> Limit:
        """Return the limit with its override, if any. A greater cost is cut to fit."""
        row = self.overrides.get(limit.waiting_line_id)
        if row is None or row.limit is None:
            return limit
        return limit._replace(limit=row.limit, cost=min(limit.cost, row.limit))
