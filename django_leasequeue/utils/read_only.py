"""The read-only dicts and lists of `context.meta`.

They are subclasses, so that json.dumps() and isinstance() accept them. Their copies are
plain and can be changed.
"""

from typing import Any, NoReturn


def _refuse_change(*args: Any, **kwargs: Any) -> NoReturn:
    raise TypeError(
        "context.meta is read-only, since a change wouldn't be stored. Record finished "
        "work with context.step(), or change a copy.deepcopy() of it."
    )


class ReadOnlyDict(dict[str, Any]):
    __setitem__ = __delitem__ = __ior__ = _refuse_change
    clear = pop = popitem = setdefault = update = _refuse_change

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class ReadOnlyList(list[Any]):
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse_change
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse_change

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


PLAIN_TYPES: dict[type, type] = {ReadOnlyDict: dict, ReadOnlyList: list}


def make_read_only(value: Any) -> Any:
    """Return a copy of a JSON value whose dicts and lists refuse changes."""
    if isinstance(value, dict):
        return ReadOnlyDict({key: make_read_only(item) for key, item in value.items()})
    if isinstance(value, list):
        return ReadOnlyList(map(make_read_only, value))
    return value
