"""Hide the data of jobs and schedules that an admin user may not see.

hide_data() is applied to a job before any part of the job is rendered.
"""

from typing import Any

from django_leasequeue.admin.base import JobRow
from django_leasequeue.jobs import events
from django_leasequeue.jobs.causes import Cause, Kind, first_line, in_short
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.redaction import HIDDEN, arguments

# What a job was given and returned; the baggage of a trace may be private too. Errors, events and
# progress are hidden in part.
DATA = ("args", "kwargs", "next_args", "next_kwargs", "meta", "result", "trace_context")
_SAYING = ("message", "traceback")
# Columns that no filter in the address of a list may name: by it, a user who may not see them could
# guess what they hold.
OF_JOB = (*DATA, "errors", "events", "progress")
OF_SCHEDULE = ("args", "kwargs", "options")


def hide_data(job: JobRow, may_see: bool) -> None:
    """Replace in the instance what the user may not see. `may_see`: whether they see arguments.

    To be called before anything is shown, so that every part of the page shows the same. The
    instance is never stored.
    """
    job.may_be_seen = may_see
    if may_see:
        job.redaction = registry.redaction(job.task)
        if job.redaction is not None:
            _set(job, job.redaction.shown({name: getattr(job, name) for name in DATA}))
        return
    _set(job, {name: HIDDEN for name in DATA if getattr(job, name) is not None})
    # A text may quote an argument.
    job.errors = _without_texts(job.errors)
    job.events = events.without_data(job.events, HIDDEN)
    if isinstance(job.progress, dict):
        hidden = {"text": HIDDEN} if job.progress.get("text") else {}
        job.progress = {**job.progress, **hidden}
    elif job.progress is not None:
        job.progress = HIDDEN


def draw_schedule(schedule: Schedule, may_see: bool) -> None:
    """Replace in a schedule what a user who can't change it may not see. See hide_data()."""
    if not may_see:
        _set(schedule, dict.fromkeys(OF_SCHEDULE, HIDDEN))
        return
    names = ("args", "kwargs")
    redaction = registry.redaction(schedule.task)
    if redaction is not None:
        _set(
            schedule, redaction.shown({name: getattr(schedule, name) for name in names})
        )


def named(job: Job) -> dict[str, Any] | None:
    """Return the arguments of an instance by the names of parameters, None if they don't fit."""
    return arguments(registry.signature(job.task), job.args, job.kwargs)


def head_of_result(job: JobRow, head: str, is_whole: bool) -> str:
    """Return the beginning of the JSON of a step's result, as far as the user may see it."""
    if not job.may_be_seen:
        return HIDDEN
    if job.redaction is None:
        return head
    return job.redaction.head_of_result(head, is_whole)


def sentence(job: JobRow, cause: Cause) -> str:
    """Return why a job does not run, without the words of its task if they are hidden."""
    if job.may_be_seen:
        return cause.sentence
    if cause.kind is Kind.CANCELLED and cause.data.get("reason"):
        # The reason may be a word that the sentence has before.
        before, _, after = cause.sentence.rpartition(first_line(cause.data["reason"]))
        return f"{before}{HIDDEN}{after}"
    if not cause.data.get("message"):
        return cause.sentence
    hidden = {**cause.data, "message": HIDDEN}
    return cause.sentence.replace(in_short(cause.data), in_short(hidden))


def _set(row: Job | Schedule, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(row, name, value)


def _without_texts(errors: Any) -> Any:
    if not isinstance(errors, list):
        return HIDDEN
    return [
        {
            name: HIDDEN if value and name in _SAYING else value
            for name, value in error.items()
        }
        if isinstance(error, dict)
        else HIDDEN
        for error in errors
    ]
