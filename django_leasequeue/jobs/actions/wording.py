"""Define the labels and result messages of the actions that users can take on jobs.

The actions are cancel, retry, resume, run now, change, release and delete. Both the admin
and `manage.py jobs` offer them. This module only describes them. Methods of
`Job.objects` perform them.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import NamedTuple

from django.utils.translation import gettext_noop

from django_leasequeue.states import STATUS_TRANSITIONS


class ResultMessages(NamedTuple):
    """The messages that report one outcome of an action, such as "cancelled" or "busy".

    - `message` is printed by `manage.py jobs`.
    - `log_message` is added to each job's admin log. It is "" if the jobs weren't
      changed.
    - `json_key` names the outcome in `--json` output, if it has a different name there.
    """

    message: str
    log_message: str = ""
    json_key: str = ""

    @property
    def describes_change(self) -> bool:
        """Whether these messages describe jobs that were changed, rather than skipped."""
        return bool(self.log_message)


class Action(NamedTuple):
    """A manual action on jobs, such as cancel or retry.

    `label` is its display name, which the admin translates. `method_name` is the method
    of `Job.objects` that performs it. `messages_by_field` maps each field of that
    method's result to its messages.
    """

    label: str
    method_name: str
    messages_by_field: dict[str, ResultMessages]

    @property
    def allowed_statuses(self) -> Set[str]:
        """The statuses in which a job can be changed by this action."""
        return STATUS_TRANSITIONS[self.method_name][0]


def only_reschedules(outcome: str, options: Mapping[str, object]) -> bool:
    """Return whether the jobs with this outcome got a new due time, and kept their steps.

    `options` are the action's keyword arguments. New arguments can restart a job.
    """
    given = {name for name, value in options.items() if value is not None}
    return outcome == "made_due" or (
        outcome == "changed"
        and bool(given & {"delay", "run_at"})
        and (options.get("keep_steps") is True or not given & {"args", "kwargs"})
    )


_LOCKED_MESSAGE = "another transaction has locked them or their dedup id; try again"
_COMMON_RESULT_MESSAGES = {
    "busy": ResultMessages(_LOCKED_MESSAGE, json_key="locked"),
    "gone": ResultMessages("they do not exist or do not match the filters"),
}

CANCEL = Action(
    gettext_noop("Cancel"),
    "cancel",
    {
        "cancelled": ResultMessages("Cancelled", "Cancelled."),
        "requested": ResultMessages("Running, and asked to stop", "Asked to stop."),
        "unchanged": ResultMessages("they had already finished", json_key="ended"),
        **_COMMON_RESULT_MESSAGES,
    },
)
# Shown before a user confirms cancel(terminate=True).
TERMINATION_WARNING = gettext_noop(
    "Terminating a running job replaces its worker process, as a deploy does, unless "
    "cancelling an async job's coroutine is enough. The other jobs "
    "in a replaced process get the shutdown timeout to finish, and are then interrupted and run "
    "again. Celery tasks without acks_late, and tasks with max_recoveries=0, fail "
    "instead. The worker tries to cancel a terminated job's query, but it may still commit."
)
RETRY = Action(
    gettext_noop("Retry"),
    "retry",
    {
        "retried": ResultMessages("Retried", "Retried."),
        "conflicts": ResultMessages(
            "another job now holds their dedup id or that of a predecessor"
        ),
        "unfinished": ResultMessages("they are pending or running"),
        "omitted": ResultMessages(
            "they would wait for themselves, expired or were replaced; retry them by id"
        ),
        **_COMMON_RESULT_MESSAGES,
        "busy": ResultMessages(
            "another transaction has locked them, their dedup id or a predecessor; try again",
            json_key="locked",
        ),
    },
)
# The command lists the succeeded jobs apart from the others that retry() omits.
RETRY_REPORT = RETRY._replace(
    messages_by_field={
        **RETRY.messages_by_field,
        "succeeded": ResultMessages(
            "they have succeeded; to repeat all their work, pass --no-keep-steps"
        ),
    }
)
RESUME = Action(
    gettext_noop("Resume workflow"),
    "resume",
    {
        "retried": ResultMessages("Resumed", "Resumed."),
        "left_cancelled": ResultMessages(
            "they were not cancelled because of a predecessor; retry them by id"
        ),
        "cannot_start": ResultMessages(
            "a job that they follow was removed or stays unsuccessful"
        ),
        "conflicts": RETRY.messages_by_field["conflicts"],
        "busy": ResultMessages(
            "another transaction has locked them, their dedup id or a predecessor; "
            "resume them by id",
            json_key="locked",
        ),
        "gone": _COMMON_RESULT_MESSAGES["gone"],
        "omitted": RETRY.messages_by_field["omitted"],
    },
)
RUN_NOW = Action(
    gettext_noop("Run now"),
    "run_now",
    {
        "made_due": ResultMessages("Due now", "Rescheduled to run immediately."),
        "unchanged": ResultMessages("they were already due"),
        "not_waiting": ResultMessages("they are running or finished"),
        **_COMMON_RESULT_MESSAGES,
    },
)
CHANGE = Action(
    gettext_noop("Change"),
    "change",
    {
        "changed": ResultMessages("Changed", "Changed."),
        "unchanged": ResultMessages("they already had these values"),
        "conflicts": ResultMessages(
            "another job holds their dedup id in the new queue"
        ),
        "not_waiting": ResultMessages("they are running or finished"),
        **_COMMON_RESULT_MESSAGES,
    },
)
# A release can also skip jobs that a worker has claimed again in the meantime
# (`claimed_since`). That outcome needs no message, since only Python code can ask for it.
RELEASE = Action(
    gettext_noop("Release"),
    "force_release",
    {
        "released": ResultMessages("Released", "Released from its worker."),
        "cancelled": ResultMessages(
            "Cancelled", "Released from its worker and cancelled."
        ),
        "not_running": ResultMessages("they were not running"),
        **_COMMON_RESULT_MESSAGES,
    },
)
DELETE = Action(
    gettext_noop("Delete"),
    "remove",
    {
        "removed": ResultMessages("Deleted", "Deleted."),
        "running": ResultMessages("they are running"),
        "in_window": ResultMessages("their dedup windows are open"),
        **_COMMON_RESULT_MESSAGES,
        "busy": ResultMessages(
            "they are locked, or are still referenced by followers or other models; try again",
            json_key="kept",
        ),
    },
)
