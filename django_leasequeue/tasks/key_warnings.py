"""Warn about keys and dedup ids that probably don't group jobs as the caller intends.

The keys themselves stay as they are, because waiting jobs and older processes use the
same spelling. The messages leave keys and values out, since those may be sensitive.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from string import Formatter
from typing import Any

from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.utils import user_code
from django_leasequeue.utils.caller_warnings import warn_at_caller

# Matches the start of "{order}", "{order.pk}", "{order[0]}", "{order!s}" and "{order:d}".
_PLACEHOLDER_RE = re.compile(r"\{(\w+)[}.\[!:]")
_SPELLING_HINT = (
    "An equal value with another time zone or other decimal places counts as different. "
    "Convert datetimes to UTC, and give numbers a fixed format."
)


def warn_about_placeholders(task: TaskOptions, key: str, arguments_text: str) -> None:
    """Warn if a key that is used literally has a parameter's name in braces."""
    for match in _PLACEHOLDER_RE.finditer(key):
        # In f"search:{text}", the braces may be part of a user's text.
        if match[0].lower() in arguments_text.lower():
            continue
        function = (task.sender.function if task.sender else None) or task.func
        if match[1] in user_code.get_signature(function).parameters:
            warn_at_caller(
                f"A key or dedup id of {task.name!r} contains {{{match[1]}}}, which is not "
                "filled in, so jobs with different arguments count as the same. Use an "
                "f-string. Placeholders work only in @task's concurrency, rate and share."
            )


def warn_about_key_spelling(
    task: TaskOptions,
    templates: Iterable[str],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> None:
    """Warn if equal arguments could fill the placeholders of these keys differently."""
    values = dict(zip(task.positional_parameter_names, args, strict=False), **kwargs)
    for template in templates:
        for _, name, _, conversion in Formatter().parse(template):
            if name and not conversion and is_ambiguous(values.get(name)):
                warn_at_caller(
                    f"A key of {task.name!r} depends on how {name} is written. "
                    f"{_SPELLING_HINT} If it is always written alike, use {{{name}!s}}."
                )


def warn_about_dedup_spelling(
    task: TaskOptions, dedup_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Warn if the task's dedup function returns another id for equal arguments."""
    # isoformat() has a "T" where str() has a space.
    text = dedup_id.replace("T", " ")
    values = (*args, *kwargs.values())
    if not any(is_ambiguous(value) and str(value) in text for value in values):
        return
    other = None
    # The function may reject the normalized values, which nobody has passed.
    with suppress(Exception):
        other = task.get_dedup_for_args(
            [*map(_normalize, args)],
            {name: _normalize(value) for name, value in kwargs.items()},
        )
    if other is not None and other.id != dedup_id:
        warn_at_caller(
            f"The dedup id of {task.name!r} depends on how an argument is written. "
            f"{_SPELLING_HINT}"
        )


def is_ambiguous(value: object) -> bool:
    """Return whether the value's text differs from that of an equal, normalized value."""
    types = datetime, Decimal, float
    return isinstance(value, types) and str(value) != str(_normalize(value))


def _normalize(value: object) -> object:
    """Return an equal value in UTC or without trailing zeros."""
    with suppress(ArithmeticError):
        if isinstance(value, datetime) and value.utcoffset():
            return value.astimezone(UTC)
        if isinstance(value, Decimal):
            # normalize() turns 100 into 1E+2, which the addition undoes.
            normalized = value.normalize() + 0
            return normalized if normalized == value else value
        if isinstance(value, float) and value.is_integer():
            return int(value)
    return value
