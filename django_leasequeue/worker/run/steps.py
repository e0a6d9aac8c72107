"""Runs the durable steps of a task: each once in a round of its job, whatever happens.

What a step returned is recorded before the run goes on, and returned in its place by every
later run of the round. See docs/steps.md.
"""

import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections

from django_leasequeue import clock
from django_leasequeue.conf import conf
from django_leasequeue.exceptions import JobRunAborted, StepRefused
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.jobs.claimed_job import ClaimedJob
from django_leasequeue.jobs.steps import LONGEST_STEP, step_names, step_result
from django_leasequeue.private_api.transactions import is_test_case_block
from django_leasequeue.storable_text import breaks_databases
from django_leasequeue.tasks import serialization
from django_leasequeue.worker.liveness import Paused
from django_leasequeue.worker.log import log_about, logger
from django_leasequeue.worker.run.step_waits import Waiting, awaited, in_thread, waited

# Seconds after which a run that waits for the database looks whether it has lost its lease.
_LOOK_EVERY = 0.2
# Seconds after which the log tells that a run waits for steps in threads.
_TOLD_AFTER = 10.0
# Seconds until a row that is locked is tried again, doubled up to the second number.
_FIRST_BUSY_PAUSE = 0.01
_LONGEST_BUSY_PAUSE = 1.0
# Seconds for which a step that is cancelled goes on being recorded once its function has returned:
# less than the grace of a run that is past its timeout.
_RECORDING = 2.0
# So many refusals by a server that answers mean that it does not accept this step.
_SUSPICIOUS = 3


class StoreUnavailable(Exception):
    """The database gave no answer this time.

    `pause`: seconds to wait before the next try. `is_away`: whether the database is out of
    reach; else the server answers, and may not accept the statement.
    """

    def __init__(self, pause: float, is_away: bool) -> None:
        self.pause, self.is_away = pause, is_away


class StepQuestions:
    """Reads and records steps on `database`. Each method returns a Future at once.

    A subclass says in `_ask` which thread does it.
    """

    database: str

    def names(self, job: ClaimedJob) -> Future[Any]:
        """Read the names of the steps that are recorded for the job's round."""
        return self._ask(lambda: step_names(self._jobs(), job))

    def result(self, job: ClaimedJob, name: str) -> Future[Any]:
        """Read the result of a step that is recorded."""
        return self._ask(lambda: step_result(self._jobs(), job, name))

    def record(
        self, job: ClaimedJob, name: str, result: str, seconds: float, first: bool
    ) -> Future[Any]:
        """Record a step; see jobs.steps for the result."""
        return self._ask(
            lambda: self._jobs().record_step(job, name, result, seconds, first=first)
        )

    def _jobs(self) -> Any:
        # By name: tasks import this module, with JobContext, before the models can be imported.
        return apps.get_model("leasequeue", "Job").objects.using(self.database)

    def _ask(self, call: Callable[[], Any]) -> Future[Any]:
        raise NotImplementedError


class _Found(NamedTuple):
    """What a step returned in an earlier run."""

    result: Any


