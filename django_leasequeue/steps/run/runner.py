"""Run the durable steps of a task, whose results are stored so that later runs skip them.

A step's result is stored before the task continues. If the job is retried automatically
or its worker dies, the next run gets the stored result instead of calling the step's
function again. See docs/steps.md. loops.py and durable_waits.py build on the StepRunner.
"""

import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import Error, connections

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import (
    JobRunAborted,
    JobSuspended,
    JobTimeout,
    StepRefused,
)
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Released, Snoozed
from django_leasequeue.private_api.transactions import is_test_case_atomic_block
from django_leasequeue.steps.lookups import get_stored_name
from django_leasequeue.steps.records import (
    get_step_names,
    get_step_result,
)
from django_leasequeue.steps.run.generators import (
    WaitGenerator,
    call_in_thread,
    run_generator_async,
    run_generator_blocking,
    with_timeout,
)
from django_leasequeue.tasks import serialization
from django_leasequeue.worker.liveness import StallDetectionPause
from django_leasequeue.worker.log import log_job_message, logger

# While a run waits for the database, it checks at this interval whether it has lost its lease.
_LEASE_CHECK_SECONDS = 0.2
# Log a message when a run has waited this long for steps in other threads.
_LOG_SLOW_STEP_AFTER_SECONDS = 10.0
# Bounds of the exponential backoff while the job's row is locked.
_INITIAL_BACKOFF_SECONDS = 0.01
_MAX_BACKOFF_SECONDS = 1.0
# If an async step is cancelled after its function has returned, it keeps trying to
# record the result for this long. This must be less than TIMEOUT_GRACE_SECONDS.
_CANCELLED_STEP_GRACE_SECONDS = 2.0
# Stop retrying a query that reads or records a step after it has failed this many times
# although the database is reachable.
_MAX_QUERY_FAILURES = 3
# Seconds to spend on storing the positions of loops after their task has failed. This
# must be less than TIMEOUT_GRACE_SECONDS.
_LAST_POSITIONS_SECONDS = 2.0

# A function of steps/open_steps.py, which takes the job table and the job.
OpenStepQuery = Callable[[Any, ClaimedJob], Any]
# The names of the steps whose functions have called the current code.
_enclosing_step_names: ContextVar[tuple[str, ...]] = ContextVar(
    "leasequeue_enclosing_step_names", default=()
)


class StepStoreUnavailable(Exception):
    """A step query failed, but may succeed on a retry.

    `retry_delay` is the time to wait first, in seconds. `is_outage` is True if the
    database is unreachable, and False if the server responds but may be rejecting the
    statement.
    """

    def __init__(self, retry_delay: float, is_outage: bool) -> None:
        self.retry_delay, self.is_outage = retry_delay, is_outage


class BaseStepStore:
    """Base class for reading and recording steps. Each method immediately returns a Future.

    Subclasses implement `_submit_query()`, which determines the thread that runs the query.
    """

    database: str

    def read_step_names(self, job: ClaimedJob) -> Future[Any]:
        """Read the names of the steps that the job's earlier attempts have completed."""
        return self._submit_query(lambda: get_step_names(self._get_job_queryset(), job))

    def read_step_result(self, job: ClaimedJob, name: str) -> Future[Any]:
        """Read the result of a recorded step."""
        return self._submit_query(
            lambda: get_step_result(self._get_job_queryset(), job, name)
        )

    def record_step(
        self, job: ClaimedJob, name: str, result: str, seconds: float, first: bool
    ) -> Future[Any]:
        """Record a step's result. The Future's value is False if the job's row was locked."""
        return self._submit_query(
            lambda: self._get_job_queryset().record_step(
                job, name, result, seconds, first=first
            )
        )

    def update_open_step(self, job: ClaimedJob, query: OpenStepQuery) -> Future[Any]:
        """Run a query for a loop, sleep or signal. Its value is None if the row was locked."""
        return self._submit_query(lambda: query(self._get_job_queryset(), job))

    def _get_job_queryset(self) -> Any:
        # Look up the model lazily, since tasks may import this module (through
        # JobContext) before the models are loaded.
        return apps.get_model("leasequeue", "Job").objects.using(self.database)

    def _submit_query(self, call: Callable[[], Any]) -> Future[Any]:
        raise NotImplementedError


class _RecordedStep(NamedTuple):
    """The result that a step returned in an earlier run."""

    result: Any


