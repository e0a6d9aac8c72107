"""Hide the data of jobs and schedules that an admin user may not see.

hide_job_data() is applied to a job before any part of the job is rendered.
"""

from typing import Any

from django.core.exceptions import ValidationError
from django.utils.html import escape
from django.utils.translation import gettext as _

from django_leasequeue.admin.base import AnnotatedJob
from django_leasequeue.exceptions import ResultNotStored
from django_leasequeue.jobs.errors.hidden_values import redact_messages
from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.schedules.arguments import get_names
from django_leasequeue.models import Job, Schedule
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.redaction import (
    REDACTED_PLACEHOLDER,
    Redaction,
    get_arguments_by_name,
)

# Job fields whose whole value is hidden from users who may not view job arguments.
# `trace_context` is included because applications can attach private data to a trace.
# `errors`, `events` and `progress` aren't listed, since only parts of them are hidden.
SENSITIVE_JOB_FIELDS = (
    "args",
    "kwargs",
    "next_args",
    "next_kwargs",
    "meta",
    "result",
    "trace_context",
)
_NOT_STORED_PLACEHOLDER = "[not stored]"
_SENSITIVE_ERROR_KEYS = ("message", "traceback", "log")
# Fields that URL parameters may not filter on. Such a filter would let users guess
# values that they aren't allowed to see.
HIDDEN_JOB_FIELDS = (*SENSITIVE_JOB_FIELDS, "errors", "events", "progress")
HIDDEN_SCHEDULE_FIELDS = ("args", "kwargs", "options")


def hide_job_data(job: AnnotatedJob, can_view_data: bool) -> None:
    """Replace the values that the user may not see with a placeholder, in place.

    If `can_view_data` is false, hide all arguments, results and error messages.
    Otherwise, hide only the values that the task is configured to redact.

    Call this before rendering any part of the job. Don't save the instance afterwards,
    or the placeholders would overwrite the real values.
    """
    job.user_can_view_data = can_view_data
    try:
        job.result  # noqa: B018
    except ResultNotStored:
        job.result = _NOT_STORED_PLACEHOLDER  # The timeline gives the reason.
    if can_view_data:
        job.meta = registry.get_redacted_meta(job)
        redaction = registry.get_job_redaction(job)
        redact_messages(job, redaction)
        _redact(job, (*SENSITIVE_JOB_FIELDS, "progress"), redaction)
        return
    _set_attributes(
        job,
        {
            name: REDACTED_PLACEHOLDER
            for name in SENSITIVE_JOB_FIELDS
            # An empty `meta` stays empty, so that the page leaves it out.
            if getattr(job, name) is not None and (name != "meta" or job.meta != {})
        },
    )
    # Error messages, events and progress text may quote an argument, so hide them too.
    job.errors = _hide_error_messages(job.errors)
    job.events = events.redact_events(job.events, lambda *args: REDACTED_PLACEHOLDER)
    if isinstance(job.progress, dict):
        hidden = {
            key: REDACTED_PLACEHOLDER
            for key in ("text", "data")
            if job.progress.get(key) not in (None, "")
        }
        job.progress = {**job.progress, **hidden}
    elif job.progress is not None:
        job.progress = REDACTED_PLACEHOLDER


def hide_schedule_data(schedule: Schedule, can_view_data: bool) -> None:
    """Replace the values that the user may not see on a schedule shown read-only."""
    if not can_view_data:
        _set_attributes(
            schedule, dict.fromkeys(HIDDEN_SCHEDULE_FIELDS, REDACTED_PLACEHOLDER)
        )
        return
    _redact(schedule, ("args", "kwargs"), _get_schedule_redaction(schedule))


def _get_schedule_redaction(schedule: Schedule) -> Redaction | None:
    task, names = registry.find(schedule.task), get_names(schedule)
    return registry.get_redaction(task, schedule.args, schedule.kwargs, names)


