"""Callbacks that a worker calls after a run, and the argument that they receive."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.utils.module_loading import import_string

from django_leasequeue import user_code
from django_leasequeue.user_code import without_exit

#: A callback: a function of one argument, the EndedRun, plain or `async def`; or its dotted path.
Callback = Callable[["EndedRun"], Any] | str

# The options of a task that name callbacks, called once an outcome is stored.
CALLBACKS = ("on_success", "on_failure", "on_retry")


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedRun:
    """A finished, stored run: the argument of `on_success`, `on_failure` and `on_retry`."""

    job_id: int
    task: str
    queue: str
    #: Arguments and meta as they were dispatched; None if the row holds no JSON there. If the run
    #: was killed with its process, and the job has begun another round since, arguments are
    #: None too.
    args: list[Any] | None
    kwargs: dict[str, Any] | None
    meta: dict[str, Any] | None
    #: The number of the run, from 1.
    attempt: int
    worker: str
    #: What the task returned, as it is stored; None if it was not stored.
    result: Any = None
    #: If the run failed: exception_class, message, traceback, attempt, at and worker, as in
    #: `job.errors`; else None.
    error: dict[str, Any] | None = None
    #: When the job runs again, counted from the end of this run; None if it does not.
    retry_in: timedelta | None = None


def check_callback(what: str, callback: Any) -> None:
    """Raise TypeError, naming the option `what`, unless the value can be a callback."""
    if callback is None:
        return
    if isinstance(callback, str):
        if not is_dotted_path(callback):
            raise TypeError(
                f"{what} must be a function or its dotted path, such as 'shop.hooks.notify'; "
                f"{callback!r} is neither."
            )
        return
    if not callable(callback):
        kind = type(callback).__name__
        raise TypeError(f"{what} must be a function or its dotted path, not {kind}.")
    try:
        user_code.read(callback).bind(None)
    except ValueError:
        pass  # some functions that are written in C have no signature
    except TypeError as error:
        raise TypeError(
            f"{what} is called with one argument, the EndedRun. {callback!r} does not accept "
            f"that: {error}."
        ) from None


def is_dotted_path(text: str) -> bool:
    """Whether the text has the form of a dotted path to something in a module."""
    parts = text.split(".")
    return len(parts) > 1 and all(part.isidentifier() for part in parts)


def load(path: str) -> Callable[..., Any]:
    """Return the callable at a dotted path.

    Raises what its import raises, such as ImportError, or TypeError if it can't be called.
    """
    with without_exit(path.rpartition(".")[0]):
        found = import_string(path)
    if not callable(found):
        raise TypeError(f"{path!r} is a {type(found).__name__}, not a function.")
    return found
