"""The effective settings: `conf.lease(queue)`, `conf.threads` and so on.

The value is the queue's own, else the project's, else the default. LEASEQUEUE, the package's one
setting, is read when a value is needed. The system checks read all of it, by problems().
settings.py has the keys, with their defaults and what they may hold.
"""

from collections.abc import Collection, Iterator
from difflib import get_close_matches
from functools import lru_cache
from importlib import import_module
from typing import Any, Generic, TypeVar

from django.conf import settings as project
from django.core.signals import setting_changed
from django.dispatch import receiver

from django_leasequeue.backoff import Backoff
from django_leasequeue.concurrency import Limit, queue_key
from django_leasequeue.conf.settings import (
    PER_QUEUE,
    SETTINGS,
    Rules,
    WrongSetting,
)
from django_leasequeue.validation import check_queue

T = TypeVar("T")


class _Project(Generic[T]):
    """The value of a key that is for all queues."""

    def __init__(self, key: str) -> None:
        self._key = key

    def __get__(self, conf: object, owner: type) -> T:
        return of_project(self._key)


class Conf:
    """The effective settings; durations are seconds.

    To read a setting whose value can't be used raises ImproperlyConfigured.
    """

    def lease(self, queue: str) -> float:
        """Return for how many seconds a claim or a renewal holds a job."""
        return of_queue("LEASE", queue)

    def safety_buffer(self, queue: str) -> float:
        """Return how many seconds before the lease's end writes are refused."""
        problem = pair_problem(queue)
        if problem:
            raise problem
        return of_queue("SAFETY_BUFFER", queue)

    def max_recoveries(self, queue: str) -> int:
        """Return how often a job runs again after its worker died."""
        return of_queue("MAX_RECOVERIES", queue)

    def max_attempts(self, queue: str) -> int:
        """Return how often a job is run in all."""
        return of_queue("MAX_ATTEMPTS", queue)

    def timeout(self, queue: str) -> float | None:
        """Return how many seconds a run may take; None for no limit."""
        return of_queue("TIMEOUT", queue)

    def backoff(self, queue: str) -> Backoff:
        """Return how long a job waits between its attempts."""
        return of_queue("BACKOFF", queue)

    def concurrency(self, queue: str) -> int | None:
        """Return how many jobs of the queue run at one time; None for any number."""
        return of_queue("CONCURRENCY", queue)

    def rates(self, queue: str) -> list[Limit]:
        """Return the rate limits that each job of the queue has."""
        rates = of_queue("RATE", queue) or ()
        return [Limit(queue_key(queue), limit, per) for limit, per in rates]

    def retention(self, queue: str) -> Rules:
        """Return how long finished jobs are kept, by status."""
        project = SETTINGS["RETENTION"].default | of_project("RETENTION")
        return project | of_queue("RETENTION", queue)

    # How many child processes a worker has.
    processes = _Project[int]("PROCESSES")
    # How many jobs each process runs at once.
    threads = _Project[int]("THREADS")
    # How many `async def` jobs each process runs at once, beside threads.
    async_tasks = _Project[int]("ASYNC_TASKS")
    # Whether a busy thread keeps its database connections though CONN_MAX_AGE is 0.
    keep_connections = _Project[bool]("KEEP_CONNECTIONS")
    # How many seconds running jobs have left after a first SIGTERM.
    shutdown_timeout = _Project[float]("SHUTDOWN_TIMEOUT")
    # After how many seconds without progress a worker has stalled; None to never check.
    stall_timeout = _Project[float | None]("STALL_TIMEOUT")
    # Whether PostgreSQL is to wake workers.
    notify = _Project[bool]("NOTIFY")
    # How many seconds an idle worker waits between looks for jobs, if nothing wakes it.
    poll_interval = _Project[float]("POLL_INTERVAL")
    # Modules with tasks, beside the `tasks` module of each app.
    task_modules = _Project[tuple[str, ...]]("TASK_MODULES")
    # Dotted paths of what is entered around each run.
    middleware = _Project[tuple[str, ...]]("MIDDLEWARE")
    # The longest JSON text of a job's arguments.
    max_argument_bytes = _Project[int]("MAX_ARGUMENT_BYTES")
    # The longest JSON text of a result that is kept.
    max_result_bytes = _Project[int]("MAX_RESULT_BYTES")
    # How many of a job's errors are kept, the newest.
    max_errors = _Project[int]("MAX_ERRORS")
    # Whether a dispatch runs its job itself, for development.
    immediate = _Project[bool]("IMMEDIATE")
    # Whether dispatches and runs make OpenTelemetry spans.
    tracing = _Project[bool]("TRACING")
    # A run that starts so many seconds after its dispatch begins a new trace, with a link.
    trace_link_after = _Project[float]("TRACE_LINK_AFTER")

    @property
    def tracer(self) -> Any:
        """The module monitoring.tracing; None unless TRACING is on, since it needs an extra."""
        if of_project("TRACING"):
            return import_module("django_leasequeue.monitoring.tracing")
        return None

    def problems(self) -> list[WrongSetting]:
        """Return all that is wrong with LEASEQUEUE, in the order it is written."""
        return list(problems())


conf = Conf()


# The value of a key


