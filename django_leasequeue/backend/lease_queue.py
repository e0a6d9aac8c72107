"""Connect `django.tasks` with this queue: enqueue dispatches a job, and a result is read from one.

DjangoTaskAdapter is what workers call for jobs of Django's tasks: it sends their signals.
"""

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.core.checks import CheckMessage
from django.db import router
from django.tasks import Task, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import (
    InvalidTask,
    InvalidTaskBackend,
    TaskResultDoesNotExist,
)
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils.json import normalize_json

from django_leasequeue.backend import results
from django_leasequeue.backend.task import (
    BACKEND_OPTIONS,
    DISPATCH_ONLY_OPTIONS,
    LeaseTask,
    difference,
    keys_of_using,
    of_backend,
    options_of,
)
from django_leasequeue.exceptions import (
    JobFailed,
    JobWasCancelled,
    NoResult,
    UndiscoverableTask,
    UnknownTask,
    UnsupportedResult,
)
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, Succeeded
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import Answers, TaskOptions
from django_leasequeue.tasks.serialization import dump
from django_leasequeue.user_code import here
from django_leasequeue.worker.error_redaction import add_task_frame

if TYPE_CHECKING:
    from django_leasequeue.managers import JobQuerySet


# The id of a result is the job's primary key.
_ID = re.compile("[1-9][0-9]{0,18}", re.ASCII)
_LARGEST_ID = 2**63 - 1


class LeaseQueueBackend(BaseTaskBackend):
    """Stores what is enqueued as jobs. OPTIONS: see docs/backend.md."""

    task_class = LeaseTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        options: Any = self.options if type(self.options) is dict else {}
        #: The alias of the jobs' database; None: as routed.
        self.database: str | None = options.get("database")
        #: Options of its tasks that these don't give themselves.
        self.defaults = {
            name: options[name] for name in BACKEND_OPTIONS & options.keys()
        }
        self.params = params

    def validate_task(self, task: "Task[..., Any]") -> None:
        """See BaseTaskBackend. A task that is valid is known to the workers from then on.

        Raises InvalidTask also for options that can't be, and for those of runs that differ
        from what the function has.
        """
        super().validate_task(task)
        self.register(task)

    def register(self, task: "Task[..., Any]") -> None:
        """Make the task's function known by its module path, unless it is already."""
        known = _known(task)
        if known is not None:
            of_django = getattr(known.adapter, "task", task)
            if name := difference(task, of_django):
                raise InvalidTask(
                    f"{task.module_path} is already a task with a different {name}. A job "
                    "stores only the name of its function, so a function can have only one "
                    "value for this option."
                )
            return
        try:
            adapter = DjangoTaskAdapter(type(self), task)
            registry.register(options_of(task, self.defaults, adapter, here()))
        except (TypeError, ValueError) as error:
            raise InvalidTask(str(error)) from error

    def enqueue(
        self, task: "Task[..., Any]", args: Iterable[Any], kwargs: dict[str, Any]
    ) -> results.JobResult:
        """Store a job, in the caller's transaction, and return its result.

        If another job holds the task's dedup id, the result is that job's. Raises InvalidTask, and
        what `Job.objects.dispatch` raises for arguments and dedup ids.
        """
        self.validate_task(task)
        values, kwargs = _plain_arguments(task, list(args), kwargs)
        options: dict[str, Any] = {
            name: getattr(task, name, None) for name in DISPATCH_ONLY_OPTIONS
        }
        options |= getattr(task, "time_limits", None) or {}
        attempts = getattr(task, "max_attempts", None)
        if attempts is None:
            attempts = self.defaults.get("max_attempts")
        dedup: Any = getattr(task, "dedup", None)
        if callable(dedup):
            chosen: Any = dedup(*values, **kwargs)
            dedup = chosen
        try:
            job, outcome = self._jobs().dispatch(
                task.module_path,
                values,
                kwargs,
                queue=task.queue_name,
                priority=task.priority,
                run_at=task.run_after,
                max_attempts=attempts,
                dedup=dedup,
                **options,
                **keys_of_using(task),
            )
        except UndiscoverableTask as error:
            raise InvalidTask(str(error)) from error
        if outcome != "added":
            return results.of_row(job, self.alias)
        # With the setting IMMEDIATE it has been run by now.
        result = (
            results.of_row(job, self.alias)
            if job.claims or job.is_final
            else results.of_new(job, task, self.alias)
        )
        task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue(
        self, task: "Task[..., Any]", args: Iterable[Any], kwargs: dict[str, Any]
    ) -> results.JobResult:
        """See enqueue()."""
        return await sync_to_async(self.enqueue)(task, args, kwargs)

    def get_result(self, result_id: str) -> results.JobResult:
        """Return the result of the job of this id, whether it was enqueued or dispatched.

        Raises TaskResultDoesNotExist for what is no job's id, and for a job whose task is not
        known in this process.
        """
        jobs = self._jobs()
        key = _key(result_id)
        if key is None:
            raise TaskResultDoesNotExist(result_id)
        try:
            return results.of_row(jobs.get(pk=key), self.alias)
        except jobs.model.DoesNotExist:
            raise TaskResultDoesNotExist(result_id) from None
        except UnknownTask as error:
            raise TaskResultDoesNotExist(f"{result_id}: {error}") from error

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Return what is wrong with this backend's entry in TASKS."""
        return list(of_backend(self.alias, self.params))

    def _jobs(self) -> "JobQuerySet":
        """Return the jobs where they are written: a replica may be late."""
        # A task may be made, and so this module imported, before the models can be.
        from django_leasequeue.models import Job

        return Job.objects.using(self.database or router.db_for_write(Job))


