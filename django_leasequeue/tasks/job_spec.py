"""JobSpec, which describes a job to dispatch, and its validation before anything is written."""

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
    queue_concurrency,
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
from django_leasequeue.validation import check_integer, check_queue_name, check_text

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.tasks import Task as DjangoTask
    from django.tasks import TaskResult

    from django_leasequeue.managers import Dispatch
    from django_leasequeue.models import Job

#: A task created by this package's or Django's @task, or the registered name of a task.
TaskLike: TypeAlias = "HasOptions | DjangoTask[..., Any] | str"
PredecessorLike: TypeAlias = (
    "int | Job | Dispatch | TaskResult[..., Any] | JobSpec | Group"
)
#: The accepted values of the `after` option: the jobs that must finish first.
After: TypeAlias = "PredecessorLike | Sequence[PredecessorLike] | QuerySet[Job] | None"
# (queue, dedup id)
DedupKey: TypeAlias = tuple[str, str]
MAX_GROUP_LENGTH = 255
NO_DELAY = timedelta(0)
_NO_LIMITS = limit_columns([])
# The range of integers that a JSON column stores unchanged on every database. MySQL
# converts larger ones to floats or rejects them.
_JSON_INTEGER_RANGE = range(-(2**63), 2**64)


@dataclass(frozen=True, slots=True)
class Group:
    """A reference to all jobs dispatched with a group label: `after=Group("import:7")`."""

    label: str

    def __post_init__(self) -> None:
        check_text("The label of a Group", self.label, MAX_GROUP_LENGTH)


@dataclass(frozen=True)
class StoredOption:
    """An annotation for JobSpec options that are stored in the Job field of the same name.

    `clean` takes a value other than None and returns the value to store, or raises
    TypeError or ValueError. It must copy mutable values, since the caller may modify
    them later.
    """

    clean: Callable[[Any], Any]


def _clean_group(group: str) -> str:
    return check_text("group", group, MAX_GROUP_LENGTH)


def _clean_max_attempts(max_attempts: int) -> int:
    check_integer("max_attempts", max_attempts)
    return max_attempts


def _clean_meta(meta: Mapping[str, Any]) -> Any:
    text = serialization.dump(
        _as_dict("meta", meta),
        label="meta",
        max_bytes=conf.max_argument_bytes,
        integers=_JSON_INTEGER_RANGE,
    )
    return serialization.load(text)


class JobSpec(NamedTuple):
    """A job to pass to `dispatch_many`. The fields are the arguments of `Job.objects.dispatch`."""

    task: TaskLike
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] | None = None
    # The remaining fields are the dispatch options. dispatch(), using() and the
    # django.tasks backend derive their options from them. Add new fields at the end,
    # since callers may pass them by position.
    queue: Annotated[str | None, StoredOption(check_queue_name)] = None
    priority: Annotated[int | None, StoredOption(check_priority)] = None
    delay: Duration | None = None
    run_at: datetime | None = None
    group: Annotated[str | None, StoredOption(_clean_group)] = None
    max_attempts: Annotated[int | None, StoredOption(_clean_max_attempts)] = None
    meta: Annotated[Mapping[str, Any] | None, StoredOption(_clean_meta)] = None
    dedup: str | Dedup | None = None
    after_group: str | None = None
    concurrency: Concurrencies | None = None
    timeout: Timeout = INHERIT
    expires: Expires = INHERIT
    after: After = None
    even_if_failed: bool | None = None
    rate: Rates | None = None


# The names of the dispatch options.
OPTIONS = frozenset(JobSpec._fields) - {"task", "args", "kwargs"}
_STORED_OPTIONS = {
    name: mark
    for name, annotation in JobSpec.__annotations__.items()
    for mark in get_args(annotation)
    if isinstance(mark, StoredOption)
}
# The default values of all options, that is, of the JobSpec fields after task, args and kwargs.
DEFAULT_OPTION_VALUES = JobSpec("")[3:]
# Dispatch options that callers might pass as task arguments by mistake.
_USING_OPTIONS = OPTIONS | {"database"}


