"""Render the log records of a run as HTML."""

from typing import Any

from django.template.loader import render_to_string
from django.utils.translation import ngettext

from django_leasequeue.admin import display
from django_leasequeue.jobs.errors.stored_logs import parse_log
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER

# Limits for records that another program has written. A worker's are shorter.
_MAX_MESSAGE_LENGTH, _MAX_NAME_LENGTH = 4_000, 100
_SEVERE_LEVELS = ("WARNING", "ERROR", "CRITICAL")


def render_log(entry: dict[str, Any], *, is_open: bool = True) -> str:
    """Render the log of an error entry or of a snapshot. Return "" if it has none."""
    log = parse_log(entry)
    is_hidden = entry.get("log") == REDACTED_PLACEHOLDER
    if not log.records and not is_hidden:
        return ""
    count = len(log.records)
    summary = ngettext("%(count)d log record", "%(count)d log records", count)
    if log.omitted:
        summary = ngettext(
            "Last %(count)d log record of %(total)d",
            "Last %(count)d log records of %(total)d",
            count,
        )
    records = [
        {
            "time": display.truncate_and_escape(record.time, _MAX_NAME_LENGTH),
            "level": display.truncate_and_escape(record.level, _MAX_NAME_LENGTH),
            "logger": display.truncate_and_escape(record.logger, _MAX_NAME_LENGTH),
            "message": display.truncate_and_escape(record.message, _MAX_MESSAGE_LENGTH),
            "is_severe": record.level in _SEVERE_LEVELS,
        }
        for record in log.records
    ]
    context = {
        "summary": summary % {"count": count, "total": count + log.omitted},
        "records": records,
        "is_open": is_open,
        "placeholder": REDACTED_PLACEHOLDER,
    }
    return render_to_string("admin/leasequeue/log.html", context)
