"""Pass a dataclass or a Pydantic model by value, with its fields' names: `Page({"size": 9})`.

A record that wouldn't arrive equal is refused, such as one with a SecretStr, or one whose
__post_init__() changes a field each time. No message quotes a value, or the error of a
record's own code, since a field may be secret.
"""

import dataclasses
import functools
import inspect
import json
from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from datetime import datetime
from enum import Enum
from typing import Any
from zoneinfo import ZoneInfo

from django.db.models import Model
from django.utils.functional import cached_property

from django_leasequeue.tasks.values.rows import RowReference
from django_leasequeue.tasks.values.serialization import is_pydantic_model
from django_leasequeue.typed_json import (
    AnnotatedValue,
    format_scalar,
    get_zone_names,
    has_typed_values,
)
from django_leasequeue.utils.user_code import cache_by_class

# Lists the fields of a Pydantic model that weren't set explicitly. Their values are stored
# too, since a default can change, but `exclude_unset` must still leave them out.
_UNSET_KEY = "__unset__"
# Names the time zones of a Pydantic model's datetimes, since JSON keeps only their offsets.
_ZONES_KEY = "__zones__"
#: The keys of a stored Pydantic model that aren't fields.
RESERVED_KEYS = (_UNSET_KEY, _ZONES_KEY)
# A dataclass that inherits from one of these has its own stored form, or holds data
# outside its fields.
_OTHER_CLASSES = (
    AnnotatedValue,
    RowReference,
    Model,
    Enum,
    dict,
    frozendict,
    list,
    tuple,
    str,
)


@cache_by_class
def is_record_class(cls: type) -> bool:
    """Return whether the class is a dataclass or a Pydantic model."""
    is_record = dataclasses.is_dataclass(cls) or is_pydantic_model(cls)
    return is_record and not issubclass(cls, _OTHER_CLASSES)


def get_fields(record: Any) -> dict[str, Any]:
    """Return the values from which build_record() makes an equal record, or raise TypeError."""
    cls = type(record)
    is_model = is_pydantic_model(cls)
    with suppress(Exception):
        return _get_model_fields(record) if is_model else _get_dataclass_fields(record)
    causes = (
        "Look for a SecretStr, an excluded or private field, a validator that changes "
        "a value each time, a list of local datetimes, or a value that isn't of its "
        "field's type"
        if is_model
        else "Look for an InitVar, an attribute that __init__() doesn't take, or a "
        "__post_init__() that changes a value each time"
    )
    raise TypeError(
        f"This {cls.__name__} wouldn't be the same after it is rebuilt from its stored "
        f"fields. {causes}, or pass only the values that are needed."
    )


def build_record(cls: Any, fields: Any) -> Any:
    """Return the record with these stored fields, or raise TypeError."""
    if type(fields) is not dict:
        raise TypeError(
            f'A {cls.__name__} is written as {cls.__name__}({{"name": 7}}).'
        )
    try:
        if not is_pydantic_model(cls):
            record = cls(**fields)
            unknown = _find_ignored_keyword(record, fields)
        else:
            record = _build_model(cls, fields)
            dumped = _dump_model(record) | dict.fromkeys(RESERVED_KEYS)
            unknown = _find_missing_key(fields, dumped)
        # Pydantic ignores an unknown field, such as one that a deploy has renamed.
        if not unknown:
            return record
        problem = f"it has no field {unknown!r}"
    except Exception as error:
        problem = _describe_error(cls, fields, error)
    # Raise outside the except block, so that the original error isn't chained.
    raise TypeError(f"A {cls.__name__} can't be built from these fields: {problem}.")


def _find_ignored_keyword(record: Any, fields: dict[str, Any]) -> str | None:
    """Return a field that a Pydantic dataclass has not taken: it is gone, or has an alias."""
    if hasattr(cls := type(record), "__pydantic_validator__"):
        for name in fields.keys() - inspect.signature(cls).parameters:
            if getattr(record, name, dataclasses.MISSING) != fields[name]:
                return name
    return None


def find_edited_unset_field(cls: Any, fields: dict[str, Any]) -> str | None:
    """Return a field that a Pydantic model lists as unset, but that isn't at its default."""
    # The dispatch reports a model that can't be built.
    with suppress(Exception):
        for _, model, name in _iter_model_fields(build_record(cls, fields)):
            if name not in (names := model.model_fields_set):
                given = {k: v for k, v in _dump_model(model).items() if k in names}
                models = [model, *(_build_model(type(model), given) for _ in range(2))]
                value, default, again = (_get_comparable(vars(m)[name]) for m in models)
                # A default such as a random id differs each time, and so proves nothing.
                if value != default == again:
                    return name
    return None