def _plain_arguments(
    task: "Task[..., Any]", args: list[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments as they are stored. Errors say which value is wrong, and what to do."""
    try:
        return plain(args), plain(kwargs)
    except (TypeError, ValueError) as error:
        kind = ValueError if isinstance(error, ValueError) else TypeError
        names = registry.get(task.module_path).positional
        for what, values in (("args", args), ("kwargs", kwargs)):
            try:
                dump(
                    plain_where_possible(values),
                    what=what,
                    max_bytes=sys.maxsize,
                    names=names,
                )
            except (TypeError, ValueError) as problem:
                raise kind(f"{task.module_path}: {problem}") from None
        raise


def _known(task: "Task[..., Any]") -> TaskOptions | None:
    try:
        known = registry.get(task.module_path)
    except UnknownTask:
        return None
    # Not that of a module before its reload.
    return known if known.func is task.func else None


def _key(result_id: Any) -> int | None:
    """Return the primary key that the id of a result stands for, if it can be one."""
    if not isinstance(result_id, str) or not _ID.fullmatch(result_id):
        return None
    key = int(result_id)
    return key if key <= _LARGEST_ID else None


def register_foreign_tasks(module: ModuleType) -> None:
    """Register the tasks of a module that belong to another backend, for using(backend=...).

    Otherwise a worker would not know them, since their jobs come from other processes.
    """
    # By type(), since isinstance() would make a lazy object load what it stands for.
    found = [one for one in vars(module).values() if issubclass(type(one), Task)]
    unknown = [task for task in found if _known(task) is None]
    if not unknown:
        return
    backend = _first_of_ours()
    if backend is None:
        return
    for task in unknown:
        backend.register(task)


def _first_of_ours() -> LeaseQueueBackend | None:
    for alias in task_backends:
        try:
            backend = task_backends[alias]
        except InvalidTaskBackend:
            continue  # code that uses it gets the error
        if isinstance(backend, LeaseQueueBackend):
            return backend
    return None


# --- What workers call for jobs of Django's tasks, and values as Django stores them


class DjangoTaskAdapter:
    """See tasks.options.TaskAdapter. `sender`: the class of the backend that has the task."""

    def __init__(self, sender: type[BaseTaskBackend], task: "Task[..., Any]") -> None:
        self.sender, self.task = sender, task

    def value_to_store(self, value: Any) -> Any:
        """Return a result as Django's own backends store it: tuples become lists, bytes text."""
        try:
            return plain(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise UnsupportedResult(str(error)) from error

    def result_of(self, job: ClaimedJob, using: str | None) -> results.JobResult:
        """Return what `context.task_result` is."""
        return results.of_run(job, None, self.task, using)

    def started(self, job: ClaimedJob, using: str | None) -> Answers:
        """Send task_started."""
        result = results.of_run(job, None, self.task, using)
        return task_started.send_robust(self.sender, task_result=result)

    def is_told(self, outcome: Outcome) -> bool:
        """Whether a job with this outcome has ended."""
        return isinstance(outcome, Succeeded | Failed | Cancelled)

    def ended(self, job: ClaimedJob, outcome: Outcome, using: str | None) -> Answers:
        """Send task_finished, for a job without success while its error is handled.

        So receivers find it in sys.exc_info(), as they do with Django's own backends.
        """
        result = results.of_run(job, outcome, self.task, using)
        error: NoResult | None = None
        match outcome:
            case Failed(entry, exception=exception):
                names = ("exception_class", "message", "traceback")
                error = JobFailed(job.id, *(entry.get(name, "") for name in names))
                # So that Django's own log of the error shows where the task failed.
                error.__cause__ = exception
                if exception is None:
                    add_task_frame(job.task, error)
                    error.add_note(error.traceback)
            case Cancelled(reason):
                error = JobWasCancelled(job.id, reason or "")
        if error is None:
            return task_finished.send_robust(self.sender, task_result=result)
        try:
            raise error
        except NoResult:
            return task_finished.send_robust(self.sender, task_result=result)


def plain(value: Any) -> Any:
    """Return what Django makes JSON of, in the plain classes in which it comes back.

    Raises TypeError or ValueError for anything else.
    """
    return _plain(normalize_json(value))


_CONVERT: tuple[tuple[type, Any], ...] = (
    (str, str.__str__),
    (int, int.__int__),
    (float, float.__float__),
)


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind is list:
        return [_plain(one) for one in value]
    if kind is dict:
        return {_plain(key): _plain(one) for key, one in value.items()}
    # Members of enumerations and the like.
    if kind is not bool:
        for base, convert in _CONVERT:
            if isinstance(value, base):
                return convert(value)
    return value


def plain_where_possible(value: Any) -> Any:
    """Return a value as plain() does, but leave the parts as they are that plain() refuses."""
    try:
        return plain(value)
    except (TypeError, ValueError):
        if isinstance(value, Mapping):
            return {
                _plain_key(key): plain_where_possible(one) for key, one in value.items()
            }
        if isinstance(value, Sequence) and not isinstance(value, bytes):
            return [plain_where_possible(one) for one in value]
        return value


def _plain_key(key: Any) -> Any:
    try:
        return next(iter(plain({key: None})))
    except (TypeError, ValueError):
        return key