class StepRunner:
    """The steps of one run. Any thread or coroutine of the task may use this object."""

    def __init__(self, context: Any, job: ClaimedJob, store: BaseStepStore) -> None:
        self.context, self.job, self._step_store = context, job, store
        self._worker_pid = os.getpid()
        self._lock = threading.Lock()
        # The names of the steps that this run has started.
        self._started_step_names: set[str] = set()
        # The steps that are currently running. Each key is a future that completes when
        # the step ends, and its value is the id of the step's thread.
        self._running_steps: dict[Future[None], int] = {}
        # The unfinished asyncio tasks that have started steps.
        self._asyncio_tasks_with_steps: set[asyncio.Task[Any]] = set()
        # The names of the steps that earlier runs recorded, or None until they are loaded.
        self._recorded_step_names: set[str] | None = None
        self._has_recorded_step = False
        # The names of the steps inside which JobSuspended was raised.
        self._suspended_step_names: set[str] = set()
        #: For each unfinished loop, the function that stores its position.
        self.loop_savers: list[Callable[[], WaitGenerator]] = []

    def run(
        self,
        name: str,
        func: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Run a step, record its result and return it. See JobContext.step()."""
        check_not_in_event_loop("step", "await context.astep(...)")
        if iscoroutinefunction(func):
            raise TypeError(
                f"Step {name!r} is a coroutine function. Make the task `async def`, and use "
                "'await context.astep(...)'."
            )
        with self.reserve_name(name):
            recorded = run_generator_blocking(self._load_recorded_result(name))
            if recorded is not None:
                return recorded.result
            started_at = clock.now()
            with self._propagate_suspension(name):
                value = self._call_sync_step(name, func, args, kwargs)
            seconds = clock.now() - started_at
            value, text = _serialize_result(name, value)
            run_generator_blocking(self._record_result(name, text, seconds))
            return value

    async def arun(
        self,
        name: str,
        func: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Async version of run(). A sync function is called in a thread.

        Finished work is recorded even if the step is cancelled in the meantime: this
        method waits for the thread, and briefly for the database.
        """
        self.track_asyncio_task()
        with self.reserve_name(name):
            recorded = await run_generator_async(self._load_recorded_result(name))
            if recorded is not None:
                return recorded.result
            started_at, cancel = clock.now(), None
            with self._propagate_suspension(name):
                if iscoroutinefunction(func):
                    value = await func(*args, **kwargs)
                else:
                    value, cancel = await call_in_thread(
                        self._call_sync_step, name, func, args, kwargs
                    )
                    if inspect.isawaitable(value):
                        value = await value
            seconds = clock.now() - started_at
            value, text = _serialize_result(name, value)
            await run_generator_async(
                self._record_result(name, text, seconds),
                _CANCELLED_STEP_GRACE_SECONDS,
                cancel,
            )
            return value

    def track_asyncio_task(self) -> None:
        """Register the current asyncio task for cancellation if the run ends without success."""
        caller = asyncio.current_task()
        if caller is not None and caller not in self._asyncio_tasks_with_steps:
            self._asyncio_tasks_with_steps.add(caller)
            caller.add_done_callback(self._asyncio_tasks_with_steps.discard)

    def update_open_step(self, query: OpenStepQuery) -> WaitGenerator:
        """Run a query for a loop, sleep or signal, and return the step's state."""
        return self._write_when_unlocked(
            lambda: self._step_store.update_open_step(self.job, query)
        )

    def suspend(self, outcome: Snoozed | Released) -> WaitGenerator:
        """Store the positions of the loops, and end the run by raising JobSuspended.

        The context keeps the outcome, so it applies even if the task catches the exception.
        """
        # A task that caught this error would skip its sleep. The end of the run tries
        # again, and logs a failure.
        with contextlib.suppress(Error):
            yield from self._save_loops()
        with self._lock:
            self.context.suspension = self.context.suspension or outcome
        self.check_not_suspended()

    def check_not_suspended(self) -> None:
        """Raise JobSuspended if a sleep, wait or loop has already suspended the job."""
        if self.context.suspension is not None:
            self._suspended_step_names.update(_enclosing_step_names.get())
            raise JobSuspended(f"Job {self.job.id} continues in a later run.")

    def check_not_timed_out(self) -> None:
        """Raise JobTimeout if the time limit has interrupted the task."""
        if self.context.limit.was_interrupted:
            raise JobTimeout

    def check_run_continues(self) -> None:
        """Raise an exception if the run must not begin another step or item."""
        self.check_not_suspended()
        self.context.check()
        if self.context.has_ended:
            raise JobRunAborted(self.job.id, "its task has ended")

    def wait_for_running_steps(self, deadline: float | None) -> None:
        """Wait for the steps running in other threads, after the task has ended without success.

        No new step can start at this point. `deadline` is the `clock.now()` time at
        which to give up, or None to wait indefinitely. Then store the positions of the loops.
        """
        with StallDetectionPause():
            run_generator_blocking(self._wait_for_other_threads(deadline))
            run_generator_blocking(self._try_to_save_loops())

    async def await_running_steps(self, deadline: float | None) -> None:
        """Async version of wait_for_running_steps().

        It first cancels the task's other coroutines that have started steps.
        """
        current_task, loop = asyncio.current_task(), asyncio.get_running_loop()
        others = [
            task
            for task in tuple(self._asyncio_tasks_with_steps)
            if task is not current_task and task.get_loop() is loop
        ]
        for task in others:
            task.cancel("The task of its job has ended.")
        if others:
            remaining = None if deadline is None else max(deadline - clock.now(), 0)
            await asyncio.wait(others, timeout=remaining)
        await run_generator_async(self._wait_for_other_threads(deadline))
        await run_generator_async(self._try_to_save_loops())

    def _save_loops(self) -> WaitGenerator:
        for save in tuple(self.loop_savers):
            yield from save()

    def _try_to_save_loops(self) -> WaitGenerator:
        """Store the positions of the loops, without letting a failure change the outcome."""
        try:
            yield from with_timeout(self._save_loops(), _LAST_POSITIONS_SECONDS)
        except JobRunAborted:
            pass  # The lost lease is logged with the outcome.
        except Exception as error:
            text = ": the last position of its loop was not stored (%s), so items may repeat."
            log_job_message(logger.warning, self.job, text, type(error).__name__)

    def _wait_for_other_threads(self, deadline: float | None) -> WaitGenerator:
        """Wait for the steps running in other threads.

        Steps that were started in the current thread are skipped. If one is still
        marked as running, its coroutine was abandoned and will never finish it.
        """
        is_logged = False
        for step, thread in tuple(self._running_steps.items()):
            while thread != threading.get_ident() and not step.done():
                remaining = (
                    _LOG_SLOW_STEP_AFTER_SECONDS
                    if deadline is None
                    else deadline - clock.now()
                )
                if remaining <= 0:
                    return
                yield step, min(remaining, _LOG_SLOW_STEP_AFTER_SECONDS)
                if not is_logged and not step.done():
                    is_logged = True
                    text = (
                        ": its task has returned, and the run is waiting for steps in other "
                        "threads."
                    )
                    log_job_message(logger.info, self.job, text)

    @contextlib.contextmanager
    def _propagate_suspension(self, name: str) -> Iterator[None]:
        """Raise JobSuspended after the block if the step's function has caught it.

        Recording that step would make later runs skip its sleep, wait or loop. Steps that
        only run in parallel with the suspension are still recorded.
        """
        token = _enclosing_step_names.set((*_enclosing_step_names.get(), name))
        try:
            yield
        finally:
            # The garbage collector closes an abandoned coroutine in another context.
            with contextlib.suppress(ValueError):
                _enclosing_step_names.reset(token)
        if name in self._suspended_step_names:
            self.check_not_suspended()

    def _call_sync_step(
        self,
        name: str,
        func: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """Call a sync step function, checking that no transaction is open before or after it."""
        self.check_is_durable(name)
        with self.context.limit.track_connections():
            value = func(*args, **kwargs)
        # Check again, since the function may have left a transaction open.
        self.check_is_durable(name)
        return value

    @contextlib.contextmanager
    def reserve_name(self, name: str) -> Iterator[None]:
        """Reserve the step's name and mark the step as running for the `with` block.

        The name is freed again if the step raises. Raises StepRefused if the step can't
        run.
        """
        get_stored_name(name)
        self.check_not_suspended()
        self.check_is_durable(name)
        with self._lock:
            if name in self._started_step_names:
                reason = "its name was already used in this run"
                raise StepRefused(self.job.id, name, reason)
            self._started_step_names.add(name)
        ended: Future[None] = Future()
        self._running_steps[ended] = threading.get_ident()
        try:
            self.check_run_continues()
            yield
        except BaseException:
            self._started_step_names.discard(name)
            raise
        finally:
            del self._running_steps[ended]
            ended.set_result(None)

    def check_is_durable(self, name: str) -> None:
        """Raise StepRefused if a step can't safely run here.

        Inside a transaction or an atomic task, the step's writes could be rolled back
        after it was recorded as done. Steps are also refused in a process that the task
        has forked.
        """
        reason = None
        if self.context.task is not None and self.context.task.atomic:
            reason = "the task is atomic, so a rollback would undo the step too"
        elif os.getpid() != self._worker_pid:
            reason = "this is a process that the task has forked"
        else:
            for connection in connections.all(initialized_only=True):
                if _is_in_transaction(connection):
                    reason = (
                        f"a transaction is open on {connection.alias!r}, which may yet be "
                        "rolled back. End it before the step, or open it inside the step"
                    )
        if reason is not None:
            raise StepRefused(self.job.id, name, reason)

    def _load_recorded_result(self, name: str) -> WaitGenerator:
        """Return the step's recorded result, or None if the step has to be run."""
        if self._recorded_step_names is None:
            # If this is the job's first run, no step can have been recorded yet, so
            # skip the query.
            recorded_names: set[str] = set()
            if self.job.claims > 1:
                recorded_names = yield from self._query_with_retries(
                    lambda: self._step_store.read_step_names(self.job)
                )
            self._recorded_step_names = recorded_names
        if name not in self._recorded_step_names:
            return None
        result = yield from self._query_with_retries(
            lambda: self._step_store.read_step_result(self.job, name)
        )
        if isinstance(result, BrokenJSON):
            raise ValueError(f"The recorded result of step {name!r} is not JSON.")
        return _RecordedStep(result)

    def _record_result(self, name: str, text: str, seconds: float) -> WaitGenerator:
        """Record the step's result, a JSON string."""
        first = not self._has_recorded_step
        yield from self._write_when_unlocked(
            lambda: self._step_store.record_step(self.job, name, text, seconds, first)
        )
        self._has_recorded_step = True

    def _write_when_unlocked(self, submit: Callable[[], Future[Any]]) -> WaitGenerator:
        """Repeat a write while its result is false, which means that the job's row is locked."""
        pause = _INITIAL_BACKOFF_SECONDS
        self.job.has_steps = True
        while True:
            if result := (yield from self._query_with_retries(submit)):
                return result
            yield from self._sleep_and_check_lease(pause)
            pause = min(pause * 2, _MAX_BACKOFF_SECONDS)

    def _query_with_retries(self, submit: Callable[[], Future[Any]]) -> WaitGenerator:
        """Run a query with retries, and return its result.

        Raises JobRunAborted if the run loses its lease in the meantime.
        """
        rejections = 0
        while True:
            future = submit()
            while not future.done():
                yield future, _LEASE_CHECK_SECONDS
                if not future.done() and self.context.lease_lost:
                    future.cancel()
                    self._raise_if_lease_lost()
            try:
                return future.result()
            except JobRunAborted as error:
                self.context.lose(error.why)
                raise
            except StepStoreUnavailable as unavailable:
                rejections += not unavailable.is_outage
                if (
                    rejections >= _MAX_QUERY_FAILURES
                    and unavailable.__cause__ is not None
                ):
                    raise unavailable.__cause__ from None
                pause = unavailable.retry_delay
            yield from self._sleep_and_check_lease(pause)

    def _sleep_and_check_lease(self, seconds: float) -> WaitGenerator:
        # Sleep in short intervals, since the task's timeout can't interrupt a sleep in progress.
        deadline = clock.now() + seconds
        while (remaining := deadline - clock.now()) > 0:
            self._raise_if_lease_lost()
            # This future never completes, so the wait is a plain sleep.
            yield Future(), min(remaining, _LEASE_CHECK_SECONDS)
        self._raise_if_lease_lost()

    def _raise_if_lease_lost(self) -> None:
        reason = self.context.lost_why
        if reason is not None:
            raise JobRunAborted(self.job.id, reason)


def _serialize_result(name: str, value: Any) -> tuple[Any, str]:
    """Serialize a step's result, and return (value, JSON string).

    If the result had to be converted for JSON, `value` is the converted form. The task
    then sees the same value now as when a retry loads it.
    """
    dump = partial(
        serialization.dump,
        value,
        label=f"step {name!r}",
        max_bytes=conf.max_result_bytes,
        typed=True,
    )
    try:
        if inspect.iscoroutine(value):
            value.close()  # Avoid Python's "never awaited" warning.
        with contextlib.suppress(TypeError):
            return value, dump()
        text = dump(convert=True)
        return serialization.load(text), text
    except (TypeError, ValueError) as error:
        error.add_note(
            "The step has run, but its return value can't be recorded, so a retry would run it "
            "again. Return None or a small value, such as an id."
        )
        raise


def _is_in_transaction(connection: Any) -> bool:
    """Return whether the connection has an open transaction, other than that of a TestCase."""
    if connection.in_atomic_block:
        return not is_test_case_atomic_block(connection, -1)
    settings = connection.settings_dict
    return connection.connection is not None and (
        settings["AUTOCOMMIT"] and not connection.autocommit
    )


def check_not_in_event_loop(method: str, async_form: str) -> None:
    """Raise SynchronousOnlyOperation if a blocking method of the context is used in async code."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise SynchronousOnlyOperation(
        f"context.{method}() would block the event loop: use '{async_form}'."
    )
