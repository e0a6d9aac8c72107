"""Build the links to the forms that change a limit, also for the pages of tasks and errors."""

from collections.abc import Iterable
from typing import Any

from django.http import HttpRequest

from django_leasequeue.admin.base import get_admin_url, get_job_table, user_has_perm
from django_leasequeue.limits.limit_keys import TASK_KEY_PREFIX, read_active_rows
from django_leasequeue.limits.live.task_keys import get_task_keys
from django_leasequeue.tasks.options import MAX_TASK_NAME_LENGTH


def can_change_limits(request: HttpRequest) -> bool:
    """Return whether the user may pause keys and tasks, and override limits."""
    return user_has_perm(request, "leasequeue.change_limits")


def get_change_url(site: str, action: str, key: str, per: float | None = None) -> str:
    """Return the URL of the form that confirms an action on one limit."""
    query = {"per": per or 0} if action in ("override", "reset") else {}
    return get_admin_url(site, "job_limit_action", action, key=key, **query)


def get_task_controls(
    site: str, request: HttpRequest, names: Iterable[str]
) -> dict[str, dict[str, Any]]:
    """Return the context of task_state.html and task_pause.html, by task name."""
    keys = {
        name: get_task_keys(name)
        for name in set(names)
        if len(name) <= MAX_TASK_NAME_LENGTH
    }
    rows: list[Any] = read_active_rows(
        get_job_table(), (key for each in keys.values() for key in each)
    )
    controls = {}
    for name, own_keys in keys.items():
        own = [row for row in rows if row.key in own_keys and row.per is None]
        key, is_paused = TASK_KEY_PREFIX + name, any(row.is_paused_now for row in own)
        controls[name] = {
            "is_paused": is_paused,
            "limit": min((row.limit for row in own if row.limit), default=None),
            "url": own and get_admin_url(site, "job_limits", q=own[0].key),
            "history_url": get_admin_url(site, "job_limit_history", key=key),
        }
        if can_change_limits(request):
            controls[name] |= {
                "pause_url": get_change_url(
                    site, "resume" if is_paused else "pause", key
                ),
                "override_url": get_change_url(site, "override", key),
            }
    return controls
