"""Track the place in a task that is running: the steps and loop items that enclose it.

Each record stores its place. A later run skips finished steps and items, and can only
tell from the stored place that a record belongs to one of those.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_leasequeue.worker.steps.errors import CaughtError
    from django_leasequeue.worker.steps.loops import ResumableLoop

#: Maps the stored name of each enclosing step and loop to its `Scope.stored_value`.
type Place = dict[str, Any]


@dataclass(eq=False)
class Scope:
    """One call of a step's function. `number` counts the step's earlier calls, which failed."""

    name: str
    number: int
    is_open: bool = True
    is_reminder: bool = False
    #: The names that the task has used inside the scope, and the errors of those steps.
    names: list[str] = field(default_factory=list)
    errors: list[CaughtError] = field(default_factory=list)

    @property
    def stored_value(self) -> Any:
        return self.number


@dataclass(eq=False, kw_only=True)
class Item(Scope):
    """One call of a loop's function. `number` counts the loop's earlier rows."""

    loop: ResumableLoop
    previous_key: str | None
    #: The primary key of the item's row, or those of a chunk. A sequence's keys are None.
    keys: list[str | None]

    @property
    def stored_value(self) -> Any:
        return [self.number, self.previous_key, self.keys[0]]


# The owner is stored too, because a task can run another job, as in eager mode.
_scopes: ContextVar[tuple[object, tuple[Scope, ...]]] = ContextVar(
    "leasequeue_scopes", default=(None, ())
)


class Scopes:
    """The open scopes of one run, which differ between its threads and coroutines."""

    def __init__(self) -> None:
        # The items that enclose a sync task's own thread.
        self._task_items: list[Item] = []

    def get(self) -> list[Scope]:
        """Return the scopes that enclose the caller, outermost first."""
        own, thread = self._get_own(), threading.current_thread()
        # A thread inherits no context variables. If it is younger than one of the task's
        # loops, the function of that loop has started it.
        inherited = [
            item
            for item in self._task_items
            if item.is_open
            and item not in own
            and thread not in item.loop.older_threads
        ]
        return [*inherited, *own]

    def _get_own(self) -> list[Scope]:
        owner, scopes = _scopes.get()
        return [scope for scope in scopes if scope.is_open and owner is self]

    def get_items(self) -> list[Item]:
        """Return the loop items that enclose the caller."""
        return [scope for scope in self.get() if isinstance(scope, Item)]

    def get_place(self) -> Place:
        """Return the caller's place."""
        return {scope.name: scope.stored_value for scope in self.get()}

    def enter(self, scope: Scope, is_task_thread: bool = False) -> None:
        """Put the caller inside a scope, for as long as `scope.is_open` is true."""
        _scopes.set((self, (*self._get_own(), scope)))
        if is_task_thread:
            self._task_items = self.get_items()


def get_item_numbers(place: Place) -> dict[str, int]:
    """Return the number of the place's item in each of its loops."""
    return {name: value[0] for name, value in place.items() if isinstance(value, list)}
