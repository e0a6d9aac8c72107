"""End a run whose task has steps running in other threads or coroutines."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

from django_leasequeue import clock
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.worker.reporting.log import log_job_message, logger
from django_leasequeue.worker.steps.generators import WaitGenerator, run_generator_async

# Log a message when a run has waited this long for steps in other threads.
_LOG_SLOW_STEP_AFTER_SECONDS = 10.0
# How long a suspension waits for the steps of other coroutines. There is a limit, because
# such a step may be waiting for the suspended coroutine.
MAX_SUSPENSION_DELAY_SECONDS = 30.0
_POLL_INTERVAL_SECONDS = 0.1


class RunningSteps:
    """The steps that a run is executing, and the asyncio tasks that have started steps."""

    def __init__(self, job: ClaimedJob) -> None:
        self.job = job
        # Each key is a future that completes when a step ends. Its value is the step's
        # name and the id of its thread.
        self._steps: dict[Future[None], tuple[str, int]] = {}
        self._asyncio_tasks: set[asyncio.Task[Any]] = set()
        #: The names of the steps inside which JobSuspended was raised.
        self.suspended_names: set[str] = set()

    @contextlib.contextmanager
    def track(self, name: str) -> Iterator[None]:
        """Mark a step as running for the `with` block."""
        ended: Future[None] = Future()
        self._steps[ended] = name, threading.get_ident()
        try:
            yield
        finally:
            del self._steps[ended]
            ended.set_result(None)

    def track_asyncio_task(self) -> None:
        """Register the current asyncio task for cancellation if the run ends without success."""
        caller = asyncio.current_task()
        if caller is not None and caller not in self._asyncio_tasks:
            self._asyncio_tasks.add(caller)
            caller.add_done_callback(self._asyncio_tasks.discard)

    async def prepare_suspension(self, context: Any) -> None:
        """Let the running steps finish, and then stop the task's main coroutine.

        The next run would have to repeat a cancelled step. The main coroutine is cancelled
        because gather() and wait() can return JobSuspended instead of raising it.
        """
        seconds = MAX_SUSPENSION_DELAY_SECONDS
        if context.deadline is not None:
            seconds = min(seconds, (context.deadline - clock.now()) / 2)
        await run_generator_async(
            self._wait_for_unsuspended_steps(clock.now() + seconds)
        )
        # Only the first coroutine to get here stops the main one.
        main_task, context.main_task = context.main_task, None
        if (
            main_task not in (None, asyncio.current_task())
            and main_task.get_loop() is asyncio.get_running_loop()
            and not context.has_ended
        ):
            main_task.cancel("Its job continues in a later run.")
            # The cancellation may propagate to this coroutine, and a TaskGroup would repeat
            # it. Prevent both from interrupting the task's `finally` blocks.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
            main_task.uncancel()

    def _wait_for_unsuspended_steps(self, deadline: float) -> WaitGenerator:
        for step, (name, _) in tuple(self._steps.items()):
            while not (
                step.done() or name in self.suspended_names or clock.now() >= deadline
            ):
                yield step, _POLL_INTERVAL_SECONDS

    async def cancel_other_coroutines(self, deadline: float | None) -> None:
        """Cancel the other coroutines that have started steps, and wait for their cleanup."""
        current_task, loop = asyncio.current_task(), asyncio.get_running_loop()
        others = [
            task
            for task in tuple(self._asyncio_tasks)
            if task is not current_task and task.get_loop() is loop
        ]
        for task in others:
            task.cancel("The task of its job has ended.")
        if others:
            remaining = None if deadline is None else max(deadline - clock.now(), 0)
            await asyncio.wait(others, timeout=remaining)

    def wait_for_other_threads(self, deadline: float | None) -> WaitGenerator:
        """Wait for the steps running in other threads.

        Steps that were started in the current thread are skipped. If one is still
        marked as running, its coroutine was abandoned and will never finish it.
        """
        is_logged = False
        for step, (_, thread) in tuple(self._steps.items()):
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