class BatchIndex(NamedTuple):
    """A reference, by index, to a job in the same batch that has no id yet."""

    position: int


class Dependencies(NamedTuple):
    """The validated `after` option: job ids, group labels and batch indexes, in the given order."""

    predecessors: list[int | str | BatchIndex]
    even_if_failed: bool
    # The Job instances (or their identities) that the ids came from; see jobs/identity.py.
    instances: Sequence[Any] = ()


@dataclass(slots=True)
class PreparedJob:
    """A validated JobSpec, ready to be inserted."""

    # Values by column name. An option is absent if it wasn't passed and the task has no
    # default for it. "limits" is a JSON string or None; strings are immutable, so the
    # jobs of a Series can share it.
    values: dict[str, Any]
    # The serialized "args" and "kwargs", as they are written to the row.
    arguments_json: dict[str, str]
    # The delay from the database's current time. It is ignored if `run_at` is set.
    delay: timedelta
    run_at: datetime | None
    dedup: Dedup | None
    # The length of the job's JSON, which is used to split large batches.
    size: int
    # The `schedule` and `tick` column values, if a schedule created the job.
    schedule_columns: dict[str, Any] | None = None
    # The label of the group whose jobs must finish before this job starts.
    after_group: str | None = None
    # The spec's `after` option, not yet validated. A list is copied, since the caller
    # may modify it later.
    after: After = None
    # The jobs that must succeed before this job starts. Set by workflows/after.py.
    follows: Dependencies | None = None
    # Whether this job cancels older pending jobs with the same concurrency key.
    supersedes: bool = False
    # The code that dispatched the job, as returned by current_origin(), if known.
    dispatched_by: str | None = None
    # The value for Job.timeout: None if the dispatch didn't set it, or 0 for no limit.
    timeout: float | None = None
    # When the job expires. A timedelta is relative to the database's current time.
    expires: datetime | timedelta | None = None
    # The error message to raise if the database is SQLite and can't run this job safely.
    sqlite_error: str | None = None
    # The value for Job.trace_context. Set by monitoring/tracing.py.
    trace_context: dict[str, Any] | None = None

    @property
    def expires_at(self) -> datetime | db.DatabaseNow | None:
        """The value or database expression for Job.expires_at."""
        when = self.expires
        return db.DatabaseNow(when) if isinstance(when, timedelta) else when

    @property
    def limits(self) -> list[dict[str, Any]] | None:
        """The value for Job.limits, as a new list."""
        text = self.values["limits"]
        return None if text is None else json.loads(text)

    @property
    def is_single_insert(self) -> bool:
        """Whether storing the job takes only an INSERT.

        Dependencies, an expiry time and superseding other jobs each require additional
        writes.
        """
        waits = self.after_group is not None or self.follows is not None
        return not waits and self.expires is None and not self.supersedes

    @property
    def required_dedup(self) -> Dedup:
        """The job's Dedup, for callers that already know that it isn't None."""
        assert self.dedup is not None
        return self.dedup

    @property
    def key(self) -> DedupKey | None:
        """The (queue, dedup id) pair, which only one job can hold, or None without a dedup id."""
        return None if self.dedup is None else (self.values["queue"], self.dedup.id)


