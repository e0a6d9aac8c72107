"""What a task sees of its own run: JobContext, the first argument of tasks that take it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import isfinite
from operator import index
from threading import Event
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import router
from django.db.models import QuerySet

from django_leasequeue import storable_text
from django_leasequeue.exceptions import JobCancelled, JobRunAborted, NoResult, Snooze
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.lease_guard import check_claim
from django_leasequeue.outcomes import Outcome
from django_leasequeue.tasks import serialization
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.error_redaction import redactor
from django_leasequeue.worker.run import transaction_renewal
from django_leasequeue.worker.run.steps import Steps
from django_leasequeue.worker.run.timeout import NO_TIME_LIMIT, RunTimeLimit
from django_leasequeue.workflows.predecessors import Predecessor, predecessors

if TYPE_CHECKING:
    from django_leasequeue.models import Job

if TYPE_CHECKING:
    DjangoContext = object
else:
    try:
        from django.tasks import TaskContext as DjangoContext
    except ImportError:  # came with Django 6.0
        DjangoContext = object

P = ParamSpec("P")
T = TypeVar("T")

# The text of a progress report is short, since each rewrites the row. The rest is for the numbers.
_PROGRESS_BYTES = 4096
_TEXT_BYTES = 3500


def _ignore(text: str) -> None:
    """Store no progress: for a run without a worker."""


class JobContext(DjangoContext):
    """One run of a job: passed as the first argument to a task that `takes_context`.

    May be used from any thread. From Django 6.0 on it is a django.tasks.TaskContext.
    """

    # A TaskContext is frozen, and compared by its task_result, which most runs never make.
    __setattr__ = object.__setattr__
    __delattr__ = object.__delattr__
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    # Defaults that most runs leave as they are, so they are set once, on the class.
    #: Takes the JSON text of what the task says. For the worker, not for tasks.
    on_progress: Callable[[str], None] = staticmethod(_ignore)
    #: Where steps are recorded. For the worker, not for tasks.
    step_store: Any = None
    #: The alias of the job's database; None: as routed. For the worker, not for tasks.
    database: str | None = None
    #: The task's connection to that, once it has one. For the worker, not for tasks.
    connection: Any = None
    #: Whether the run has ended because that was out of reach. For the worker, not for tasks.
    lost_database = False
    #: Why the run no longer counts, once it was told. For the worker, not for tasks.
    told_why: str | None = None
    #: Whether the task has ended without success. For the worker, not for tasks.
    has_ended = False
    #: Whether an atomic task's transaction has written the job's success, so that the run needs
    #: its lease no more. For the worker, not for tasks.
    is_settled = False
    #: That success, once it is committed. For the worker, not for tasks.
    committed: Outcome | None = None
    _cancel_requested = False

    def __init__(
        self,
        job: ClaimedJob,
        task: TaskOptions | None,
        stopping: Event | Callable[[], bool],
        limit: RunTimeLimit | None = None,
    ) -> None:
        #: The options of the task; None if this process does not know it.
        self.task = task
        #: The run's time limit. For the worker, not for tasks.
        self.limit = limit or NO_TIME_LIMIT
        if limit is None and task is not None:
            # Without a worker nothing interrupts the run.
            self.limit = RunTimeLimit(task.timeout_in(job.queue, job.timeout))
        self._job = job
        self._is_stopping = stopping.is_set if isinstance(stopping, Event) else stopping

    def __repr__(self) -> str:
        return f"<JobContext of job {self.job_id}, attempt {self.attempt}>"

    @property
    def job_id(self) -> int:
        """The primary key of the job."""
        return self._job.id

    @property
    def task_result(self) -> Any:
        """The job as a django.tasks.TaskResult, for tasks defined with Django's decorator.

        Its times and workers are read from the job's row when one of them is asked for.
        """
        made = self.__dict__.get("_made_result")
        if made is None:
            if self.task is None or self.task.adapter is None:
                raise AttributeError(
                    "Only tasks of django.tasks have a task_result. Read this job with "
                    f"Job.objects.get(pk={self.job_id})."
                )
            made = self.task.adapter.result_of(self._job, self.database)
            made = self.__dict__.setdefault("_made_result", made)
        return made

    @property
    def queue(self) -> str:
        """The queue of the job."""
        return self._job.queue

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1. Recovery from a lost worker does not increase it."""
        return self._job.attempts + 1

    @property
    def recoveries(self) -> int:
        """How many workers were lost while they ran the job; 0 is the usual case."""
        return self._job.recoveries

    @property
    def fence(self) -> tuple[int, int]:
        """(job id, number of its claim): rises with every claim of the job.

        Hand it to outside systems that keep the highest they saw and refuse lower ones:
        it stops a run that does not know yet that its lease is lost. After a failover that lost
        commits, the same fence can be handed out again, even for another job.
        """
        return self._job.fence

    @property
    def idempotency_key(self) -> str:
        """A key for external services that recognise repeated requests: 32 hex digits.

        It is the same for all attempts and recoveries of a round, as long as the arguments are. No
        other job has it, even if the database hands out this job's id again.
        """
        return self._job.idempotency_key

    @property
    def meta(self) -> dict[str, Any]:
        """The `meta` that was passed to the dispatch."""
        return serialization.load(self._job.meta)

    @property
    def deadline(self) -> float | None:
        """When the run times out, on the clock of django_leasequeue.clock.now().

        Be done by then: a success that comes later counts as timed out. None: no timeout.
        """
        return self.limit.deadline

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down. It releases jobs that don't finish in time."""
        return self._is_stopping()

    @property
    def lease_lost(self) -> bool:
        """Whether this run no longer counts, since another worker may have the job."""
        return self.lost_why is not None

    @property
    def lost_why(self) -> str | None:
        """Why this run no longer counts; None as long as it does."""
        if self.is_settled:
            return None
        # Computed here, too: after a suspend, or while another thread holds the interpreter, the
        # task's thread may run before the one that hears from the supervisor.
        is_held = self.told_why is not None or self._job.is_held
        if not is_held and not transaction_renewal.may_last(self._job, self):
            self.lose("it could not be renewed in time")
        return self.told_why

    @property
    def cancel_requested(self) -> bool:
        """Whether cancellation was requested; known within about a second of the request."""
        return self._cancel_requested

    def check(self) -> None:
        """Raise JobRunAborted if the lease is lost, JobCancelled if cancellation was requested.

        Cheap: call it before side effects.
        """
        why = self.lost_why
        if why is not None:
            raise JobRunAborted(self.job_id, why)
        if self._cancel_requested:
            raise JobCancelled(self.job_id)

    def progress(self, done: float, total: float | None = None, text: str = "") -> None:
        """Report the run's progress: `done` out of `total`, and a short text.

        The worker stores the latest report in `job.progress` as {"done", "total", "text"}, at
        most once a second, and the last one with the outcome. Stored reports are visible
        immediately, even for an atomic task. This call never waits for the database.

        Redacted arguments and unstorable characters are removed from the text, and a long text
        is shortened. Raises TypeError if `done` or `total` is not a number.
        """
        text = redactor(self._job)(str(text))
        said = {
            "done": _plain_number(done),
            "total": _plain_number(total),
            "text": storable_text.clean_text(text, _TEXT_BYTES, _TEXT_BYTES),
        }
        self.on_progress(
            serialization.dump(said, what="progress", max_bytes=_PROGRESS_BYTES)
        )

    def predecessors(self) -> list[Predecessor]:
        """Read `id`, `status` and `result` of the jobs that this one follows.

        They come in the order of `after`, and by id within a group. A predecessor may have been
        changed manually since this job became ready. This method then raises Snooze while the
        predecessor runs again, or NoResult if it no longer has a result, unless
        `even_if_failed` was given.

        Raises ResultNotStored if a predecessor has succeeded but its return value was dropped, and
        JobRunAborted if the job is no longer this run's.
        """
        model = apps.get_model("leasequeue", "Job")
        using = self.database or router.db_for_write(model)
        rows: QuerySet[Job] = QuerySet(model, using=using)
        try:
            found = predecessors(rows, self.job_id)
        except (NoResult, Snooze):
            self._check_claim(rows)
            raise
        # After the reads: a failover right before them can give the id to another job.
        self._check_claim(rows)
        return found

    def _check_claim(self, rows: QuerySet[Job]) -> None:
        """Raise JobRunAborted, and mark the lease as lost, unless the row is this run's."""
        if self.is_settled:
            return
        try:
            check_claim(rows, self._job)
        except JobRunAborted as error:
            self.lose(error.why)
            raise error from None

    async def apredecessors(self) -> list[Predecessor]:
        """See predecessors()."""
        return await sync_to_async(self.predecessors)()

    def results(self) -> list[Any]:
        """Read what the jobs that this one follows have returned; see predecessors()."""
        return [one.result for one in self.predecessors()]

    async def aresults(self) -> list[Any]:
        """See results()."""
        return await sync_to_async(self.results)()

    def step(
        self, name: str, func: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call the function as a named step, record its result, and return it.

        If the job runs again after a retry or a lost worker, a recorded step returns its stored
        result without calling the function. Names must be unique within a run, including nested
        steps. See docs/steps.md.

        If the function raises, the exception propagates and nothing is recorded. Raises
        TypeError or ValueError if the result is not a small JSON value. Can also raise
        StepRefused and the exceptions of check().
        """
        return self._steps.run(name, func, args, kwargs)

    async def astep(
        self,
        name: str,
        func: Callable[P, Awaitable[T] | T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Async version of step(). It accepts async functions, and runs sync ones in a thread."""
        return await self._steps.arun(name, func, args, kwargs)

    @property
    def _steps(self) -> Steps:
        made = self.__dict__.get("_made_steps")
        if made is None:
            steps = Steps(self, self._job, self.step_store)
            # If two threads come here at once, both get the same object.
            made = self.__dict__.setdefault("_made_steps", steps)
        return made

    def end(self) -> Steps | None:
        """Refuse steps from now on; return those of the task, if it has taken any.

        Called once it has ended without success. For the worker, not for tasks.
        """
        self.has_ended = True
        return self.__dict__.get("_made_steps")

    def cancel(self) -> None:
        """Tell the run that its job is to be cancelled. For the worker, not for tasks."""
        self._cancel_requested = True

    def lose(self, why: str) -> None:
        """Tell the run that its lease is lost. For the worker, not for tasks."""
        if self.told_why is None and not self.is_settled:
            self.told_why = why


def _plain_number(value: Any) -> Any:
    """Return a Decimal, a NumPy number and the like as JSON has it; None for NaN and infinity."""
    if type(value) is int or not hasattr(value, "__float__"):
        return value
    if hasattr(value, "__index__"):
        return index(value)
    number = float(value)
    return number if isfinite(number) else None
