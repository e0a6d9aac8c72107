"""Find the errors of steps behind the exception that has ended an attempt."""

import inspect
from collections.abc import Iterator
from traceback import walk_tb
from typing import Any

from django_leasequeue.exceptions import (
    JobCancelled,
    JobRunAborted,
    JobSuspended,
    JobTimeout,
    Retry,
    Snooze,
    StepRefused,
)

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


def find_collections(error: BaseException) -> Iterator[set[str]]:
    """Yield the records of the step errors in each list or dictionary of the failed code."""
    for frame, _ in walk_tb(error.__traceback__):
        for value in tuple(frame.f_locals.values()):
            # Look two levels deep, for a list of (item, error) pairs.
            yield {
                name
                for part in _get_members(value)
                for member in (part, *_get_members(part))
                if issubclass(type(member), BaseException)
                for name in find_causes(member)
            }


def _get_members(value: Any) -> tuple[Any, ...]:
    if issubclass(type(value), dict):
        return tuple(dict.values(value))
    return tuple(value) if type(value) in (list, tuple, set) else ()


def is_raised_by_task(error: BaseException, modules: set[str | None]) -> bool:
    """Return whether the task has raised an exception by itself, in one of its `modules`."""
    if isinstance(error, Retry | Snooze):
        return True
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return (
        bool(frames)
        and frames[-1].f_globals.get("__name__") in modules
        and not isinstance(error, INTERRUPTIONS)
    )


def get_calling_module() -> str | None:
    """Return the name of the module that has called the context."""
    frame = inspect.currentframe()
    while frame is not None:
        name = frame.f_globals.get("__name__", "")
        if not name.startswith(("django_leasequeue.", "contextlib")):
            return name
        frame = frame.f_back
    return None
