"""Calls the task of one job, and returns the outcome. It does not write the job's row.

It looks the task up, refuses a job that keeps ending its workers, reads the arguments, calls
the task, and has outcome_rules.py say what the returned value or the exception means. Whatever a
task does ends its own run and no more. Tasks with `atomic=True` are run by atomic.py.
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
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.run.connection_threads import (
    ConnectionThreads,
    CoroutineConnections,
)
from django_leasequeue.worker.run.connections import JobConnections
from django_leasequeue.worker.run.forks import ForkBarrier
from django_leasequeue.worker.run.middleware import MiddlewareStack, around
from django_leasequeue.worker.run.outcome_rules import (
    failure,
    let_go,
    max_recoveries,
    outcome_of_error,
    outcome_of_value,
    transaction_left_open,
    unknown_task,
    workers_lost,
)
from django_leasequeue.worker.run.timeout import RunTimeLimit

# What a task returns that has done no work yet.
_NOT_RUN = {
    CoroutineType: "a coroutine that was not awaited",
    GeneratorType: "a generator that was never iterated",
    AsyncGeneratorType: "an async generator that was never iterated",
}


def run(
    job: ClaimedJob, context: JobContext, begin: Callable[[], None] | None = None
) -> Outcome:
    """Run a job's task in this thread and return the outcome. Never raises.

    For `async def` tasks too, in an event loop of its own. A process that the task forked and
    that comes back from the task is ended. `begin()` is called before the task, unless the
    task can't be called at all.
    """
    try:
        call = prepare(job, context)
        if not isinstance(call, Call):
            return call
        if begin is not None:
            begin()
        return let_go(perform(job, context, call))
    except Exception as error:
        return unexpected(job, error)


async def arun(
    job: ClaimedJob,
    context: JobContext,
    threads: ConnectionThreads,
    begin: Callable[[], Awaitable[None]] | None = None,
) -> Outcome:
    """Run the job of an `async def` task in this event loop; otherwise as run() does.

    Once it uses Django's connections, it has a thread of `threads` to itself. Raises
    CancelledError if the caller cancels it: such a run has no outcome, and the job is to be given
    back. A CancelledError of the task's own making is a failed attempt.
    """
    try:
        call = prepare(job, context)
        if not isinstance(call, Call):
            return call
        if begin is not None:
            await begin()
        return let_go(await _perform_here(job, context, call, threads))
    except Exception as error:
        return unexpected(job, error)
    finally:
        context.limit.end()


def unexpected(job: ClaimedJob, error: Exception) -> Outcome:
    """Return the outcome of a run in which the worker's own code raised: a failed attempt.

    So the fault neither loses the job nor has it run for ever.
    """
    log_about(logger.error, job, " could not be run.", error=error)
    return let_go(failure(job, None, error))


@dataclass(slots=True)
class Call:
    """A task with its arguments in place: `function()` runs it."""

    task: TaskOptions
    function: Callable[[], Any]


def prepare(job: ClaimedJob, context: JobContext) -> Call | Outcome:
    """Return the call of the job's task, or the outcome of a job that can't be called."""
    try:
        task = registry.get(job.task)
    except UnknownTask as error:
        return unknown_task(job, error)
    if job.recoveries or job.lost_alone:
        limit = max_recoveries(job, task)
        # A worker that was lost while it ran other jobs too may be their doing. That counts
        # only with a limit of 0: such a task is never run again after a loss.
        if max(job.lost_alone, min(job.recoveries, 1)) > limit:
            return workers_lost(job, limit)
    try:
        args = _parsed(job.args, "args", list)
        kwargs = {} if job.kwargs == "{}" else _parsed(job.kwargs, "kwargs", dict)
        task.bind(args, kwargs)
    except (TypeError, ValueError) as error:
        return failure(job, task, error)
    if task.takes_context:
        args = [context, *args]
    return Call(task, partial(task.func, *args, **kwargs))


def _parsed(text: str, what: str, kind: type) -> Any:
    """Return the value of a JSON text. Raises ValueError or TypeError if it is no `kind`."""
    try:
        value = serialization.load(text)
    except (TypeError, ValueError) as error:
        raise ValueError(f"The job's {what} are not JSON: {error}") from error
    if not isinstance(value, kind):
        raise TypeError(
            f"The job's {what} are a {type(value).__name__}, not a {kind.__name__}."
        )
    return value


def perform(job: ClaimedJob, context: JobContext, call: Call) -> Outcome:
    """Call the task in this thread, within the middleware; see perform_within()."""
    within = around(job, context)
    # The middleware of an async task is entered in the event loop.
    with nullcontext() if within is None or call.task.is_async else within:
        try:
            return perform_within(within, job, context, call)
        finally:
            context.limit.end()


def perform_within(
    within: MiddlewareStack | None, job: ClaimedJob, context: JobContext, call: Call
) -> Outcome:
    """Call the task in this thread, with its connections looked after.

    `within`: the middleware, which has been entered, unless the task is `async def`. The caller
    ends the time limit.
    """
    with JobConnections() as own:
        with context.limit.track_connections():
            if call.task.is_async:
                # Around it all: what the task raises must not reach the event loop, which
                # SystemExit and KeyboardInterrupt would end.
                outcome = async_to_sync(_awaited)(within, job, context, call)
            else:
                outcome = _called(within, job, context, call)
        if context.limit.is_exceeded or context.lost_database:
            # The task may have been interrupted in the middle of a statement, or the
            # connection lead to a server that takes no writes any more.
            own.distrust()
    if own.left_open:
        return transaction_left_open(job, call.task, outcome, own.left_open)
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


async def _perform_here(
    job: ClaimedJob, context: JobContext, call: Call, threads: ConnectionThreads
) -> Outcome:
    """Await an `async def` task in this event loop; see arun()."""
    within = around(job, context)
    async with _TrackedConnections(threads, context.limit) as own:
        # In an asyncio.Task of its own, so that a task that cancels itself is told apart from a
        # caller that cancels this run.
        running = asyncio.create_task(
            _awaited(within, job, context, call, asyncio.current_task())
        )
        outcome = await running
        if context.limit.is_exceeded or context.lost_database:
            own.distrust()
    if own.left_open:
        return transaction_left_open(job, call.task, outcome, own.left_open)
    return outcome


def _called(
    within: MiddlewareStack | None, job: ClaimedJob, context: JobContext, call: Call
) -> Outcome:
    """Call a plain task, within its time limit, and return the outcome.

    Without success its steps in other threads have ended, too, before the job may run again.
    """
    limit = context.limit
    before = origins.enter(origins.of_job(job.id))
    limit.start()
    try:
        try:
            with ForkBarrier():
                value = limit.call(call.function)
            value = value_to_store(call, value)
        except BaseException as error:
            limit.stop()
            if within is not None:
                within.error = error
            outcome = outcome_of_error(job, call.task, context, error)
        else:
            limit.stop()
            outcome = outcome_of_value(job, call.task, context, value)
        if type(outcome) is not Succeeded and (steps := context.end()) is not None:
            steps.finish(_patience(context, outcome))
        return outcome
    finally:
        _end_if_in_time(limit)
        origins.leave(before)


async def _awaited(
    within: MiddlewareStack | None,
    job: ClaimedJob,
    context: JobContext,
    call: Call,
    caller: asyncio.Task[Any] | None = None,
) -> Outcome:
    """Await an `async def` task, within the middleware and its time limit.

    `caller`: the asyncio.Task of the worker that awaits this one, if there is one.
    """
    async with within or nullcontext():
        limit = context.limit
        before = origins.enter(origins.of_job(job.id))
        limit.start()
        try:
            try:
                with ForkBarrier(), limit.in_coroutine():
                    value = await call.function()
                value = value_to_store(call, value)
            except BaseException as error:
                limit.stop()
                if within is not None:
                    within.error = error
                is_cancel = isinstance(error, asyncio.CancelledError)
                if is_cancel and caller and caller.cancelling():
                    raise
                outcome = outcome_of_error(job, call.task, context, error)
            else:
                limit.stop()
                outcome = outcome_of_value(job, call.task, context, value)
            if type(outcome) is not Succeeded and (steps := context.end()) is not None:
                await steps.afinish(_patience(context, outcome))
            return outcome
        finally:
            _end_if_in_time(limit)
            origins.leave(before)


def _end_if_in_time(limit: RunTimeLimit) -> None:
    """End the time limit, unless the run has timed out.

    Then the limit lasts until the run's connections are closed. That can hang on a lock that the
    interrupt left held, or on a sync_to_async() call that outlasts its coroutine.
    """
    if not limit.is_exceeded:
        limit.end()


def _patience(context: JobContext, outcome: Outcome) -> float | None:
    """Return until when to wait for steps that outlast their task; None: until they end.

    A job that has ended must not be run again because one of them takes longer than the timeout,
    after which the process is killed.
    """
    return context.limit.deadline if isinstance(outcome, Failed | Cancelled) else None


def value_to_store(call: Call, value: Any) -> Any:
    """Return what the task returned, as the API that made the task wants it stored.

    Raises UnsupportedResult, and TypeError for a coroutine or generator that has not run.
    """
    if type(value) in _NOT_RUN:
        what = _NOT_RUN[type(value)]
        if hasattr(value, "close"):
            value.close()  # else Python warns that it was never awaited
        raise TypeError(
            f"The task returned {what}. Make the task a plain function or `async def` that "
            "does the work before it returns."
        )
    return (
        value if call.task.adapter is None else call.task.adapter.value_to_store(value)
    )
