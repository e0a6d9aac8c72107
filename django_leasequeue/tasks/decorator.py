"""@task, which makes a function a task; and Task, with its dispatch(), using() and spec()."""

from collections.abc import Callable, Set
from contextlib import suppress
from difflib import get_close_matches
from functools import reduce, update_wrapper
from importlib import import_module
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Literal,
    ParamSpec,
    TypeVar,
    Unpack,
    overload,
)

from asgiref.sync import markcoroutinefunction
from django.apps import apps

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import NO_OPTIONS, OPTIONS, JobSpec
from django_leasequeue.tasks.keywords import TaskKeywords, UsingKeywords
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.user_code import here

if TYPE_CHECKING:
    from django_leasequeue.managers import Dispatch, JobQuerySet

_TASK_OPTIONS = TaskOptions.__dataclass_fields__.keys() - {
    "name",
    "func",
    "module",
    "place",
    "adapter",
    "inherits_timeout",
}
# Of these a dispatch has at most one.
_TIME = frozenset({"delay", "run_at"})

# Methods that tasks have in other job queues, each with the hint for a caller who tries it here.
_METHODS_ELSEWHERE = dict.fromkeys(
    ("adelay", "aenqueue", "delay", "delay_on_commit", "enqueue", "send"),
    "Its dispatch() stores a job with these arguments.",
) | dict.fromkeys(
    ("apply_async", "configure", "enqueue_at", "enqueue_in", "schedule"),
    "using(delay=60, queue='mail').dispatch(...) stores a job with options.",
)
# Options that tasks have in other job queues, each with the name of the option here.
_OPTIONS_ELSEWHERE = {
    "autoretry_for": "retry_on",
    "bind": "takes_context",
    "countdown": "delay",
    "depends_on": "after",
    "eta": "run_at",
    "max_retries": "max_attempts",  # larger by one, since it counts the first run
    "rate_limit": "rate",
    "retries": "max_attempts",
    "time_limit": "timeout",
}

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")


class Task(Generic[P, R]):
    """A function that can also be dispatched. Calling it runs the function directly.

    `P`: the parameters that a dispatch takes; `R`: what a call returns, which for an `async def` is
    the coroutine. The task also has the function's attributes, such as those of an admin action.
    """

    def __init__(self, options: TaskOptions) -> None:
        self.options = options
        # Without the function's other attributes: one called `dispatch` would hide the method.
        update_wrapper(self, options.func, updated=())
        if options.is_async:
            markcoroutinefunction(self)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self.options.func(*args, **kwargs)

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle and copy it as Python does a function: by its name."""
        path: str = getattr(self, "__qualname__", "")
        found: Any = None
        # It may have been made by a call of task(), or inside a function.
        with suppress(AttributeError, ImportError):
            found = reduce(getattr, path.split("."), import_module(self.__module__))
        if found is self:
            return path
        module = registry.module_of(self.options)
        return _registered, (type(self), module, self.name)

    if not TYPE_CHECKING:  # type checkers would accept any attribute

        def __getattr__(self, name: str) -> Any:
            options = self.__dict__.get("options")
            try:
                return getattr(options.func, name)
            except AttributeError:
                hint = (
                    f" {_METHODS_ELSEWHERE[name]}" if name in _METHODS_ELSEWHERE else ""
                )
                message = f"A task has no attribute {name!r}.{hint}"
                raise AttributeError(message) from None

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    @property
    def name(self) -> str:
        """The registered name, which is stored in each job's row."""
        return self.options.name

    def using(self, **options: Unpack[UsingKeywords]) -> "BoundTask[P]":
        """Return the task with options for its dispatches: see `Job.objects.dispatch`.

        Also `database`: the alias of the database in which the job is stored. The returned
        object has using() too, which adds further options.
        Raises TypeError for an option that does not exist.
        """
        return BoundTask(self, **options)

    def dispatch(self, *args: P.args, **kwargs: P.kwargs) -> "Dispatch":
        """Store a job with these arguments; see `Job.objects.dispatch`."""
        return _jobs().dispatch(self, args, kwargs)

    async def adispatch(self, *args: P.args, **kwargs: P.kwargs) -> "Dispatch":
        """See dispatch()."""
        return await _jobs().adispatch(self, args, kwargs)

    def spec(self, *args: P.args, **kwargs: P.kwargs) -> JobSpec:
        """Return a JobSpec with these arguments, for `dispatch_many`."""
        # Quicker than the constructor, which fills in each default.
        return tuple.__new__(JobSpec, (self, args, kwargs) + NO_OPTIONS)  # noqa: RUF005


def _jobs(database: str | None = None) -> "JobQuerySet":
    # The model by name, since a task may be defined before models can be imported.
    try:
        jobs: JobQuerySet = apps.get_model("leasequeue", "Job").objects
    except LookupError as error:
        error.add_note('Add "django_leasequeue" to INSTALLED_APPS.')
        raise
    return jobs.using(database) if database else jobs


def _registered(kind: type[Task[..., Any]], module: str, name: str) -> Task[..., Any]:
    """Return the task for a pickled one that its module does not have under its name."""
    import_module(module)
    return kind(registry.get(name))


