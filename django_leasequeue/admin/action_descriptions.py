"""Describe the six actions on jobs in the admin's words: what each would do, and has done.

`jobs.actions` says what they share with the command. `job_actions` asks for confirmation and
carries them out.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from django.contrib.admin.models import CHANGE, DELETION
from django.utils.translation import gettext, ngettext_lazy
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.base import JobRow
from django_leasequeue.admin.change_form import ChangeForm
from django_leasequeue.jobs import actions
from django_leasequeue.states import FINAL, Status

# What has happened to which jobs: ids by the keys of `JobAction.answers`. With each id that of
# another job, if that is the reason.
Changed = dict[str, dict[int, int | None]]


@dataclass(frozen=True)
class JobAction:
    """One thing that can be done to jobs.

    `name`: in the address and the permission. `selected`: its label in the list of actions.
    `effects`: what would become of a job of each status. `answers`: the message about jobs to
    which one thing happened, by the field of the result that holds them.
    """

    name: str
    action: actions.Action
    selected: Any
    title: Any
    effects: Mapping[str, Any]
    answers: Mapping[str, Any]
    # Whether a job of a legal status would be changed, as its row was read.
    fits: Callable[[Any], bool] = lambda job: True
    # Whether it is for the run that the user has seen, not for a later one: then the method also
    # takes the `claims` of these runs, by the ids of their jobs.
    of_this_run: bool = False
    # What asks for more than a yes: its method takes what that has as `wanted`.
    form: type[ChangeForm] | None = None
    # How it is logged: as a change, or as a job that is gone.
    flag: int = CHANGE

    @property
    def label(self) -> str:
        """Its name in the user's language."""
        return gettext(self.action.label)

    def do(self, jobs: Any, **options: Any) -> Changed:
        """Do it to the jobs of a queryset, and return what has happened to any."""
        result = getattr(jobs, self.action.method)(**options)
        return {
            kind: ids if isinstance(ids, dict) else dict.fromkeys(ids)
            for kind, ids in result._asdict().items()
            if ids
        }

    def log(self, kind: str) -> str:
        """Return what is logged of jobs to which this happened; "" if they were not changed."""
        return self.action.told[kind].log if kind in self.action.told else ""


def _is_delayed(job: JobRow) -> bool:
    return job.run_at > job.read_at


def _has_no_window(job: JobRow) -> bool:
    is_over = job.dedup_until is None or job.dedup_until <= job.read_at
    return job.dedup_id is None or is_over


_ENDED: dict[str, Any] = dict.fromkeys(FINAL, _("not changed: already finished"))
# Answers of every action; some say more of jobs that are locked.
_OTHERS = {
    "busy": ngettext_lazy(
        "%(count)d job was not changed, since another transaction has locked it; try again: "
        "%(jobs)s.",
        "%(count)d jobs were not changed, since another transaction has locked them; try again: "
        "%(jobs)s.",
        "count",
    ),
    "gone": ngettext_lazy(
        "%(count)d job was not changed, since it no longer exists: %(jobs)s.",
        "%(count)d jobs were not changed, since they no longer exist: %(jobs)s.",
        "count",
    ),
    "unmatched": ngettext_lazy(
        "%(count)d job was not changed, since it no longer matches the filters: %(jobs)s.",
        "%(count)d jobs were not changed, since they no longer match the filters: %(jobs)s.",
        "count",
    ),
    "refused": ngettext_lazy(
        "%(count)d job may not have been changed because of a database error (see the log): "
        "%(jobs)s.",
        "%(count)d jobs may not have been changed because of a database error (see the log): "
        "%(jobs)s.",
        "count",
    ),
}