class Steps:
    """The steps of one run. May be used in any thread and any coroutine of its task."""

    def __init__(self, context: Any, job: ClaimedJob, store: StepQuestions) -> None:
        self._context, self._job, self._store = context, job, store
        self._process = os.getpid()
        self._lock = threading.Lock()
        # The names of steps that this run has begun.
        self._used: set[str] = set()
        # Of each step that runs now a future that is done once it has ended, and its thread.
        self._running: dict[Future[None], int] = {}
        # What has taken steps in an event loop and has not ended.
        self._coroutines: set[asyncio.Task[Any]] = set()
        # The names of steps that earlier runs recorded; None until they are read.
        self._known: set[str] | None = None
        self._has_recorded = False

    def run(
        self,
        name: str,
        func: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Return what the step returned, once it is recorded. See JobContext.step."""
        _refuse_event_loop()
        if iscoroutinefunction(func):
            raise TypeError(
                f"Step {name!r} is a coroutine function. Make the task `async def`, and use "
                "'await context.astep(...)'."
            )
        with self._using(name):
            found = waited(self._begin(name))
            if found is not None:
                return found.result
            started_at = clock.now()
            value = self._called(name, func, args, kwargs)
            seconds = clock.now() - started_at
            value, text = _as_recorded(name, value)
            waited(self._end(name, text, seconds))
            return value

    async def arun(
        self,
        name: str,
        func: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Do the same in an event loop; a thread runs a plain function.

        What has been done is recorded although the step is cancelled meanwhile: a thread is waited
        for, and so is the answer of the database, for a moment.
        """
        caller = asyncio.current_task()
        if caller is not None and caller not in self._coroutines:
            self._coroutines.add(caller)
            caller.add_done_callback(self._coroutines.discard)
        with self._using(name):
            found = await awaited(self._begin(name))
            if found is not None:
                return found.result
            started_at, cancel = clock.now(), None
            if iscoroutinefunction(func):
                value = await func(*args, **kwargs)
            else:
                value, cancel = await in_thread(self._called, name, func, args, kwargs)
                if inspect.isawaitable(value):
                    value = await value
            seconds = clock.now() - started_at
            value, text = _as_recorded(name, value)
            await awaited(self._end(name, text, seconds), _RECORDING, cancel)
            return value

    def finish(self, until: float | None) -> None:
        """Wait for the steps that other threads run, once the task has ended without success.

        No further one begins by then: see JobContext.end(). `until`: by `clock.now()`, when to give
        up; None: never.
        """
        with Paused():
            waited(self._others_ended(until))

    async def afinish(self, until: float | None) -> None:
        """Do the same for a task in an event loop; its coroutines that take steps are cancelled."""
        here, loop = asyncio.current_task(), asyncio.get_running_loop()
        others = [
            one
            for one in tuple(self._coroutines)
            if one is not here and one.get_loop() is loop
        ]
        for one in others:
            one.cancel("The task of its job has ended.")
        if others:
            left = None if until is None else max(until - clock.now(), 0)
            await asyncio.wait(others, timeout=left)
        await awaited(self._others_ended(until))

    def _others_ended(self, until: float | None) -> Waiting:
        """Wait for the steps of other threads. One of this thread was left by its coroutine."""
        is_logged = False
        for step, thread in tuple(self._running.items()):
            while thread != threading.get_ident() and not step.done():
                left = _TOLD_AFTER if until is None else until - clock.now()
                if left <= 0:
                    return
                yield step, min(left, _TOLD_AFTER)
                if not is_logged and not step.done():
                    is_logged = True
                    text = (
                        ": its task has returned, and the run is waiting for steps in other "
                        "threads."
                    )
                    log_about(logger.info, self._job, text)

    def _called(
        self,
        name: str,
        func: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        """Call a plain function, outside of any transaction."""
        self._refuse_where_nothing_lasts(name)
        with self._context.limit.track_connections():
            value = func(*args, **kwargs)
        # Once more, since the function may have left a transaction open.
        self._refuse_where_nothing_lasts(name)
        return value

    @contextlib.contextmanager
    def _using(self, name: str) -> Iterator[None]:
        """Reserve the name for this step, unless it fails, and note that it runs.

        Raises StepRefused.
        """
        _check_name(name)
        self._refuse_where_nothing_lasts(name)
        with self._lock:
            if name in self._used:
                why = "its name was already used in this run"
                raise StepRefused(self._job.id, name, why)
            self._used.add(name)
        ended: Future[None] = Future()
        self._running[ended] = threading.get_ident()
        try:
            yield
        except BaseException:
            self._used.discard(name)
            raise
        finally:
            del self._running[ended]
            ended.set_result(None)

    def _refuse_where_nothing_lasts(self, name: str) -> None:
        """Raise StepRefused where what a step does could be rolled back after it is recorded."""
        why = None
        if self._context.task is not None and self._context.task.atomic:
            why = "the task is atomic, so a rollback would undo the step too"
        elif os.getpid() != self._process:
            why = "this is a process that the task has forked"
        else:
            for connection in connections.all(initialized_only=True):
                if _is_in_transaction(connection):
                    why = (
                        f"a transaction is open on {connection.alias!r}, which may yet be "
                        "rolled back. End it before the step, or open it inside the step"
                    )
        if why is not None:
            raise StepRefused(self._job.id, name, why)

    def _begin(self, name: str) -> Waiting:
        """Return the step's result if it is recorded; else None, and it is to be run."""
        self._context.check()
        if self._context.has_ended:
            raise JobRunAborted(self._job.id, "its task has ended")
        if self._known is None:
            # Before the job's first claim no step can have been recorded.
            known: set[str] = set()
            if self._job.claims > 1:
                known = yield from self._ask(lambda: self._store.names(self._job))
            self._known = known
        if name not in self._known:
            return None
        result = yield from self._ask(lambda: self._store.result(self._job, name))
        if isinstance(result, BrokenJSON):
            raise ValueError(f"The recorded result of step {name!r} is not JSON.")
        return _Found(result)

    def _end(self, name: str, text: str, seconds: float) -> Waiting:
        """Record what the step returned, a JSON text."""
        pause = _FIRST_BUSY_PAUSE
        self._job.has_steps = True
        first = not self._has_recorded
        while True:
            is_recorded = yield from self._ask(
                lambda: self._store.record(self._job, name, text, seconds, first)
            )
            if is_recorded:
                self._has_recorded = True
                return
            yield from self._pause(pause)
            pause = min(pause * 2, _LONGEST_BUSY_PAUSE)

    def _ask(self, ask: Callable[[], Future[Any]]) -> Waiting:
        """Return the answer, asking until there is one. Raises JobRunAborted without a lease."""
        refused = 0
        while True:
            future = ask()
            while not future.done():
                yield future, _LOOK_EVERY
                if not future.done() and self._context.lease_lost:
                    future.cancel()
                    self._refuse_if_lost()
            try:
                return future.result()
            except JobRunAborted as error:
                self._context.lose(error.why)
                raise
            except StoreUnavailable as again:
                refused += not again.is_away
                if refused >= _SUSPICIOUS and again.__cause__ is not None:
                    raise again.__cause__ from None
                pause = again.pause
            yield from self._pause(pause)

    def _pause(self, seconds: float) -> Waiting:
        # In slices: a JobTimeout reaches this thread only between two of them.
        until = clock.now() + seconds
        while (left := until - clock.now()) > 0:
            self._refuse_if_lost()
            yield Future(), min(left, _LOOK_EVERY)  # which nothing ends early
        self._refuse_if_lost()

    def _refuse_if_lost(self) -> None:
        why = self._context.lost_why
        if why is not None:
            raise JobRunAborted(self._job.id, why)


def _check_name(name: Any) -> None:
    if not isinstance(name, str):
        raise TypeError(f"The name of a step must be a str, not {name!r}.")
    if not 0 < len(name) <= LONGEST_STEP:
        raise ValueError(
            f"The name of a step must have 1 to {LONGEST_STEP} characters, not {len(name)}."
        )
    broken = breaks_databases(name)
    if broken:
        raise ValueError(f"The name of a step contains {broken}: {name!r}.")


def _as_recorded(name: str, value: Any) -> tuple[Any, str]:
    """Return a step's result as later runs will get it, and its JSON text."""
    dump = partial(
        serialization.dump,
        value,
        what=f"step {name!r}",
        max_bytes=conf.max_result_bytes,
    )
    try:
        if inspect.iscoroutine(value):
            value.close()  # else Python warns that it was never awaited
        with contextlib.suppress(TypeError):
            return value, dump()
        text = dump(convert=True)
        return serialization.load(text), text
    except (TypeError, ValueError) as error:
        error.add_note(
            "The step has run, but its return value can't be recorded, so a retry would run it "
            "again. Return None or a small JSON value, such as an id."
        )
        raise


def _is_in_transaction(connection: Any) -> bool:
    """Whether this thread has a transaction open there, other than that of a TestCase."""
    if connection.in_atomic_block:
        return not is_test_case_block(connection, -1)
    settings = connection.settings_dict
    return connection.connection is not None and (
        settings["AUTOCOMMIT"] and not connection.autocommit
    )


def _refuse_event_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise SynchronousOnlyOperation(
        "context.step() would block the event loop: use 'await context.astep(...)'."
    )
