"""Copy a job's values, so that the caller's later changes don't reach them."""

from enum import Enum
from typing import Any

from django_leasequeue.typed_json import SCALAR_CLASSES

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, *SCALAR_CLASSES})


def copy_items(container: Any) -> Any:
    """Return a list, dict or tuple with copies of the containers in it, at any depth.

    The result is `container` itself if it holds only scalars. A job can store no other
    mutable type than lists and dicts. deepcopy() is several times slower, and would also
    copy objects that the dispatch is going to refuse, such as querysets.
    """
    for item in container.values() if type(container) is dict else container:
        if type(item) not in _SCALAR_TYPES:
            try:
                return _copy(container, {})
            except RecursionError:
                break  # The dispatch reports that it is circular or nested too deeply.
    return container


def _copy(value: Any, copies: dict[int, Any]) -> Any:
    # Copy each container once. One that is repeated at each level would fill the memory.
    if id(value) in copies:
        return copies[id(value)]
    cls, copy = type(value), value
    if cls is dict or cls is list:
        copy = value.copy()
        for key, item in value.items() if cls is dict else enumerate(value):
            if type(item) not in _SCALAR_TYPES:
                copy[key] = _copy(item, copies)
    elif cls is tuple:
        copy = tuple([_copy(item, copies) for item in value])
    elif issubclass(cls, tuple) and hasattr(cls, "_make") and not issubclass(cls, Enum):
        copy = value._make([_copy(item, copies) for item in value])
    copies[id(value)] = copy
    return copy
