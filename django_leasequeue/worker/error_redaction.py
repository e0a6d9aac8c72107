"""Remove the values that a task hides with `redact` from its exceptions.

These values must reach neither the log, nor error trackers, nor the job's row.
"""

import inspect
from collections.abc import Callable
from typing import Any

from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.fields import read_json
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.storable_text import clean_text
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.errors import (
    BECAUSE,
    FIRST_CAUSES,
    GROUP_DEPTH,
    GROUP_MEMBERS,
    LATEST_CAUSES,
    MESSAGE_CHARS,
    class_name,
    links_of,
    message_of,
    notes_of,
    set_traceback,
    step_at,
    step_of_name,
    steps_of,
    traceback_of,
    without_variables,
)


class WithoutHidden(Exception):
    """The copy of an error whose task hides something.

    It has the name of the error's class, its texts without what is hidden, its causes and
    members in the same way, and its traceback without variables.
    """

    def __str__(self) -> str:
        return str(self.args[0])  # that of a group would add how many members it has


def redactor(job: ClaimedJob) -> Callable[[str], str]:
    """Return a function that removes from a text the arguments that the job's task hides."""
    redaction = registry.redaction_of_known(job.task)
    if redaction is None:
        return str
    return redaction.without(read_json(job.args), read_json(job.kwargs))


def loggable(job: ClaimedJob, error: BaseException) -> BaseException:
    """Return the error, or a copy without what the job's task hides."""
    if registry.redaction_of_known(job.task) is None:
        return error
    cleaned = redactor(job)
    try:
        return _copy(error, cleaned, GROUP_DEPTH)
    except BaseException:  # the project's code, as in traceback_of
        return WithoutHidden(traceback_of(error, cleaned))


def add_task_frame(name: str, error: BaseException) -> None:
    """Add the task's function to the traceback of an error, if it is not there.

    It is missing if the worker made the error, as for a run that was killed, or if it came from
    a commit. By these frames trackers tell the failures of one task from those of another.
    """
    try:
        function = inspect.unwrap(registry.get(name).func)
    except (UnknownTask, ValueError):
        function = None
    code, found = getattr(function, "__code__", None), error.__traceback__
    if code is None:
        set_traceback(error, step_of_name(name, found))
    elif all(step.tb_frame.f_code is not code for step in steps_of(found)):
        known = getattr(function, "__globals__", {})
        set_traceback(error, step_at(code, code.co_firstlineno, known, found))


def _copy(
    error: BaseException, cleaned: Callable[[str], str], depth: int
) -> WithoutHidden:
    """Return a copy of an error with its causes, and of a group with members `depth` deep."""
    links = links_of(error)
    if len(links) > LATEST_CAUSES + FIRST_CAUSES:
        links = [*links[:LATEST_CAUSES], *links[-FIRST_CAUSES:]]
    previous: WithoutHidden | None = None
    joint = ""
    for link, following in reversed(links):
        copy = _copy_of_one(link, cleaned, depth)
        if joint == BECAUSE:
            copy.__cause__ = previous
        else:
            copy.__context__ = previous
        previous, joint = copy, following
    assert previous is not None
    return previous


def _copy_of_one(
    error: BaseException, cleaned: Callable[[str], str], depth: int
) -> WithoutHidden:
    """Return a copy of an error without its causes."""
    module, _, name = class_name(type(error)).rpartition(".")
    namespace = {"__module__": module, "__doc__": WithoutHidden.__doc__}
    bases: tuple[type, ...] = (WithoutHidden,)
    arguments: list[Any] = [clean_text(cleaned(message_of(error)), MESSAGE_CHARS)]
    if isinstance(error, BaseExceptionGroup) and depth:
        members = error.exceptions[:GROUP_MEMBERS]
        arguments.append([_copy(member, cleaned, depth - 1) for member in members])
        bases = (WithoutHidden, ExceptionGroup)
    copy: WithoutHidden = type(name, bases, namespace)(*arguments)
    for note in notes_of(error):
        copy.add_note(clean_text(cleaned(note), MESSAGE_CHARS))
    set_traceback(copy, without_variables(error.__traceback__))
    return copy
