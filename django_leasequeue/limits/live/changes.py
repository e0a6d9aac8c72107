"""Pause, resume, override and reset keys. `rows` is always the unfiltered job queryset.

Each change is one UPDATE by primary key, so that concurrent calls need no other lock. A
change that may let jobs start also sets `wake_at`, and leaves the rest to the workers.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db.models import Case, Q, QuerySet, When

from django_leasequeue import db
from django_leasequeue.clock import Duration
from django_leasequeue.concurrency import MAX_KEY_LENGTH, get_waiting_line_id
from django_leasequeue.fields import TaskNameField
from django_leasequeue.limits.kept_pauses import forget_pause, set_pause
from django_leasequeue.limits.limit_keys import (
    FOREVER,
    IS_PAUSED,
    TASK_KEY_PREFIX,
    get_task_key,
    limit_keys_queryset,
)
from django_leasequeue.limits.live import periods
from django_leasequeue.limits.live.key_checks import check_key, is_known_task
from django_leasequeue.limits.live.task_keys import get_task_names
from django_leasequeue.limits.queue_pauses import (
    RETRY_SECONDS,
    clean_pause_end,
    clean_text,
)
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import MAX_TASK_NAME_LENGTH
from django_leasequeue.tasks.queue_selection import get_declared_queues
from django_leasequeue.utils.validation import check_integer, check_storable_string

if TYPE_CHECKING:
    from django_leasequeue.models import Job, LimitKey

# Seconds for which a row outlasts its pause or override. Until then, the health check
# can tell why the key's jobs have waited so long.
_RETENTION_SECONDS = 3600.0
_PRUNE_BATCH_SIZE = 500


def resolve_key(key: object) -> dict[str, str]:
    """Validate a key or a task, and return {key: task name, or "" for an ordinary key}.

    A task's own key comes first, followed by those of its aliases.
    """
    if callable(key) or hasattr(key, "using"):
        key = TASK_KEY_PREFIX + TaskNameField().to_python(key)
    if not isinstance(key, str):
        raise TypeError(f"The key must be a str or a task, not {type(key).__name__}.")
    name = key.removeprefix(TASK_KEY_PREFIX)
    if name in (key, ""):
        return {check_storable_string("key", key, MAX_KEY_LENGTH): ""}
    check_storable_string("task name", name, MAX_TASK_NAME_LENGTH)
    return {get_task_key(each): each for each in get_task_names(name)}


def iter_queues(key: object) -> Iterator[str]:
    """Yield the queue of a registered task, or the queues whose code may give jobs a key."""
    (name, task_name), *_ = resolve_key(key).items()
    if not task_name:
        templates = periods.get_queues_and_templates()
        declaring_queues = [
            queue for queue, limit in templates if periods.can_produce(limit.key, name)
        ]
        # using() can give an undeclared key to a job in any queue.
        yield from declaring_queues or sorted(get_declared_queues())
        # A template such as "{host}" or a limit function may produce any key.
        for queue, limit in templates:
            if not periods.has_fixed_text(limit.key):
                yield queue
        for each in map(registry.get, registry.get_task_names()):
            if each.computed_limit_options:
                yield each.queue
    elif task := registry.find(task_name):
        yield task.queue


def choose_period(
    rows: QuerySet[Job], key: object, per: Duration | None
) -> float | None:
    """Like periods.choose_period(), but check the key, which may be a task."""
    (name, task), *_ = resolve_key(key).items()
    if not is_known_task(rows, task):
        check_key(rows, name, task)
        return periods.choose_period(rows, name, per)
    if per:
        raise ValueError(
            "A task's override limits how many of its jobs run at once, so it has no period."
        )
    return None


def pause(
    rows: QuerySet[Job],
    key: object,
    until: datetime | Duration | None,
    by: str,
    reason: str,
) -> bool:
    """Pause the key or extend its pause. Return False if that would change nothing."""
    table = limit_keys_queryset(rows)
    (name, task), *_ = resolve_key(key).items()
    if not is_known_task(rows, task):
        check_key(rows, name, task)
    texts = {
        "paused_by": clean_text(table, "paused_by", by, argument="by"),
        "reason": clean_text(table, "reason", reason, argument="reason"),
    }
    end = FOREVER if until is None else clean_pause_end(until, rows.db)
    if end is None:
        return False
    values = {
        # This comes first, so that MySQL computes it from the old `paused_until`.
        "paused_at": Case(
            When(IS_PAUSED, then="paused_at"),
            default=db.DatabaseNow(),
            output_field=db.get_field(table.model, "paused_at"),
        ),
        "paused_until": end,
        "wake_at": None if until is None else end,
        **texts,
    }
    ends_sooner = Q(paused_until__isnull=True) | Q(paused_until__lt=end)
    update = partial(_update, rows, name, None, ends_sooner, values, by)

    def write() -> bool:
        if update():
            return True
        _create_row(rows, name, None, task)
        return update()

    return set_pause(table, name, write)


def resume(rows: QuerySet[Job], key: object, by: str) -> bool:
    """End the key's pause. Return False if it wasn't paused."""
    values = {"paused_at": None, "paused_until": None, "wake_at": db.DatabaseNow()}
    names = list(resolve_key(key))
    forget_pause(limit_keys_queryset(rows), names[0])
    resumed = [_update(rows, name, None, IS_PAUSED, values, by) for name in names]
    return any(resumed)


def override(
    rows: QuerySet[Job],
    key: object,
    limit: int,
    per: Duration | None,
    by: str,
    reason: str,
) -> bool:
    """Replace one limit of the key. Return False if it already had this override."""
    table = limit_keys_queryset(rows)
    (name, task), *aliases = resolve_key(key).items()
    if type(limit) is int and limit == 0:
        raise ValueError(
            "The limit must be at least 1. To start no job, pause the key."
        )
    check_integer("The limit", limit)
    values = {
        "limit": limit,
        "overridden_at": db.DatabaseNow(),
        "overridden_by": clean_text(table, "overridden_by", by, argument="by"),
        "override_reason": clean_text(
            table, "override_reason", reason, argument="reason"
        ),
        "wake_at": db.DatabaseNow(),
    }
    period = choose_period(rows, key, per)
    update = partial(_update, rows, name, period, ~Q(limit=limit), values, by)
    if not (is_changed := update()):
        _create_row(rows, name, period, task)
        is_changed = update()
    # An override under a former name of the task would still apply, so reset it.
    return any([is_changed, *(_reset(rows, alias, None, by) for alias, _ in aliases)])


def reset(rows: QuerySet[Job], key: object, per: Duration | None, by: str) -> bool:
    """End the key's override with this period, or all of them. Return False if it had none."""
    names = resolve_key(key)
    overrides = limit_keys_queryset(rows).filter(key__in=names, limit__isnull=False)
    found = list(overrides.values_list("key", "per"))
    if per is not None:
        name, known = next(iter(names)), {period for _, period in found}
        if known:
            known |= periods.find_known_periods(rows, name)
        chosen = periods.match_period(name, per, known)
        found = [(name, period) for name, period in found if period == chosen]
    were_reset = [_reset(rows, name, period, by) for name, period in found]
    return any(were_reset)


