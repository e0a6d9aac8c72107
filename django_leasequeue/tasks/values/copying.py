"""Copy a job's values, so that the caller's later changes don't reach them."""

from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

from django.db.models import Model

from django_leasequeue.tasks.values.records import is_record_class
from django_leasequeue.tasks.values.rows import get_reference, is_saved
from django_leasequeue.typed_json import SCALAR_CLASSES

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, *SCALAR_CLASSES})


def copy_items(container: Any) -> Any:
    """Return a list, dict or tuple with copies of the containers in it, at any depth.

    The result is `container` itself if it holds only scalars. Records are copied too,
    and rows become references, so that a batch doesn't keep their fields in memory.
    deepcopy() is several times slower, and would also copy objects that the dispatch is
    going to refuse, such as querysets.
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
    cls, result = type(value), value
    if cls is dict or cls is list:
        result = value.copy()
        for key, item in value.items() if cls is dict else enumerate(value):
            if type(item) not in _SCALAR_TYPES:
                result[key] = _copy(item, copies)
    elif cls is frozendict:
        result = frozendict({key: _copy(item, copies) for key, item in value.items()})
    elif cls is tuple:
        result = tuple([_copy(item, copies) for item in value])
    elif issubclass(cls, tuple) and hasattr(cls, "_make") and not issubclass(cls, Enum):
        result = value._make([_copy(item, copies) for item in value])
    elif issubclass(cls, Model):
        # An unsaved row may yet be saved before the dispatch, as by bulk_create().
        result = get_reference(value) if is_saved(value) else value
    elif is_record_class(cls):
        result = _copy_record(value, copies)
    copies[id(value)] = result
    return result


def _copy_record(record: Any, copies: dict[int, Any]) -> Any:
    if not is_dataclass(record):
        return deepcopy(record)
    result = copy(record)
    for field in fields(record):
        if type(item := getattr(record, field.name, None)) not in _SCALAR_TYPES:
            # The dataclass may be frozen.
            object.__setattr__(result, field.name, _copy(item, copies))
    return result
