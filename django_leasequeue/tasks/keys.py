"""Fill in the placeholders of keys and dedup ids, such as "order:{order_id}".

Only the options of @task have placeholders. Any other key is used literally, and is
refused if it looks as though it had one. Here a dedup id counts as a key.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from string import Formatter
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from django_leasequeue.conf.dedup import MAX_DEDUP_ID_LENGTH, Dedup
from django_leasequeue.conf.limits import Concurrency, Rate
from django_leasequeue.conf.share import Share
from django_leasequeue.tasks.values.conversion import mark_without_annotations
from django_leasequeue.tasks.values.rows import RowReference
from django_leasequeue.utils import user_code
from django_leasequeue.utils.typed_json import SCALAR_CLASSES

if TYPE_CHECKING:
    from django_leasequeue.tasks.options import TaskOptions
    from django_leasequeue.tasks.values.redaction import Redaction

KeyedOption: TypeAlias = Concurrency | Rate | Share | Dedup
_Option = TypeVar("_Option", bound=KeyedOption)
# Argument types that may be formatted into a key, because their string form is predictable.
_KEY_ARGUMENT_TYPES: tuple[type, ...] = (
    str,
    int,
    float,
    bool,
    type(None),
    Enum,
    RowReference,
    *SCALAR_CLASSES,
)
# Matches the start of "{order}", "{order.pk}", "{order[0]}", "{order!s}" and "{order:d}".
_PLACEHOLDER_RE = re.compile(r"\{(\w+)[}.\[!:]")
_HIDDEN_ADVICE = (
    "which the task redacts, but keys aren't hidden. Use another argument, such as an "
    "account's id, or a function that returns a hash of this one."
)


def validate_key_format(
    task: str,
    option: KeyedOption,
    signature: inspect.Signature,
    redaction: Redaction | None = None,
) -> None:
    """Raise ValueError unless the key is a format string that uses only visible arguments."""
    description = _describe_key(option, task)
    try:
        parts = list(Formatter().parse(_get_key(option)))
    except ValueError as error:
        raise ValueError(
            f"{description} is not a valid format string: {error}. "
            "Double a brace that is meant as text."
        ) from None
    argument_names = [
        parameter.name
        for parameter in signature.parameters.values()
        if parameter.kind
        not in (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    ]
    for _, name, spec, conversion in parts:
        if name is None:
            continue
        if not name.isidentifier() or spec or conversion not in (None, "s"):
            raise ValueError(
                f"{description} may contain only plain argument names, such as {{tenant_id}}: no "
                "attributes, no items, no format after ':'. A row stands for its primary key."
            )
        if name not in argument_names:
            raise ValueError(
                f"{description} names {name!r}, which is not one of the task's arguments "
                f"({', '.join(argument_names) or 'it has none'})."
            )
        if redaction is not None and redaction.always_hides(name):
            raise ValueError(f"{description} names {name!r}, {_HIDDEN_ADVICE}")


def with_formatted_key(
    option: _Option, task: TaskOptions, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> _Option:
    """Return a copy of `option` with the task's arguments substituted into its key.

    The arguments must match the task's signature. Raise TypeError if the key uses an
    argument that is not a single value, such as a list. Raise ValueError if the resulting
    key is empty or too long, or would show a hidden value.
    """
    template = _get_key(option)
    if "{" not in template and "}" not in template:
        return option
    bound = task.signature.bind(*args, **kwargs)
    bound.apply_defaults()
    values = {}
    for _, name, _, _ in Formatter().parse(template):
        if name is None:
            continue
        if not isinstance(value := bound.arguments[name], _KEY_ARGUMENT_TYPES):
            raise TypeError(
                f"{_describe_key(option, task.name)} needs a string, a number or a row "
                f"for {name}, not {type(value).__name__}."
            )
        if type(value) is RowReference and task.annotations.get_model(name) is None:
            raise TypeError(
                f"{_describe_key(option, task.name)} would be the same for rows of different "
                f"models, since the annotation of {name} allows several. Name one model, or "
                f"use a function that returns f'{{{name}.model._meta.label}}:{{{name}.pk}}'."
            )
        # A `redact` function takes an enum member in its stored form.
        redaction = task.redaction
        if redaction and redaction.hides(name, mark_without_annotations(value)):
            description = _describe_key(option, task.name)
            raise ValueError(f"{description} names {name!r}, {_HIDDEN_ADVICE}")
        values[name] = _normalize_argument(value)
    field = "id" if isinstance(option, Dedup) else "key"
    changes: dict[str, Any] = {field: template.format_map(values)}
    try:
        return replace(option, **changes)
    except ValueError as error:
        raise ValueError(
            f"{_describe_key(option, task.name)}, with these arguments: {error}"
        ) from None


def _normalize_argument(value: Any) -> Any:
    """Return the value to format, so that equal times and decimals have the same text."""
    if type(value) is RowReference:
        return _normalize_argument(value.pk)
    if isinstance(value, Enum):  # A member can be a time or a decimal too.
        return value
    if isinstance(value, datetime) and value.utcoffset() is not None:
        with suppress(OverflowError):  # UTC may be before year 1 or after year 9999.
            return value.astimezone(UTC)
    if isinstance(value, time) and value.utcoffset() is not None:
        return datetime.combine(date(2000, 1, 1), value).astimezone(UTC).timetz()
    # Without its exponent, a number such as 1E+999999999 would fill the memory.
    if isinstance(value, Decimal) and abs(value.adjusted()) < MAX_DEDUP_ID_LENGTH:
        # Decimal.normalize() would round, and write 100 as 1E+2. "z" turns -0 into 0.
        text = f"{value:zf}"
        return text.rstrip("0").removesuffix(".") if "." in text else text
    return value


def reject_placeholders(task: TaskOptions, option: Any, arguments: object) -> None:
    """Raise ValueError if a literal key has the name of a task's parameter in braces.

    `option` is a key, a KeyedOption or a list of these. `arguments` holds the job's
    arguments. The message leaves the key out, since it may be sensitive.
    """
    for item in option if isinstance(option, (list, tuple)) else [option]:
        for match in _PLACEHOLDER_RE.finditer(_get_key(item)):
            function = (task.sender.function if task.sender else None) or task.func
            is_parameter = match[1] in user_code.get_signature(function).parameters
            # In f"search:{text}", the braces may be part of a user's text.
            if is_parameter and match[0].lower() not in repr(arguments).lower():
                raise ValueError(
                    f"A key or dedup id of {task.name!r} contains {{{match[1]}}}, which is "
                    "not filled in. Use an f-string. Placeholders work only in a key or "
                    "id that is passed directly to @task."
                )


def reject_hidden_values(
    task: TaskOptions,
    keys: Iterable[str],
    args: Any,
    kwargs: Any,
    trace_context: Any = None,
) -> None:
    """Raise ValueError if one of a job's keys contains an argument that the task redacts.

    `trace_context` is for stored arguments, whose parameters may have moved.
    """
    if (redaction := task.redaction) is None:
        return
    text = "\0".join(keys)
    moved = redaction.get_moved_arguments(args, trace_context)
    # A parameter that was only renamed still gets its own value.
    moved = {name: moved[name] for name in moved if name in task.signature.parameters}
    if redaction.is_quoted_in(text, args, kwargs) or redaction.is_quoted_in(
        text, [], moved
    ):
        raise ValueError(
            f"A key, dedup id or group of {task.name!r} contains an argument "
            f"{_HIDDEN_ADVICE}"
        )


def _get_key(option: KeyedOption | str) -> str:
    if isinstance(option, str):
        return option
    return option.id if isinstance(option, Dedup) else option.key


def _describe_key(option: KeyedOption, task: str) -> str:
    """Return a phrase that identifies the option's key and task in an error message."""
    name = type(option).__name__.lower()
    kind = "dedup id" if isinstance(option, Dedup) else f"{name} key"
    return f"The {kind} {_get_key(option)!r} of {task!r}"
