"""Find the errors of steps behind the exception that has ended an attempt."""

import contextlib

from django_leasequeue.exceptions import (
    JobCancelled,
    JobRunAborted,
    JobSuspended,
    JobTimeout,
    Retry,
    Snooze,
    StepRefused,
)
from django_leasequeue.worker.interruption.control_flow import flatten_exception_group

#: The exceptions that stop a run, and that neither a step nor the task has decided on.
INTERRUPTIONS = (
    GeneratorExit,
    JobCancelled,
    JobRunAborted,
    JobSuspended,
    JobTimeout,
    StepRefused,
)
# The attribute of a step's exception that holds the name of its record. Keeping the
# exceptions themselves would keep their frames alive, and most allow no weak references.
_RECORD_NAME = "_leasequeue_record"


def set_record_name(error: BaseException, name: str) -> None:
    """Mark an exception as the error of a step."""
    vars(error)[_RECORD_NAME] = name


def find_causes(error: BaseException | None, with_context: bool = False) -> set[str]:
    """Return the records of the step errors that an exception is, groups or was raised from.

    With `with_context`, include those that the task was handling when it was raised.
    """
    names, errors = set(), [] if error is None else [error]
    for current in errors:
        if name := vars(current).get(_RECORD_NAME):
            names.add(name)
            continue
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        context = current.__context__ if with_context else None
        known = {id(other) for other in errors}
        errors += [
            other
            for other in (*members, current.__cause__, context)
            if other is not None and id(other) not in known
        ]
    return names


def find_requests(error: BaseException) -> list[Retry | Snooze]:
    """Return the exception, or the members of a group, if they ask for another run."""
    members = flatten_exception_group(error)
    return [member for member in members if isinstance(member, Retry | Snooze)]


def add_note(error: BaseException, text: str) -> None:
    """Add a text to the traceback of a failed attempt."""
    with contextlib.suppress(AttributeError):  # The exception may be frozen.
        error.add_note(text)