def get_editable_arguments(schedule: Schedule) -> dict[str, Any]:
    """Return a schedule's `args` and `kwargs` for its form, with the secrets hidden."""
    columns = {"args": schedule.args, "kwargs": schedule.kwargs}
    redaction = _get_schedule_redaction(schedule)
    return columns if redaction is None else hide_whole_values(redaction, columns)


def hide_whole_values(redaction: Redaction, columns: dict[str, Any]) -> dict[str, Any]:
    """Return `args` and `kwargs` for a form, with the placeholder for each secret.

    A value that is hidden in part is hidden entirely, since an edit would save its mask.
    """
    shown = redaction.redact_columns(columns)
    for name, values in shown.items():
        for key, value in _get_items(values).items():
            if repr(value) != repr(columns[name][key]):
                values[key] = REDACTED_PLACEHOLDER
    return shown


def restore_hidden_arguments(schedule: Schedule, data: dict[str, Any]) -> None:
    """Replace the placeholders in the cleaned data of a schedule's form, in place."""
    editable = get_editable_arguments(schedule)
    # Another task might show the value.
    task = registry.find(data.get("task", schedule.task))
    may_keep = task is registry.find(schedule.task)
    if (redaction := _get_schedule_redaction(schedule)) and redaction.reason:
        # Nothing says which values are secret, so any other arguments might show one.
        may_keep &= all(data.get(name, old) == old for name, old in editable.items())
    for name, shown in editable.items():
        for key, value in _get_items(data.get(name)).items():
            if value != REDACTED_PLACEHOLDER:
                continue
            if not may_keep or _get_items(shown).get(key) != value:
                text = _(
                    "“[hidden]” keeps a value only in its own place, and for the same task. "
                    "Enter the value itself."
                )
                raise ValidationError({name: text})
            data[name][key] = getattr(schedule, name)[key]


def _get_items(arguments: Any) -> dict[Any, Any]:
    """Return `args` by position or `kwargs` by name, and nothing for any other value."""
    if isinstance(arguments, list):
        return dict(enumerate(arguments))
    return {**arguments} if isinstance(arguments, dict) else {}


def _redact(
    row: Job | Schedule, names: tuple[str, ...], redaction: Redaction | None
) -> None:
    """Set `redaction` on the row, and apply it to these fields."""
    _set_attributes(row, {"redaction": redaction})
    if redaction is not None:
        values = {name: getattr(row, name) for name in names}
        _set_attributes(row, redaction.redact_columns(values))


def explain_hidden_values(row: Job | Schedule, fieldset: Any) -> Any:
    """Return the fieldset, with the reason as its description if all values are hidden."""
    redaction = getattr(row, "redaction", None)
    if redaction is None or redaction.reason is None:
        return fieldset
    title, options = fieldset
    return title, {**options, "description": escape(redaction.reason)}


def get_named_arguments(job: Job) -> dict[str, Any] | None:
    """Return the job's arguments as a dict keyed by parameter name.

    Return None if they can't be matched to the task function's signature.
    """
    return get_arguments_by_name(registry.get_signature(job.task), job.args, job.kwargs)


def redact_step_result_preview(
    job: AnnotatedJob, prefix: str, is_complete: bool
) -> str:
    """Return the start of a step's JSON result, hiding what the user may not see.

    `is_complete` is True if `prefix` is the whole result.
    """
    if not job.user_can_view_data:
        return REDACTED_PLACEHOLDER
    if job.redaction is None:
        return prefix
    return job.redaction.redact_result_json(prefix, is_complete)


def _set_attributes(row: Job | Schedule, values: dict[str, Any]) -> None:
    for name, value in values.items():
        setattr(row, name, value)


def _hide_error_messages(errors: Any) -> Any:
    """Return a job's errors with their messages, tracebacks and log records hidden."""
    if not isinstance(errors, list):
        return REDACTED_PLACEHOLDER
    return [
        {
            name: REDACTED_PLACEHOLDER
            if value and name in _SENSITIVE_ERROR_KEYS
            else value
            for name, value in error.items()
        }
        if isinstance(error, dict)
        else REDACTED_PLACEHOLDER
        for error in errors
    ]
