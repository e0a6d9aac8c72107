"""Call the task of one job and return the outcome, without writing the job's row.

The runner looks up the task, fails a job that keeps crashing its workers, parses the
arguments and calls the task. outcome_rules.py converts the return value or exception
into an outcome. An exception in a task only ends that task's run. Tasks with
`atomic=True` are run by atomic.py.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

from asgiref.sync import async_to_sync

from django_leasequeue import origins
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, Succeeded
from django_leasequeue.tasks import registry, serialization
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.log import log_job_message, logger
from django_leasequeue.worker.run.connection_threads import (
    ConnectionThreads,
    CoroutineConnections,
)
from django_leasequeue.worker.run.connections import JobConnections
from django_leasequeue.worker.run.forks import ForkBarrier
from django_leasequeue.worker.run.middleware import (
    MiddlewareStack,
    get_middleware_stack,
)
from django_leasequeue.worker.run.outcome_rules import (
    failed_attempt_outcome,
    max_recoveries,
    open_transaction_outcome,
    outcome_of_error,
    outcome_of_value,
    strip_traceback_locals,
    unknown_task_outcome,
    workers_lost_outcome,
)
from django_leasequeue.worker.run.timeout import RunTimeLimit

# Return types that mean that the task's body has not run, with their description for
# the error message.
_LAZY_RESULT_TYPES = {
    CoroutineType: "a coroutine that was not awaited",
    GeneratorType: "a generator that was never iterated",
    AsyncGeneratorType: "an async generator that was never iterated",
}


def run(
    job: ClaimedJob, context: JobContext, begin: Callable[[], None] | None = None
) -> Outcome:
    """Run a job's task in this thread and return the outcome. Never raises.

    An `async def` task runs in its own event loop. If the task forks and the forked
    process returns from the task, that process exits. `begin()` is called before the
    task, unless the task can't be called at all.
    """
    try:
        call = prepare_call(job, context)
        if not isinstance(call, TaskCall):
            return call
        if begin is not None:
            begin()
        return strip_traceback_locals(execute_with_middleware(job, context, call))
    except Exception as error:
        return internal_error_outcome(job, error)


async def arun(
    job: ClaimedJob,
    context: JobContext,
    threads: ConnectionThreads,
    begin: Callable[[], Awaitable[None]] | None = None,
) -> Outcome:
    """Async version of run(), which runs an `async def` task in the current event loop.

    When the task first uses a Django connection, it gets its own thread from `threads`.
    If the caller cancels this coroutine, CancelledError is raised: the run has no
    outcome, and the job must be released. A CancelledError that the task causes itself
    is a failed attempt.
    """
    try:
        call = prepare_call(job, context)
        if not isinstance(call, TaskCall):
            return call
        if begin is not None:
            await begin()
        return strip_traceback_locals(
            await _execute_in_event_loop(job, context, call, threads)
        )
    except Exception as error:
        return internal_error_outcome(job, error)
    finally:
        context.limit.end()


def internal_error_outcome(job: ClaimedJob, error: Exception) -> Outcome:
    """Log an exception in the worker's own code, and return a failed attempt as the outcome.

    This way a bug in the worker neither loses the job nor retries it forever.
    """
    log_job_message(logger.error, job, " could not be run.", error=error)
    return strip_traceback_locals(failed_attempt_outcome(job, None, error))


@dataclass(slots=True)
class TaskCall:
    """A task bound to its arguments. Calling `function()` runs it."""

    task: TaskOptions
    function: Callable[[], Any]


def prepare_call(job: ClaimedJob, context: JobContext) -> TaskCall | Outcome:
    """Return the job's task bound to its arguments, or an outcome if it can't be called."""
    try:
        task = registry.get(job.task)
    except UnknownTask as error:
        return unknown_task_outcome(job, error)
    if job.recoveries or job.lost_alone:
        limit = max_recoveries(job, task)
        # If a worker was lost while it also ran other jobs, one of those may be at
        # fault. Such a loss only counts with a limit of 0, which means that the task
        # never runs again after a loss.
        if max(job.lost_alone, min(job.recoveries, 1)) > limit:
            return workers_lost_outcome(job, limit)
    try:
        args = _parse_arguments(job.args, "args", list)
        kwargs = (
            {} if job.kwargs == "{}" else _parse_arguments(job.kwargs, "kwargs", dict)
        )
        task.bind(args, kwargs)
    except (TypeError, ValueError) as error:
        return failed_attempt_outcome(job, task, error)
    if task.takes_context:
        args = [context, *args]
    return TaskCall(task, partial(task.func, *args, **kwargs))


def _parse_arguments(text: str, field_name: str, expected_type: type) -> Any:
    """Parse the job's args or kwargs. Raises ValueError for bad JSON, TypeError for a
    wrong type.
    """
    try:
        value = serialization.load(text)
    except (TypeError, ValueError) as error:
        raise ValueError(f"The job's {field_name} are not JSON: {error}") from error
    if not isinstance(value, expected_type):
        raise TypeError(
            f"The job's {field_name} are a {type(value).__name__}, not a {expected_type.__name__}."
        )
    return value


def execute_with_middleware(
    job: ClaimedJob, context: JobContext, call: TaskCall
) -> Outcome:
    """Call the task in this thread, inside its middleware. See execute_task()."""
    middleware = get_middleware_stack(job, context)
    # The middleware of an async task is entered in the event loop.
    with nullcontext() if middleware is None or call.task.is_async else middleware:
        try:
            return execute_task(middleware, job, context, call)
        finally:
            context.limit.end()


def execute_task(
    middleware: MiddlewareStack | None,
    job: ClaimedJob,
    context: JobContext,
    call: TaskCall,
) -> Outcome:
    """Call the task in this thread, and clean up its connections afterwards.

    The caller has already entered `middleware`, unless the task is `async def`. The
    caller must also end the time limit.
    """
    with JobConnections() as job_connections:
        with context.limit.track_connections():
            if call.task.is_async:
                # The coroutine catches the task's exceptions itself, because SystemExit
                # and KeyboardInterrupt would stop the event loop.
                outcome = async_to_sync(_await_async_task)(
                    middleware, job, context, call
                )
            else:
                outcome = _call_sync_task(middleware, job, context, call)
        if context.limit.is_exceeded or context.lost_database:
            # The task may have been interrupted in the middle of a statement, or the
            # connection may point to a server that no longer accepts writes.
            job_connections.discard_on_exit()
    if job_connections.open_transaction_aliases:
        return open_transaction_outcome(
            job, call.task, outcome, job_connections.open_transaction_aliases
        )
    return outcome


class _TrackedConnections(CoroutineConnections):
    """The connections of an async task, whose statements are cancelled at its deadline."""

    def __init__(self, threads: ConnectionThreads, limit: RunTimeLimit) -> None:
        super().__init__(threads)
        self._limit = limit

    def submit(self, call: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(self._call_tracked, partial(call, *args, **kwargs))

    def _call_tracked(self, call: Callable[[], Any]) -> Any:
        with self._limit.track_connections():
            return call()


async def _execute_in_event_loop(
    job: ClaimedJob, context: JobContext, call: TaskCall, threads: ConnectionThreads
) -> Outcome:
    """Await an `async def` task in the current event loop. See arun()."""
    middleware = get_middleware_stack(job, context)
    async with _TrackedConnections(threads, context.limit) as job_connections:
        # Use a separate asyncio.Task to distinguish a task that cancels itself from a
        # caller that cancels this run.
        running = asyncio.create_task(
            _await_async_task(middleware, job, context, call, asyncio.current_task())
        )
        outcome = await running
        if context.limit.is_exceeded or context.lost_database:
            job_connections.discard_on_exit()
    if job_connections.open_transaction_aliases:
        return open_transaction_outcome(
            job, call.task, outcome, job_connections.open_transaction_aliases
        )
    return outcome


def _call_sync_task(
    middleware: MiddlewareStack | None,
    job: ClaimedJob,
    context: JobContext,
    call: TaskCall,
) -> Outcome:
    """Call a sync task under its time limit, and return the outcome.

    If the task doesn't succeed, wait for its steps in other threads, so that they end
    before the job can run again.
    """
    limit = context.limit
    previous_origin = origins.set_origin(origins.format_job_origin(job.id))
    limit.start()
    try:
        try:
            with ForkBarrier():
                value = limit.call(call.function)
            value = value_to_store(call, value)
        except BaseException as error:
            limit.stop()
            if middleware is not None:
                middleware.error = error
            outcome = outcome_of_error(job, call.task, context, error)
        else:
            limit.stop()
            outcome = outcome_of_value(job, call.task, context, value)
        if type(outcome) is not Succeeded and (steps := context.end()) is not None:
            steps.finish(_get_steps_deadline(context, outcome))
        return outcome
    finally:
        _end_limit_unless_exceeded(limit)
        origins.restore_origin(previous_origin)


async def _await_async_task(
    middleware: MiddlewareStack | None,
    job: ClaimedJob,
    context: JobContext,
    call: TaskCall,
    caller: asyncio.Task[Any] | None = None,
) -> Outcome:
    """Await an `async def` task inside its middleware and time limit, and return the outcome.

    `caller` is the worker's asyncio.Task that awaits this coroutine, if there is one.
    """
    async with middleware or nullcontext():
        limit = context.limit
        previous_origin = origins.set_origin(origins.format_job_origin(job.id))
        limit.start()
        try:
            try:
                with ForkBarrier(), limit.in_coroutine():
                    value = await call.function()
                value = value_to_store(call, value)
            except BaseException as error:
                limit.stop()
                if middleware is not None:
                    middleware.error = error
                is_cancel = isinstance(error, asyncio.CancelledError)
                if is_cancel and caller and caller.cancelling():
                    raise
                outcome = outcome_of_error(job, call.task, context, error)
            else:
                limit.stop()
                outcome = outcome_of_value(job, call.task, context, value)
            if type(outcome) is not Succeeded and (steps := context.end()) is not None:
                await steps.afinish(_get_steps_deadline(context, outcome))
            return outcome
        finally:
            _end_limit_unless_exceeded(limit)
            origins.restore_origin(previous_origin)


def _end_limit_unless_exceeded(limit: RunTimeLimit) -> None:
    """End the time limit, unless the run has timed out.

    After a timeout the limit stays active until the run's connections are closed.
    Closing can hang on a lock that the interrupt left held, or on a sync_to_async()
    call that outlasts its coroutine.
    """
    if not limit.is_exceeded:
        limit.end()


def _get_steps_deadline(context: JobContext, outcome: Outcome) -> float | None:
    """Return the deadline for steps that outlast their task, or None to wait indefinitely.

    A step that exceeds the timeout gets the process killed. That must not cause a
    failed or cancelled job to run again, so such a job stops waiting at its deadline.
    """
    return context.limit.deadline if isinstance(outcome, Failed | Cancelled) else None


def value_to_store(call: TaskCall, value: Any) -> Any:
    """Return the task's return value, converted by the django.tasks adapter if it has one.

    Raises UnsupportedResult, or TypeError for a coroutine or generator that has not
    run.
    """
    if type(value) in _LAZY_RESULT_TYPES:
        description = _LAZY_RESULT_TYPES[type(value)]
        if hasattr(value, "close"):
            value.close()  # Avoid Python's "never awaited" warning.
        raise TypeError(
            f"The task returned {description}. Make the task a plain function or `async def` that "
            "does the work before it returns."
        )
    return (
        value if call.task.adapter is None else call.task.adapter.value_to_store(value)
    )
