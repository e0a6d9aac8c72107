"""Make the jobs of a paused or throttled task obey the task's key."""

from __future__ import annotations

from django_leasequeue.concurrency.limit_keys import get_task_key
from django_leasequeue.tasks import registry


def get_task_names(name: str) -> list[str]:
    """Return a task's name and then its aliases, given any of them."""
    task = registry.find(name)
    return [task.name, *task.aliases] if task else [name]


def get_task_keys(name: str) -> list[str]:
    """Return the keys that can pause or throttle the jobs with this task name."""
    return [get_task_key(each) for each in get_task_names(name)]
