"""TaskOptions: a task's function, its options, and the arguments that it takes.

Every option is checked when the task is made.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, cast

from asgiref.sync import iscoroutinefunction

from django_leasequeue import user_code
from django_leasequeue.backoff import problem_with
from django_leasequeue.clock import INHERIT, Expires, Timeout, check_time_limit
from django_leasequeue.concurrency import (
    Concurrencies,
    Concurrency,
    Limit,
    Rate,
    Rates,
    as_concurrencies,
    as_rates,
    check_format,
    filled_in,
)
from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import read as read_retention
from django_leasequeue.dedup import Dedup, as_dedup
from django_leasequeue.hooks import CALLBACKS, Callback, check_callback
from django_leasequeue.outcomes import Outcome
from django_leasequeue.tasks.recurrence import Recurrence
from django_leasequeue.tasks.redaction import Redact, Redaction, as_redact
from django_leasequeue.user_code import Place
from django_leasequeue.validation import (
    check_flag,
    check_queue,
    check_text,
    check_whole,
)

if TYPE_CHECKING:
    from django_leasequeue.jobs.claimed_job import ClaimedJob

LONGEST_NAME = 255
# Django's own bounds for a task's priority (django.tasks.base).
LOWEST_PRIORITY, HIGHEST_PRIORITY = -100, 100
# What becomes of a run that took longer than its timeout: a failed attempt like any other,
# or the end of the job.
ON_TIMEOUT = ("retry", "fail")
# What a signal's send_robust() returns: each receiver with its answer or its exception.
Answers = list[tuple[Any, Any]]


class TaskAdapter(Protocol):
    """What a run does besides for a task that another decorator made, such as Django's.

    The class is in `backend`. `using`: the job's database alias.
    """

    def value_to_store(self, value: Any) -> Any:
        """Return a task's returned value as it is to be stored, or raise UnsupportedResult."""
        ...

    def result_of(self, job: "ClaimedJob", using: str | None) -> Any:
        """Return the running job as a result object of that interface."""
        ...

    def started(self, job: "ClaimedJob", using: str | None) -> Answers:
        """Tell the receivers that the job is about to run."""
        ...

    def is_told(self, outcome: Outcome) -> bool:
        """Whether there is anything to tell once this outcome is stored."""
        ...

    def ended(self, job: "ClaimedJob", outcome: Outcome, using: str | None) -> Answers:
        """Tell the receivers that the job has ended."""
        ...


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """A registered function and its options; None means the queue's or the global setting."""

    name: str
    func: Callable[..., Any]
    queue: str = "default"
    priority: int = 0
    max_attempts: int | None = None
    max_recoveries: int | None = None
    backoff: Callable[[int], Any] | None = None
    # The task's own, in seconds; None is no limit. Left out, it reads None too, and
    # `inherits_timeout` is set: see timeout_in().
    timeout: float | None = field(default=cast(Any, INHERIT))
    inherits_timeout: bool = field(default=False, init=False)
    on_timeout: str = "retry"
    # Seconds from its dispatch within which a job has to start; None for any time.
    expires: float | None = None
    atomic: bool = False
    takes_context: bool = False
    dedup: str | Dedup | Callable[..., str | Dedup | None] | None = None
    # The key is a format over the arguments. As text alone it has the limit 1.
    concurrency: Concurrencies | None = None
    # One Rate or several, whose keys are formats, too.
    rate: Rates | None = None
    # One Recurrence or several; kept as a tuple, each with a name.
    schedule: Any = ()
    # As the setting RETENTION; for statuses that it does not name, the queue's rules hold.
    retention: Any = field(default_factory=dict, hash=False)
    aliases: tuple[str, ...] = ()
    retry_on: tuple[type[BaseException], ...] = ()
    discard_on: tuple[type[BaseException], ...] = ()
    on_success: Callback | None = None
    on_failure: Callback | None = None
    on_retry: Callback | None = None
    # What people may not see: names of parameters, or a function of a name and a value.
    redact: Redact | None = None
    # The module that has to be imported for the task to be registered.
    module: str = field(default="")
    # Where it was registered.
    place: Place = field(default=Place(), repr=False, compare=False)
    # What a run does besides if another decorator made the task, such as Django's; None if
    # this package's did.
    adapter: TaskAdapter | None = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        for option in ("retry_on", "discard_on", "aliases"):
            # One, or a sequence of them; isinstance() wants a tuple.
            value: Any = getattr(self, option)
            is_one = isinstance(value, str | type)
            self._set(option, (value,) if is_one else tuple(value))
        for name in (self.name, *self.aliases):
            check_text("task name", name, LONGEST_NAME)
        check_flag("atomic", self.atomic)
        check_flag("takes_context", self.takes_context)
        check_queue(self.queue)
        check_priority(self.priority)
        self._check_runs()
        retention = read_retention(f"The retention of {self.name!r}", self.retention)
        self._set("retention", retention)
        self._set("schedule", as_schedules(self.name, self.schedule, self.bind))
        self._check_keys()
        if self.redact is not None:
            # Only then is the signature read: some builtin functions have none.
            self._set("redact", as_redact(self.name, self.redact, self.signature))
        self._check_endings()

    def _set(self, option: str, value: Any) -> None:
        # The dataclass is frozen, so a plain assignment would raise.
        object.__setattr__(self, option, value)

    def _check_runs(self) -> None:
        """Check how often the task is tried, and for how long."""
        if self.max_attempts is not None:
            check_whole("max_attempts", self.max_attempts)
        if self.max_recoveries is not None:
            check_whole("max_recoveries", self.max_recoveries, least=0)
        if self.backoff is not None and (problem := problem_with(self.backoff)):
            raise TypeError(f"The backoff of {self.name!r} {problem}.")
        if cast(Timeout, self.timeout) is INHERIT:
            self._set("inherits_timeout", True)
            self._set("timeout", None)
        self._set("timeout", check_time_limit("timeout", self.timeout))
        if isinstance(cast(Expires, self.expires), datetime):
            raise TypeError(
                f"expires of {self.name!r} counts from each dispatch, so it must be seconds or "
                "a timedelta. Give a datetime to a single dispatch: using(expires=...)."
            )
        self._set("expires", check_time_limit("expires", self.expires))
        if self.on_timeout not in ON_TIMEOUT:
            raise ValueError(
                f"on_timeout must be 'retry' or 'fail', not {self.on_timeout!r}."
            )
        if self.takes_context:
            _ = self.signature  # which raises if there is no parameter

    def _check_keys(self) -> None:
        """Check the dedup id and the limits."""
        if not callable(self.dedup):
            as_dedup(self.dedup)
        if not isinstance(self.concurrency, str | Concurrency | list | tuple | None):
            raise TypeError(
                f"The concurrency key of {self.name!r} must be a str, or a Concurrency such as "
                f"Concurrency('key', limit=3), not {self.concurrency!r}."
            )
        keys = self.concurrency_keys
        self._set("concurrency", keys[0] if len(keys) == 1 else keys or None)
        self._set("rate", self.rates or None)
        for key in keys:
            check_format(self.name, key, self.signature)
        for rate in self.rates:
            check_format(self.name, rate, self.signature)

    def _check_endings(self) -> None:
        """Check what is done about the outcome of a run."""
        for option in CALLBACKS:
            check_callback(option, getattr(self, option))
        if self.atomic and self.is_async:
            raise TypeError(
                f"Task {self.name!r} is async, but atomic=True runs it inside a database "
                "transaction, which Django only supports in synchronous code. Make it a "
                "synchronous function, or drop atomic=True."
            )
        for option in ("retry_on", "discard_on"):
            for kind in getattr(self, option):
                if not (isinstance(kind, type) and issubclass(kind, BaseException)):
                    raise TypeError(f"{option} takes exception classes, not {kind!r}.")

    @cached_property
    def redaction(self) -> Redaction | None:
        """What people may see of its jobs' arguments and results; None if they may see all."""
        if self.redact is None:
            return None
        return Redaction(self.redact, self.signature)

    @cached_property
    def is_async(self) -> bool:
        """Whether the function is `async def`, or an object whose `__call__` is."""
        call = getattr(self.func, "__call__", None)  # noqa: B004
        return any(map(iscoroutinefunction, (self.func, call)))

    @cached_property
    def signature(self) -> inspect.Signature:
        """The parameters that a dispatch has to match: the function's, without the context."""
        signature = user_code.read(self.func)
        if not self.takes_context:
            return signature
        parameters = list(signature.parameters.values())
        if not parameters:
            raise TypeError(
                f"Task {self.name!r} has takes_context=True, but no parameter for it."
            )
        return signature.replace(parameters=parameters[1:])

    @cached_property
    def positional(self) -> list[str]:
        """The names of the parameters that can be given by position, in order."""
        return user_code.positional(self.signature)

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError, naming the task, unless the arguments fit the function."""
        try:
            self.signature.bind(*args, **kwargs)
        except TypeError as error:
            parameters = user_code.shown(self.signature)
            raise TypeError(
                f"Arguments don't fit {self.name}{parameters}: {error}."
            ) from None

    def timeout_in(self, queue: str, of_job: float | None = None) -> float | None:
        """Return the seconds that a run in this queue may take; None for no limit.

        The nearest wins: the job's column `timeout`, the task, the queue, the project.
        """
        if of_job is not None:
            return of_job or None
        return conf.timeout(queue) if self.inherits_timeout else self.timeout

    @property
    def has_keys_from_arguments(self) -> bool:
        """Whether a job's dedup id, concurrency keys or rates may depend on its arguments."""
        return (self.dedup, self.concurrency, self.rate) != (None, None, None)

    def dedup_for(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Dedup | None:
        """Return the task's own dedup id for these arguments, if it has one."""
        dedup = self.dedup(*args, **kwargs) if callable(self.dedup) else self.dedup
        return as_dedup(dedup)

    @cached_property
    def concurrency_keys(self) -> tuple[Concurrency, ...]:
        """The task's own concurrency keys, as formats over the arguments."""
        return as_concurrencies(self.concurrency)

    @cached_property
    def rates(self) -> tuple[Rate, ...]:
        """The task's own rates, with their keys as formats over the arguments."""
        return as_rates(self.rate)

    def keys_for(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> list[Concurrency]:
        """Return the task's own concurrency keys for these arguments."""
        return [
            filled_in(one, self.name, self.signature, args, kwargs)
            for one in self.concurrency_keys
        ]

    def rates_for(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Rate]:
        """Return the task's own rates for these arguments."""
        return [
            filled_in(one, self.name, self.signature, args, kwargs)
            for one in self.rates
        ]

    def limits_for(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Limit]:
        """Return all of the task's own limits for these arguments."""
        keys, rates = self.keys_for(args, kwargs), self.rates_for(args, kwargs)
        return [*map(Limit.of, keys), *map(Limit.of, rates)]


class HasOptions(Protocol):
    """An object that has `options`, and so is a task here."""

    @property
    def options(self) -> TaskOptions:
        """The function and its options."""
        ...


# Checks of single options, of a task or of a dispatch, and the forms in which they are kept


def check_priority(value: int) -> int:
    """Return the priority; raise unless it is a whole number within Django's bounds."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"priority must be an int, not {type(value).__name__}.")
    if not LOWEST_PRIORITY <= value <= HIGHEST_PRIORITY:
        raise ValueError(
            f"priority must be between {LOWEST_PRIORITY} and {HIGHEST_PRIORITY}, not {value}."
        )
    return value


def as_schedules(
    task: str,
    schedule: Any,
    bind: Callable[[Sequence[Any], Mapping[str, Any]], None],
) -> tuple[Recurrence, ...]:
    """Return the schedules of a task, given as None, one or several, each with a name.

    `bind` raises TypeError for arguments that don't fit the task. Raises TypeError or
    ValueError, naming task or schedule.
    """
    listed = () if schedule is None else schedule
    if isinstance(listed, Recurrence):
        listed = (listed,)
    if not isinstance(listed, list | tuple) or not all(
        isinstance(one, Recurrence) for one in listed
    ):
        raise TypeError(
            f"The schedule of {task!r} must be cron(...), every(...) or a list of these, not "
            f"{schedule!r}."
        )
    found = {one.name or task: one.called(task) for one in listed}
    if len(found) < len(listed):
        raise ValueError(
            f"Two schedules of {task!r} have the same name. Give each its own name=."
        )
    for one in found.values():
        try:
            bind(one.args, one.kwargs)
        except TypeError as error:
            raise TypeError(f"Schedule {one.name!r}: {error}") from None
    return tuple(found.values())
