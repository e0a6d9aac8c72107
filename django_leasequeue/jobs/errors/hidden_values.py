"""Remove hidden arguments from a job's errors and events when they are shown.

The worker removes them too, but only those that the task redacted when the job ran.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.rows import events
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.tracebacks import TRACEBACK_HEADER
from django_leasequeue.tasks.values.redaction import Redaction

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# The frames of a traceback and the class after them, which are code and quote no value.
_CODE_RE = re.compile(
    rf"^( *){re.escape(TRACEBACK_HEADER)}(?:\1  .*\n)*(?:\1[\w.<>]+(?=[:\n]))?", re.M
)


def read_redactions(
    jobs: QuerySet[Job], tasks: Mapping[int, str]
) -> dict[int, Redaction]:
    """Return the redactions of those jobs whose tasks have `redact`, by id.

    `tasks` maps the jobs' ids to their task names. Without such a task, no query is made.
    """
    found = {name: registry.find(name) for name in set(tasks.values())}
    rules = {name: task and task.redaction for name, task in found.items()}
    ids = [pk for pk, name in tasks.items() if rules[name]]
    rows = db.filter_by_ids(jobs.model._base_manager.using(jobs.db).order_by(), ids)
    columns = rows.values_list("pk", "args", "kwargs", "trace_context") if ids else ()
    return {
        pk: rule.for_arguments(*arguments)
        for pk, *arguments in columns
        if (rule := rules[tasks[pk]])
    }


def redact_stored_messages(rows: QuerySet[Job], tasks: Mapping[int, str]) -> None:
    """Remove the hidden arguments from the stored errors and events of some locked jobs.

    Call this before replacing their arguments, after which the old values are unknown.
    """
    if not (redactions := read_redactions(rows, tasks)):
        return
    for job in db.filter_by_ids(rows, redactions).only("errors", "events"):
        stored = job.errors, job.events
        redact_messages(job, redactions[job.pk])
        if (job.errors, job.events) != stored:
            db.filter_by_ids(rows, [job.pk]).update(
                errors=job.errors, events=job.events
            )


def redact_messages(job: Job, redaction: Redaction | None) -> None:
    """Remove the hidden arguments from the errors and events of a job instance."""
    if redaction is None:
        return
    redact = redaction.redact_text
    if isinstance(job.errors, list):
        job.errors = [_redact_error(entry, redact) for entry in job.errors]
    job.events = events.redact_events(job.events, redaction.redact_column)


def _redact_error(entry: Any, redact: Callable[[Any], Any]) -> Any:
    if not isinstance(entry, dict):
        return redact(entry)
    entry = {**entry}
    if "message" in entry:
        entry["message"] = redact(entry["message"])
    if isinstance(traceback := entry.get("traceback"), str):
        entry["traceback"], done = "", 0
        for code in _CODE_RE.finditer(traceback):
            entry["traceback"] += redact(traceback[done : code.start()]) + code[0]
            done = code.end()
        entry["traceback"] += redact(traceback[done:])
    if isinstance(entry.get("log"), list):
        entry["log"] = [_redact_error(record, redact) for record in entry["log"]]
    return entry
