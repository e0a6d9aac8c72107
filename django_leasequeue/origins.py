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


LONGEST_ORIGIN = 255
# Text, or a function that returns it, called only when there is something to write.
Origin = str | Callable[[], str]
# Commands that are no origin: they run requests, jobs or tests, which may have their own.
_SERVERS = {"runserver", "runserver_plus", "testserver", "runjobs", "test"}

_current: ContextVar[Origin | None] = ContextVar("leasequeue_origin", default=None)


@contextmanager
def dispatched_by(origin: Origin) -> Iterator[None]:
    """Record `origin` in the jobs that are dispatched in this block: `job.dispatched_by`.

    `origin`: a short text, cut to 255 characters, or a function that returns one and is called
    by each dispatch. If blocks are nested, the innermost wins. The block also covers what it
    awaits and what it hands to `sync_to_async`, but not threads that it starts.
    """
    before = enter(origin)
    try:
        yield
    finally:
        leave(before)


def enter(origin: Origin) -> Origin | None:
    """Begin a block of dispatched_by() at less cost; return the argument for leave()."""
    before = _current.get()
    _current.set(origin)
    return before


def leave(before: Origin | None) -> None:
    """End a block that enter() began."""
    # Not by the ContextVar's token: a coroutine may end in another context.
    _current.set(before)


def current_origin() -> str | None:
    """Return the origin of what is dispatched here, as it is stored; None if it is unknown."""
    origin = _current.get()
    if origin is None:
        return _COMMAND
    text = origin if isinstance(origin, str) else origin()
    return clean_text(text, LONGEST_ORIGIN) or None


def of_job(pk: int) -> str:
    """Return the origin of what this job dispatches."""
    return f"job {pk}"


def job_of(origin: str | None) -> int | None:
    """Return the id of the job that this origin names; None if it names none."""
    word, _, number = (origin or "").partition(" ")
    is_id = word == "job" and number.isascii() and number.isdecimal()
    return int(number) if is_id and len(number) < 20 else None


def command_of(argv: Sequence[str]) -> str | None:
    """Return the management command that these arguments call, as an origin; None if none."""
    if len(argv) < 2 or not argv[1].isidentifier() or argv[1] in _SERVERS:
        return None
    program = Path(argv[0])
    if program.name == "__main__.py":  # python -m django
        program = program.parent
    if program.stem not in ("manage", "django-admin", "django"):
        return None
    return clean_text(f"manage.py {argv[1]}", LONGEST_ORIGIN)


_COMMAND = command_of(getattr(sys, "argv", ()))
