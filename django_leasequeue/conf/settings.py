"""Every key of LEASEQUEUE: its default, the reason for that, and what the key may hold.

SETTINGS has the keys. Each value is an object of one of the classes before it, whose read()
returns a project's value in the form that the package uses, or raises WrongSetting.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from importlib import import_module
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db.models import Q

from django_leasequeue import backoff, db
from django_leasequeue.backoff import Exponential
from django_leasequeue.clock import seconds
from django_leasequeue.concurrency import MOST_LIMITS, SHORTEST_WINDOW
from django_leasequeue.states import FINAL, Status
from django_leasequeue.validation import LARGEST

# More than any installation needs. A process takes some 50 MB, a thread a stack and one of the
# system's thread ids, a coroutine some kilobytes.
MOST = {"PROCESSES": 10_000, "THREADS": 10_000, "ASYNC_TASKS": 1_000_000}
_DAY = 24 * 3600.0
_LIMITS = ("age", "count")


# What a key may hold


@dataclass(frozen=True, slots=True)
class Duration:
    """Seconds as a number, or a timedelta; both are seconds (float) once read."""

    default: float
    minimum: float = 0

    def read(self, where: str, value: Any) -> float:
        try:
            return seconds(value, what=where, minimum=self.minimum)
        except TypeError as error:
            raise WrongSetting("E003", str(error)) from error
        except ValueError as error:
            raise WrongSetting("E004", str(error)) from error


@dataclass(frozen=True, slots=True)
class TimeLimit:
    """A duration of more than 0, and at least `minimum`; None for no limit."""

    default: float | None = None
    minimum: float = 0

    def read(self, where: str, value: Any) -> float | None:
        limit = None if value is None else Duration(0, self.minimum).read(where, value)
        if limit == 0:
            message = f"{where} must be more than 0 seconds."
            raise WrongSetting("E004", message, "Use None for no limit.")
        return limit


@dataclass(frozen=True, slots=True)
class Whole:
    """A whole number."""

    default: int
    minimum: int
    maximum: int = LARGEST

    def read(self, where: str, value: Any) -> int:
        # True is an int in Python, but a mistake here.
        if type(value) is not int:
            kind = type(value).__name__
            raise WrongSetting("E003", f"{where} must be a whole number, not {kind}.")
        if not self.minimum <= value <= self.maximum:
            bounds = f"at least {self.minimum} and at most {self.maximum:,}"
            raise WrongSetting("E004", f"{where} must be {bounds}.")
        return value


@dataclass(frozen=True, slots=True)
class WholeOrNone:
    """A whole number; None for no bound at all."""

    minimum: int
    default: None = None

    def read(self, where: str, value: Any) -> int | None:
        return None if value is None else Whole(0, self.minimum).read(where, value)


@dataclass(frozen=True, slots=True)
class QueueRates:
    """{"limit": 100, "per": 60}, a list of such, or None; once read, pairs of limit and seconds."""

    default: None = None

    def read(self, where: str, value: Any) -> tuple[tuple[int, float], ...] | None:
        if value is None:
            return None
        rates = value if isinstance(value, list | tuple) else [value]
        if len(rates) > MOST_LIMITS:
            raise WrongSetting("E004", f"{where} takes at most {MOST_LIMITS} rates.")
        found = []
        for rate in rates:
            if not isinstance(rate, Mapping) or rate.keys() != {"limit", "per"}:
                message = f"{where} must be a dict of 'limit' and 'per', or a list of such dicts."
                hint = 'For 100 starts a minute: {"limit": 100, "per": 60}.'
                raise WrongSetting("E003", message, hint)
            limit = Whole(0, minimum=1).read(f"{where}['limit']", rate["limit"])
            per = Duration(0, SHORTEST_WINDOW).read(f"{where}['per']", rate["per"])
            found.append((limit, per))
        return tuple(found)


@dataclass(frozen=True, slots=True)
class Flag:
    """True or False."""

    default: bool

    def read(self, where: str, value: Any) -> bool:
        if not isinstance(value, bool):
            kind = type(value).__name__
            raise WrongSetting("E003", f"{where} must be True or False, not {kind}.")
        return value


@dataclass(frozen=True, slots=True)
class Tracing:
    """True or False; True needs OpenTelemetry."""

    default: bool = False

    def read(self, where: str, value: Any) -> bool:
        if Flag(self.default).read(where, value):
            try:
                import_module("opentelemetry.trace")
            except ImportError as error:
                message = f"{where} is True, but OpenTelemetry is not installed."
                hint = 'Install "django-leasequeue[opentelemetry]".'
                raise WrongSetting("E004", message, hint) from error
        return value


@dataclass(frozen=True, slots=True)
class Backoff:
    """One of the objects of `django_leasequeue.backoff`, or a callable."""

    default: backoff.Backoff

    def read(self, where: str, value: Any) -> backoff.Backoff:
        why = backoff.problem_with(value)
        if why:
            hint = "For the same wait each time: django_leasequeue.backoff.Fixed(60)."
            raise WrongSetting("E007", f"{where} {why}.", hint)
        return value


@dataclass(frozen=True, slots=True)
class Names:
    """A list of dotted names."""

    # What one of them is, and several are.
    one: str
    several: str
    # The least number of its parts; the problem if a name is no such, and what to do then.
    parts: int
    problem: str
    hint: str
    default: tuple[str, ...] = ()

    def read(self, where: str, value: Any) -> tuple[str, ...]:
        if not isinstance(value, list | tuple):
            kind = type(value).__name__
            hint = f"Write [{value!r}]." if isinstance(value, str) else None
            message = f"{where} must be a list of {self.several}, not {kind}."
            raise WrongSetting("E003", message, hint)
        for name in value:
            if not isinstance(name, str):
                kind = type(name).__name__
                message = f"{where} must contain {self.several}, not {kind}."
                raise WrongSetting("E003", message)
            parts = name.split(".")
            if len(parts) < self.parts or not all(map(str.isidentifier, parts)):
                message = f"{where} contains {name!r}, which is not a valid {self.one}."
                raise WrongSetting(self.problem, message, self.hint)
        return tuple(value)


@dataclass(frozen=True, slots=True)
class Rule:
    """Which finished jobs of one status are kept: those within both limits.

    `age`: seconds since a job finished; 0 keeps none, None keeps them for ever. `count`: so many
    jobs of each task in a queue, the newest; None for any number.
    """

    age: float | None = None
    count: int | None = None


Rules = dict[Status, Rule]


@dataclass(frozen=True, slots=True)
class Retention:
    """How long finished jobs are kept; once read, a Rule for each status that is named."""

    default: Rules

    def read(self, where: str, value: Any) -> Rules:
        try:
            return read(where, value)
        except UnknownKey as error:
            raise WrongSetting("E009", str(error)) from error
        except TypeError as error:
            hint = 'For a single status: {"succeeded": 3600}.'
            raise WrongSetting("E003", str(error), hint) from error
        except ValueError as error:
            raise WrongSetting("E004", str(error)) from error


Setting = (
    Duration
    | TimeLimit
    | Whole
    | WholeOrNone
    | QueueRates
    | Flag
    | Tracing
    | Backoff
    | Names
    | Retention
)


# The keys

SETTINGS: dict[str, Setting] = {
    # The jobs of a worker that vanishes wait this long. Kubernetes, too, gives a node 300 s
    # before it counts its pods as gone. A lease is renewed after each third of it, so two
    # renewals may fail. The minimum is for tests of what happens when a lease ends: below a
    # second, a busy machine loses leases that are renewed in time, and jobs run twice.
    "LEASE": Duration(300.0, minimum=1.0),
    # A tenth of the lease: time for a worker's last write to arrive and commit, and
    # more than the clocks of two nodes of one database cluster should ever differ.
    "SAFETY_BUFFER": Duration(30.0),
    # Workers lost while they ran only this job: once is bad luck, twice is suspicious, after the
    # third the job runs no more. Sidekiq's super_fetch has the same limit.
    "MAX_RECOVERIES": Whole(3, minimum=0),
    # Runs in all. A task may have done half of its work when it fails, so its author has to say
    # whether it can be run again.
    "MAX_ATTEMPTS": Whole(1, minimum=1),
    # How long a run may take. Only the project knows what is too long for its tasks.
    "TIMEOUT": TimeLimit(),
    # The longest delay is the lease: after a failure a job waits no longer than after a crash.
    "BACKOFF": Backoff(Exponential(base=1, factor=2, max=300, jitter=0.25)),
    # People look at successes on the same day if at all. Failures stay for a month, so that they
    # are found after a holiday, too. Solid Queue also keeps finished jobs for a day.
    "RETENTION": Retention(
        {
            Status.SUCCEEDED: Rule(_DAY),
            Status.FAILED: Rule(30 * _DAY),
            Status.CANCELLED: Rule(30 * _DAY),
        }
    ),
    # Jobs of one queue that run at a time, on all workers together.
    "CONCURRENCY": WholeOrNone(minimum=1),
    # Jobs of one queue that start in any window, on all workers together.
    "RATE": QueueRates(),
    # Each further process takes the memory of another interpreter.
    "PROCESSES": Whole(1, minimum=1, maximum=MOST["PROCESSES"]),
    # Python runs one thread at a time, so more threads help only tasks that wait. Each holds a
    # connection, of which PostgreSQL has 100 by default for all its clients.
    "THREADS": Whole(4, minimum=1, maximum=MOST["THREADS"]),
    # Half of PostgreSQL's 100 connections, if each coroutine uses the database.
    "ASYNC_TASKS": Whole(50, minimum=1, maximum=MOST["ASYNC_TASKS"]),
    # To connect takes longer than most jobs do: 2 to 5 ms on PostgreSQL. Off for tasks that leave
    # state which db/session_reset.py does not reset.
    "KEEP_CONNECTIONS": Flag(True),
    # Kubernetes and Heroku kill 30 s after SIGTERM; five are left for giving jobs back.
    "SHUTDOWN_TIMEOUT": Duration(25.0),
    # A step of the worker's own code takes milliseconds, apart from database calls, which get
    # more time. A tenth of the lease: a stall costs far less than a worker that vanishes.
    "STALL_TIMEOUT": TimeLimit(30.0, minimum=1.0),
    # Off for a transaction pooler, which shares its sessions among its clients.
    "NOTIFY": Flag(True),
    # So short that a person who waits for a job doesn't notice. Five reads of a few index entries
    # a second are no load.
    "POLL_INTERVAL": Duration(0.2, minimum=0.01),
    "TASK_MODULES": Names(
        "dotted module name",
        "module names",
        parts=1,
        problem="E008",
        hint="Write it as in an import statement: 'shop.background'.",
    ),
    "MIDDLEWARE": Names(
        "dotted path",
        "dotted paths",
        parts=2,
        problem="E010",
        hint="Use a dotted path, such as 'shop.hooks.in_tenant'.",
    ),
    # 1 MiB is a sixteenth of MariaDB's default max_allowed_packet, the smallest limit of the
    # databases here. The minimum has room for "[]" or "null".
    "MAX_ARGUMENT_BYTES": Whole(2**20, minimum=2),
    "MAX_RESULT_BYTES": Whole(2**20, minimum=4),
    # An entry is at most 45 KB, so a row's errors stay below half a megabyte.
    "MAX_ERRORS": Whole(10, minimum=1),
    # Off, since another library may have installed OpenTelemetry.
    "TRACING": Tracing(),
    # A trace that spans more than some minutes is hard to read, and some stores split it.
    "TRACE_LINK_AFTER": Duration(300.0),
    # For development only, since every dispatch waits for its job.
    "IMMEDIATE": Flag(False),
}
# The keys that QUEUES may set for one queue.
PER_QUEUE = frozenset(
    {
        "LEASE",
        "SAFETY_BUFFER",
        "MAX_RECOVERIES",
        "MAX_ATTEMPTS",
        "TIMEOUT",
        "BACKOFF",
        "RETENTION",
        "CONCURRENCY",
        "RATE",
    }
)


# Errors


class WrongSetting(ImproperlyConfigured):
    """What is wrong with LEASEQUEUE; raised when a setting is read whose value can't be used.

    `id`: the suffix of a check id, one per kind.
    """

    def __init__(self, id: str, message: str, hint: str | None = None) -> None:
        self.id, self.message, self.hint = id, message, hint
        super().__init__(" ".join(filter(None, (message, hint))))

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle and copy would call __init__ with one text.
        return type(self), (self.id, self.message, self.hint)


class UnknownKey(ValueError):
    """Raised for a key that neither a limit nor a status has."""


# Rules of retention, of the setting and of a task's option


def read(what: str, value: Any) -> Rules:
    """Return the rule of retention for each status that `value` names.

    `value`: an age in seconds or a timedelta, None, or {"age": …, "count": …} for every
    status; or a dict of such values by status. `what` names it in messages. Raises
    TypeError, ValueError, or UnknownKey, which is one.
    """
    if not isinstance(value, Mapping) or value.keys() & set(_LIMITS):
        rule = _rule(what, value)
        return dict.fromkeys(sorted(FINAL), rule)
    known = sorted(FINAL)
    _check_keys(what, value, [*known, *_LIMITS])
    return {
        status: _rule(f"{what}[{status.value!r}]", value[status])
        for status in known
        if status in value
    }


def _rule(what: str, value: Any) -> Rule:
    if isinstance(value, Rule):
        return value
    if not isinstance(value, Mapping):
        return Rule(_age(what, value))
    _check_keys(what, value, _LIMITS)
    age, count = value.get("age"), value.get("count")
    return Rule(_age(f"{what}['age']", age), _count(f"{what}['count']", count))


def _age(what: str, value: Any) -> float | None:
    return None if value is None else seconds(value, what=what)


def _count(what: str, value: Any) -> int | None:
    if value is None:
        return None
    # True is an int in Python, but a mistake here.
    if type(value) is not int:
        kind = type(value).__name__
        raise TypeError(f"{what} must be a whole number or None, not {kind}.")
    if not 1 <= value <= LARGEST:
        raise ValueError(
            f"{what} must be at least 1 and at most {LARGEST:,}, not {value}. To keep no jobs, "
            "set the age to 0."
        )
    return value


def _check_keys(what: str, value: Mapping[Any, Any], known: Any) -> None:
    for key in value:
        if key not in known:
            close = get_close_matches(str(key).lower(), known, n=1)
            names = ", ".join(repr(str(name)) for name in known)
            hint = (
                f"Did you mean {str(close[0])!r}?"
                if close
                else f"Valid keys are {names}."
            )
            raise UnknownKey(f"{what} has the unknown key {str(key)[:60]!r}. {hint}")


def no_window_lasts() -> Q:
    """Return the condition that no dedup window keeps a job's row."""
    # A job that has lost its id holds nothing, even if its window lasts.
    return (
        Q(dedup_id__isnull=True)
        | Q(dedup_until__isnull=True)
        | Q(dedup_until__lte=db.DatabaseNow())
    )
