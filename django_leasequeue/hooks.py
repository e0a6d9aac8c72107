"""Callbacks that a worker calls after a run, and the argument that they receive."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from django.utils.module_loading import import_string

from django_leasequeue.exceptions import ResultNotStored
from django_leasequeue.utils import user_code
from django_leasequeue.utils.user_code import convert_exit_to_import_error

#: A callback is a sync or async function that takes an EndedRun, or its dotted path.
type Callback = Callable[[EndedRun], Any] | str

# The task options that specify callbacks. Workers call them after storing a run's outcome.
CALLBACK_OPTIONS = ("on_success", "on_failure", "on_retry")


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedRun:
    """Details of a finished run, passed to the `on_success`, `on_failure` and
    `on_retry` callbacks.
    """

    job_id: int
    task: str
    queue: str
    #: The job's arguments and meta as dispatched. Each is None if its column holds
    #: invalid JSON. The arguments are also None if the run's process was killed and the
    #: job has since been restarted, e.g. by a manual retry.
    args: list[Any] | None
    kwargs: dict[str, Any] | None
    meta: dict[str, Any] | None
    #: The attempt number of this run, starting at 1.
    attempt: int
    worker: str
    #: The task's return value as wait() returns it. Raises ResultNotStored if it wasn't stored.
    result: Any = None
    #: Why the return value wasn't stored, or None.
    problem: str | None = None
    #: For a failed run, its entry in `job.errors`, with the keys exception_class,
    #: message, traceback, attempt, at and worker, and any log. Otherwise None.
    error: dict[str, Any] | None = None
    #: The exception that `error` describes, or None. It isn't redacted, and its traceback
    #: has no local variables.
    exception: BaseException | None = field(default=None, compare=False, repr=False)
    #: The delay between the end of this run and the next attempt, or None if there is no retry.
    retry_in: timedelta | None = None


class EndedRunWithoutResult(EndedRun):
    """The EndedRun of a job whose return value wasn't stored."""

    @property
    def result(self) -> Any:
        raise ResultNotStored(self.job_id, self.problem or "")

    @result.setter
    def result(self, value: None) -> None:
        """Ignore the default that __init__() assigns."""

    def __repr__(self) -> str:
        return f"<EndedRun of job {self.job_id}, without a result: {self.problem}>"


type BeforeOutcome = Callable[[Any, EndedRun | None], Callable[[], object] | None]


def check_callback(label: str, callback: Any) -> None:
    """Raise TypeError if the value isn't a valid callback. `label` names the option."""
    if callback is None:
        return
    if isinstance(callback, str):
        if not is_dotted_path(callback):
            raise TypeError(
                f"{label} must be a function or its dotted path, such as 'shop.hooks.notify'; "
                f"{callback!r} is neither."
            )
        return
    if not callable(callback):
        type_name = type(callback).__name__
        raise TypeError(
            f"{label} must be a function or its dotted path, not {type_name}."
        )
    try:
        user_code.get_signature(callback).bind(None)
    except ValueError:
        pass  # Some functions implemented in C have no signature.
    except TypeError as error:
        raise TypeError(
            f"{label} is called with one argument, the EndedRun. {callback!r} does not accept "
            f"that: {error}."
        ) from None


def is_dotted_path(text: str) -> bool:
    """Return whether the string is a dotted path such as "module.name"."""
    parts = text.split(".")
    return len(parts) > 1 and all(part.isidentifier() for part in parts)


def import_callable(path: str) -> Callable[..., Any]:
    """Import and return the callable at a dotted path.

    Exceptions from the import, such as ImportError, propagate. Raise TypeError if the
    object isn't callable.
    """
    with convert_exit_to_import_error(path.rpartition(".")[0]):
        imported = import_string(path)
    if not callable(imported):
        raise TypeError(f"{path!r} is a {type(imported).__name__}, not a function.")
    return imported
