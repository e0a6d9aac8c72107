"""Record the pauses of an atomic task or step, so that they can outlast its rollback.

A task that pauses after an HTTP 429 and raises Snooze wants the other jobs to wait. The
pause can't be written on another connection, which on SQLite would wait for the task.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import chain
from typing import Any

from django.db.models import QuerySet

# The calls that set each pause, by (database, model, name).
type _Pauses = dict[tuple[str, type, str], list[Callable[[], bool]]]
_pauses: ContextVar[_Pauses | None] = ContextVar("leasequeue_pauses", default=None)


@contextmanager
def keep_pauses(should_keep: Callable[[BaseException], bool]) -> Iterator[None]:
    """Set the pauses of the enclosed transaction again if `should_keep` accepts its error."""
    pauses: _Pauses = {}
    token = _pauses.set(pauses)
    try:
        yield
    except BaseException as error:
        if should_keep(error):
            for write in chain.from_iterable(pauses.values()):
                write()
        raise
    finally:
        _pauses.reset(token)


def set_pause(table: QuerySet[Any], name: str, write: Callable[[], bool]) -> bool:
    """Call `write`, which sets a pause, and record it. Return its result."""
    is_changed = write()
    if (pauses := _pauses.get()) is not None:
        pauses.setdefault((table.db, table.model, name), []).append(write)
    return is_changed


def forget_pause(table: QuerySet[Any], name: str) -> None:
    """Drop the record of a pause that is being ended."""
    if pauses := _pauses.get():
        pauses.pop((table.db, table.model, name), None)