CANCEL = JobAction(
    name="cancel",
    action=actions.CANCEL,
    selected=_("Cancel the selected jobs"),
    title=_("Cancel jobs?"),
    effects={
        Status.PENDING: _("will be cancelled immediately"),
        Status.RUNNING: _(
            "will be asked to stop; a task that does not check for cancellation runs to "
            "completion"
        ),
        **_ENDED,
    },
    answers={
        "cancelled": ngettext_lazy(
            "%(count)d job was cancelled.", "%(count)d jobs were cancelled.", "count"
        ),
        "requested": ngettext_lazy(
            "%(count)d running job was asked to stop.",
            "%(count)d running jobs were asked to stop.",
            "count",
        ),
        "unchanged": ngettext_lazy(
            "%(count)d job was not changed, since it had already finished: %(jobs)s.",
            "%(count)d jobs were not changed, since they had already finished: %(jobs)s.",
            "count",
        ),
        **_OTHERS,
    },
)
RETRY = JobAction(
    name="retry",
    action=actions.RETRY,
    selected=_("Run the selected jobs again"),
    title=_("Run jobs again?"),
    effects={
        Status.PENDING: _("not changed: pending"),
        Status.RUNNING: _("not changed: running"),
        **dict.fromkeys(FINAL, _("will run again, with its attempts reset")),
    },
    answers={
        "retried": ngettext_lazy(
            "%(count)d job will run again.",
            "%(count)d jobs will run again.",
            "count",
        ),
        "conflicts": ngettext_lazy(
            "%(count)d job was not changed, since another job now holds its dedup id or that of "
            "a predecessor: %(jobs)s.",
            "%(count)d jobs were not changed, since other jobs now hold their dedup ids or those "
            "of their predecessors: %(jobs)s.",
            "count",
        ),
        "unfinished": ngettext_lazy(
            "%(count)d job was not changed, since it is pending or running: %(jobs)s.",
            "%(count)d jobs were not changed, since they are pending or running: %(jobs)s.",
            "count",
        ),
        **_OTHERS,
        "busy": ngettext_lazy(
            "%(count)d job was not changed, since another transaction has locked it or its dedup "
            "id; try again: %(jobs)s.",
            "%(count)d jobs were not changed, since another transaction has locked them or their "
            "dedup ids; try again: %(jobs)s.",
            "count",
        ),
    },
)
RUN = JobAction(
    name="run",
    action=actions.RUN_NOW,
    selected=_("Run the selected delayed jobs now"),
    title=_("Run delayed jobs now?"),
    effects={
        Status.PENDING: _("will become due now, if it is delayed"),
        Status.RUNNING: _("not changed: running"),
        **_ENDED,
    },
    answers={
        "made_due": ngettext_lazy(
            "%(count)d job is due now.", "%(count)d jobs are due now.", "count"
        ),
        "unchanged": ngettext_lazy(
            "%(count)d job was not changed, since it was already due: %(jobs)s.",
            "%(count)d jobs were not changed, since they were already due: %(jobs)s.",
            "count",
        ),
        "not_waiting": ngettext_lazy(
            "%(count)d job was not changed, since it is running or finished: %(jobs)s.",
            "%(count)d jobs were not changed, since they are running or finished: %(jobs)s.",
            "count",
        ),
        **_OTHERS,
    },
    fits=_is_delayed,
)
CHANGE_JOBS = JobAction(
    # "change" is the address of a job's page.
    name="modify",
    action=actions.CHANGE,
    selected=_("Change the selected pending jobs"),
    title=_("Change jobs?"),
    effects={
        Status.PENDING: _(
            "will get the values that you enter below, and keep its other values"
        ),
        Status.RUNNING: _("not changed: running"),
        **_ENDED,
    },
    answers={
        "changed": ngettext_lazy(
            "%(count)d job was changed.", "%(count)d jobs were changed.", "count"
        ),
        "unchanged": ngettext_lazy(
            "%(count)d job was not changed, since it already had these values: %(jobs)s.",
            "%(count)d jobs were not changed, since they already had these values: %(jobs)s.",
            "count",
        ),
        "conflicts": ngettext_lazy(
            "%(count)d job was not changed, since another job holds its dedup id in the new "
            "queue: %(jobs)s.",
            "%(count)d jobs were not changed, since other jobs hold their dedup ids in the new "
            "queue: %(jobs)s.",
            "count",
        ),
        "not_waiting": RUN.answers["not_waiting"],
        **_OTHERS,
        "busy": RETRY.answers["busy"],
    },
    form=ChangeForm,
)
RELEASE = JobAction(
    name="release",
    action=actions.RELEASE,
    selected=_("Release the selected jobs from their workers"),
    title=_("Release jobs from their workers?"),
    effects={
        Status.PENDING: _("not changed: pending"),
        Status.RUNNING: _(
            "will be released from its worker and requeued, or cancelled if that was requested. "
            "Until the worker notices, the job may run twice at the same time"
        ),
        **_ENDED,
    },
    answers={
        "released": ngettext_lazy(
            "%(count)d job was released from its worker and requeued.",
            "%(count)d jobs were released from their workers and requeued.",
            "count",
        ),
        "cancelled": ngettext_lazy(
            "%(count)d job was released from its worker and cancelled, as requested.",
            "%(count)d jobs were released from their workers and cancelled, as requested.",
            "count",
        ),
        "not_running": ngettext_lazy(
            "%(count)d job was not changed, since it was not running: %(jobs)s.",
            "%(count)d jobs were not changed, since they were not running: %(jobs)s.",
            "count",
        ),
        "claimed_since": ngettext_lazy(
            "%(count)d job was not changed, since a worker has claimed it again: %(jobs)s.",
            "%(count)d jobs were not changed, since workers have claimed them again: %(jobs)s.",
            "count",
        ),
        **_OTHERS,
    },
    of_this_run=True,
)
REMOVE = JobAction(
    name="remove",
    action=actions.DELETE,
    selected=_("Delete the selected jobs"),
    title=_("Delete jobs?"),
    effects={
        Status.PENDING: _("will be deleted without running"),
        Status.RUNNING: _("not changed: running"),
        **dict.fromkeys(
            FINAL, _("will be deleted, unless its dedup window is still open")
        ),
    },
    answers={
        "removed": ngettext_lazy(
            "%(count)d job was deleted.", "%(count)d jobs were deleted.", "count"
        ),
        "running": ngettext_lazy(
            "%(count)d job was not deleted, since it is running: %(jobs)s.",
            "%(count)d jobs were not deleted, since they are running: %(jobs)s.",
            "count",
        ),
        "in_window": ngettext_lazy(
            "%(count)d job was not deleted, since its dedup window is still open: %(jobs)s.",
            "%(count)d jobs were not deleted, since their dedup windows are still open: %(jobs)s.",
            "count",
        ),
        **_OTHERS,
        "busy": ngettext_lazy(
            "%(count)d job was not deleted, since it is locked, or is still referenced by "
            "followers or other models; try again: %(jobs)s.",
            "%(count)d jobs were not deleted, since they are locked, or are still referenced by "
            "followers or other models; try again: %(jobs)s.",
            "count",
        ),
    },
    fits=_has_no_window,
    flag=DELETION,
)
