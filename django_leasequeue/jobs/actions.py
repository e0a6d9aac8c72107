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


class ResultReport(NamedTuple):
    """The texts that report one field of an action's result, such as `cancelled` or `busy`.

    `message` is printed by `manage.py jobs`. `log_message` is added to the admin log of
    each job, and is "" if the jobs weren't changed. `json_key` is the key in `--json`
    output, if that differs from the field's name.
    """

    message: str
    log_message: str = ""
    json_key: str = ""

    @property
    def changed(self) -> bool:
        """Whether the action changed the jobs in this result field."""
        return bool(self.log_message)


class Action(NamedTuple):
    """A manual action on jobs, such as cancel or retry.

    `label` is its display name, which the admin translates. `method` names the method
    of `Job.objects` that performs it. `reports` maps each field of that method's result
    to its texts.
    """

    label: str
    method: str
    reports: dict[str, ResultReport]

    @property
    def allowed_statuses(self) -> Set[str]:
        """The statuses in which a job can be changed by this action."""
        return TRANSITIONS[self.method][0]


_LOCKED_MESSAGE = "another transaction has locked them or their dedup id; try again"
_COMMON_REPORTS = {
    "busy": ResultReport(_LOCKED_MESSAGE, json_key="locked"),
    "gone": ResultReport("they do not exist or do not match the filters"),
}

CANCEL = Action(
    gettext_noop("Cancel"),
    "cancel",
    {
        "cancelled": ResultReport("Cancelled", "Cancelled."),
        "requested": ResultReport("Running, and asked to stop", "Asked to stop."),
        "unchanged": ResultReport("they had already finished", json_key="ended"),
        **_COMMON_REPORTS,
    },
)
RETRY = Action(
    gettext_noop("Run again"),
    "retry",
    {
        "retried": ResultReport("Requeued", "Requeued."),
        "conflicts": ResultReport(
            "another job now holds their dedup id or that of a predecessor"
        ),
        "unfinished": ResultReport("they are pending or running"),
        **_COMMON_REPORTS,
        "busy": ResultReport(
            "another transaction has locked them, their dedup id or a predecessor; try again",
            json_key="locked",
        ),
    },
)
RUN_NOW = Action(
    gettext_noop("Run now"),
    "run_now",
    {
        "made_due": ResultReport("Due now", "Rescheduled to run immediately."),
        "unchanged": ResultReport("they were already due"),
        "not_waiting": ResultReport("they are running or finished"),
        **_COMMON_REPORTS,
    },
)
CHANGE = Action(
    gettext_noop("Change"),
    "change",
    {
        "changed": ResultReport("Changed", "Changed."),
        "unchanged": ResultReport("they already had these values"),
        "conflicts": ResultReport("another job holds their dedup id in the new queue"),
        "not_waiting": ResultReport("they are running or finished"),
        **_COMMON_REPORTS,
    },
)
# # The result field `claimed_since` needs no report: the command never targets a
# specific run, and the admin logs nothing for such jobs.
RELEASE = Action(
    gettext_noop("Release"),
    "force_release",
    {
        "released": ResultReport(
            "Released from their workers and requeued", "Released from its worker."
        ),
        "cancelled": ResultReport(
            "Cancelled", "Released from its worker and cancelled."
        ),
        "not_running": ResultReport("they were not running"),
        **_COMMON_REPORTS,
    },
)
DELETE = Action(
    gettext_noop("Delete"),
    "remove",
    {
        "removed": ResultReport("Deleted", "Deleted."),
        "running": ResultReport("they are running"),
        "in_window": ResultReport("their dedup windows are open"),
        **_COMMON_REPORTS,
        "busy": ResultReport(
            "they are locked, or are still referenced by followers or other models; try again",
            json_key="kept",
        ),
    },
)
