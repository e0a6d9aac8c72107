"""Extend django.tasks.Task by the options of this queue, and check a backend's entry in TASKS."""

# ruff: noqa: RUF009  (a dataclass field that is made by a function)
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, make_dataclass, replace
from difflib import get_close_matches
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

from django.apps import apps
from django.core.checks import CheckMessage, Error
from django.db import connections, router
from django.tasks import Task
from django.tasks.exceptions import InvalidTask

from django_leasequeue.clock import INHERIT, check_time_limit
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.job_spec import OPTIONS, when_expired
from django_leasequeue.tasks.options import TaskAdapter, TaskOptions
from django_leasequeue.user_code import Place
from django_leasequeue.validation import check_queue

# Options of a dispatch that a task doesn't have, and that enqueue() passes on unchanged. Django has
# `run_after` in place of `delay` and `run_at`.
DISPATCH_ONLY_OPTIONS = tuple(
    sorted(OPTIONS - TaskOptions.__dataclass_fields__.keys() - {"delay", "run_at"})
)
# Options of the task that using() may replace for a single job.
_OVERRIDABLE_OPTIONS = ("max_attempts", "dedup", "concurrency", "rate")
# Options of a single job, which using() may change.
JOB_OPTIONS = (*_OVERRIDABLE_OPTIONS, *DISPATCH_ONLY_OPTIONS)
# Options of the task that using() may override for a single job. None switches them off.
TIME_LIMITS = ("timeout", "expires")


def _option(default: Any = None) -> Any:
    """Return a field that is `default` if not given, and left out as tasks are compared.

    Tasks that differ in options alone are equal, as those are that are made of rows.
    """
    return field(default=default, compare=False, repr=False)


if TYPE_CHECKING:
    _TaskWithJobOptions = Task
else:
    _TaskWithJobOptions = make_dataclass(
        "_TaskWithJobOptions",
        [(name, Any, _option()) for name in JOB_OPTIONS],
        bases=(Task,),
        frozen=True,
        kw_only=True,
    )


# With slots a cached property would have no place.
@dataclass(frozen=True, kw_only=True)
class LeaseTask(_TaskWithJobOptions):  # type: ignore[type-arg]
    """What `@django.tasks.task` makes for a LeaseQueueBackend.

    From Django 6.1 on, `@task(max_attempts=5, timeout=30)` takes these options as
    `django_leasequeue.task` does; those of jobs, see JOB_OPTIONS, may be given to using()
    too. On 6.0 set the others in OPTIONS of the task's backend.
    """

    max_recoveries: int | None = _option()
    backoff: Any = _option()
    timeout: Any = _option(INHERIT)
    expires: Any = _option(INHERIT)
    on_timeout: str | None = _option()
    atomic: bool | None = _option()
    retention: Any = _option()
    aliases: Any = _option()
    schedule: Any = _option()
    retry_on: Any = _option()
    discard_on: Any = _option()
    on_success: Any = _option()
    on_failure: Any = _option()
    on_retry: Any = _option()
    redact: Any = _option()
    # What using() was given of TIME_LIMITS, by name.
    time_limits: dict[str, Any] | None = _option()

    def using(self, **options: Any) -> Self:
        """Return the task with other options: Django's own, JOB_OPTIONS and TIME_LIMITS.

        None switches a time limit off, and leaves any other option as it is.
        """
        of_job = {name: options.pop(name, None) for name in JOB_OPTIONS}
        changes = {name: value for name, value in of_job.items() if value is not None}
        if given := {
            name: options.pop(name) for name in TIME_LIMITS if name in options
        }:
            _check_time_limits(**given)
            changes["time_limits"] = (self.time_limits or {}) | given
        changed: Any = super().using(**options)
        return replace(changed, **changes) if changes else changed

    @cached_property
    def options(self) -> TaskOptions:
        """The options by which `Job.objects.dispatch` takes it as a task, too.

        Raises TypeError if using() was given what has to be passed to dispatch() itself.
        """
        for name in ("run_after", *DISPATCH_ONLY_OPTIONS):
            if getattr(self, name) is not None:
                raise _only_for_enqueue(name)
        for name in self.time_limits or ():
            raise _only_for_enqueue(name)
        known = registry.get(self.module_path)
        for name in keys_of_using(self):
            raise _only_for_enqueue(name)
        defaults = getattr(self.get_backend(), "defaults", {})
        return options_of(self, defaults, known.adapter, known.place)


def _check_time_limits(timeout: Any = None, expires: Any = None) -> None:
    try:
        check_time_limit("timeout", timeout)
        if expires is not None:
            when_expired(expires)
    except (TypeError, ValueError) as error:
        raise InvalidTask(str(error)) from error


# All options but those of single jobs: they say how jobs are run. A function has one set of them,
# since a job's row names the function alone.
TASK_OPTIONS = tuple(
    option.name
    for option in fields(LeaseTask)[len(fields(Task)) :]
    if option.name not in (*JOB_OPTIONS, "time_limits")
)
# Options that OPTIONS of a backend may set for all of its tasks.
BACKEND_OPTIONS = frozenset({"max_attempts", *TASK_OPTIONS} - {"aliases", "schedule"})
# All keys that OPTIONS of a backend may have.
KNOWN = BACKEND_OPTIONS | {"database"}


def _only_for_enqueue(name: str) -> TypeError:
    instead = "run_at" if name == "run_after" else name
    return TypeError(
        f"{name} of using() is for enqueue(). Pass the task itself, and {instead}= as a "
        "keyword argument."
    )


