"""Arguments and results as JSON text that every database stores and every worker reads.

What dump() accepts comes back from load() equal and of the same type: None, bool, int, float, str,
list, and dict with str keys. A subclass would come back as its base, so it is refused. The one
exception is SafeString, which comes back as str: it is what rendering a template returns, and
`str()` does not turn it into plain text.

A result is converted where no data is lost, such as a tuple to a list: unlike a dispatch, the task
has done its work by the time the value could be refused.
"""

import datetime
import json
import math
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import is_dataclass
from decimal import Decimal
from enum import Enum
from json.encoder import encode_basestring_ascii as _quoted
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Manager, Model, QuerySet
from django.http import HttpRequest
from django.utils.functional import LazyObject, Promise
from django.utils.safestring import SafeString

from django_leasequeue.storable_text import breaks_databases

# Larger values are checked before they are encoded, since a small value may refer to one long text
# thousands of times.
MOST = 100
LONGEST = 10_000
# MySQL's JSON functions read no deeper. The encoder and the parser recurse, and Python allows about
# 1,000 frames in all.
MAX_DEPTH = 100
# A worker's Python refuses to parse a longer number by default, even if this process allows it.
MAX_DIGITS = sys.int_info.default_max_str_digits
_TOO_LONG = 10**MAX_DIGITS


def dump(
    value: Any,
    *,
    what: str,
    max_bytes: int,
    names: Sequence[str] = (),
    integers: range | None = None,
    convert: bool = False,
) -> str:
    """Return the value as ASCII JSON text without spaces; keys keep their order.

    `what` names the value in messages: "kwargs" gives "kwargs.order[2].id". `names`: the names of
    its first positions, for the arguments of a call. `integers`: the range that is accepted, at
    least all of 63 bits and the sign; by default any. `convert`: whether to accept the
    classes that _converted() maps to a JSON type.
    Raise TypeError for a value of another type, ValueError for one that some database
    or worker would refuse: NaN, infinities, NUL, lone surrogates, numbers above
    `MAX_DIGITS` digits, nesting deeper than `MAX_DEPTH`, text longer than `max_bytes`.
    """
    text = flat_json(value)
    if text is None:
        _check(value, what, max_bytes, names, integers, convert)
        try:
            text = _encode(value)
        except ValueError as error:
            # This process allows fewer digits than the default.
            raise ValueError(f"{what}: {error}") from None
    if len(text) > max_bytes:
        raise _too_large(what, max_bytes)
    return text


def load(text: str) -> Any:
    """Return the value of JSON text; raise ValueError if it is none."""
    try:
        try:
            # Twice as fast, but accepts no space around the value.
            value, end = _decoder.raw_decode(text)
            if end == len(text):
                return value
        except ValueError:
            pass
        return _decoder.decode(text)
    except RecursionError:
        raise ValueError("The JSON text is nested too deeply.") from None


def load_each(texts: Sequence[str]) -> list[Any]:
    """Return the values of texts that dump() has made, far quicker than one by one."""
    return load(f"[{','.join(texts)}]")


def try_dump_result(value: Any, max_bytes: int) -> tuple[str | None, str | None]:
    """Return (JSON text, None) for a returned value, or (None, why it is not kept)."""
    try:
        return dump(value, what="result", max_bytes=max_bytes, convert=True), None
    except (TypeError, ValueError) as error:
        return None, str(error)


def _refuse_constant(name: str) -> None:
    raise ValueError(f"The text holds {name}, which is not valid in JSON.")


_encode = json.JSONEncoder(
    ensure_ascii=True, check_circular=False, allow_nan=False, separators=(",", ":")
).encode
_decoder = json.JSONDecoder(parse_constant=_refuse_constant)


# The check of any value


class _Place(NamedTuple):
    """A value's place in the arguments: under `key` in the container at `parent`."""

    parent: "_Place | None"
    key: str | int | None
    container: int  # id of the value itself, if it is a container
    depth: int


# A value, the place of the container it is in, and its key there.
_ToDo = tuple[Any, _Place | None, str | int | None]


