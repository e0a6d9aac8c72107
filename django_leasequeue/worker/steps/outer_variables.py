"""Notice when a loop's function changes a variable of the task, which later runs would lack.

Variables and the standard containers are watched. Attributes of other objects aren't, since
clients, rows and querysets change theirs all the time.
"""

import inspect
from collections import defaultdict, deque
from collections.abc import Iterator
from functools import partial
from operator import is_
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any

_WATCHED_TYPES = (CellType, dict, list, set, deque, tuple)
# A larger variable is compared less often, so that an item costs this many comparisons.
_MEMBERS_PER_ITEM = 100
# The containers that are nested in a variable are watched until it has this many members.
_MAX_MEMBERS = 100_000


class OuterVariables:
    """What a function has captured, as it was before the first call."""

    def __init__(self, function: Any) -> None:
        self._snapshots = [_Snapshot(*pair) for pair in _find_captured(function, set())]
        self._calls = 0

    def find_changed(self, is_last: bool) -> str | None:
        """Return the name of a changed variable. Call this after each item, and on leaving."""
        calls, self._calls = self._calls, self._calls + 1
        for snapshot in self._snapshots:
            is_due = snapshot.interval > 1 if is_last else not calls % snapshot.interval
            if is_due and snapshot.has_changed():
                return snapshot.name
        return None


class _Snapshot:
    """The members of one variable, and those of the containers in it."""

    def __init__(self, name: str, value: object) -> None:
        self.name = name
        self._copies: dict[int, tuple[object, list[Any]]] = {}
        remaining, size = [value], 0
        for current in remaining:
            # Avoid isinstance(), which evaluates lazy objects.
            is_watched = issubclass(type(current), _WATCHED_TYPES)
            if is_watched and id(current) not in self._copies:
                members = _get_members(current)
                self._copies[id(current)] = current, members
                if (size := size + 1 + len(members)) > _MAX_MEMBERS:
                    break
                remaining += members
        self.interval = 1 + size // _MEMBERS_PER_ITEM

    def has_changed(self) -> bool:
        for container, before in self._copies.values():
            members = _get_members(container)
            if len(members) != len(before) or not all(
                map(is_, members, before, strict=True)
            ):
                return True
        return False


def _get_members(container: Any) -> list[Any]:
    if type(container) is CellType:
        try:
            return [container.cell_contents]
        except ValueError:  # The variable has no value yet.
            return []
    if isinstance(container, defaultdict):
        # Merely reading a missing key adds an empty value.
        empty: object = container.default_factory
        items = list(container.items())
        return [
            x for item in items if type(item[1]) is not empty or item[1] for x in item
        ]
    if isinstance(container, dict):
        return [*dict.keys(container), *dict.values(container)]
    return list(container)


def _find_captured(function: Any, seen: set[object]) -> Iterator[tuple[str, object]]:
    """Yield the name and the value or cell of everything that a function is bound to."""
    if type(function) is partial:
        yield "an argument of partial()", (*function.args, *function.keywords.values())
        yield from _find_captured(function.func, seen)
    elif type(function) in (BuiltinMethodType, MethodType):
        yield f"the object of {function.__name__}()", function.__self__
    elif _is_wrapper(function):
        # The variables of a decorator don't belong to the task.
        yield from _find_captured(inspect.unwrap(function), seen)
    elif type(function) is FunctionType and function not in seen:
        seen.add(function)
        if "<locals>" not in function.__qualname__:
            return
        defaults = function.__defaults__, function.__kwdefaults__
        if any(defaults):
            yield "a default argument", defaults
        cells = function.__closure__ or ()
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            yield repr(name), cell
            # The task's other inner functions may change its variables too.
            for value in _get_members(cell):
                is_function = type(value) is FunctionType or _is_wrapper(value)
                if is_function and value.__module__ == function.__module__:
                    yield from _find_captured(value, seen)


def _is_wrapper(value: object) -> bool:
    """Return whether a decorator, such as sync_to_async(), has put this in a function's place."""
    # Avoid getattr(), which evaluates lazy objects.
    return callable(inspect.getattr_static(value, "__wrapped__", None))
