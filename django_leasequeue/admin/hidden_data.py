"""Hide the data of jobs and schedules that an admin user may not see.

hide_job_data() is applied to a job before any part of the job is rendered.
"""

from typing import Any

from django_leasequeue.admin.base import JobRow
from django_leasequeue.jobs import events
from django_leasequeue.jobs.causes import Cause, CauseKind, first_line, summarize_error
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.redaction import HIDDEN, get_arguments_by_name

# Job fields that are hidden completely. They include trace_context, since trace baggage
# may be private too. Errors, events and progress are only partly hidden.
PRIVATE_FIELDS = (
    "args",
    "kwargs",
    "next_args",
    "next_kwargs",
    "meta",
    "result",
    "trace_context",
)
_PRIVATE_ERROR_KEYS = ("message", "traceback")
# Fields that URL parameters may not filter on, as that would leak hidden values.
HIDDEN_JOB_FIELDS = (*PRIVATE_FIELDS, "errors", "events", "progress")
HIDDEN_SCHEDULE_FIELDS = ("args", "kwargs", "options")


def hide_job_data(job: JobRow, can_view_data: bool) -> None:
    """Replace the values that the user may not see on a job instance.

    Without `can_view_data`, all arguments, results and error messages are hidden. With
    it, only the values that the task redacts are. Call this before rendering anything,
    so that the whole page is consistent. The instance must not be saved afterwards.
    """
    job.can_view_data = can_view_data
    if can_view_data:
        job.redaction = registry.get_redaction(job.task)
        if job.redaction is not None:
            _set_attributes(
                job,
                job.redaction.redact_columns(
                    {name: getattr(job, name) for name in PRIVATE_FIELDS}
                ),
            )
        return
    _set_attributes(
        job, {name: HIDDEN for name in PRIVATE_FIELDS if getattr(job, name) is not None}
    )
    # Error messages, events and progress text may quote an argument, so hide them too.
    job.errors = _hide_error_messages(job.errors)
    job.events = events.redact_events(job.events, HIDDEN)
    if isinstance(job.progress, dict):
        hidden = {"text": HIDDEN} if job.progress.get("text") else {}
        job.progress = {**job.progress, **hidden}
    elif job.progress is not None:
        job.progress = HIDDEN


def hide_schedule_data(schedule: Schedule, can_view_data: bool) -> None:
    """Replace the values that the user may not see on a schedule shown read-only."""
    if not can_view_data:
        _set_attributes(schedule, dict.fromkeys(HIDDEN_SCHEDULE_FIELDS, HIDDEN))
        return
    argument_fields = ("args", "kwargs")
    redaction = registry.get_redaction(schedule.task)
    if redaction is not None:
        _set_attributes(
            schedule,
            redaction.redact_columns(
                {name: getattr(schedule, name) for name in argument_fields}
            ),
        )


def get_named_arguments(job: Job) -> dict[str, Any] | None:
    """Return the job's arguments by parameter name, or None if they don't fit the task."""
    return get_arguments_by_name(registry.get_signature(job.task), job.args, job.kwargs)


def redact_result_prefix(job: JobRow, prefix: str, is_complete: bool) -> str:
    """Hide or redact `prefix`, the start of a step result's JSON, as the user's access requires."""
    if not job.can_view_data:
        return HIDDEN
    if job.redaction is None:
        return prefix
    return job.redaction.redact_result_json(prefix, is_complete)


def redact_cause_message(job: JobRow, cause: Cause) -> str:
    """Return the message of a cause from why(), hiding any quoted text the user may not see."""
    if job.can_view_data:
        return cause.sentence
    if cause.kind is CauseKind.CANCELLED and cause.data.get("reason"):
        # Replace only the last occurrence, since the same words may appear earlier in the message.
        before, _, after = cause.sentence.rpartition(first_line(cause.data["reason"]))
        return f"{before}{HIDDEN}{after}"
    if not cause.data.get("message"):
        return cause.sentence
    hidden = {**cause.data, "message": HIDDEN}
    return cause.sentence.replace(summarize_error(cause.data), summarize_error(hidden))


def _set_attributes(row: Job | Schedule, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(row, name, value)


def _hide_error_messages(errors: Any) -> Any:
    """Return a job's errors with their messages and tracebacks hidden."""
    if not isinstance(errors, list):
        return HIDDEN
    return [
        {
            name: HIDDEN if value and name in _PRIVATE_ERROR_KEYS else value
            for name, value in error.items()
        }
        if isinstance(error, dict)
        else HIDDEN
        for error in errors
    ]