def prepare_job(spec: JobSpec) -> PreparedJob:
    """Validate a spec against its task and the limits of all databases, and return a PreparedJob.

    Raises TypeError or ValueError for an invalid value, and UnknownTask or
    UndiscoverableTask for an invalid task.
    """
    if not isinstance(spec, JobSpec):
        raise TypeError(
            f"{type(spec).__name__} is not a JobSpec: create one with task.spec(...)."
        )
    task = registry.resolve(spec.task)
    registry.check_discoverable(task)
    max_bytes = conf.max_argument_bytes
    args_text, kwargs_text = dump_arguments(spec, task, max_bytes)
    # Deserialize the arguments to get copies that match what a worker will receive.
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
        # Reload the arguments, since the task's dedup callable may have mutated them.
        args, kwargs = serialization.load_each([args_text, kwargs_text])
    limits, supersedes = _resolve_limits(spec, task, queue, args, kwargs)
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
    delay, run_at = clean_start_time(spec.delay, spec.run_at)
    size = len(args_text) + len(kwargs_text)
    for value in stored.values():
        if isinstance(value, (list, dict)):
            size += len(json.dumps(value))
    timeout = None
    if spec.timeout is not INHERIT:
        timeout = check_time_limit("timeout", spec.timeout) or 0.0
    expires = task.expires if spec.expires is INHERIT else spec.expires
    if isinstance(spec.expires, (int, float)):
        delay_seconds(spec.expires, label="expires")
    return PreparedJob(
        values,
        {"args": args_text, "kwargs": kwargs_text},
        delay,
        run_at,
        dedup,
        size,
        after_group=_clean_after_group(spec),
        after=list(spec.after) if isinstance(spec.after, list) else spec.after,
        supersedes=supersedes,
        dispatched_by=current_origin(),
        timeout=timeout,
        expires=None if expires is None else clean_expires(expires, run_at or delay),
        sqlite_error=get_sqlite_timeout_error(task, queue, timeout)
        if task.atomic
        else None,
    )


def dump_arguments(spec: JobSpec, task: TaskOptions, max_bytes: int) -> tuple[str, str]:
    """Validate a spec's arguments and return its args and kwargs as JSON strings."""
    if type(spec.args) is tuple and type(spec.kwargs) is dict:  # The usual case.
        args, kwargs = [*spec.args], spec.kwargs
    else:
        args, kwargs = _as_list(spec.args), _as_dict("kwargs", spec.kwargs)
    try:
        task.bind(args, kwargs)
    except TypeError as error:
        _reject_misplaced_options(task, kwargs, error)
        raise
    args_text = serialization.flat_json(args)
    if args_text is None or len(args_text) > max_bytes:
        args_text = serialization.dump(
            args, label="args", max_bytes=max_bytes, names=task.positional_names
        )
    if not kwargs:
        return args_text, "{}"
    return args_text, serialization.dump(kwargs, label="kwargs", max_bytes=max_bytes)


def _reject_misplaced_options(
    task: TaskOptions, kwargs: dict[str, Any], error: TypeError
) -> None:
    """Raise a TypeError that suggests using() if dispatch options were passed as task arguments."""
    parameters = task.signature.parameters
    has_var_keyword = any(
        parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()
    )
    misplaced = kwargs.keys() & _USING_OPTIONS - parameters.keys()
    if misplaced and not has_var_keyword:
        names = " and ".join(map(repr, sorted(misplaced)))
        raise TypeError(
            f"{error} To set {names} for the dispatch, call using()."
        ) from None


def _as_list(args: Sequence[Any]) -> list[Any]:
    # Check for tuple and list first, because isinstance() with an ABC is slow.
    if type(args) not in (tuple, list) and (
        isinstance(args, (str, bytes)) or not isinstance(args, Sequence)
    ):
        raise TypeError(f"args must be a list or tuple, not {type(args).__name__}.")
    return list(args)


def _as_dict(name: str, value: Mapping[str, Any] | None) -> dict[str, Any]:
    if value is None:
        return {}
    if type(value) is not dict and not isinstance(value, Mapping):
        raise TypeError(f"{name} must be a dict, not {type(value).__name__}.")
    return dict(value)


def _clean_after_group(spec: JobSpec) -> str | None:
    if spec.after_group is None:
        return None
    if spec.after_group == spec.group:
        raise ValueError(
            f"A job of group {spec.group!r} can't wait for that group: it would wait for "
            "itself."
        )
    return check_text("after_group", spec.after_group, MAX_GROUP_LENGTH)


def _check_even_if_failed(spec: JobSpec) -> None:
    if not isinstance(spec.even_if_failed, bool):
        raise TypeError(
            f"even_if_failed must be True or False, not {spec.even_if_failed!r}."
        )
    if spec.even_if_failed and spec.after is None:
        raise ValueError(
            "even_if_failed needs after: name the jobs that this one follows."
        )


