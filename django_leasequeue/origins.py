"""Track the origin of a dispatch or action: the request, command or job that is running.

A dispatch stores the origin in the job's `dispatched_by`, and an action such as cancel() stores it
in the job's `events`. The origin is only displayed; no behaviour depends on it.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

from django_leasequeue.storable_text import clean_text

if TYPE_CHECKING:
    pass


MAX_ORIGIN_LENGTH = 255
# An origin is a string, or a function that returns one. The function is only called
# when the origin needs to be stored.
Origin = str | Callable[[], str]
# These management commands aren't recorded as origins, because they run requests, jobs
# or tests, which may have origins of their own.
_IGNORED_COMMANDS = {"runserver", "runserver_plus", "testserver", "runjobs", "test"}

_origin_var: ContextVar[Origin | None] = ContextVar("leasequeue_origin", default=None)


@contextmanager
def dispatched_by(origin: Origin) -> Iterator[None]:
    """Set `job.dispatched_by` to `origin` for all jobs dispatched in this block.

    `origin` is a short string, truncated to 255 characters, or a function that returns
    one and is called for each dispatch. If blocks are nested, the innermost wins. The
    block also covers coroutines that it awaits and functions that it passes to
    `sync_to_async`, but not threads that it starts.
    """
    previous = set_origin(origin)
    try:
        yield
    finally:
        restore_origin(previous)


def set_origin(origin: Origin) -> Origin | None:
    """Set the current origin, and return the previous one for restore_origin().

    This is a faster alternative to the dispatched_by() context manager.
    """
    previous = _origin_var.get()
    _origin_var.set(origin)
    return previous


def restore_origin(previous: Origin | None) -> None:
    """Restore the origin that set_origin() returned."""
    # ContextVar.reset() isn't used, because a coroutine may finish in a different context.
    _origin_var.set(previous)


def current_origin() -> str | None:
    """Return the current origin as a storable string, or None if it is unknown."""
    origin = _origin_var.get()
    if origin is None:
        return _COMMAND_ORIGIN
    text = origin if isinstance(origin, str) else origin()
    return clean_text(text, MAX_ORIGIN_LENGTH) or None


def format_job_origin(pk: int) -> str:
    """Return the origin string for dispatches made by the job with this id."""
    return f"job {pk}"


def parse_job_origin(origin: str | None) -> int | None:
    """Return the job id from an origin such as "job 41", or None for other origins."""
    word, _, number = (origin or "").partition(" ")
    is_id = word == "job" and number.isascii() and number.isdecimal()
    return int(number) if is_id and len(number) < 20 else None


def get_command_origin(argv: Sequence[str]) -> str | None:
    """Return an origin such as "manage.py shell" if `argv` runs a management command."""
    if len(argv) < 2 or not argv[1].isidentifier() or argv[1] in _IGNORED_COMMANDS:
        return None
    program = Path(argv[0])
    if program.name == "__main__.py":  # python -m django
        program = program.parent
    if program.stem not in ("manage", "django-admin", "django"):
        return None
    return clean_text(f"manage.py {argv[1]}", MAX_ORIGIN_LENGTH)


_COMMAND_ORIGIN = get_command_origin(getattr(sys, "argv", ()))