def _describe_error(cls: Any, fields: dict[str, Any], error: Exception) -> str:
    if is_pydantic_model(cls):
        # Converting such a value would give a string to a field that is annotated Any.
        if typed := [name for name in fields if has_typed_values(fields[name])]:
            return f'{typed[0]} takes plain JSON, such as "1.10" for Decimal("1.10")'
        with suppress(AttributeError):
            first = error.errors()[0]  # type: ignore[attr-defined]
            return f"{'.'.join(map(str, first['loc'])) or 'it'} has the error {first['type']!r}"
    else:
        try:
            inspect.signature(cls).bind(**fields)
        except TypeError as mismatch:
            return str(mismatch)
    return f"it raised {type(error).__name__}"


def _get_dataclass_fields(record: Any) -> dict[str, Any]:
    fields = dataclasses.fields(record)
    values = {field.name: getattr(record, field.name) for field in fields if field.init}
    # __post_init__() may change a list or dict in place.
    copies = {k: copy(v) if type(v) in (list, dict) else v for k, v in values.items()}
    rebuilt = type(record)(**copies)
    # Don't use the record's __eq__(), which may leave fields out or compare identities.
    if _get_attributes(record) != _get_attributes(rebuilt):
        raise ValueError("The attributes differ.")
    return values


def _get_attributes(record: Any) -> dict[str, Any]:
    """Return a dataclass's fields and other attributes, without cached properties."""
    names = [field.name for field in dataclasses.fields(record)]
    caches = functools.cached_property, cached_property
    for name in getattr(record, "__dict__", ()):
        is_cache = isinstance(getattr(type(record), name, None), caches)
        # Python sets __orig_class__ on an instance of a generic class.
        if not (is_cache or name.startswith("__")):
            names.append(name)
    return {name: getattr(record, name, None) for name in names}


def _get_model_fields(record: Any) -> dict[str, Any]:
    fields = _dump_model(record)
    for path, model, name in _iter_model_fields(record):
        if name not in model.model_fields_set:
            fields.setdefault(_UNSET_KEY, []).append(path)
        value = getattr(model, name)
        if isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo):
            fields.setdefault(_ZONES_KEY, {})[path] = value.tzinfo.key
    if _get_comparable(_build_model(type(record), fields)) != _get_comparable(record):
        raise ValueError("The fields differ.")
    return fields


def _build_model(cls: Any, stored: dict[str, Any]) -> Any:
    """Return the Pydantic model for stored fields, with its unset fields and time zones."""
    fields = stored.copy()
    unset, zones = set(fields.pop(_UNSET_KEY, ())), fields.pop(_ZONES_KEY, {})
    text = json.dumps(fields["root"] if cls.__pydantic_root_model__ else fields)
    record = cls.model_validate_json(text, by_alias=False, by_name=True)
    for path, model, name in _iter_model_fields(record) if unset or zones else ():
        if path in unset:
            model.model_fields_set.discard(name)
        value = getattr(model, name)
        if value and path in zones and zones[path] in get_zone_names():
            # The model may be frozen.
            vars(model)[name] = value.astimezone(ZoneInfo(zones[path]))
    return record


def _dump_model(record: Any) -> dict[str, Any]:
    # A warning would quote the value.
    options = {"by_alias": False, "round_trip": True, "warnings": False}
    dumped = record.model_dump(mode="json", **options)
    return {"root": dumped} if record.__pydantic_root_model__ else {**dumped}


def _get_comparable(value: Any) -> Any:
    """Return a form of the value in which == compares every field and each time zone."""
    if is_pydantic_model(type(value)):
        fields = [getattr(value, name) for name in type(value).model_fields]
        parts = [fields, value.model_extra, value.__pydantic_private__]
        return type(value), _get_comparable(parts)
    if isinstance(value, dict | frozendict):
        return {key: _get_comparable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [*map(_get_comparable, value)]
    is_datetime = isinstance(value, datetime)
    return (datetime, format_scalar(value) or value) if is_datetime else value


def _iter_model_fields(value: Any, prefix: str = "") -> Iterator[tuple[str, Any, str]]:
    """Yield the path, Pydantic model and name of each field in a value, at any depth."""
    if is_pydantic_model(type(value)):
        for name in type(value).model_fields:
            yield f"{prefix}{name}", value, name
            yield from _iter_model_fields(getattr(value, name), f"{prefix}{name}.")
    elif isinstance(value, dict | frozendict | list | tuple):
        items = enumerate(value) if isinstance(value, list | tuple) else value.items()
        for key, item in items:
            yield from _iter_model_fields(item, f"{prefix}{key}.")


def _find_missing_key(stored: Any, dumped: Any) -> str | None:
    """Return the first key of `stored`, at any depth, that `dumped` lacks."""
    pairs: Any = ()
    if type(stored) is type(dumped) is dict:
        if missing := [key for key in stored if key not in dumped]:
            return str(missing[0])
        pairs = ((stored[key], dumped[key]) for key in stored)
    elif type(stored) is type(dumped) is list:
        pairs = zip(stored, dumped, strict=False)
    return next(filter(None, (_find_missing_key(*pair) for pair in pairs)), None)