class ContextTask(Task[P, R], Generic[C, P, R]):
    """A task that takes the run's context: a call passes it first, a dispatch does not."""

    def __call__(  # type: ignore[override]
        self, context: C, /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        return self.options.func(context, *args, **kwargs)


class BoundTask(Generic[P]):
    """A task with options for its next dispatches."""

    def __init__(self, task: Task[P, Any], /, **options: Unpack[UsingKeywords]) -> None:
        dispatch_options: dict[str, Any] = {**options}
        self._database: str | None = dispatch_options.pop("database", None)
        self._task, self._options = task, dispatch_options
        _check(f"{task.name} has no dispatch option", dispatch_options, OPTIONS)

    def __repr__(self) -> str:
        return f"{self._task.name}.using(...)"

    def using(self, **options: Unpack[UsingKeywords]) -> "BoundTask[P]":
        """Return the task with these options added; they replace earlier ones of the same name.

        A `delay` also replaces a `run_at`, and the other way round.
        """
        time = _TIME if _TIME.intersection(options) else frozenset[str]()
        earlier = {key: self._options[key] for key in self._options.keys() - time}
        database = options.get("database") or self._database
        merged: Any = {**earlier, **options, "database": database}
        return BoundTask(self._task, **merged)

    def dispatch(self, *args: P.args, **kwargs: P.kwargs) -> "Dispatch":
        """Store a job with these arguments; see `Job.objects.dispatch`."""
        return _jobs(self._database).dispatch(self._task, args, kwargs, **self._options)

    async def adispatch(self, *args: P.args, **kwargs: P.kwargs) -> "Dispatch":
        """See dispatch()."""
        return await _jobs(self._database).adispatch(
            self._task, args, kwargs, **self._options
        )

    def spec(self, *args: P.args, **kwargs: P.kwargs) -> JobSpec:
        """Return a JobSpec with these arguments and options, for `dispatch_many`."""
        if self._database is not None:
            raise TypeError(
                "A spec has no database: pass it to Job.objects.using(alias)."
            )
        return JobSpec(self._task, args, kwargs, **self._options)


@overload
def task(function: Callable[P, R], /) -> Task[P, R]: ...
@overload
def task(
    *, takes_context: Literal[True], **options: Unpack[TaskKeywords]
) -> Callable[[Callable[Concatenate[C, P], R]], ContextTask[C, P, R]]: ...
@overload
def task(
    *, takes_context: Literal[False] = False, **options: Unpack[TaskKeywords]
) -> Callable[[Callable[P, R]], Task[P, R]]: ...
def task(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    **options: Any,
) -> Any:
    """Make a function a task: `@task`, or `@task(queue="mail", max_attempts=5)`.

    - `name`: the name stored in each job, by default the function's dotted path.
    - `aliases`: the task's former names.
    - `queue`, `priority` (-100 to 100, larger first), `max_attempts` (including the first run),
      `max_recoveries` (lost workers), `backoff`: defaults for its jobs.
    - `atomic`: commit the task's writes and its success together.
    - `takes_context`: pass the run's context as the first argument.
    - `dedup`: an id, a Dedup, or a callable that takes the task's arguments and returns either.
    - `concurrency`: a key such as "tenant:{tenant_id}" to run one job per key at a time, a
      Concurrency for a higher limit, or a list of these.
    - `rate`: a Rate or a list of them, limiting how many jobs start in a window.
    - `timeout`: how long a run may take, in seconds or as a timedelta. Defaults to the TIMEOUT
      setting; None means no limit. The worker then raises JobTimeout in the task, and kills the
      process if the task keeps running.
    - `on_timeout`: "retry" counts a timeout as a failed attempt; "fail" fails the job.
    - `expires`: cancel a job that has not started this long after its dispatch, in seconds or
      as a timedelta.
    - `retention`: how long to keep finished jobs, in the format of the RETENTION setting.
    - `retry_on`: the exceptions to retry, by default all.
    - `discard_on`: the exceptions that fail the job immediately.
    - `on_success`, `on_failure`, `on_retry`: called after the job succeeds, fails permanently,
      or fails an attempt that will be retried. Each is a sync or async function that takes a
      `hooks.EndedRun`, or its dotted path.
    - `redact`: the names of parameters to hide when a job is shown, or a function that takes a
      name and a value and returns what to show. See docs/admin.md.
    - `schedule`: `cron(...)`, `every(...)` or a list of these, to run the task periodically.

    Raises TypeError or ValueError for an invalid option.
    """

    if function is not None and not callable(function):
        raise TypeError(
            f"@task takes its options by name, such as @task(queue='mail'), not {function!r}."
        )
    _check("@task has no option", options, _TASK_OPTIONS)

    def decorate(func: Callable[..., Any]) -> Task[..., Any]:
        if name is None and not hasattr(func, "__qualname__"):
            raise TypeError(
                f"{func!r} has no usable name, so pass one to @task: name='shop.send'."
            )
        made = TaskOptions(
            name=name or f"{func.__module__}.{func.__qualname__}",
            func=func,
            place=here(),
            **options,
        )
        registry.register(made)
        return ContextTask(made) if made.takes_context else Task(made)

    return decorate if function is None else decorate(function)


def _check(what: str, options: dict[str, Any], known: Set[str]) -> None:
    for option in options.keys() - known:
        meant = _OPTIONS_ELSEWHERE.get(option)
        close = [meant] if meant in known else get_close_matches(option, known, n=1)
        hint = (
            f"Did you mean {close[0]!r}?"
            if close
            else f"Valid choices are {', '.join(sorted(known))}."
        )
        if meant in close and meant == "max_attempts":
            hint += " It includes the first run."
        raise TypeError(f"{what} {option}. {hint}")
