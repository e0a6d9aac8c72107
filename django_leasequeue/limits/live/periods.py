"""Find the limit that an override refers to, since a key can have several.

A limit is named by its period, which is None for the concurrency key.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from math import isclose
from string import Formatter
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.clock import Duration, to_seconds
from django_leasequeue.concurrency import Limit, get_job_limits, limits_to_column_values
from django_leasequeue.conf import conf, get_raw_queue_settings
from django_leasequeue.limits import slots
from django_leasequeue.limits.limit_keys import limit_keys_queryset
from django_leasequeue.states import Blocked
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The number of the newest jobs that are searched for a key that no worker has used yet.
_MAX_JOBS_TO_READ = 1000
# A period may be rounded this much, so that 8.57 names the 8.571… seconds of Celery's "7/m".
_PERIOD_TOLERANCE = 0.001
# An argument is assumed to have no colon, brace, star or outer blank.
_ARGUMENT_PATTERN = r"(?!\s)[^:{}*]*(?<!\s)"


def choose_period(rows: QuerySet[Job], key: str, per: Duration | None) -> float | None:
    """Return the period of the limit to override. Raise ValueError rather than guess it.

    `per` is the caller's argument: None to leave it open, or 0 for the concurrency key.
    """
    known = find_known_periods(rows, key)
    if per is not None:
        return match_period(key, per, known)
    if not known:
        overrides = limit_keys_queryset(rows).filter(key=key, limit__isnull=False)
        known = set(overrides.values_list("per", flat=True))
    if len(known) > 1:
        raise ValueError(
            f"The key {key!r} has several limits. Name one: {_describe(known)}."
        )
    if not known:
        raise ValueError(
            f"No task, setting or recent job has the key {key!r}. If it is spelt right, "
            "name its limit: a rate's period, such as per=60, or per=0 for a concurrency key."
        )
    return next(iter(known))


def match_period(
    key: str, per: Duration, known: Collection[float | None]
) -> float | None:
    """Return the one of the `known` periods that `per` names, or `per` if none is known."""
    seconds = to_seconds(per, label="per")
    if not known:
        return seconds or None
    nearest = min(known, key=lambda period: abs((period or 0) - seconds))
    if not isclose(nearest or 0, seconds, rel_tol=_PERIOD_TOLERANCE):
        raise ValueError(
            f"The key {key!r} has no limit with per={seconds:g}. "
            f"Use {_describe(known)}."
        )
    return nearest


def find_known_periods(rows: QuerySet[Job], key: str) -> set[float | None]:
    """Return the periods that tasks, settings and recent jobs give to a key."""
    declared = {
        each.per for each in get_limit_templates() if can_produce(each.key, key)
    }
    return declared | find_used_periods(rows, key)


def find_used_periods(rows: QuerySet[Job], key: str) -> set[float | None]:
    """Return the periods that waiting, running and recent jobs give to a key."""
    lines = slots.waiting_lines_queryset(rows).filter(key=key)
    periods = {*lines.values_list("per", flat=True)}
    waiting = rows.filter(blocked=Blocked.AWAITS_SLOT, concurrency_key=key)
    waiting = db.force_index(waiting, db.AWAITS_SLOT_INDEX_NAME)
    if slots.slots_queryset(rows).filter(key=key).exists() or waiting.exists():
        periods.add(None)
    newest = rows.order_by("-pk").values_list(*limits_to_column_values([]), named=True)
    return periods | {
        limit.per
        for job in newest[:_MAX_JOBS_TO_READ]
        for limit in get_job_limits(job)
        if limit.key == key
    }


def get_limit_templates() -> list[Limit]:
    """Return the limits that tasks and settings declare, with format strings as keys."""
    return [limit for _, limit in get_queues_and_templates()]


def get_queues_and_templates() -> list[tuple[str, Limit]]:
    """Like get_limit_templates(), but pair each limit with the queue of its jobs."""
    # A module that can't be imported must not keep an operator from changing a limit.
    with suppress(Exception):
        registry.autodiscover()
    limits = [
        (queue, limit._replace(key=limit.key.replace("{", "{{").replace("}", "}}")))
        for queue in get_raw_queue_settings()
        for limit in conf.limits(queue)
    ]
    for task in map(registry.get, registry.get_task_names()):
        # A task's function may give the same key another limit.
        if not task.computed_limit_options:
            for options in (task.concurrency_keys, task.rates):
                limits += [(task.queue, Limit.from_option(each)) for each in options]
    return limits


def can_produce(template: str, key: str) -> bool:
    """Return whether a task's key, such as "tenant:{id}", can be formatted to `key`.

    A template without fixed text matches no key.
    """
    pattern = "".join(
        re.escape(text) + ("" if name is None else _ARGUMENT_PATTERN)
        for text, name, *_ in Formatter().parse(template)
    )
    return has_fixed_text(template) and re.fullmatch(pattern, key) is not None


def has_fixed_text(template: str) -> bool:
    """Return whether a task's key contains anything besides placeholders."""
    return any(text for text, *_ in Formatter().parse(template))


def _describe(periods: Collection[float | None]) -> str:
    return " or ".join(
        f"per={seconds:g}" if seconds else "per=0 (the concurrency key)"
        for seconds in sorted(period or 0 for period in periods)
    )
