"""Read and describe a job's loops, sleeps and signals, for why(), the admin and commands.

The expressions become part of the query that reads the job, so a job that has no such
steps costs no further query.
"""

from __future__ import annotations

import re
from datetime import datetime
from functools import cache
from typing import TYPE_CHECKING, cast

from django.apps import apps
from django.db.models import (
    Case,
    Exists,
    F,
    OuterRef,
    Q,
    QuerySet,
    Subquery,
    TextField,
    When,
)
from django.db.models.functions import Left
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.jobs.rows.batching import sorted_id_batches
from django_leasequeue.jobs.steps.lookups import (
    MAX_STEP_NAME_LENGTH,
    OPEN_WAIT,
    UNRECEIVED_SIGNAL,
    filter_recorded_steps,
)
from django_leasequeue.states import FINAL, Status, StepKind
from django_leasequeue.utils.time_formats import format_local_time

if TYPE_CHECKING:
    from django_leasequeue.models import Job, Step

    class StepWithResultPrefix(Step):
        """For type checkers: a Step annotated with the first characters of its result."""

        result_prefix: str | None


# Maximum number of unfinished loops, sleeps and signals that are read for a job.
MAX_OPEN_STEPS = 10
# Maximum number of characters that are shown of a step's result.
MAX_STEP_RESULT_CHARS = 1_000
# Matches a count in a loop's JSON, which may have been cut off and so can't be parsed.
_LOOP_COUNT_RE = re.compile(r'"(done|total)": ?(\d+)')


def _get_steps_of_outer_job() -> QuerySet[Step]:
    model: type[Step] = apps.get_model("leasequeue", "Step")
    return model._base_manager.filter(job_id=OuterRef("pk")).order_by()


def _open_step_condition(round: int | OuterRef) -> Q:
    return Q(round=round, kind__isnull=False, ended_at=None) | UNRECEIVED_SIGNAL


def has_open_steps_expression() -> Exists:
    """Return an expression for whether load_open_steps() would find any step of a job."""
    return Exists(
        _get_steps_of_outer_job().filter(_open_step_condition(OuterRef("round")))
    )


# An admin page asks for this expression many times, and a query resolves only a copy of it.
@cache
def current_wait_expression(column: str = "name") -> Case:
    """Return an expression for a column of the sleep or wait that delays a job, or NULL."""
    now = db.DatabaseNow()
    waits = _get_steps_of_outer_job().filter(
        OPEN_WAIT,
        # A job that was run early may have failed before it got back to its wait. It then
        # has another due time and one more attempt, and waits for a retry instead.
        Q(wake_at=OuterRef("run_at")) | Q(attempt__gt=OuterRef("attempts")),
        round=OuterRef("round"),
        wake_at__gt=now,
        signalled_at=None,
    )
    first = Subquery(waits.order_by("wake_at", "pk").values(column)[:1])
    return Case(When(status=Status.PENDING, claims__gt=0, run_at__gt=now, then=first))


def get_steps_with_result_prefix(job: Job) -> QuerySet[StepWithResultPrefix]:
    """Return the job's steps with only the start of each result's JSON, as `result_prefix`."""
    shown = job.steps.using(job._state.db).exclude(kind=StepKind.ITEMS.value)
    return _with_result_prefix(shown)


def _with_result_prefix(steps: QuerySet[Step]) -> QuerySet[StepWithResultPrefix]:
    head = Left(F("result"), MAX_STEP_RESULT_CHARS + 1, output_field=TextField())
    steps = steps.annotate(result_prefix=head).defer("result", "details")
    return cast("QuerySet[StepWithResultPrefix]", steps)


def load_open_steps(job: Job) -> list[StepWithResultPrefix]:
    """Return the job's unfinished sleeps and waits, then its loops, then its early signals."""
    steps = get_steps_with_result_prefix(job).filter(_open_step_condition(job.round))
    order = (F("wake_at").asc(nulls_last=True), "kind", "-pk")
    return list(steps.order_by(*order)[:MAX_OPEN_STEPS])