def options_of(
    task: "Task[..., Any]",
    defaults: dict[str, Any],
    adapter: TaskAdapter | None,
    place: Place,
) -> TaskOptions:
    """Return the options of a task for the registry; those not given are `defaults`.

    Raises TypeError or ValueError for an option that can't be.
    """
    options: dict[str, Any] = {}
    for name in (*_OVERRIDABLE_OPTIONS, *TASK_OPTIONS):
        left_out = INHERIT if name in TIME_LIMITS else None
        value = getattr(task, name, left_out)
        if value is left_out:
            value = defaults.get(name, left_out)
        if value is not left_out:
            options[name] = value
    return TaskOptions(
        name=task.module_path,
        func=task.func,
        place=place,
        queue=task.queue_name,
        priority=task.priority,
        takes_context=task.takes_context,
        adapter=adapter,
        **options,
    )


def keys_of_using(task: "Task[..., Any]") -> dict[str, Any]:
    """Return the concurrency keys and rates that using() has set, as options of a dispatch."""
    given = {name: getattr(task, name, None) for name in ("concurrency", "rate")}
    defined = getattr(registry.get(task.module_path).adapter, "task", None)
    return {
        name: value
        for name, value in given.items()
        if value is not None and value != getattr(defined, name, None)
    }


def difference(task: "Task[..., Any]", known: "Task[..., Any]") -> str | None:
    """Return the option of runs by which two tasks of one function differ, if one does."""
    names = ["takes_context"]
    if isinstance(task, LeaseTask) and isinstance(known, LeaseTask):
        names += TASK_OPTIONS
    for name in names:
        if getattr(task, name) != getattr(known, name):
            return name
    return None


def remade(task: "Task[..., Any]", **values: Any) -> "Task[..., Any]":
    """Return the task with other values, whether its backend allows them now or not."""
    made: Task[..., Any] = object.__new__(type(task))
    for one in fields(task):
        value = values[one.name] if one.name in values else getattr(task, one.name)
        object.__setattr__(made, one.name, value)
    return made


def made_of(options: TaskOptions, **values: Any) -> "Task[..., Any]":
    """Return a task of Django's for one that was made by this package's own decorator."""
    made = object.__new__(LeaseTask)
    values |= {"func": options.func, "takes_context": options.takes_context}
    for one in fields(LeaseTask):
        object.__setattr__(made, one.name, values.get(one.name, one.default))
    return made


# --- System checks of one backend in TASKS. See docs/checks.md


def of_backend(alias: str, params: dict[str, Any]) -> Iterator[CheckMessage]:
    """Yield what is wrong with a backend's entry in TASKS."""
    where = f"TASKS[{alias!r}]"
    if not apps.is_installed("django_leasequeue"):
        yield _error(
            "E401",
            f"{where} stores jobs in the tables of 'django_leasequeue', which is not installed.",
            "Add 'django_leasequeue' to INSTALLED_APPS, and migrate.",
        )
        return
    options = params.get("OPTIONS", {})
    yield from _of_options(options, f"{where}['OPTIONS']")
    yield from _of_queues(params.get("QUEUES", []), f"{where}['QUEUES']")
    if type(options) is dict and options.get("database") is not None:
        yield from _of_database(options["database"], where)


def _of_options(options: Any, where: str) -> Iterator[CheckMessage]:
    if type(options) is not dict:
        yield _error("E402", f"{where} is not a dict.", "Use a dict.")
        return
    for name in sorted(map(str, options.keys() - KNOWN)):
        close = get_close_matches(name, KNOWN, n=1)
        hint = f"Did you mean {close[0]!r}?" if close else None
        yield _error(
            "E402",
            f"{where} has the unknown key {name!r}.",
            hint or f"Valid choices are {', '.join(sorted(KNOWN))}.",
        )
    for name in BACKEND_OPTIONS & options.keys():
        try:
            TaskOptions(name=where, func=lambda: None, **{name: options[name]})
        except (TypeError, ValueError) as error:
            yield _error("E403", f"{where}[{name!r}] is invalid: {error}", None)


def _of_queues(queues: Any, where: str) -> Iterator[CheckMessage]:
    if isinstance(queues, str):
        yield _error(
            "E404",
            f"{where} is a string, so each letter would be read as a queue name.",
            f"Write [{queues!r}].",
        )
        return
    for name in queues:
        try:
            check_queue(name)
        except (TypeError, ValueError) as error:
            yield _error(
                "E404",
                f"{where} contains {name!r}, which is not a valid queue name. {error}",
                "An empty list allows every queue.",
            )


def _of_database(alias: str, where: str) -> Iterator[CheckMessage]:
    from django_leasequeue.models import Job

    if alias not in connections.settings:
        close = get_close_matches(str(alias), connections.settings, n=1)
        yield _error(
            "E405",
            f"{where}['OPTIONS']['database'] is {alias!r}, which is not in DATABASES.",
            f"Did you mean {close[0]!r}?" if close else "Use an alias from DATABASES.",
        )
    elif not router.allow_migrate_model(alias, Job):
        yield _error(
            "E405",
            f"{where}['OPTIONS']['database'] is {alias!r}, where DATABASE_ROUTERS does not "
            "allow the job table.",
            "Use the database that has the job table, or change the router.",
        )


def _error(id: str, message: str, hint: str | None) -> CheckMessage:
    return Error(message, hint=hint, id=f"leasequeue.{id}")
