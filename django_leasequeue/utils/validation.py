"""Validate integers, flags and strings, so that every database stores and compares them exactly."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django_leasequeue.utils.storable_text import find_unstorable_character

# Maximum length of a queue name, in characters.
MAX_QUEUE_NAME_LENGTH = 100
# The largest value that a PositiveIntegerField can store on every database.
MAX_INTEGER = 2_147_483_647


def check_integer(
    label: str,
    value: Any,
    minimum: int = 1,
    maximum: int = MAX_INTEGER,
    range_description: str = "",
) -> None:
    """Raise TypeError or ValueError unless the value is an int within the given range.

    `range_description` describes the valid range in the error message. Without it, the
    message names the bound that was violated.
    """
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{label} must be an int, not {type(value).__name__}.")
    if range_description and not minimum <= value <= maximum:
        raise ValueError(f"{label} must be {range_description}.")
    if value < minimum:
        raise ValueError(f"{label} must be at least {minimum}, not {value}.")
    if value > maximum:
        raise ValueError(f"{label} must be at most {maximum:,}.")


def check_boolean(label: str, value: Any, *, strict: bool = False) -> None:
    """Raise TypeError unless the value is a bool, 0, 1, None or a string that bool() reads right.

    Flags often come from the environment, where "False" would count as true. With
    `strict`, only a bool is accepted.
    """
    accepted = (True, False, None, "", "1", "on", "t", "true", "y", "yes")
    flag = value.lower() if isinstance(value, str) else value
    if not (isinstance(value, bool) if strict else flag in accepted):
        raise TypeError(f"{label} must be True or False, not {value!r}.")


def as_name_tuple(names: str | Iterable[str]) -> tuple[str, ...]:
    """Return a string as a one-item tuple, or convert an iterable of strings to a tuple."""
    return (names,) if isinstance(names, str) else tuple(names)


def check_queue_name(name: str) -> str:
    """Validate and return a queue name, which must also be usable with `--queues`.

    In addition to the errors of check_storable_string(), raise ValueError if the name is "*",
    contains a comma, or has leading or trailing whitespace.
    """
    check_storable_string("name of a queue", name, MAX_QUEUE_NAME_LENGTH)
    if name == "*":
        raise ValueError(
            "'*' is not a valid queue name: workers read it as all queues."
        )
    if "," in name or name != name.strip():
        raise ValueError(
            f"The name of a queue can't be {name!r}: `runjobs --queues` splits names at commas "
            "and strips the white space around them."
        )
    return name


def check_storable_string(label: str, value: Any, max_length: int) -> str:
    """Validate and return a string that every database must store and compare exactly.

    Raise TypeError if the value isn't a str. Raise ValueError if it is empty, exceeds
    `max_length` characters, or contains a NUL or a lone surrogate.
    """
    if not isinstance(value, str):
        raise TypeError(f"The {label} must be a str, not {type(value).__name__}.")
    if not value:
        raise ValueError(f"The {label} must not be empty.")
    if len(value) > max_length:
        raise ValueError(
            f"The {label} has {len(value)} characters; at most {max_length} are allowed. This "
            "limit is fixed: shorten it, for example with a hash."
        )
    if "\x00" in value:
        raise ValueError(
            f"The {label} {value!r} contains a NUL, which PostgreSQL can't store."
        )
    if find_unstorable_character(value):
        raise ValueError(
            f"The {label} {value!r} contains an unpaired surrogate, which is not valid Unicode."
        )
    return value
