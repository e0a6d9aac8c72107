"""The project's own code: where it is imported from, and the signatures of its functions."""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, NamedTuple

from django.apps import apps
from django.apps.registry import Apps

if sys.version_info >= (3, 14):
    # Here annotations are evaluated when they are first read, and may name what is imported for
    # type checkers only. Read as text, they need no import.
    from annotationlib import Format

    def read(function: Callable[..., Any]) -> inspect.Signature:
        """Return the signature of a function; raises what `inspect.signature()` raises."""
        return inspect.signature(function, annotation_format=Format.STRING)

    def shown(signature: inspect.Signature) -> str:
        """Return the signature as its function's source has it."""
        return signature.format(quote_annotation_strings=False)

else:
    read = inspect.signature
    shown = str


def positional(signature: inspect.Signature) -> list[str]:
    """Return the names of the parameters that can be given by position, in order."""
    kinds = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD
    return [one.name for one in signature.parameters.values() if one.kind in kinds]


class Place(NamedTuple):
    """Where a function became a task, by which a clash of two names differs from a reload.

    `once`: an object that exists for one import or setup, compared by `is`. It is the code
    object of a module, which each import and each reload makes anew, or the apps that Django is
    setting up. None if a function made the task later on.
    """

    once: object = None
    #: The module that is imported there, and the line in it.
    module: str | None = None
    line: int | None = None


def here() -> Place:
    """Return the place of the innermost import or setup of Django that is in progress."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code, names = frame.f_code, frame.f_globals
        if code is Apps.populate.__code__:
            return Place(apps.app_configs)
        # The main program has such a frame as long as it runs, but its names differ.
        if code.co_name == "<module>":
            name = names.get("__name__")
            if name == getattr(names.get("__spec__"), "name", None):
                return Place(code, name, frame.f_lineno)
        frame = frame.f_back
    return Place()


def in_setup() -> bool:
    """Whether Django is being set up, which every process of a project does in the same way."""
    return apps.loading and not apps.ready


class StoppedBySignal(SystemExit):
    """Raised by the handler of a signal to end the process, also while a module is imported."""


@contextmanager
def without_exit(module: str) -> Iterator[None]:
    """Raise ImportError if the module that is imported in this block calls sys.exit()."""
    try:
        yield
    except StoppedBySignal:
        raise
    except SystemExit as error:
        raise ImportError(
            f"{module} calls sys.exit({error.code!r}) when it is imported.",
            name=module,
        ) from error
