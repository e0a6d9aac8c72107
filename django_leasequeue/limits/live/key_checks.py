"""Refuse to pause or override a key that is mistyped.

A key may be changed before its first job, and a dispatch can use any text. So a key is
refused only if it has the form of a common mistake, and nothing is known to have it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue.concurrency import get_queue_limit_key
from django_leasequeue.limits.limit_keys import TASK_KEY_PREFIX
from django_leasequeue.limits.live.periods import (
    can_produce,
    find_known_periods,
    get_limit_templates,
)
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import get_declared_queues

if TYPE_CHECKING:
    from django_leasequeue.models import Job


def is_known_task(rows: QuerySet[Job], name: str) -> bool:
    """Return whether a task, an alias or a job has this name."""
    return bool(name and (registry.find(name) or rows.filter(task=name).exists()))


def check_key(rows: QuerySet[Job], key: str, task: str) -> None:
    """Raise ValueError for a mistyped key. `task` is the NAME of an unknown "task:NAME"."""
    advice = _get_advice(key, task)
    if advice and not find_known_periods(rows, key):
        raise ValueError(f"No job has the key {key!r}. {advice}")


def _get_advice(key: str, task: str) -> str:
    """Return what to write instead of a key that looks mistyped, or else ""."""
    if task:
        if similar := registry.get_similar_task_name(task.strip()):
            return f"Did you mean {TASK_KEY_PREFIX + similar!r}?"
        return f"Write a task's full name, such as '{TASK_KEY_PREFIX}shop.tasks.send'."
    if key != key.strip():
        return f"Without the surrounding whitespace, it is {key.strip()!r}."
    if quoted := re.fullmatch(r"[\"'“‘`](.+)[\"'”’`]", key):
        return f"Without the quotes, it is {quoted[1]!r}."
    if match := re.search(r"\{[\w.]*\}|\*", key):
        return (
            f"Write one value in place of {match[0]}. For all jobs of a task, write "
            f"{TASK_KEY_PREFIX}NAME."
        )
    if registry.find(name := re.sub(r"(?i)^tasks?:", "", key)):
        return f"To name the task, write {TASK_KEY_PREFIX + name!r}."
    if key in map(get_queue_limit_key, get_declared_queues()):
        return (
            "Pause the queue itself, or give it a CONCURRENCY or RATE in the settings."
        )
    for template in (limit.key for limit in get_limit_templates()):
        # Advice for a right key would make check_key() search the jobs.
        if can_produce(template.lower(), key.lower()) and not can_produce(
            template, key
        ):
            return f"Keys are case-sensitive, and the code has {template!r}."
    return ""