def lock(rows: QuerySet[Job], key: object, per: float | None) -> list[LimitKey]:
    """Lock and return all rows of the key, inside a write transaction.

    The row for `per` is created if necessary, since a missing row can't be locked.
    """
    table, names = limit_keys_queryset(rows), resolve_key(key)
    (name, task), *_ = names.items()
    pk = get_waiting_line_id(name, per)
    ids = {pk, *table.filter(key__in=names).values_list("pk", flat=True)}
    while True:
        locked = db.lock_rows(db.filter_by_ids(table, ids))
        if any(row.pk == pk for row in locked):
            return locked
        _create_row(rows, name, per, task)


def _reset(rows: QuerySet[Job], key: str, per: float | None, by: str) -> bool:
    values = {"limit": None, "wake_at": db.DatabaseNow()}
    return _update(rows, key, per, Q(limit__isnull=False), values, by)


def _update(
    rows: QuerySet[Job],
    key: str,
    per: float | None,
    condition: Q,
    values: dict[str, Any],
    by: str,
) -> bool:
    """Update a limit's row if it meets `condition`, and tell the workers."""
    table = limit_keys_queryset(rows)
    is_updated = db.retry_transient(
        rows.db,
        RETRY_SECONDS,
        db.filter_by_ids(table, [get_waiting_line_id(key, per)])
        .filter(condition)
        .update,
        **values,
        changed_at=db.DatabaseNow(),
        changed_by=clean_text(table, "changed_by", by, argument="by"),
    )
    if is_updated:
        db.notify_workers(rows.db, rows.model._meta.db_table)
    return bool(is_updated)


def _create_row(rows: QuerySet[Job], key: str, per: float | None, task: str) -> None:
    """Create a limit's row, unless it exists. Another process may be doing the same."""
    table = limit_keys_queryset(rows)
    row = table.model(
        pk=get_waiting_line_id(key, per),
        key=key,
        per=per,
        task=task,
        changed_at=db.DatabaseNow(),
    )
    create = partial(table.bulk_create, [row], ignore_conflicts=True)
    db.retry_transient(rows.db, RETRY_SECONDS, create)


def prune_ended_changes(rows: QuerySet[Job]) -> int:
    """Delete the rows whose pause and override have ended, and return their number."""
    table, cutoff = limit_keys_queryset(rows), db.DatabaseNow(-_RETENTION_SECONDS)
    has_ended = Q(limit__isnull=True, wake_at__isnull=True, changed_at__lt=cutoff) & (
        Q(paused_until__isnull=True) | Q(paused_until__lt=cutoff)
    )

    def delete(ids: list[int]) -> int:
        with db.write_transaction(rows):
            ids = db.lock_available_ids(db.filter_by_ids(table, ids).filter(has_ended))
            return db.delete_rows(db.filter_by_ids(table, ids)) if ids else 0

    removed = 0
    ended = table.filter(has_ended).order_by().values_list("pk", flat=True)
    while ids := list(ended[:_PRUNE_BATCH_SIZE]):
        count = db.retry_transient(rows.db, RETRY_SECONDS, delete, ids)
        removed += count
        if count < _PRUNE_BATCH_SIZE:
            break
    return removed
