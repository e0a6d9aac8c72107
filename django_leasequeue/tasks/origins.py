"""Track which request, management command or job is dispatching or changing a job.

This description is called the origin. A dispatch stores it in the job's
`dispatched_by`, and an action such as cancel() stores it in the job's `events`. The
origin is only displayed; no behaviour depends on it.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from django_leasequeue.utils.storable_text import make_storable_text

MAX_DISPATCHED_BY_LENGTH = 255
# A description of what dispatched a job, or a function that returns one. The function
# is only called when the description needs to be stored.
type DispatchOrigin = str | Callable[[], str]
# These management commands aren't stored in `Job.dispatched_by`, because they only
# serve requests or run jobs or tests. Their names wouldn't show where a job came from.
_IGNORED_COMMANDS = {"runserver", "runserver_plus", "testserver", "runjobs", "test"}

_dispatch_origin_var: ContextVar[DispatchOrigin | None] = ContextVar(
    "leasequeue_origin", default=None
)


@contextmanager
def dispatched_by(origin: DispatchOrigin) -> Iterator[None]:
    """Set `job.dispatched_by` to `origin` for all jobs dispatched in this block.

    `origin` is a short string, truncated to 255 characters, or a function that returns
    one and is called for each dispatch. If blocks are nested, the innermost wins. The
    block also covers coroutines that it awaits and functions that it passes to
    `sync_to_async`, but not threads that it starts.
    """
    previous = set_dispatch_origin(origin)
    try:
        yield
    finally:
        restore_dispatch_origin(previous)


def set_dispatch_origin(origin: DispatchOrigin) -> DispatchOrigin | None:
    """Set the value for `Job.dispatched_by`, and return the previous one for restoring later.

    This is a faster alternative to the dispatched_by() context manager.
    """
    previous = _dispatch_origin_var.get()
    _dispatch_origin_var.set(origin)
    return previous


def restore_dispatch_origin(previous: DispatchOrigin | None) -> None:
    """Restore the origin that set_dispatch_origin() returned."""
    # Don't use ContextVar.reset(), which fails if a coroutine finishes in a different
    # context than it started in.
    _dispatch_origin_var.set(previous)


def get_dispatch_origin() -> str | None:
    """Return the current value for `Job.dispatched_by`, or None if it is unknown."""
    origin = _dispatch_origin_var.get()
    if origin is None:
        return _MANAGEMENT_COMMAND_ORIGIN
    text = origin if isinstance(origin, str) else origin()
    return make_storable_text(text, MAX_DISPATCHED_BY_LENGTH) or None


def format_job_origin(pk: int) -> str:
    """Return the `dispatched_by` value for jobs that the job with this id dispatches."""
    return f"job {pk}"


def parse_dispatching_job_id(origin: str | None) -> int | None:
    """Return the job id from an origin such as "job 41", or None for other origins."""
    word, _, number = (origin or "").partition(" ")
    is_id = word == "job" and number.isascii() and number.isdecimal()
    return int(number) if is_id and len(number) < 20 else None


def get_command_origin(argv: Sequence[str]) -> str | None:
    """Return an origin such as "manage.py shell" if `argv` runs a management command."""
    if len(argv) < 2 or not argv[1].isidentifier() or argv[1] in _IGNORED_COMMANDS:
        return None
    program = Path(argv[0])
    # The command was started with `python -m django`.
    if program.name == "__main__.py":
        program = program.parent
    if program.stem not in ("manage", "django-admin", "django"):
        return None
    return make_storable_text(f"manage.py {argv[1]}", MAX_DISPATCHED_BY_LENGTH)


_MANAGEMENT_COMMAND_ORIGIN = get_command_origin(getattr(sys, "argv", ()))