def _check(
    root: Any,
    what: str,
    max_bytes: int,
    names: Sequence[str],
    integers: range | None,
    convert: bool,
) -> None:
    """Raise TypeError or ValueError, naming the place, for what dump() refuses."""
    # Without recursion, so that nesting of any depth gets a good message. `size` is never above
    # the length of the text: a small value that refers to one list a thousand times, on forty
    # levels, is refused before it is encoded.
    size = 0
    todo: list[_ToDo] = [(root, None, None)]
    while todo:
        value, parent, key = todo.pop()
        kind = _converted(type(value)) if convert else type(value)
        try:
            if kind is list or kind is dict:
                place = _Place(
                    parent, key, id(value), parent.depth + 1 if parent else 1
                )
                if place.depth > MAX_DEPTH:
                    raise ValueError(_too_deep(place))
                size += 2 if kind is list else _check_keys(value, convert)
                todo += _children(value, place)
            else:
                size += _check_scalar(value, kind, integers)
        except (TypeError, ValueError) as error:
            where = _where(_Place(parent, key, 0, 0), what, names)
            raise type(error)(f"{where} {error}") from None
        if size > max_bytes:
            raise _too_large(what, max_bytes)


def _converted(kind: type) -> type:
    """Return the JSON type that values of this class are encoded as without loss, else the class.

    Not every subclass: a QueryDict or a form's ErrorList would be encoded without some of its data.
    """
    if kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_fields")):
        return list
    if kind is OrderedDict or kind is defaultdict or kind is Counter:
        return dict
    if Enum in kind.__mro__ and issubclass(kind, (str, int)):
        return str if issubclass(kind, str) else int
    return kind


def _check_scalar(value: Any, kind: type, integers: range | None) -> int:
    """Return the least length of the value's text; raise with the end of a sentence."""
    if kind is str or kind is SafeString:
        broken = breaks_databases(value)
        if broken:
            raise ValueError(f"holds {broken}, which some databases can't store.")
        return len(value) + 2
    if kind is int:
        if not -_TOO_LONG < value < _TOO_LONG:
            raise ValueError(f"is a number of more than {MAX_DIGITS:,} digits.")
        if integers is not None and value not in integers:
            raise ValueError(
                "is an integer that some databases can't store in JSON: pass it as a string."
            )
    elif kind is float:
        if not math.isfinite(value):
            raise ValueError(f"is {value}, which is not valid in JSON.")
    elif value is not None and kind is not bool:
        raise TypeError(f"is {describe_type(kind)}: {suggestion_for(kind)}.")
    return 1


def _check_keys(container: dict[str, Any], convert: bool) -> int:
    """Return the least length of the text of the braces, keys and colons."""
    size = 2
    for key in container:
        kind = _converted(type(key)) if convert else type(key)
        if kind is not str and kind is not SafeString:
            raise TypeError(f"has a key {describe_type(kind)}: keys must be strings.")
        broken = breaks_databases(key)
        if broken:
            raise ValueError(
                f"has the key {_shown(key)} with {broken}, which some databases can't store."
            )
        size += len(key) + 3
    return size


def _children(container: list[Any] | dict[Any, Any], place: _Place) -> Iterator[_ToDo]:
    # Backwards, since the last of `todo` is checked first: so the first fault is reported.
    if isinstance(container, dict):
        for key in reversed(container):
            yield container[key], place, key
    else:
        for index in reversed(range(len(container))):
            yield container[index], place, index


def _too_deep(place: _Place) -> str:
    above = place.parent
    while above:
        if above.container == place.container:
            return "contains a circular reference."
        above = above.parent
    return f"is nested deeper than {MAX_DEPTH} levels."


def _too_large(what: str, max_bytes: int) -> ValueError:
    return ValueError(
        f"{what} is longer than the {max_bytes:,} bytes of JSON that are allowed: "
        "store the data elsewhere and use its id."
    )