def load_awaited_signals(job: Job) -> list[str]:
    """Return the names of the signals that the job waits for."""
    return [
        remove_kind_prefix(step.name)
        for step in load_open_steps(job)
        if step.kind == StepKind.SIGNAL and step.signalled_at is None
    ]


def count_failed_steps(job: Job) -> int:
    """Return the number of steps in the job's round that have an error and no result."""
    steps = job.steps.using(job._state.db).filter(round=job.round).order_by()
    names, truncated_ids = set[str](), []
    for pk, name in steps.filter(kind=StepKind.ERROR.value).values_list("pk", "name"):
        if len(name) < MAX_STEP_NAME_LENGTH:
            names.add(remove_kind_prefix(name))
        else:
            truncated_ids.append(pk)
    # The details have the step's full name, but can be large.
    for ids in sorted_id_batches(truncated_ids):
        batch = steps.filter(pk__in=ids).values_list("details", flat=True)
        names.update(details["step"] for details in batch)
    if names:
        finished = Q(kind=None) | Q(kind=StepKind.LOOP.value, ended_at__isnull=False)
        names -= set(steps.filter(finished).values_list("name", flat=True))
    return len(names)


def remove_kind_prefix(stored_name: str) -> str:
    """Return the name that the task gave to a loop, sleep or signal."""
    return stored_name.partition(":")[2]


def is_unreceived_signal(step: Step) -> bool:
    """Return whether the step matches UNRECEIVED_SIGNAL."""
    return step.signalled_at is not None and step.ended_at is None


def get_loop_counts(step: StepWithResultPrefix) -> dict[str, int | None]:
    """Return a loop's `done`, and its `total` if known. Unlike its keys, they are never hidden."""
    counts = dict(_LOOP_COUNT_RE.findall(step.result_prefix or ""))
    done, total = (int(counts.get(name, 0)) for name in ("done", "total"))
    return {"done": done, "total": total if total or step.ended_at else None}


def format_loop_counts(step: StepWithResultPrefix) -> dict[str, int | str]:
    """Like get_loop_counts(), for use in a sentence."""
    return {
        k: "?" if count is None else count for k, count in get_loop_counts(step).items()
    }


def describe_loops(rows: QuerySet[Job], ids: list[int], limit: int) -> list[str]:
    """Return the name and progress of the first `limit` loops of these jobs."""
    loops = filter_recorded_steps(rows, ids).filter(kind=StepKind.LOOP.value)
    progress = _("%(done)s of %(total)s done")
    return [
        f"{remove_kind_prefix(loop.name)} ({progress % format_loop_counts(loop)})"
        for loop in _with_result_prefix(loops).order_by("pk")[:limit]
    ]


def describe_step_state(step: StepWithResultPrefix, job: Job, now: datetime) -> str:
    """Return a short phrase for the state of a loop, sleep, signal or caught error."""
    at = step.ended_at or step.signalled_at or step.wake_at or step.recorded_at
    params: dict[str, object] = {"at": format_local_time(at)}
    is_sleep = step.kind == StepKind.SLEEP
    if step.kind == StepKind.LOOP:
        params |= format_loop_counts(step)
        text = _("%(done)s of %(total)s done")
        if step.ended_at:
            text = _("%(done)s done, ended at %(at)s")
    elif step.kind == StepKind.ERROR:
        text = _("caught at %(at)s")
    elif is_unreceived_signal(step):
        text = _("sent at %(at)s, not received")
    elif step.signalled_at:
        text = _("received at %(at)s")
    elif step.ended_at:
        text = _("ended at %(at)s") if is_sleep else _("timed out at %(at)s")
    elif job.status in FINAL:
        text = _("unfinished when the job ended")
    elif at <= now:
        text = _("its time was up at %(at)s")
    else:
        text = _("sleeping until %(at)s") if is_sleep else _("waiting until %(at)s")
    return text % params
