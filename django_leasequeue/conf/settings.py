"""The keys of the LEASEQUEUE setting, with their defaults, rationale and valid values.

SETTINGS maps each key to a setting object. Its parse() method converts the configured
value to the form that the package uses, or raises InvalidSetting.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from importlib import import_module
from typing import Any, NamedTuple, Protocol

from django.conf import settings as django_settings
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue import backoff
from django_leasequeue.backoff import Exponential
from django_leasequeue.clock import to_seconds
from django_leasequeue.concurrency import MAX_LIMITS_PER_OPTION, MIN_RATE_WINDOW_SECONDS
from django_leasequeue.states import FINAL, Status
from django_leasequeue.utils.validation import MAX_INTEGER

# The largest allowed values of these settings, far above what any installation needs. A
# process uses about 50 MB, a thread uses a stack and an OS thread id, and a coroutine
# uses a few kilobytes.
WORKER_SETTING_MAXIMUMS = {
    "PROCESSES": 10_000,
    "THREADS": 10_000,
    "ASYNC_TASKS": 1_000_000,
}
_SECONDS_PER_DAY = 24 * 3600.0
_RETENTION_RULE_KEYS = ("age", "count")


# --- Setting types


class Setting(Protocol):
    """The interface of the setting types below."""

    @property
    def default(self) -> Any: ...

    def parse(self, setting_path: str, value: Any) -> Any: ...


class DurationSetting(NamedTuple):
    """A setting given in seconds or as a timedelta, and parsed to float seconds."""

    default: float
    minimum: float = 0

    def parse(self, setting_path: str, value: Any) -> float:
        try:
            return to_seconds(value, label=setting_path, minimum=self.minimum)
        except TypeError as error:
            raise InvalidSetting("E003", str(error)) from error
        except ValueError as error:
            raise InvalidSetting("E004", str(error)) from error


class TimeLimitSetting(NamedTuple):
    """A positive duration of at least `minimum` seconds, or None for no limit."""

    default: float | None = None
    minimum: float = 0

    def parse(self, setting_path: str, value: Any) -> float | None:
        limit = (
            None
            if value is None
            else DurationSetting(0, self.minimum).parse(setting_path, value)
        )
        if limit == 0:
            message = f"{setting_path} must be more than 0 seconds."
            raise InvalidSetting("E004", message, "Use None for no limit.")
        return limit


class IntegerSetting(NamedTuple):
    """An integer setting between `minimum` and `maximum`."""

    default: int
    minimum: int
    maximum: int = MAX_INTEGER

    def parse(self, setting_path: str, value: Any) -> int:
        # bool is a subclass of int, so isinstance() would accept True.
        if type(value) is not int:
            type_name = type(value).__name__
            raise InvalidSetting(
                "E003", f"{setting_path} must be a whole number, not {type_name}."
            )
        if not self.minimum <= value <= self.maximum:
            bounds = f"at least {self.minimum} and at most {self.maximum:,}"
            raise InvalidSetting("E004", f"{setting_path} must be {bounds}.")
        return value


class OptionalIntegerSetting(NamedTuple):
    """An integer setting that can be None for no limit."""

    minimum: int
    default: None = None

    def parse(self, setting_path: str, value: Any) -> int | None:
        return (
            None
            if value is None
            else IntegerSetting(0, self.minimum).parse(setting_path, value)
        )


class RateSetting(NamedTuple):
    """A rate such as {"limit": 100, "per": 60}, a list of rates, or None.

    Rates are parsed to (limit, seconds) pairs.
    """

    default: None = None

    def parse(
        self, setting_path: str, value: Any
    ) -> tuple[tuple[int, float], ...] | None:
        if value is None:
            return None
        rates = value if isinstance(value, list | tuple) else [value]
        if len(rates) > MAX_LIMITS_PER_OPTION:
            raise InvalidSetting(
                "E004", f"{setting_path} takes at most {MAX_LIMITS_PER_OPTION} rates."
            )
        parsed_rates = []
        for rate in rates:
            if not isinstance(rate, Mapping) or rate.keys() != {"limit", "per"}:
                message = (
                    f"{setting_path} must be a dict of 'limit' and 'per', "
                    "or a list of such dicts."
                )
                hint = 'For 100 starts a minute: {"limit": 100, "per": 60}.'
                raise InvalidSetting("E003", message, hint)
            limit = IntegerSetting(0, minimum=1).parse(
                f"{setting_path}['limit']", rate["limit"]
            )
            per = DurationSetting(0, MIN_RATE_WINDOW_SECONDS).parse(
                f"{setting_path}['per']", rate["per"]
            )
            parsed_rates.append((limit, per))
        return tuple(parsed_rates)


class ImmediateSetting(NamedTuple):
    """The IMMEDIATE setting: True, False or "eager"."""

    default: bool = False

    def parse(self, setting_path: str, value: Any) -> bool | str:
        if not isinstance(value, bool) and value != "eager":
            message = f"{setting_path} must be True, False or 'eager', not {value!r}."
            raise InvalidSetting("E003", message)
        return value


class PoolModeSetting(NamedTuple):
    """The POOL_MODE setting, parsed to a dict of modes by database alias."""

    default: None = None

    def parse(self, setting_path: str, value: Any) -> Mapping[str, str | None]:
        aliases = django_settings.DATABASES
        modes = value if isinstance(value, Mapping) else dict.fromkeys(aliases, value)
        for alias, mode in modes.items():
            if alias not in aliases:
                message = f"{setting_path} names {alias!r}, which is not in DATABASES."
                raise InvalidSetting("E004", message)
            if mode not in ("session", "transaction", None):
                message = f"{setting_path} must be 'session', 'transaction' or None, not {mode!r}."
                raise InvalidSetting("E003", message)
        return modes


class BooleanSetting(NamedTuple):
    """A setting that must be True or False."""

    default: bool

    def parse(self, setting_path: str, value: Any) -> bool:
        if not isinstance(value, bool):
            type_name = type(value).__name__
            raise InvalidSetting(
                "E003", f"{setting_path} must be True or False, not {type_name}."
            )
        return value


class TracingSetting(NamedTuple):
    """A boolean setting that can only be True if OpenTelemetry is installed."""

    default: bool = False

    def parse(self, setting_path: str, value: Any) -> bool:
        if BooleanSetting(self.default).parse(setting_path, value):
            try:
                import_module("opentelemetry.trace")
            except ImportError as error:
                message = f"{setting_path} is True, but OpenTelemetry is not installed."
                hint = 'Install "django-leasequeue[opentelemetry]".'
                raise InvalidSetting("E004", message, hint) from error
        return value


class BackoffSetting(NamedTuple):
    """A setting that is a strategy from `django_leasequeue.backoff`, or a callable."""

    default: backoff.Backoff

    def parse(self, setting_path: str, value: Any) -> backoff.Backoff:
        error_message = backoff.get_backoff_error(value)
        if error_message:
            hint = "For the same wait each time: django_leasequeue.backoff.Fixed(60)."
            raise InvalidSetting("E007", f"{setting_path} {error_message}.", hint)
        return value


class DottedNamesSetting(NamedTuple):
    """A setting that is a list of dotted names, such as module paths."""

    # How error messages refer to one item and to several items.
    item_name: str
    item_name_plural: str
    # The minimum number of dot-separated parts in a name, and the system check id and
    # hint that are reported for an invalid name.
    min_parts: int
    check_id: str
    hint: str
    default: tuple[str, ...] = ()

    def parse(self, setting_path: str, value: Any) -> tuple[str, ...]:
        if not isinstance(value, list | tuple):
            type_name = type(value).__name__
            hint = f"Write [{value!r}]." if isinstance(value, str) else None
            message = f"{setting_path} must be a list of {self.item_name_plural}, not {type_name}."
            raise InvalidSetting("E003", message, hint)
        for name in value:
            if not isinstance(name, str):
                type_name = type(name).__name__
                message = f"{setting_path} must contain {self.item_name_plural}, not {type_name}."
                raise InvalidSetting("E003", message)
            parts = name.split(".")
            if len(parts) < self.min_parts or not all(map(str.isidentifier, parts)):
                message = (
                    f"{setting_path} contains {name!r}, "
                    f"which is not a valid {self.item_name}."
                )
                raise InvalidSetting(self.check_id, message, self.hint)
        return tuple(value)


@dataclass(frozen=True, slots=True)
class RetentionRule:
    """The retention rule for finished jobs of one status. Jobs within both limits are kept.

    `age` is the maximum number of seconds since the job finished: 0 keeps no jobs, and
    None keeps them forever. `count` is how many of the newest jobs to keep per task and
    queue, or None for no limit.
    """

    age: float | None = None
    count: int | None = None


type RetentionRules = dict[Status, RetentionRule]


class RetentionSetting(NamedTuple):
    """The RETENTION setting, parsed to a RetentionRule for each status that it specifies."""

    default: RetentionRules

    def parse(self, setting_path: str, value: Any) -> RetentionRules:
        try:
            return parse_retention(setting_path, value)
        except UnknownRetentionKey as error:
            raise InvalidSetting("E009", str(error)) from error
        except TypeError as error:
            hint = 'For a single status: {"succeeded": 3600}.'
            raise InvalidSetting("E003", str(error), hint) from error
        except ValueError as error:
            raise InvalidSetting("E004", str(error)) from error


class CustomSetting(NamedTuple):
    """A setting that another app has added with extensions.add_setting()."""

    default: Any
    clean: Callable[[Any], Any]

    def parse(self, setting_path: str, value: Any) -> Any:
        try:
            return self.clean(value)
        except TypeError as error:
            raise InvalidSetting("E003", f"{setting_path}: {error}") from error
        except ValueError as error:
            raise InvalidSetting("E004", f"{setting_path}: {error}") from error


# --- Keys and defaults

# The defaults that other apps have changed with extensions.set_default().
DEFAULT_OVERRIDES: dict[str, Any] = {}

SETTINGS: dict[str, Setting] = {
    # How long a job stays reserved for its worker, and so how long it waits to run
    # again if the worker disappears. The default is the time that Kubernetes waits
    # before it evicts the pods of an unreachable node. Workers renew a lease after each
    # third of this time, so one failed renewal does no harm.
    #
    # The minimum is low so that tests can let leases expire.
    "LEASE": DurationSetting(300.0, minimum=0.01),
    # A worker stops updating a job this long before its lease expires. The default, a
    # tenth of the default lease, gives the last write time to arrive and commit. It
    # also exceeds any expected clock skew between the nodes of a database cluster.
    "SAFETY_BUFFER": DurationSetting(30.0),
    # How often a job is run again after it appears to have crashed its worker, i.e. the
    # worker died while running no other job. One crash may be bad luck and two are
    # suspicious, so the limit is three, as in Sidekiq's super_fetch.
    "MAX_RECOVERIES": IntegerSetting(3, minimum=0),
    # The number of recoveries in a row after which a job must run alone. By default, a
    # job that crashes its process interrupts other jobs only once.
    "ISOLATE_AFTER": IntegerSetting(1, minimum=1),
    # The total number of attempts. There are no retries by default, because a failed
    # task may have done half of its work, and only its author knows whether it is safe
    # to repeat.
    "MAX_ATTEMPTS": IntegerSetting(1, minimum=1),
    # The time limit of a run. There is no default, because it depends on the project's tasks.
    "TIMEOUT": TimeLimitSetting(),
    # The default backoff is capped at 300 s, the default LEASE, so that a job waits no
    # longer after a failure than after a worker's crash.
    "BACKOFF": BackoffSetting(Exponential(base=1, factor=2, max=300, jitter=0.25)),
    # Successful jobs are rarely inspected after a day, which is also Solid Queue's
    # default. Failures are kept for a month, so that they can still be found after a
    # holiday.
    "RETENTION": RetentionSetting(
        {
            Status.SUCCEEDED: RetentionRule(_SECONDS_PER_DAY),
            Status.FAILED: RetentionRule(30 * _SECONDS_PER_DAY),
            Status.CANCELLED: RetentionRule(30 * _SECONDS_PER_DAY),
        }
    ),
    # The maximum number of a queue's jobs that run concurrently, across all workers.
    "CONCURRENCY": OptionalIntegerSetting(minimum=1),
    # The maximum number of a queue's jobs that start per time window, across all workers.
    "RATE": RateSetting(),
    # The default is 1, because each additional process needs the memory of another interpreter.
    "PROCESSES": IntegerSetting(
        1, minimum=1, maximum=WORKER_SETTING_MAXIMUMS["PROCESSES"]
    ),
    # Because of the GIL, more threads only help I/O-bound tasks. Each thread holds a
    # database connection, and PostgreSQL allows only 100 in total by default.
    "THREADS": IntegerSetting(4, minimum=1, maximum=WORKER_SETTING_MAXIMUMS["THREADS"]),
    # The default of 50 coroutines needs at most half of the 100 connections that
    # PostgreSQL allows by default.
    "ASYNC_TASKS": IntegerSetting(
        50, minimum=1, maximum=WORKER_SETTING_MAXIMUMS["ASYNC_TASKS"]
    ),
    # Prefetching is the default, because it lets quick jobs share claims and commits.
    "PREFETCH": BooleanSetting(True),
    # This is off by default, because a project may not be safe to fork.
    "PRELOAD": BooleanSetting(False),
    # This is off by default, because the main thread also receives the signals that are
    # sent to the process, and those can make a task's C call fail with EINTR.
    "MAIN_THREAD": BooleanSetting(False),
    # Connections are kept by default, because connecting (2 to 5 ms on PostgreSQL)
    # takes longer than most jobs do. Turn this off if tasks leave session state behind
    # that worker/connections/session_reset.py doesn't reset.
    "KEEP_CONNECTIONS": BooleanSetting(True),
    # This is on by default, because a worker can't end a run's programs without the patches.
    "PATCH_STANDARD_LIBRARY": BooleanSetting(True),
    # Kubernetes and Heroku kill a process 30 s after SIGTERM. The default leaves the
    # worker 5 s to return its unfinished jobs to the queue.
    "SHUTDOWN_TIMEOUT": DurationSetting(25.0),
    # A worker that makes no progress for this long is considered stuck. That leaves a
    # wide margin, because its internal operations take milliseconds, and database calls
    # get extra time. The default is a tenth of the default lease, so a stuck worker
    # delays jobs far less than a dead one.
    "STALL_TIMEOUT": TimeLimitSetting(30.0, minimum=1.0),
    # By default, a worker assumes nothing about a proxy, which is safe but slow.
    "POOL_MODE": PoolModeSetting(),
    # Listening costs each child process a connection, and saves most of its polls.
    "NOTIFY": BooleanSetting(True),
    # The default interval is short enough that a user waiting for a job doesn't notice.
    # Reading a few index entries five times per second is a negligible load.
    "POLL_INTERVAL": DurationSetting(0.2, minimum=0.01),
    "TASK_MODULES": DottedNamesSetting(
        "dotted module name",
        "module names",
        min_parts=1,
        check_id="E008",
        hint="Write it as in an import statement: 'shop.background'.",
    ),
    "MIDDLEWARE": DottedNamesSetting(
        "dotted path",
        "dotted paths",
        min_parts=2,
        check_id="E010",
        hint="Use a dotted path, such as 'shop.hooks.in_tenant'.",
    ),
    # The default of 1 MiB stays well below the smallest statement size limit of the
    # supported databases: MariaDB's max_allowed_packet of 16 MiB. The minimums are the
    # lengths of "[]" and "null".
    "MAX_ARGUMENT_BYTES": IntegerSetting(2**20, minimum=2),
    "MAX_RESULT_BYTES": IntegerSetting(2**20, minimum=4),
    # A dispatch holds everything in memory, and needs a few gigabytes at these defaults.
    "MAX_DISPATCH_JOBS": IntegerSetting(1_000_000, minimum=1),
    "MAX_DISPATCH_BYTES": IntegerSetting(2**29, minimum=1),
    "MAX_DISPATCH_LINKS": IntegerSetting(5_000_000, minimum=1),
    # Each error entry is at most 45 KB, so ten of them stay below half a megabyte per row.
    "MAX_ERRORS": IntegerSetting(10, minimum=1),
    # Off by default, because log messages may contain data that must not be stored.
    "LOG_RECORDS": IntegerSetting(0, minimum=0, maximum=1_000),
    # Tracing is opt-in, because OpenTelemetry may only be installed as another
    # library's dependency.
    "TRACING": TracingSetting(),
    # Traces that span more than a few minutes are hard to read, and some backends split them.
    "TRACE_LINK_AFTER": DurationSetting(300.0),
    # This is for development and tests only, because every dispatch blocks until its job has run.
    "IMMEDIATE": ImmediateSetting(),
    # A test must not pass unnoticed although a job has failed. run_jobs() raises by default too.
    "EAGER_PROPAGATES": BooleanSetting(True),
}
# The keys that LEASEQUEUE["QUEUES"] can override per queue.
PER_QUEUE_KEYS = frozenset(
    {
        "LEASE",
        "SAFETY_BUFFER",
        "MAX_RECOVERIES",
        "ISOLATE_AFTER",
        "MAX_ATTEMPTS",
        "TIMEOUT",
        "BACKOFF",
        "RETENTION",
        "CONCURRENCY",
        "RATE",
    }
)


# --- Errors


class InvalidSetting(ImproperlyConfigured):
    """Raised when a LEASEQUEUE setting with an invalid value is read.

    `id` is the system check id without its prefix, such as "E003".
    """

    def __init__(self, id: str, message: str, hint: str | None = None) -> None:
        self.id, self.message, self.hint = id, message, hint
        super().__init__(" ".join(filter(None, (message, hint))))

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle and copy would call __init__() with only the formatted message.
        return type(self), (self.id, self.message, self.hint)


class UnknownRetentionKey(ValueError):
    """Raised for a retention key that is neither a final status nor "age" or "count"."""


# --- Retention rules, for both the RETENTION setting and the task option


def parse_retention(label: str, value: Any) -> RetentionRules:
    """Parse a retention value into a RetentionRule for each status that it covers.

    `value` is either one rule for all final statuses or a dict of rules by status. A
    rule is an age (seconds or a timedelta), None, or {"age": …, "count": …}. `label`
    names the value in error messages. Raise TypeError, ValueError or its subclass
    UnknownRetentionKey if it is invalid.
    """
    if not isinstance(value, Mapping) or value.keys() & set(_RETENTION_RULE_KEYS):
        rule = _parse_retention_rule(label, value)
        return dict.fromkeys(sorted(FINAL), rule)
    statuses = sorted(FINAL)
    _check_retention_keys(label, value, [*statuses, *_RETENTION_RULE_KEYS])
    return {
        status: _parse_retention_rule(f"{label}[{status.value!r}]", value[status])
        for status in statuses
        if status in value
    }


def _parse_retention_rule(label: str, value: Any) -> RetentionRule:
    if isinstance(value, RetentionRule):
        return value
    if not isinstance(value, Mapping):
        return RetentionRule(_parse_retention_age(label, value))
    _check_retention_keys(label, value, _RETENTION_RULE_KEYS)
    age, count = value.get("age"), value.get("count")
    return RetentionRule(
        _parse_retention_age(f"{label}['age']", age),
        _parse_retention_count(f"{label}['count']", count),
    )


def _parse_retention_age(label: str, value: Any) -> float | None:
    return None if value is None else to_seconds(value, label=label)


def _parse_retention_count(label: str, value: Any) -> int | None:
    if value is None:
        return None
    # bool is a subclass of int, so isinstance() would accept True.
    if type(value) is not int:
        type_name = type(value).__name__
        raise TypeError(f"{label} must be a whole number or None, not {type_name}.")
    if not 1 <= value <= MAX_INTEGER:
        raise ValueError(
            f"{label} must be at least 1 and at most {MAX_INTEGER:,}, not {value}. "
            "To keep no jobs, set the age to 0."
        )
    return value


def _check_retention_keys(
    label: str, value: Mapping[Any, Any], valid_keys: Any
) -> None:
    for key in value:
        if key not in valid_keys:
            close_matches = get_close_matches(str(key).lower(), valid_keys, n=1)
            names = ", ".join(repr(str(name)) for name in valid_keys)
            hint = (
                f"Did you mean {str(close_matches[0])!r}?"
                if close_matches
                else f"Valid keys are {names}."
            )
            raise UnknownRetentionKey(
                f"{label} has the unknown key {str(key)[:60]!r}. {hint}"
            )
