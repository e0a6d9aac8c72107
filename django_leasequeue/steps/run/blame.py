"""Find the errors of steps behind the exception that has ended an attempt."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future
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
from django_leasequeue.steps.run import frames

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
        # Executor.map() has already removed the failed future from its list.
        is_executor = frames.get_module(frame).startswith("concurrent.futures")
        for value in tuple(frame.f_locals.values()):
            # Look two levels deep, for futures and for (item, error) pairs.
            members = [
                m for part in _get_members(value) for m in (part, *_get_members(part))
            ]
            yield {
                name
                for member in ([*members, error] if is_executor else members)
                if issubclass(type(member), BaseException)
                for name in find_causes(member)
            }


def _get_members(value: Any) -> tuple[Any, ...]:
    if issubclass(type(value), dict):
        return (*dict.keys(value), *dict.values(value))
    if issubclass(type(value), Future | asyncio.Future):
        return (value.exception(),) if value.done() and not value.cancelled() else ()
    return tuple(value) if type(value) in (list, tuple, set) else ()


def is_raised_by_task(error: BaseException, modules: set[str]) -> bool:
    """Return whether a `raise` statement in one of the task's `modules` created an exception."""
    if isinstance(error, Retry | Snooze):
        return True
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    return (
        last is not None
        and frames.get_module(last.tb_frame) in modules
        and frames.get_instruction(last.tb_frame.f_code, last.tb_lasti)
        == "RAISE_VARARGS"
    )


def was_kept_for_later(error: BaseException, modules: set[str]) -> bool:
    """Return whether the task has kept an exception or its cause, as in `raise last_error`."""
    for frame, _ in walk_tb(error.__traceback__):
        module = frames.get_module(frame)
        if module == "django_leasequeue.worker.context":
            break  # The remaining frames are inside the step.
        variables = frame.f_locals.values() if module in modules else ()
        if any(
            v is error or (v is not None and v is error.__cause__) for v in variables
        ):
            return True
    return False
