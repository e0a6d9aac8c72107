"""Validate integers, flags and strings, so that every database stores and compares them exactly."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    pass

# Characters of a queue's name.
LONGEST_QUEUE = 100
# The largest that a PositiveIntegerField holds on every database.
LARGEST = 2_147_483_647


def check_whole(
    what: str, value: Any, least: int = 1, most: int = LARGEST, bounds: str = ""
) -> None:
    """Raise TypeError or ValueError unless the value is a whole number within these bounds.

    `bounds`: how the error tells them both; otherwise it names the one that is passed.
    """
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{what} must be an int, not {type(value).__name__}.")
    if bounds and not least <= value <= most:
        raise ValueError(f"{what} must be {bounds}.")
    if value < least:
        raise ValueError(f"{what} must be at least {least}, not {value}.")
    if value > most:
        raise ValueError(f"{what} must be at most {most:,}.")


def check_flag(what: str, value: Any) -> None:
    """Raise TypeError unless the value is a bool, 0, 1 or None. The string "False" is true."""
    if value not in (True, False, None):
        raise TypeError(f"{what} must be True or False, not {value!r}.")


def as_names(names: str | Iterable[str]) -> tuple[str, ...]:
    """Return one name or several as a tuple, without splitting a string into its letters."""
    return (names,) if isinstance(names, str) else tuple(names)


def check_queue(name: str) -> str:
    """Return the name of a queue if every interface and `--queues` can use it; raise otherwise.

    Raises what check_text() raises, and ValueError for `*`, a comma, and white space at an end.
    """
    check_text("name of a queue", name, LONGEST_QUEUE)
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


def check_text(what: str, value: Any, longest: int) -> str:
    """Return `value` if every database can store and compare it as it is.

    Raises TypeError unless it is a str, ValueError if it is empty, longer than `longest`
    characters, or holds a NUL or half of a surrogate pair.
    """
    if not isinstance(value, str):
        raise TypeError(f"The {what} must be a str, not {type(value).__name__}.")
    if not value:
        raise ValueError(f"The {what} must not be empty.")
    if len(value) > longest:
        raise ValueError(
            f"The {what} has {len(value)} characters; at most {longest} are allowed. Shorten "
            "it, for example with a hash."
        )
    if "\x00" in value:
        raise ValueError(
            f"The {what} {value!r} contains a NUL, which PostgreSQL can't store."
        )
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise ValueError(
            f"The {what} {value!r} contains an unpaired surrogate, which is not valid Unicode."
        )
    return value
