"""Record the value that a step has returned, and give it to later runs.

A step that has returned always gets a record, so that it is never called again. If its
value isn't JSON, the record describes the value in `details`. Its `result` is then a text
that is deliberately invalid JSON, so that nothing takes it for the value.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.jobs.steps.records import record_step
from django_leasequeue.managers import Dispatch
from django_leasequeue.tasks.values import serialization
from django_leasequeue.tasks.values.annotations import TaskAnnotations
from django_leasequeue.tasks.values.conversion import find_annotated_value
from django_leasequeue.utils import user_code
from django_leasequeue.worker.error_redaction import note_result
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.steps import objects
from django_leasequeue.worker.steps.generators import (
    WaitGenerator,
    call_sync,
    is_in_event_loop,
)

if TYPE_CHECKING:
    from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
    from django_leasequeue.worker.steps.runner import StepRunner

_ADVICE = "Make the step's function return None or a small value, such as an id"


class SerializedResult(NamedTuple):
    """The value that the task gets from a step, and the columns that store it."""

    value: Any
    text: str
    details: dict[str, Any]


class StepResults:
    """The results of one run's steps."""

    def __init__(self, steps: StepRunner) -> None:
        self._steps = steps
        #: Whether the run has yet to record a step. See records.record_step().
        self.is_first = True

    def record(
        self,
        name: str,
        call: Callable[[], Any],
        value: Any,
        started_at: float,
        details: dict[str, Any],
    ) -> WaitGenerator:
        """Record the value that a step's call has returned, and return the value for the task."""
        steps, seconds, failure = self._steps, clock.now() - started_at, None
        try:
            result = serialize_result(steps.job, name, call, value)
        except (TypeError, ValueError) as error:
            failure = steps.fail(error, permanently=True)
            if inspect.iscoroutine(value) or inspect.isgenerator(value):
                raise  # The work hasn't been done.
            error.add_note(
                "The step has run. A manual retry continues after it, provided that "
                "the task doesn't use the value."
            )
            missing = {"object": ["missing", type(value).__name__, {}]}
            result = SerializedResult(None, "<not stored>", missing)
        columns = name, result.text, seconds, self.is_first, details | result.details
        try:
            yield from steps.queries.write(record_step, *columns)
        except GeneratorExit:
            text = (
                ": its step %r has finished, but was interrupted while waiting for the "
                "database to record it. A later run may call the step again."
            )
            log_job_message(logger.warning, steps.job, text, name)
            raise
        self.is_first = False
        if failure is not None:
            raise failure
        return result.value

    def load(self, name: str, call: Callable[[], Any]) -> WaitGenerator:
        """Return the result of a step that has a record."""
        record = self._steps.journal.records[name]
        if "object" not in (record.details or {}):
            stored = yield from self._steps.journal.read_result(record)
            try:
                return _rebuild_dataclasses(call, stored)
            except TypeError as error:
                raise self._steps.refuse(name, str(error)) from None
        description = record.details["object"]
        value = objects.rebuild(description, partial(self._refuse_missing, name))
        if is_in_event_loop():
            yield from call_sync(_load_dispatched_jobs, value)
        return value

    def _refuse_missing(self, name: str, class_name: str) -> NoReturn:
        why = f"it returned a {class_name} in an earlier run, which was not stored. {_ADVICE}"
        raise self._steps.refuse(name, why)


def _load_dispatched_jobs(value: Any) -> None:
    """Load the deferred fields of a step's jobs, which a coroutine can't do on first use."""
    results = value if type(value) in (list, tuple) else [value]
    jobs = [result.job for result in results if type(result) is Dispatch]
    for database in {job._state.db for job in jobs}:
        rows = (
            type(jobs[0])
            ._base_manager.using(database)
            .in_bulk({job.pk for job in jobs})
        )
        for job in jobs:
            if (row := rows.get(job.pk)) and row.nonce == job.nonce:
                vars(job).update(vars(row) | vars(job))


def _get_annotations(call: Callable[[], Any]) -> TaskAnnotations:
    try:
        signature = user_code.get_signature(call)
    except ValueError:  # Some functions implemented in C have no signature.
        signature = inspect.Signature()
    return TaskAnnotations(call, signature)


def _rebuild_dataclasses(call: Callable[[], Any], stored: Any) -> Any:
    """Return a step's stored result with its dataclasses, or raise TypeError."""
    if find_annotated_value(stored) is None:
        return stored
    value = _get_annotations(call).rebuild_result(stored)
    if unknown := find_annotated_value(value):
        raise TypeError(
            f"its result is a {unknown.type_name} that doesn't fit the return annotation of "
            "its function. Keep the name and the fields of the class until the job has ended"
        )
    return value


def serialize_result(
    job: ClaimedJob, name: str, call: Callable[[], Any], value: Any
) -> SerializedResult:
    """Serialize a step's result, or raise TypeError or ValueError.

    If the result had to be converted for JSON, the task gets the converted form. It then
    sees the same value now as when a retry loads it. Keys aren't converted, since the
    task would look them up in vain.
    """
    if objects.is_dispatch_result(value):
        description = objects.Describer(inf).describe(value)
        return SerializedResult(value, "<dispatched>", {"object": description})
    dump = partial(
        serialization.dump,
        label=f"step {name!r}",
        max_bytes=conf.max_result_bytes,
        typed=True,
    )
    try:
        if inspect.iscoroutine(value):
            value.close()  # Avoid Python's "never awaited" warning.
        text, stored = None, value
        with contextlib.suppress(TypeError):
            text = dump(value)
        if text is None:
            annotations = _get_annotations(call)
            if annotations.allows_row_or_record("return"):
                value = annotations.mark_result(value)
            text = dump(value, convert=True)
            stored = serialization.load(text)
            value = _rebuild_dataclasses(call, stored)
    except (TypeError, ValueError) as error:
        error.add_note(f"{_ADVICE}.")
        raise
    note_result(job, stored)
    return SerializedResult(value, text, {})
