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

from django_leasequeue.exceptions import Cancel, Discard, Retry, Snooze, UnknownTask
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.outcomes import Cancelled, Failed, Outcome, Succeeded
from django_leasequeue.private_api.event_loops import get_running_loop_or_none
from django_leasequeue.tasks import origins, registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.values import serialization
from django_leasequeue.tasks.values.arguments import (
    may_have_annotated_values,
    rebuild_arguments,
)
from django_leasequeue.worker.connections.connection_threads import (
    AsyncTaskConnections,
    DatabaseThreadPool,
)
from django_leasequeue.worker.connections.job_connections import JobConnections
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.interruption.program_marks import set_thread_owner
from django_leasequeue.worker.interruption.programs import end_programs
from django_leasequeue.worker.interruption.sigterm import (
    arelease_on_sigterm,
    release_on_sigterm,
)
from django_leasequeue.worker.interruption.timeout import RunTimeLimit
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.run import leftover_state
from django_leasequeue.worker.run.forks import ExitForkedProcesses
from django_leasequeue.worker.run.log_capture import LoggingForJob
from django_leasequeue.worker.run.middleware import (
    MiddlewareStack,
    get_middleware_stack,
)
from django_leasequeue.worker.run.outcome_rules import (
    failed_attempt_outcome,
    get_max_recoveries,
    get_outcome_for_exception,
    get_outcome_for_return_value,
    open_transaction_outcome,
    strip_traceback_locals,
    too_many_crashes_outcome,
    unknown_task_outcome,
)

# If a task returns one of these types, its body has not actually run. The values
# describe each type in the error message.
_LAZY_RESULT_TYPES = {
    CoroutineType: "a coroutine that was not awaited",
    GeneratorType: "a generator that was never iterated",
    AsyncGeneratorType: "an async generator that was never iterated",
}


def run_task(
    job: ClaimedJob, context: JobContext, begin: Callable[[], None] | None = None
) -> Outcome:
    """Run a job's task in this thread and return the outcome. Never raises.

    An `async def` task runs in its own event loop. If the task forks and the forked
    process returns from the task, that process exits. `begin()` is called before the
    task, unless the task can't be called at all.
    """
    try:
        call = prepare_task_call(job, context)
        if not isinstance(call, TaskCall):
            return call
        with LoggingForJob(job):
            if begin is not None:
                begin()
            return strip_traceback_locals(execute_with_middleware(job, context, call))
    except Exception as error:
        return internal_error_outcome(job, error)


async def arun_task(
    job: ClaimedJob,
    context: JobContext,
    threads: DatabaseThreadPool,
    begin: Callable[[], Awaitable[None]] | None = None,
) -> Outcome:
    """Async version of run_task(): run an `async def` task in the current event loop.

    When the task first uses a Django connection, it gets its own thread from `threads`.
    If the caller cancels this coroutine, CancelledError is raised: the run has no
    outcome, and the job must be released. A CancelledError that the task causes itself
    is a failed attempt.
    """
    try:
        call = prepare_task_call(job, context)
        if not isinstance(call, TaskCall):
            return call
        with LoggingForJob(job):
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


def prepare_task_call(job: ClaimedJob, context: JobContext) -> TaskCall | Outcome:
    """Return the job's task bound to its arguments, or an outcome if it can't be called."""
    try:
        task = registry.get_for_job(job.task, job.trace_context)
    except UnknownTask as error:
        return unknown_task_outcome(job, error)
    if job.recoveries or job.lost_alone:
        limit = get_max_recoveries(job, task)
        # Fail a job that keeps crashing its workers. A crash only counts if no other
        # job was running in the process, since the other job may have caused it. If the
        # limit is 0, however, every crash counts.
        if max(job.lost_alone, min(job.recoveries, 1)) > limit:
            return too_many_crashes_outcome(job, task)
    try:
        args = _parse_arguments(job.args, "args", list)
        kwargs = (
            {} if job.kwargs == "{}" else _parse_arguments(job.kwargs, "kwargs", dict)
        )
        task.bind(args, kwargs)
        if may_have_annotated_values(job.args, job.kwargs):
            args, kwargs = rebuild_arguments(task, args, kwargs)
    except (TypeError, ValueError) as error:
        return failed_attempt_outcome(job, task, error)
    if task.takes_context:
        args = [context, *args]
    return TaskCall(task, partial(task.func, *args, **kwargs))


def _parse_arguments(text: str, field_name: str, expected_type: type) -> Any:
    """Parse the JSON string of the job's args or kwargs.

    Raises ValueError for invalid JSON, and TypeError if the value is not of
    `expected_type`.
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
    """Call the task in this thread, inside its middleware, and return the outcome."""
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
    """Call the task in this thread, clean up its database connections, and return the outcome.

    For a sync task, the caller must already have entered `middleware`. For an `async
    def` task, it is entered here. The caller must call `context.limit.end()`
    afterwards.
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
        if context.limit.is_exceeded or (
            context.was_interrupted and type(outcome) is not Succeeded
        ):
            end_programs(job)
        if (
            context.limit.is_exceeded
            or context.was_interrupted
            or context.lost_database
        ):
            # Don't reuse the connections. A timeout or context.interrupt() may have hit
            # the task in the middle of a statement. After an outage, they may point
            # to a server that no longer accepts writes.
            job_connections.close_connections_on_exit()
    if job_connections.open_transaction_aliases:
        return open_transaction_outcome(
            job, call.task, outcome, job_connections.open_transaction_aliases
        )
    return outcome


