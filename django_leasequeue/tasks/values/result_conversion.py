"""Convert a result to and from its stored form, by the return annotation.

Results are stored with tuples as lists, frozendicts as dicts, and members of str and int enums
as their values, which is what `job.result` holds. They are rebuilt from the return annotation
alone, and so are the keys of their dicts.
A dataclass is stored in the same form as an argument.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from typing import Any

from django_leasequeue import typed_json
from django_leasequeue.tasks.values.choices import (
    Choice,
    get_key_classes,
    is_tuple_class,
)
from django_leasequeue.tasks.values.conversion import (
    Classes,
    Place,
    build_value,
    convert_value,
    mark_value,
    prepare_record,
    rebuild_marked_value,
)
from django_leasequeue.tasks.values.records import is_record_class
from django_leasequeue.tasks.values.serialization import is_str_or_int_enum
from django_leasequeue.typed_json import AnnotatedValue


def mark_result_item(value: Any, classes: Classes) -> Any:
    """Mark a dataclass, or a member of an enum that JSON has no form for."""
    if issubclass(type(value), Enum) and not isinstance(value, str | int):
        return mark_value(value, classes)
    # A Pydantic model is converted to a dict, whatever the annotation says.
    if is_dataclass(type(value)) and is_record_class(type(value)):
        place = Place([*map(Choice, classes)])
        return convert_value(value, place, mark_value, prepare_record)
    return value


def rebuild_result_item(value: Any, classes: Classes) -> Any:
    """Return the real value for a marked value, or for a plain value that fits one class."""
    if type(value) is AnnotatedValue:
        return rebuild_marked_value(value, classes)
    # With `-> list[int] | tuple[int, ...]`, a list may be what the task returned.
    if any(cls in type(value).__mro__ or cls in _get_abcs(value) for cls in classes):
        return value
    candidates = []
    for cls in classes:
        if (
            cls is frozendict
            or is_tuple_class(cls)
            or (issubclass(cls, Enum) and issubclass(cls, type(value)))
        ):
            with suppress(TypeError, ValueError):
                candidates.append(build_value(cls, value))
    # If several classes fit, the row doesn't tell which of them the task returned.
    return candidates[0] if len(candidates) == 1 else value


def rebuild_keys(stored: Any, place: Place) -> Any:
    """Give the keys of a result's dict the types that the annotation names."""
    if type(stored) is not dict:
        return stored
    classes = {cls for choice in place.allowed for cls in get_key_classes(choice)}
    # With `dict[int | str, int]`, a string may be what the task returned.
    if any(cls in str.__mro__ for cls in classes):
        return stored
    rebuilt = {_rebuild_key(text, classes): item for text, item in stored.items()}
    # "1" and "1.0" are equal as numbers.
    return rebuilt if len(rebuilt) == len(stored) else stored


def _rebuild_key(text: str, classes: set[type]) -> Any:
    keys_by_type = {}
    for cls in classes:
        with suppress(TypeError, ValueError, ArithmeticError, RecursionError):
            key = _parse_key(cls, text)
            keys_by_type[type(key)] = key
    return keys_by_type.popitem()[1] if len(keys_by_type) == 1 else text


def _parse_key(cls: type, text: str) -> Any:
    """Return the key of this class that is stored as `text`, or raise an error."""
    if cls in typed_json.SCALAR_CLASSES:
        return typed_json.parse_scalar(cls, text)
    if is_str_or_int_enum(cls):
        return cls(text if issubclass(cls, str) else int(text))
    key = json.loads(text)
    if type(key) is not cls and (type(key), cls) != (int, float):
        raise TypeError("The key has another type.")
    return key


def _get_abcs(value: Any) -> tuple[type, ...]:
    """Return the abstract classes that describe a dict, a list or a string."""
    if isinstance(value, dict):
        return Mapping.__mro__
    return Sequence.__mro__ if isinstance(value, list | str) else ()
