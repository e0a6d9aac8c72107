"""Limits: so many jobs of a key run at a time (Concurrency), or start in a window (Rate).

This file has the options and their checks; admission.py which of the jobs that a claim has locked
may start; slots.py who has a slot, and whom a free one wakes; window.py the rule of a rate;
lines.py where jobs wait that have a rate or several keys.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import blake2b
from string import Formatter
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias, TypeVar, cast

from django_leasequeue.clock import Duration, seconds
from django_leasequeue.validation import LARGEST, check_text, check_whole

if TYPE_CHECKING:
    from django_leasequeue.models import Job

LONGEST_KEY = 255
# Concurrency keys, and rates, of one task, dispatch or queue. A claim locks a row for each.
MOST_LIMITS = 10
# Seconds of a rate's window. SQLite's clock counts milliseconds.
SHORTEST_WINDOW = 0.001
# Of a limit, as errors tell them.
_BOUNDS = f"at least 1 and at most {LARGEST:,}"
# The types of arguments whose text in a key is plain to see.
_PLAIN = (str, int, float, bool, type(None))


@dataclass(frozen=True, slots=True)
class Concurrency:
    """Run at most `limit` jobs with the same `key` at once, across all tasks and queues.

    - `key`: 1 to 255 characters, compared exactly. In `@task(concurrency=...)` it is a format
      string with plain argument names, such as "tenant:{tenant_id}". In a dispatch it is used
      literally.
    - `limit`: an integer, at least 1. Jobs with the same key may have different limits. Each
      job obeys the limit that it was dispatched with.
    - `supersedes`: whether a new job cancels older pending jobs with the same key.

    Raises ValueError or TypeError for invalid values.
    """

    key: str
    limit: int = 1
    supersedes: bool = False

    def __post_init__(self) -> None:
        check_text("concurrency key", self.key, LONGEST_KEY)
        check_whole("The limit of a concurrency key", self.limit, bounds=_BOUNDS)
        flag: object = self.supersedes
        if not isinstance(flag, bool):
            kind = type(flag).__name__
            raise TypeError(f"supersedes must be True or False, not {kind}.")


@dataclass(frozen=True, slots=True)
class Rate:
    """At most `limit` jobs of one `key` start in any `per` seconds, on all workers together.

    `key`: as for Concurrency. Rates share their count if both `key` and `per` are equal.
    `limit`: a whole number, at least 1. `per`: seconds or a timedelta, at least a millisecond.

    Raises ValueError or TypeError for invalid values.
    """

    key: str
    limit: int
    per: Duration

    def __post_init__(self) -> None:
        check_text("rate key", self.key, LONGEST_KEY)
        check_whole("The limit of a rate", self.limit, bounds=_BOUNDS)
        per = seconds(self.per, what="per", minimum=SHORTEST_WINDOW)
        object.__setattr__(self, "per", per)


#: What the options `concurrency` and `rate` take.
Concurrencies: TypeAlias = str | Concurrency | Sequence[str | Concurrency]
Rates: TypeAlias = Rate | Sequence[Rate]
_Option = TypeVar("_Option", Concurrency, Rate)


def from_json(kind: type[_Option], value: Any) -> Any:
    """Return the value of `concurrency` or `rate` with each dict in it made a `kind`."""
    if isinstance(value, list):
        return [from_json(kind, one) for one in value]
    return kind(**value) if isinstance(value, dict) else value


def as_concurrencies(wanted: Concurrencies | None) -> tuple[Concurrency, ...]:
    """Return the keys of the option `concurrency`; raise TypeError or ValueError if it is wrong."""
    if isinstance(cast(object, wanted), int):
        raise TypeError(
            f"concurrency needs a key as well as a limit: Concurrency('key', limit={wanted})."
        )
    found = tuple(
        one if isinstance(one, Concurrency) else Concurrency(one)
        for one in _listed("concurrency", wanted)
    )
    if any(one.supersedes for one in found[1:]):
        raise ValueError(
            "Only the first of several concurrency keys can have supersedes=True."
        )
    return found


def as_rates(wanted: Rates | None) -> tuple[Rate, ...]:
    """Return the rates of the option `rate`; raise TypeError or ValueError if it is wrong."""
    found = _listed("rate", wanted)
    for one in found:
        if not isinstance(one, Rate):
            raise TypeError(
                "rate must be a Rate, such as Rate('api', 100, per=60), or a list of "
                f"them, not {one!r}."
            )
    return found


def _listed(option: str, wanted: Any) -> tuple[Any, ...]:
    if not isinstance(wanted, list | tuple):
        return () if wanted is None else (wanted,)
    if len(wanted) > MOST_LIMITS:
        raise ValueError(
            f"{option} takes at most {MOST_LIMITS} limits, not {len(wanted)}."
        )
    return tuple(wanted)


def queue_key(queue: str) -> str:
    """Return the key of the limits that the settings give a whole queue."""
    return f"queue:{queue}"


def of_queue(queue: str, limit: int) -> Concurrency:
    """Return the limit of a whole queue, the setting CONCURRENCY in QUEUES, as Concurrency."""
    return Concurrency(queue_key(queue), limit)


def check_format(
    task: str, wanted: Concurrency | Rate, signature: inspect.Signature
) -> None:
    """Raise ValueError unless the key can be filled in with the task's arguments."""
    where = _named(wanted, task)
    try:
        parts = list(Formatter().parse(wanted.key))
    except ValueError as error:
        raise ValueError(f"{where} is not a valid format string: {error}.") from None
    known = [
        parameter.name
        for parameter in signature.parameters.values()
        if parameter.kind
        not in (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    ]
    for _, name, spec, conversion in parts:
        if name is None:
            continue
        if not name.isidentifier() or spec or conversion:
            raise ValueError(
                f"{where} may contain only plain argument names, such as {{tenant_id}}: no "
                "attributes, no items, nothing after ':' or '!'."
            )
        if name not in known:
            raise ValueError(
                f"{where} names {name!r}, which is not one of the task's arguments "
                f"({', '.join(known) or 'it has none'})."
            )


def filled_in(
    wanted: _Option,
    task: str,
    signature: inspect.Signature,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> _Option:
    """Return the limit with its key filled in with these arguments, which fit the signature.

    Raises TypeError for an argument that is neither text, number, bool nor None, ValueError
    for a key that is empty or too long.
    """
    if "{" not in wanted.key and "}" not in wanted.key:
        return wanted
    bound = signature.bind(*args, **kwargs)
    bound.apply_defaults()
    for _, name, _, _ in Formatter().parse(wanted.key):
        if name is not None and not isinstance(bound.arguments[name], _PLAIN):
            kind = type(bound.arguments[name]).__name__
            raise TypeError(
                f"{_named(wanted, task)} needs a string or a number for {name}, not {kind}."
            )
    try:
        return replace(wanted, key=wanted.key.format(**bound.arguments))
    except ValueError as error:
        raise ValueError(
            f"{_named(wanted, task)}, with these arguments: {error}"
        ) from None


def _named(wanted: Concurrency | Rate, task: str) -> str:
    kind = "rate" if isinstance(wanted, Rate) else "concurrency"
    return f"The {kind} key {wanted.key!r} of {task!r}"


# Limits as a job's row has them


class Limit(NamedTuple):
    """One limit of a job: a rate, or with `per` None a concurrency key."""

    key: str
    limit: int
    per: float | None = None

    @classmethod
    def of(cls, option: Concurrency | Rate) -> Limit:
        """Return the limit that an option asks for."""
        return cls(option.key, option.limit, getattr(option, "per", None))

    @property
    def line(self) -> int:
        """The id of the line in which jobs wait for it."""
        return line_id(self.key, self.per)


@lru_cache(maxsize=4096)
def line_id(key: str, per: float | None = None) -> int:
    """Return the id of a limit's WaitingLine: 63 bits of a hash, so that no lookup is needed."""
    name = f"{float(per or 0)!r} {key}".encode()
    return int.from_bytes(blake2b(name, digest_size=8).digest()) >> 1


def limit_columns(limits: Iterable[Limit]) -> dict[str, Any]:
    """Return the columns of a job that has these limits. Of two that share a count, the smaller.

    `concurrency_key` and `concurrency_limit` have the first concurrency key. `limits` has all
    limits, unless these two columns say everything.
    """
    smallest: dict[tuple[str, float | None], Limit] = {}
    for one in sorted(limits, key=lambda one: one.per is not None):
        smallest[one.key, one.per] = min(one, smallest.get((one.key, one.per), one))
    first = next((one for one in smallest.values() if one.per is None), None)
    stored = [
        {name: value for name, value in one._asdict().items() if value is not None}
        for one in smallest.values()
    ]
    return {
        "concurrency_key": first and first.key,
        "concurrency_limit": first and first.limit,
        "limits": stored if len(stored) > (first is not None) else None,
    }


def read_limits(stored: object) -> list[Limit]:
    """Return the limits in a job's column `limits`, without entries that were broken by hand."""
    found = []
    for entry in stored if isinstance(stored, list) else ():
        with suppress(TypeError, ValueError):
            found.append(
                Limit.of(Rate(**entry) if "per" in entry else Concurrency(**entry))
            )
    return found


class HasConcurrencyKeys(Protocol):
    """A ClaimedJob or a named row, as far as concurrency_keys() reads it."""

    @property
    def concurrency_key(self) -> str | None: ...
    @property
    def limits(self) -> object: ...


class HasLimits(HasConcurrencyKeys, Protocol):
    """A named row with the columns of limit_columns()."""

    @property
    def concurrency_limit(self) -> int | None: ...


def limits_of(job: Job | HasLimits) -> list[Limit]:
    """Return all limits of a job, or of a row with the columns of limit_columns()."""
    if job.limits is None and job.concurrency_key is not None:
        return [Limit(job.concurrency_key, job.concurrency_limit or 1)]
    return read_limits(job.limits)


def concurrency_keys(job: Job | HasConcurrencyKeys) -> list[str]:
    """Return the keys of which a job has a slot while it runs."""
    if job.limits is None:
        return [] if job.concurrency_key is None else [job.concurrency_key]
    return [one.key for one in read_limits(job.limits) if one.per is None]