@lru_cache
def of_project(key: str) -> Any:
    """Return the value of a key outside QUEUES; raise WrongSetting if unusable."""
    setting, values = SETTINGS[key], raw_settings()
    if key not in values:
        return setting.default
    return setting.read(f"LEASEQUEUE[{key!r}]", values[key])


# Read several times for each job. Bounded, since a project may make up names of queues.
@lru_cache(maxsize=1024)
def of_queue(key: str, queue: str | None) -> Any:
    """Return the value of a key for a queue; raise WrongSetting if unusable.

    `queue` None stands for a queue that QUEUES does not name.
    """
    where = f"LEASEQUEUE['QUEUES'][{queue!r}]"
    own = as_dict(where, raw_queues().get(queue, {}))
    if key not in own:
        return of_project(key)
    return SETTINGS[key].read(f"{where}[{key!r}]", own[key])


def raw_settings() -> dict[str, Any]:
    """Return LEASEQUEUE as the project wrote it, {} without one."""
    return as_dict("LEASEQUEUE", getattr(project, "LEASEQUEUE", {}))


def raw_queues() -> dict[Any, Any]:
    """Return LEASEQUEUE["QUEUES"] as the project wrote it, {} without it."""
    return as_dict("LEASEQUEUE['QUEUES']", raw_settings().get("QUEUES", {}))


def as_dict(where: str, value: object) -> dict[str, Any]:
    """Return the value; raise WrongSetting if it is no dict."""
    if isinstance(value, dict):
        return value
    kind = type(value).__name__
    raise WrongSetting("E001", f"{where} must be a dict, not {kind}.")


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: Any) -> None:
    if setting == "LEASEQUEUE":
        of_project.cache_clear()
        of_queue.cache_clear()


# All that is wrong with LEASEQUEUE, for the system checks


def problems() -> Iterator[WrongSetting]:
    """Yield all that is wrong with LEASEQUEUE, in the order in which the project wrote it."""
    try:
        values = raw_settings()
    except WrongSetting as error:
        yield error
        return
    for key, value in values.items():
        if key == "QUEUES":
            yield from _queues_problems(value)
        else:
            yield from _value_problems("LEASEQUEUE", key, value, SETTINGS)
    yield from _pair_problems(values.get("QUEUES"))


def pair_problem(queue: str | None) -> WrongSetting | None:
    """Return the problem if a queue's SAFETY_BUFFER is too large for its LEASE; else None."""
    lease, buffer = of_queue("LEASE", queue), of_queue("SAFETY_BUFFER", queue)
    if buffer <= lease / 3:
        return None
    whose = "" if queue is None else f" of queue {queue!r}"
    return WrongSetting(
        "E005",
        f"SAFETY_BUFFER{whose} is {buffer:g} seconds, above a third of LEASE "
        f"({lease:g}), so a single missed renewal would lose the job.",
        f"Set SAFETY_BUFFER to at most {lease / 3:g}, "
        f"or LEASE to at least {buffer * 3:g}.",
    )


def _queues_problems(queues: Any) -> Iterator[WrongSetting]:
    try:
        queues = as_dict("LEASEQUEUE['QUEUES']", queues)
    except WrongSetting as error:
        yield error
        return
    for name, values in queues.items():
        where = f"LEASEQUEUE['QUEUES'][{_short(name)}]"
        yield from _name_problems(where, name)
        try:
            values = as_dict(where, values)
        except WrongSetting as error:
            yield error
            continue
        for key, value in values.items():
            yield from _value_problems(where, key, value, PER_QUEUE)


def _name_problems(where: str, name: Any) -> Iterator[WrongSetting]:
    try:
        check_queue(name)
    except (TypeError, ValueError) as error:
        hint = (
            "Put settings for all queues at the top level of LEASEQUEUE."
            if name == "*"
            else None
        )
        yield WrongSetting("E006", f"{where}: {error}", hint)


def _value_problems(
    where: str, key: Any, value: Any, allowed: Collection[str]
) -> Iterator[WrongSetting]:
    if key not in allowed:
        yield _unknown_key(where, key, allowed)
        return
    try:
        SETTINGS[key].read(f"{where}[{key!r}]", value)
    except WrongSetting as error:
        yield error


def _unknown_key(where: str, key: Any, allowed: Collection[str]) -> WrongSetting:
    if key in SETTINGS or key == "QUEUES":
        return WrongSetting(
            "E002",
            f"{where}[{key!r}] can't be set for one queue.",
            "Put it at the top level of LEASEQUEUE, where it applies to all queues.",
        )
    names = sorted(allowed) if allowed is PER_QUEUE else [*allowed, "QUEUES"]
    close = get_close_matches(str(key).upper(), names, n=1)
    known = f"Valid keys are {', '.join(names)}."
    hint = f"Did you mean {close[0]!r}?" if close else known
    return WrongSetting("E002", f"{where} has the unknown key {_short(key)}.", hint)


def _pair_problems(queues: Any) -> Iterator[WrongSetting]:
    own = queues.items() if isinstance(queues, dict) else ()
    with_a_pair = [
        name
        for name, values in own
        if isinstance(values, dict) and {"LEASE", "SAFETY_BUFFER"} & values.keys()
    ]
    for queue in (None, *with_a_pair):
        try:
            problem = pair_problem(queue)
        except WrongSetting:
            continue  # reported where the value itself was read
        if problem:
            yield problem


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:60]}…"
