"""The causes of why() that describe a job's loops, sleeps and signals.

They contain no signal's value and no loop's key, so every viewer of the job may see them.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from django.db import router
from django.utils.translation import gettext as _

from django_leasequeue.jobs.steps.reports import (
    format_loop_counts,
    get_loop_counts,
    remove_kind_prefix,
)
from django_leasequeue.jobs.why.causes import Cause, CauseKind, JobDiagnostics
from django_leasequeue.jobs.why.sentences import Sentence
from django_leasequeue.states import Status, StepKind
from django_leasequeue.utils.time_formats import format_duration, format_local_time

if TYPE_CHECKING:
    from django_leasequeue.jobs.steps.reports import StepWithResultPrefix
    from django_leasequeue.models import Step


def explain_open_steps(diagnostics: JobDiagnostics) -> list[Cause]:
    """Describe an unfinished job's sleeps and waits, loops, and unreceived signals."""
    steps = diagnostics.open_steps
    return [
        *explain_waits(diagnostics),
        *(_explain_loop(s, diagnostics) for s in steps if s.kind == StepKind.LOOP),
        *(_explain_stored_signal(step) for step in steps if step.signalled_at),
    ]


def explain_waits(diagnostics: JobDiagnostics) -> list[Cause]:
    """Describe the sleeps and waits of a pending job that a run couldn't get past now."""
    if diagnostics.job.status != Status.PENDING:
        return []
    return [
        _explain_wait(step, diagnostics)
        for step in diagnostics.open_steps
        if step.wake_at and step.wake_at > diagnostics.now and not step.signalled_at
    ]


def _explain_wait(step: Step, diagnostics: JobDiagnostics) -> Cause:
    name, until = remove_kind_prefix(step.name), step.wake_at
    assert until is not None
    params = {
        "name": name,
        "until": format_local_time(until),
        "in": format_duration((until - diagnostics.now).total_seconds()),
    }
    if step.kind == StepKind.SLEEP:
        kind = CauseKind.SLEEPING
        sentence = _(
            "It is sleeping in “%(name)s” until %(until)s, for another %(in)s. Running it "
            "earlier doesn't end the sleep."
        )
    else:
        kind = CauseKind.AWAITS_SIGNAL
        params["command"] = _get_signal_command(name, diagnostics)
        sentence = _(
            "It is waiting for the signal “%(name)s” until %(until)s, for another %(in)s. "
            "Send it with job.signal(), “Send signal” in the admin, or %(command)s."
        )
    data = {"name": name, "since": step.recorded_at, "until": until}
    return Cause(kind, Sentence(sentence, params), data)


def _get_signal_command(name: str, diagnostics: JobDiagnostics) -> str:
    rows, words = diagnostics.rows, ["manage.py", "jobs", "signal"]
    # In the default database, the same id would be another job.
    if rows.db != router.db_for_write(rows.model):
        words += ["--database", rows.db]
    if name.startswith("-"):
        words.append("--")
    return shlex.join([*words, str(diagnostics.job.pk), name]) + " [VALUE]"


def _explain_loop(step: StepWithResultPrefix, diagnostics: JobDiagnostics) -> Cause:
    data = {"name": remove_kind_prefix(step.name), **get_loop_counts(step)}
    sentence = _("Its loop “%(name)s” is at %(done)s of %(total)s.")
    if diagnostics.job.status == Status.PENDING:
        sentence = _(
            "Its loop “%(name)s” continues at %(done)s of %(total)s in the next run."
        )
    return Cause(
        CauseKind.IN_LOOP,
        Sentence(sentence, {**data, **format_loop_counts(step)}),
        data,
    )


def _explain_stored_signal(step: Step) -> Cause:
    name, at = remove_kind_prefix(step.name), step.signalled_at
    assert at is not None
    sentence = _(
        "The signal “%(name)s” was sent at %(at)s, and is stored until the task receives it."
    )
    return Cause(
        CauseKind.SIGNAL_STORED,
        Sentence(sentence, {"name": name, "at": format_local_time(at)}),
        {"name": name, "at": at},
    )
