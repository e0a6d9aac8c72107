"""Describe the six manual actions on jobs, and how their results are reported.

`manage.py jobs` and the admin offer them. The rows are written in `cancel`, `retry` (which also
makes delayed jobs due), `change`, `lease` (forced release) and `remove`.
"""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext_noop

from django_leasequeue.states import TRANSITIONS

if TYPE_CHECKING:
    pass


class Told(NamedTuple):
    """How people are told of the jobs to which one thing happened.

    `words`: of `manage.py jobs`. `log`: what the admin's log says of each; "" if the jobs were not
    changed. `key`: in `--json`, where it is not the name of the field.
    """

    words: str
    log: str = ""
    key: str = ""

    @property
    def changed(self) -> bool:
        """Whether the action has changed the jobs."""
        return bool(self.log)


class Action(NamedTuple):
    """One of the six actions.

    `label`: its name, which the admin translates. `method`: of `Job.objects`. `told`: by the fields
    of what that returns.
    """

    label: str
    method: str
    told: dict[str, Told]

    @property
    def legal(self) -> Set[str]:
        """The statuses of the jobs that it may change."""
        return TRANSITIONS[self.method][0]


_LOCKED = "another transaction has locked them or their dedup id; try again"
_OTHERS = {
    "busy": Told(_LOCKED, key="locked"),
    "gone": Told("they do not exist or do not match the filters"),
}

CANCEL = Action(
    gettext_noop("Cancel"),
    "cancel",
    {
        "cancelled": Told("Cancelled", "Cancelled."),
        "requested": Told("Running, and asked to stop", "Asked to stop."),
        "unchanged": Told("they had already finished", key="ended"),
        **_OTHERS,
    },
)
RETRY = Action(
    gettext_noop("Run again"),
    "retry",
    {
        "retried": Told("Requeued", "Requeued."),
        "conflicts": Told(
            "another job now holds their dedup id or that of a predecessor"
        ),
        "unfinished": Told("they are pending or running"),
        **_OTHERS,
        "busy": Told(
            "another transaction has locked them, their dedup id or a predecessor; try again",
            key="locked",
        ),
    },
)
RUN_NOW = Action(
    gettext_noop("Run now"),
    "run_now",
    {
        "made_due": Told("Due now", "Rescheduled to run immediately."),
        "unchanged": Told("they were already due"),
        "not_waiting": Told("they are running or finished"),
        **_OTHERS,
    },
)
CHANGE = Action(
    gettext_noop("Change"),
    "change",
    {
        "changed": Told("Changed", "Changed."),
        "unchanged": Told("they already had these values"),
        "conflicts": Told("another job holds their dedup id in the new queue"),
        "not_waiting": Told("they are running or finished"),
        **_OTHERS,
    },
)
# Without `claimed_since`: the command names no runs, and the admin logs nothing of such jobs.
RELEASE = Action(
    gettext_noop("Release"),
    "force_release",
    {
        "released": Told(
            "Released from their workers and requeued", "Released from its worker."
        ),
        "cancelled": Told("Cancelled", "Released from its worker and cancelled."),
        "not_running": Told("they were not running"),
        **_OTHERS,
    },
)
DELETE = Action(
    gettext_noop("Delete"),
    "remove",
    {
        "removed": Told("Deleted", "Deleted."),
        "running": Told("they are running"),
        "in_window": Told("their dedup windows are open"),
        **_OTHERS,
        "busy": Told(
            "they are locked, or are still referenced by followers or other models; try again",
            key="kept",
        ),
    },
)