def _where(place: _Place, what: str, names: Sequence[str]) -> str:
    steps, first = [], None
    while place.parent:
        key = place.key
        is_name = type(key) is str and key.isidentifier()
        steps.append(f".{key}" if is_name else f"[{_shown(key)}]")
        first, place = key, place.parent
    path = _shortened(what + "".join(reversed(steps)))
    if type(first) is int and first < len(names):
        return f"Argument {names[first]!r} ({path})"
    return path


def _shown(key: object) -> str:
    return _shortened(ascii(key))


def _shortened(text: str) -> str:
    return text if len(text) <= 120 else f"{text[:60]}…{text[-50:]}"


# The common case, a list or dict of a few plain scalars
#
# To check nested values one by one, and to set up Python's encoder, takes longer than all else
# that a dispatch does.


class _NotPlainError(Exception):
    """The value has to be checked in full, and perhaps refused with a good message."""


def flat_json(value: Any) -> str | None:
    """Return the ASCII JSON text of a plain value without nested ones; None for any other.

    None does not mean that the value is wrong.
    """
    kind = type(value)
    try:
        if kind is list and len(value) <= MOST:
            return f"[{','.join([_TEXT[type(one)](one) for one in value])}]"
        if kind is dict and len(value) <= MOST:
            return _dict(value)
        return _TEXT[kind](value)
    except (KeyError, _NotPlainError):
        return None


def _dict(value: dict[str, Any]) -> str:
    pairs = [f"{_key(key)}:{_TEXT[type(one)](one)}" for key, one in value.items()]
    return f"{{{','.join(pairs)}}}"


def _key(key: Any) -> str:
    if type(key) is not str:
        raise _NotPlainError
    return _text(key)


def _text(value: str) -> str:
    if len(value) > LONGEST or breaks_databases(value):
        raise _NotPlainError
    return _quoted(value)


def _number(value: int) -> str:
    if not -(2**63) <= value < 2**63:
        raise _NotPlainError
    return str(value)


# By exact class: a subclass is checked in full.
_TEXT: dict[type, Callable[[Any], str]] = {
    int: _number,
    str: _text,
    bool: {True: "true", False: "false"}.__getitem__,
    type(None): {None: "null"}.__getitem__,
}


# What the errors suggest instead of a value


def suggestion_for(kind: type) -> str:
    """Return what to use instead of a value of this class, as the end of a sentence."""
    for classes, hint in _HINTS:
        if issubclass(kind, classes):
            return hint
    if is_dataclass(kind):
        return "use dataclasses.asdict(value)"
    return _OTHERWISE


def describe_type(kind: type) -> str:
    """Return "of type Order", or a better description of lazy texts."""
    if issubclass(kind, Promise):
        return "a lazy string"
    return f"of type {kind.__qualname__}"


# What to use instead of a value that JSON has no form for. The first class that fits decides. The
# value itself is not read: that could run a query (a lazy user) or anything else.
_HINTS = (
    (Enum, "use its .value"),
    (Promise, "use str(value)"),
    (LazyObject, "use the id of the underlying object, and fetch it in the task"),
    (Model, "use its primary key, and fetch it in the task"),
    ((QuerySet, Manager), "use a list of primary keys"),
    (HttpRequest, "use only the values that the task needs"),
    (UUID, "use str(value)"),
    (Decimal, "use str(value)"),
    (PurePath, "use str(value)"),
    ((datetime.datetime, datetime.date, datetime.time), "use value.isoformat()"),
    (datetime.timedelta, "use value.total_seconds()"),
    ((bytes, bytearray, memoryview), "use a string, for example value.hex()"),
    (tuple, "use list(value); JSON has no tuples, so it would arrive as a list"),
    ((set, frozenset, Set), "use sorted(value)"),
    (BaseException, "use str(value)"),
    (str, "use a plain str; JSON would not preserve its type"),
    (int, "use int(value); JSON would not preserve its type"),
    (float, "use float(value); JSON would not preserve its type"),
    (list, "use list(value); JSON would not preserve its type"),
    (dict, "use dict(value); JSON would not preserve its type"),
)

_OTHERWISE = "use only None, bool, int, float, str, list, and dict with str keys"
