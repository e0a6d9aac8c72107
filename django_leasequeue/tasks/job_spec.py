"""What a caller asks for in a dispatch (JobSpec), and its check before anything is written."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeAlias, get_args

from django_leasequeue import db
from django_leasequeue.clock import (
    INHERIT,
    Duration,
    Expires,
    Timeout,
    check_time_limit,
    delay_seconds,
)
from django_leasequeue.concurrency import (
    Concurrencies,
    Concurrency,
    Limit,
    Rate,
    Rates,
    as_concurrencies,
    as_rates,
    limit_columns,
    of_queue,
)
from django_leasequeue.conf import conf
from django_leasequeue.dedup import Dedup, as_dedup
from django_leasequeue.fields import UTCDateTimeField
from django_leasequeue.origins import current_origin
from django_leasequeue.tasks import registry, serialization
from django_leasequeue.tasks.options import (
    HasOptions,
    TaskOptions,
    check_priority,
)
from django_leasequeue.validation import check_queue, check_text, check_whole

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.tasks import Task as DjangoTask
    from django.tasks import TaskResult

    from django_leasequeue.managers import Dispatch
    from django_leasequeue.models import Job

#: What a job can be made of: a task, of either decorator, or the registered name of one.
TaskLike: TypeAlias = "HasOptions | DjangoTask[..., Any] | str"
Followed: TypeAlias = "int | Job | Dispatch | TaskResult[..., Any] | JobSpec | Group"
#: What a job can follow.
After: TypeAlias = "Followed | Sequence[Followed] | QuerySet[Job] | None"
# (queue, dedup id)
DedupKey: TypeAlias = tuple[str, str]
LONGEST_GROUP = 255
AT_ONCE = timedelta(0)
_NO_LIMITS = limit_columns([])
# The integers that a JSON column stores unchanged on every database: MySQL makes floats of
# others, or refuses them.
_STORED_IN_JSON = range(-(2**63), 2**64)


@dataclass(frozen=True, slots=True)
class Group:
    """All jobs that are dispatched with this label: `after=Group("import:7")`."""

    label: str

    def __post_init__(self) -> None:
        check_text("The label of a Group", self.label, LONGEST_GROUP)


@dataclass(frozen=True)
class Stored:
    """The mark of an option of JobSpec that is stored in the Job field of the same name.

    `clean` takes a value other than None, and returns what to store or raises TypeError or
    ValueError. It must return a copy of a mutable value, since the caller may go on changing it.
    """

    clean: Callable[[Any], Any]


def _clean_group(group: str) -> str:
    return check_text("group", group, LONGEST_GROUP)


def _clean_max_attempts(max_attempts: int) -> int:
    check_whole("max_attempts", max_attempts)
    return max_attempts


def _clean_meta(meta: Mapping[str, Any]) -> Any:
    text = serialization.dump(
        _as_dict("meta", meta),
        what="meta",
        max_bytes=conf.max_argument_bytes,
        integers=_STORED_IN_JSON,
    )
    return serialization.load(text)


class JobSpec(NamedTuple):
    """One job for `dispatch_many`; the arguments are those of `Job.objects.dispatch`."""

    task: TaskLike
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] | None = None
    # The options of a dispatch. dispatch(), using() and the backend for django.tasks derive theirs
    # from these fields. Add new ones at the end, since callers may pass them by position.
    queue: Annotated[str | None, Stored(check_queue)] = None
    priority: Annotated[int | None, Stored(check_priority)] = None
    delay: Duration | None = None
    run_at: datetime | None = None
    group: Annotated[str | None, Stored(_clean_group)] = None
    max_attempts: Annotated[int | None, Stored(_clean_max_attempts)] = None
    meta: Annotated[Mapping[str, Any] | None, Stored(_clean_meta)] = None
    dedup: str | Dedup | None = None
    after_group: str | None = None
    concurrency: Concurrencies | None = None
    timeout: Timeout = INHERIT
    expires: Expires = INHERIT
    after: After = None
    even_if_failed: bool | None = None
    rate: Rates | None = None


# What a dispatch takes beside the task and its arguments.
OPTIONS = frozenset(JobSpec._fields) - {"task", "args", "kwargs"}
_STORED_OPTIONS = {
    name: mark
    for name, annotation in JobSpec.__annotations__.items()
    for mark in get_args(annotation)
    if isinstance(mark, Stored)
}
# What follows the task and its arguments in a spec without options.
NO_OPTIONS = JobSpec("")[3:]
# Options of a dispatch that callers put among the task's own arguments by mistake.
_MISPLACED = OPTIONS | {"database"}


class Place(NamedTuple):
    """A job of the same batch, which has no id yet: the number of its spec."""

    number: int


class Follows(NamedTuple):
    """A checked `after`: ids of jobs, labels of groups and places in the batch, in order."""

    predecessors: list[int | str | Place]
    even_if_failed: bool
    # The Job objects behind the ids, or their identities: see jobs/identity.py.
    instances: Sequence[Any] = ()


@dataclass(slots=True)
class PreparedJob:
    """A checked spec, ready to be stored."""

    # By column. A stored option that was not given, and has no default in the task, is absent.
    # "limits" is JSON text or None: text is immutable, so the jobs of a series can share it.
    values: dict[str, Any]
    # The JSON of args and kwargs, as it goes into the row.
    texts: dict[str, str]
    # From the database's now; without effect if there is a `run_at`.
    delay: timedelta
    run_at: datetime | None
    dedup: Dedup | None
    # Length of its JSON, by which batches are divided.
    size: int
    # Of a schedule's job, the columns that name the schedule and the tick.
    made_by: dict[str, Any] | None = None
    # The group whose jobs have to end first.
    after_group: str | None = None
    # The spec's `after`, unchecked. A list is a copy, since the caller may go on changing it.
    after: After = None
    # What has to succeed first; set by workflows/after.py.
    follows: Follows | None = None
    # Whether it cancels older pending jobs of its concurrency key.
    supersedes: bool = False
    # The origin of the dispatch, if it is known.
    dispatched_by: str | None = None
    # The column of that name: None unless the dispatch gave one, 0 for no limit.
    timeout: float | None = None
    # When it expires; a timedelta counts from the database's now.
    expires: datetime | timedelta | None = None
    # Why SQLite can't take it, if so.
    sqlite_problem: str | None = None
    # The column of that name; set by monitoring/tracing.py.
    trace_context: dict[str, Any] | None = None

    @property
    def expires_at(self) -> datetime | db.DatabaseNow | None:
        """The value or expression for the column of that name."""
        when = self.expires
        return db.DatabaseNow(when) if isinstance(when, timedelta) else when

    @property
    def limits(self) -> list[dict[str, Any]] | None:
        """The value for the column of that name, as a new list."""
        text = self.values["limits"]
        return None if text is None else json.loads(text)

    @property
    def is_one_row(self) -> bool:
        """Whether nothing is written with its row: no wait, expiry check or cancel of others."""
        waits = self.after_group is not None or self.follows is not None
        return not waits and self.expires is None and not self.supersedes

    @property
    def rules(self) -> Dedup:
        """The dedup id and its rules, for callers that know that there is one."""
        assert self.dedup is not None
        return self.dedup

    @property
    def key(self) -> DedupKey | None:
        """(queue, dedup id), of which one job may hold each; None without an id."""
        return None if self.dedup is None else (self.values["queue"], self.dedup.id)


def prepare_job(spec: JobSpec) -> PreparedJob:
    """Check a spec against its task and the limits of every database; return what to store.

    Raises TypeError or ValueError naming what is wrong, UnknownTask or UndiscoverableTask.
    """
    if not isinstance(spec, JobSpec):
        raise TypeError(
            f"{type(spec).__name__} is not a JobSpec: create one with task.spec(...)."
        )
    task = registry.resolve(spec.task)
    registry.check_discoverable(task)
    max_bytes = conf.max_argument_bytes
    args_text, kwargs_text = dump_arguments(spec, task, max_bytes)
    # Copies, as a worker will see them.
    args, kwargs = serialization.load_each([args_text, kwargs_text])
    stored = {
        name: option.clean(value)
        for name, option in _STORED_OPTIONS.items()
        if (value := getattr(spec, name)) is not None
    }
    queue = stored.get("queue", task.queue)
    if spec.even_if_failed is not None:
        _check_even_if_failed(spec)
    dedup = None
    if spec.dedup is not None:
        dedup = as_dedup(spec.dedup)
    elif task.dedup is not None:
        dedup = task.dedup_for(args, kwargs)
        # The task's function may have changed them in place.
        args, kwargs = serialization.load_each([args_text, kwargs_text])
    limits, supersedes = _limits(spec, task, queue, args, kwargs)
    values = {
        "task": task.name,
        "queue": queue,
        "args": args,
        "kwargs": kwargs,
        "priority": task.priority,
        "max_attempts": task.max_attempts or conf.max_attempts(queue),
        **stored,
        **limits,
    }
    delay, run_at = when_due(spec.delay, spec.run_at)
    size = len(args_text) + len(kwargs_text)
    for value in stored.values():
        if isinstance(value, (list, dict)):
            size += len(json.dumps(value))
    timeout = None
    if spec.timeout is not INHERIT:
        timeout = check_time_limit("timeout", spec.timeout) or 0.0
    expires = task.expires if spec.expires is INHERIT else spec.expires
    if isinstance(spec.expires, (int, float)):
        delay_seconds(spec.expires, what="expires")
    return PreparedJob(
        values,
        {"args": args_text, "kwargs": kwargs_text},
        delay,
        run_at,
        dedup,
        size,
        after_group=_after_group(spec),
        after=list(spec.after) if isinstance(spec.after, list) else spec.after,
        supersedes=supersedes,
        dispatched_by=current_origin(),
        timeout=timeout,
        expires=None if expires is None else when_expired(expires, run_at or delay),
        sqlite_problem=sqlite_problem(task, queue, timeout) if task.atomic else None,
    )


def dump_arguments(spec: JobSpec, task: TaskOptions, max_bytes: int) -> tuple[str, str]:
    """Check the arguments of a spec; return the JSON of its args and of its kwargs."""
    if type(spec.args) is tuple and type(spec.kwargs) is dict:  # as a call gives them
        args, kwargs = [*spec.args], spec.kwargs
    else:
        args, kwargs = _as_list(spec.args), _as_dict("kwargs", spec.kwargs)
    try:
        task.bind(args, kwargs)
    except TypeError as error:
        _refuse_misplaced(task, kwargs, error)
        raise
    args_text = serialization.flat_json(args)
    if args_text is None or len(args_text) > max_bytes:
        args_text = serialization.dump(
            args, what="args", max_bytes=max_bytes, names=task.positional
        )
    if not kwargs:
        return args_text, "{}"
    return args_text, serialization.dump(kwargs, what="kwargs", max_bytes=max_bytes)


def _refuse_misplaced(
    task: TaskOptions, kwargs: dict[str, Any], error: TypeError
) -> None:
    """Raise a TypeError with a hint if options of the dispatch are among the arguments."""
    parameters = task.signature.parameters
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    misplaced = kwargs.keys() & _MISPLACED - parameters.keys()
    if misplaced and not takes_any:
        names = " and ".join(map(repr, sorted(misplaced)))
        raise TypeError(
            f"{error} To set {names} for the dispatch, call using()."
        ) from None


def _as_list(args: Sequence[Any]) -> list[Any]:
    # The usual classes first: to ask an abstract one takes a while.
    if type(args) not in (tuple, list) and (
        isinstance(args, (str, bytes)) or not isinstance(args, Sequence)
    ):
        raise TypeError(f"args must be a list or tuple, not {type(args).__name__}.")
    return list(args)


def _as_dict(what: str, value: Mapping[str, Any] | None) -> dict[str, Any]:
    if value is None:
        return {}
    if type(value) is not dict and not isinstance(value, Mapping):
        raise TypeError(f"{what} must be a dict, not {type(value).__name__}.")
    return dict(value)


def _after_group(spec: JobSpec) -> str | None:
    if spec.after_group is None:
        return None
    if spec.after_group == spec.group:
        raise ValueError(
            f"A job of group {spec.group!r} can't wait for that group: it would wait for "
            "itself."
        )
    return check_text("after_group", spec.after_group, LONGEST_GROUP)


def _check_even_if_failed(spec: JobSpec) -> None:
    if not isinstance(spec.even_if_failed, bool):
        raise TypeError(
            f"even_if_failed must be True or False, not {spec.even_if_failed!r}."
        )
    if spec.even_if_failed and spec.after is None:
        raise ValueError(
            "even_if_failed needs after: name the jobs that this one follows."
        )


def _limits(
    spec: JobSpec,
    task: TaskOptions,
    queue: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> tuple[dict[str, Any], bool]:
    """Return the columns of the job's limits, and whether it supersedes older jobs.

    Concurrency keys are those of the dispatch, else of the task, else of the queue. Rates are those
    of the dispatch, else of the task, and always those of the queue.
    """
    keys: Sequence[Concurrency] = ()
    if spec.concurrency is not None:
        keys = as_concurrencies(spec.concurrency)
    elif task.concurrency is not None:
        keys = task.keys_for(args, kwargs)
    if not keys and (limit := conf.concurrency(queue)) is not None:
        keys = [of_queue(queue, limit)]
    rates: Sequence[Rate] = ()
    if spec.rate is not None:
        rates = as_rates(spec.rate)
    elif task.rate is not None:
        rates = task.rates_for(args, kwargs)
    queue_rates = conf.rates(queue)
    if not (keys or rates or queue_rates):
        return _NO_LIMITS, False
    limits = [*map(Limit.of, keys), *map(Limit.of, rates), *queue_rates]
    columns = limit_columns(limits)
    if columns["limits"] is not None:
        columns["limits"] = json.dumps(columns["limits"])
    return columns, bool(keys) and keys[0].supersedes


def when_due(
    delay: Duration | None, run_at: datetime | None
) -> tuple[timedelta, datetime | None]:
    """Return (delay, run_at), of which the caller may give one, checked."""
    if run_at is None and delay is None:
        return AT_ONCE, None
    if run_at is not None and delay is not None:
        raise ValueError("Pass delay or run_at, not both.")
    if run_at is not None:
        if not isinstance(run_at, datetime):
            raise TypeError(f"run_at must be a datetime, not {type(run_at).__name__}.")
        try:
            return AT_ONCE, UTCDateTimeField().to_python(run_at)
        except OverflowError:
            raise ValueError(f"run_at {run_at} does not exist in UTC.") from None
    wait = 0 if delay is None else delay_seconds(delay, what="delay")
    return timedelta(seconds=wait), None


def when_expired(
    expires: Duration | datetime, due: datetime | timedelta = AT_ONCE
) -> datetime | timedelta:
    """Return `expires`, checked, as an instant or a time from now. `due`: run_at, or the delay."""
    if isinstance(expires, datetime):
        try:
            at = UTCDateTimeField().to_python(expires)
        except OverflowError:
            raise ValueError(f"expires {expires} does not exist in UTC.") from None
        if isinstance(due, datetime) and at <= due:
            raise ValueError(
                "expires must be after run_at, or the job could never start."
            )
        return at
    within = timedelta(seconds=check_time_limit("expires", expires) or 0)
    if isinstance(due, timedelta) and within <= due:
        raise ValueError(
            f"The job could never start: it expires {within.total_seconds():g} s after its "
            f"dispatch, and its delay is {due.total_seconds():g} s. Pass a longer expires, or None."
        )
    return within


def sqlite_problem(task: TaskOptions, queue: str, of_job: float | None) -> str | None:
    """Return the problem if a dispatch lets an atomic task run for longer than a lease lasts."""
    timeout = task.timeout_in(queue, of_job)
    if timeout == task.timeout_in(task.queue):
        return None  # the system check E202 covers the task's usual limit
    most = conf.lease(queue) - conf.safety_buffer(queue)
    if timeout is not None and timeout < most:
        return None
    return (
        f"On SQLite no lease can be renewed while the atomic task {task.name!r} runs. Pass a "
        f"timeout below {most:g} seconds, which is LEASE - SAFETY_BUFFER of the queue {queue!r}."
    )