class _TimeLimitedConnections(AsyncTaskConnections):
    """Manages an async task's database connections, and cancels its queries if it times out."""

    def __init__(self, threads: DatabaseThreadPool, limit: RunTimeLimit) -> None:
        super().__init__(threads)
        self._time_limit = limit

    def submit(self, call: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(
            self._call_with_connection_tracking, partial(call, *args, **kwargs)
        )

    def _call_with_connection_tracking(self, call: Callable[[], Any]) -> Any:
        with self._time_limit.track_connections():
            return call()


async def _execute_in_event_loop(
    job: ClaimedJob, context: JobContext, call: TaskCall, threads: DatabaseThreadPool
) -> Outcome:
    """Await an `async def` task in the current event loop. See arun_task()."""
    middleware = get_middleware_stack(job, context)
    async with _TimeLimitedConnections(threads, context.limit) as job_connections:
        # Run the job in its own asyncio.Task, so that two kinds of CancelledError can
        # be distinguished: the job cancelling itself (a failure), and the worker
        # cancelling this coroutine.
        running = asyncio.create_task(
            _await_async_task(middleware, job, context, call, asyncio.current_task())
        )
        outcome = await running
        if context.limit.is_exceeded and job.has_programs:
            await context.limit.aend_programs(job)
        if context.limit.is_exceeded or context.lost_database:
            job_connections.close_connections_on_exit()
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

    The task may have started steps (`context.step()` calls) in other threads. If it
    doesn't succeed, wait for those steps, so that they can't overlap with a retry of
    the job.
    """
    limit, running_loop = context.limit, get_running_loop_or_none()
    previous_origin = origins.set_dispatch_origin(origins.format_job_origin(job.id))
    previous_owner = set_thread_owner(job)
    limit.start()
    try:
        try:
            with ExitForkedProcesses():
                try:
                    value = limit.call_with_timeout(call.function)
                except Exception as error:
                    release_on_sigterm(job, context, error)
                    raise
                finally:
                    context.close_interruptible_block()
                    # Deciding the outcome may need a query.
                    leftover_state.restore_running_loop(running_loop)
            value = prepare_return_value(call, value)
        except BaseException as error:
            limit.record_task_end()
            if middleware is not None:
                middleware.task_error = error
            leftover_state.replace_process_if_spoiled()
            outcome = get_outcome_for_exception(job, call.task, context, error)
        else:
            limit.record_task_end()
            outcome = get_outcome_for_return_value(job, call.task, context, value)
        if type(outcome) is not Succeeded and (steps := context.end()) is not None:
            steps.wait_for_running_steps(
                _get_deadline_for_running_steps(context, outcome)
            )
        return outcome
    finally:
        _end_time_limit_unless_exceeded(limit)
        set_thread_owner(previous_owner)
        origins.restore_dispatch_origin(previous_origin)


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
        limit, context.main_task = context.limit, asyncio.current_task()
        previous_origin = origins.set_dispatch_origin(origins.format_job_origin(job.id))
        limit.start()
        try:
            try:
                with ExitForkedProcesses(), limit.cancel_coroutine_at_deadline():
                    try:
                        value = await call.function()
                    except Exception as error:
                        await arelease_on_sigterm(job, context, error)
                        raise
                value = prepare_return_value(call, value)
            except BaseException as error:
                limit.record_task_end()
                if middleware is not None:
                    middleware.task_error = error
                is_cancel = isinstance(error, asyncio.CancelledError)
                if is_cancel and caller and caller.cancelling():
                    raise
                leftover_state.replace_process_if_spoiled()
                outcome = get_outcome_for_exception(job, call.task, context, error)
            else:
                limit.record_task_end()
                outcome = get_outcome_for_return_value(job, call.task, context, value)
            if type(outcome) is not Succeeded and (steps := context.end()) is not None:
                await steps.await_running_steps(
                    _get_deadline_for_running_steps(context, outcome)
                )
            return outcome
        finally:
            context.main_task = None
            _end_time_limit_unless_exceeded(limit)
            origins.restore_dispatch_origin(previous_origin)


def _end_time_limit_unless_exceeded(limit: RunTimeLimit) -> None:
    """Stop enforcing the time limit, unless the run has timed out.

    A timed-out run still has to close its database connections, and that can hang, so
    the limit stays active until then. For example, the interrupted task may have left a
    lock held, or one of its sync_to_async() calls may still be running.
    """
    if not limit.is_exceeded:
        limit.end()


def _get_deadline_for_running_steps(
    context: JobContext, outcome: Outcome
) -> float | None:
    """Return the time at which to stop waiting for the steps of a task that has ended.

    A task can end while its `context.step()` calls are still running in other threads.
    If the job will run again anyway, return None to wait indefinitely. At worst, a step
    then exceeds the task's timeout, and the process is killed.

    If the job has failed or been cancelled, killing the process would wrongly make the
    job run again. In that case, return the time at which the task times out.
    """
    return context.limit.deadline if isinstance(outcome, Failed | Cancelled) else None


def prepare_return_value(call: TaskCall, value: Any) -> Any:
    """Check a task's return value and return it, converted if the task is from django.tasks.

    Raises TypeError if the value is a coroutine or generator, since its code has not
    run. Raises UnsupportedResult if the conversion fails. An exception such as Retry,
    which the task has returned by mistake, is raised.
    """
    cls = value if type(value) is type else type(value)
    if issubclass(cls, (Retry, Snooze, Cancel, Discard)):
        raise value
    if type(value) in _LAZY_RESULT_TYPES:
        description = _LAZY_RESULT_TYPES[type(value)]
        if hasattr(value, "close"):
            value.close()  # Avoid Python's "never awaited" warning.
        raise TypeError(
            f"The task returned {description}. Make the task a plain function or `async def` that "
            "does the work before it returns."
        )
    return (
        value
        if call.task.framework_adapter is None
        else call.task.framework_adapter.normalize_result(value)
    )
