"""Recognize the exceptions that control a job's outcome, even in an exception group."""

from collections.abc import Iterator
from typing import Any

from django_leasequeue.exceptions import (
    Cancel,
    Discard,
    EndRun,
    JobCancelled,
    JobRunAborted,
    Retry,
    SignalTimeout,
    Snooze,
    StepRefused,
    UnsupportedResult,
)
from django_leasequeue.worker.interruption.termination import RunTerminated
from django_leasequeue.worker.patches.programs import may_work_for_job

EndRun._detect_runs_with(may_work_for_job)

# Exceptions with which a task controls its job's outcome. If an exception group
# contains several, the one listed first wins.
_CONTROL_FLOW_EXCEPTIONS = (
    JobRunAborted,
    RunTerminated,
    JobCancelled,
    Cancel,
    Discard,
    UnsupportedResult,
    SignalTimeout,
    StepRefused,
    Snooze,
    Retry,
)


def raise_if_returned[T](value: T) -> T:
    """Return a function's value, or raise it if it is meant to end the run, as Snooze is."""
    # Avoid isinstance(), which evaluates lazy objects.
    if issubclass(value if type(value) is type else type(value), EndRun):  # type: ignore[arg-type]
        raise value  # type: ignore[misc]
    return value


def is_snooze_or_retry(error: BaseException) -> bool:
    """Return whether a task asks with this exception to be run again later."""
    if isinstance(error, BaseExceptionGroup):
        error = find_control_exception(error)
    return isinstance(error, Snooze | Retry)


def find_control_exception(group: BaseExceptionGroup[Any]) -> BaseException:
    """Return the member of the group that controls the job's outcome, such as Cancel or Retry.

    If there are several, the order of _CONTROL_FLOW_EXCEPTIONS decides. If there is none,
    return the group itself.
    """
    members = list(flatten_exception_group(group))
    for exception_class in _CONTROL_FLOW_EXCEPTIONS:
        for error in members:
            if isinstance(error, exception_class):
                return error
    return group


def flatten_exception_group(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions of a group, flattening nested groups."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from flatten_exception_group(member)
    else:
        yield error