def _resolve_limits(
    spec: JobSpec,
    task: TaskOptions,
    queue: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> tuple[dict[str, Any], bool]:
    """Return the job's limit columns, and whether the job supersedes older jobs.

    Concurrency keys come from the dispatch, falling back to the task and then to the
    queue. Rates come from the dispatch, falling back to the task; the queue's rates
    always apply in addition.
    """
    keys: Sequence[Concurrency] = ()
    if spec.concurrency is not None:
        keys = as_concurrencies(spec.concurrency)
    elif task.concurrency is not None:
        keys = task.concurrency_keys_for(args, kwargs)
    if not keys and (limit := conf.concurrency(queue)) is not None:
        keys = [queue_concurrency(queue, limit)]
    rates: Sequence[Rate] = ()
    if spec.rate is not None:
        rates = as_rates(spec.rate)
    elif task.rate is not None:
        rates = task.rates_for(args, kwargs)
    queue_rates = conf.rates(queue)
    if not (keys or rates or queue_rates):
        return _NO_LIMITS, False
    limits = [
        *map(Limit.from_option, keys),
        *map(Limit.from_option, rates),
        *queue_rates,
    ]
    columns = limit_columns(limits)
    if columns["limits"] is not None:
        columns["limits"] = json.dumps(columns["limits"])
    return columns, bool(keys) and keys[0].supersedes


def clean_start_time(
    delay: Duration | None, run_at: datetime | None
) -> tuple[timedelta, datetime | None]:
    """Validate the mutually exclusive options `delay` and `run_at`, and return both normalized."""
    if run_at is None and delay is None:
        return NO_DELAY, None
    if run_at is not None and delay is not None:
        raise ValueError("Pass delay or run_at, not both.")
    if run_at is not None:
        if not isinstance(run_at, datetime):
            raise TypeError(f"run_at must be a datetime, not {type(run_at).__name__}.")
        try:
            return NO_DELAY, UTCDateTimeField().to_python(run_at)
        except OverflowError:
            raise ValueError(f"run_at {run_at} does not exist in UTC.") from None
    wait = 0 if delay is None else delay_seconds(delay, label="delay")
    return timedelta(seconds=wait), None


def clean_expires(
    expires: Duration | datetime, due: datetime | timedelta = NO_DELAY
) -> datetime | timedelta:
    """Validate `expires` and return it as a datetime, or as a timedelta from now.

    `due` is the job's run_at or delay. The job must not expire before it is due.
    """
    if isinstance(expires, datetime):
        try:
            expires_at = UTCDateTimeField().to_python(expires)
        except OverflowError:
            raise ValueError(f"expires {expires} does not exist in UTC.") from None
        if isinstance(due, datetime) and expires_at <= due:
            raise ValueError(
                "expires must be after run_at, or the job could never start."
            )
        return expires_at
    within = timedelta(seconds=check_time_limit("expires", expires) or 0)
    if isinstance(due, timedelta) and within <= due:
        raise ValueError(
            f"The job could never start: it expires {within.total_seconds():g} s after its "
            f"dispatch, and its delay is {due.total_seconds():g} s. Pass a longer expires, or None."
        )
    return within


def get_sqlite_timeout_error(
    task: TaskOptions, queue: str, job_timeout: float | None
) -> str | None:
    """Return an error message if the dispatch lets an atomic task run longer than its lease.

    SQLite can't renew a lease while an atomic task holds the write lock.
    """
    timeout = task.get_timeout(queue, job_timeout)
    if timeout == task.get_timeout(task.queue):
        return None  # System check E202 covers the task's default timeout.
    limit = conf.lease(queue) - conf.safety_buffer(queue)
    if timeout is not None and timeout < limit:
        return None
    return (
        f"On SQLite no lease can be renewed while the atomic task {task.name!r} runs. Pass a "
        f"timeout below {limit:g} seconds, which is LEASE - SAFETY_BUFFER of the queue {queue!r}."
    )
