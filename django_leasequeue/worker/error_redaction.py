"""Remove the values that a task hides with `redact` from its exceptions.

These values must not reach the log, error trackers or the job's row.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from django_leasequeue.fields import decode_json_column
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.tracebacks import (
    CAUSE_SEPARATOR,
    MAX_EARLIEST_CAUSES,
    MAX_EXCEPTION_GROUP_DEPTH,
    MAX_EXCEPTION_GROUP_MEMBERS,
    MAX_LATEST_CAUSES,
    MAX_TRACEBACK_MESSAGE_LENGTH,
    format_traceback,
    get_class_path,
    get_exception_chain,
    get_exception_notes,
    safe_str,
    set_traceback,
    traceback_without_locals,
)
from django_leasequeue.tasks.values.arguments import rebuild_arguments
from django_leasequeue.utils.storable_text import make_storable_text


class WithoutHidden(Exception):
    """A copy of an exception without the task's redacted values.

    The copy has the original's class name. Redacted values are removed from its
    message, notes, causes and group members, and its traceback has no local variables.
    """

    def __str__(self) -> str:
        # ExceptionGroup.__str__() would append the number of sub-exceptions.
        return str(self.args[0])


def get_redactor(job: ClaimedJob) -> Callable[[str], str]:
    """Return a function that removes the job's hidden values from a string.

    The function also removes the hidden results that the run receives later.
    """
    redaction = registry.get_registered_redaction(job.task)
    if redaction is None:
        return job.secrets.remove_from
    args, kwargs = decode_json_column(job.args), decode_json_column(job.kwargs)
    rebuilt = None
    if isinstance(args, list) and isinstance(kwargs, dict):
        # If this fails, the task wasn't called either.
        with suppress(Exception):
            task = registry.get(job.task)
            rebuilt = rebuild_arguments(task, args, kwargs, job.trace_context)
    context = job.trace_context and decode_json_column(job.trace_context)
    redaction = redaction.for_arguments(args, kwargs, context)
    redaction.add_arguments(job.secrets, args, kwargs, rebuilt)
    return job.secrets.remove_from


def note_result(job: ClaimedJob, value: Any) -> None:
    """Keep the value of a step, a signal or the job out of messages, if the task hides it."""
    if redaction := registry.get_registered_redaction(job.task):
        job.secrets.add(value, redaction.redact_result(value))


def redact_error(job: ClaimedJob, error: BaseException) -> BaseException:
    """Return a redacted copy of the error, or the error itself if nothing is hidden."""
    redact = get_redactor(job)
    # A task without `redact` keeps its error, unless that quotes a predecessor's result.
    if registry.get_registered_redaction(job.task) is None and (
        not job.secrets or format_traceback(error, redact) == format_traceback(error)
    ):
        return error
    try:
        return _copy_error_chain(error, redact, MAX_EXCEPTION_GROUP_DEPTH)
    # Copying runs user code such as __str__(), which may raise anything.
    except BaseException:
        return WithoutHidden(format_traceback(error, redact))


def _copy_error_chain(
    error: BaseException, redact: Callable[[str], str], depth: int
) -> WithoutHidden:
    """Return a redacted copy of an error and its causes, with groups nested up to `depth`."""
    links = get_exception_chain(error)
    if len(links) > MAX_LATEST_CAUSES + MAX_EARLIEST_CAUSES:
        links = [*links[:MAX_LATEST_CAUSES], *links[-MAX_EARLIEST_CAUSES:]]
    previous: WithoutHidden | None = None
    separator = ""
    for link, next_separator in reversed(links):
        copy = _copy_single_error(link, redact, depth)
        if separator == CAUSE_SEPARATOR:
            copy.__cause__ = previous
        else:
            copy.__context__ = previous
        previous, separator = copy, next_separator
    assert previous is not None
    return previous


def _copy_single_error(
    error: BaseException, redact: Callable[[str], str], depth: int
) -> WithoutHidden:
    """Return a redacted copy of an error without its `__cause__` and `__context__`."""
    module, _, name = get_class_path(type(error)).rpartition(".")
    namespace = {"__module__": module, "__doc__": WithoutHidden.__doc__}
    bases: tuple[type, ...] = (WithoutHidden,)
    arguments: list[Any] = [
        make_storable_text(redact(safe_str(error)), MAX_TRACEBACK_MESSAGE_LENGTH)
    ]
    if isinstance(error, BaseExceptionGroup) and depth:
        members = error.exceptions[:MAX_EXCEPTION_GROUP_MEMBERS]
        arguments.append(
            [_copy_error_chain(member, redact, depth - 1) for member in members]
        )
        bases = (WithoutHidden, ExceptionGroup)
    copy: WithoutHidden = type(name, bases, namespace)(*arguments)
    for note in get_exception_notes(error):
        copy.add_note(make_storable_text(redact(note), MAX_TRACEBACK_MESSAGE_LENGTH))
    set_traceback(copy, traceback_without_locals(error.__traceback__))
    return copy
