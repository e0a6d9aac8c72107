"""The JobContext of a run in a test, which injects simulated faults and can skip sleeps."""

from collections.abc import Awaitable, Callable
from functools import partial
from threading import Event
from typing import Any

from asgiref.sync import sync_to_async

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.leases.claimed_job import ClaimedJob
from django_leasequeue.jobs.leases.lease_guard import row_with_claim_token
from django_leasequeue.models import Job
from django_leasequeue.states import StepKind
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.testing import faults
from django_leasequeue.worker.context import JobContext
from django_leasequeue.worker.steps.loops import ResumableLoop
from django_leasequeue.worker.steps.waits import Wait, clean_end

# Without a limit, a task that polls and sleeps forever would hang the test.
MAX_SKIPPED_SLEEPS = 1000


class InlineContext(JobContext):
    """A JobContext that injects simulated faults."""

    has_crashed = False
    _skipped_sleep_count = 0

    def __init__(
        self, job: ClaimedJob, task: TaskOptions | None, skip_sleeps: bool
    ) -> None:
        self._shutdown, self._skips_sleeps = Event(), skip_sleeps
        super().__init__(job, task, self._shutdown)

    def inject_fault(self, point: str, *, raise_on_crash: bool) -> None:
        """Inject the fault for this point of the run, if any.

        If `raise_on_crash` is true, a simulated crash aborts the task by raising
        SimulatedCrash.
        """
        fault = faults.trigger_fault_at(point, self._job.task)
        if fault is None:
            return
        if fault.kind == faults.SHUTDOWN:
            self._shutdown.set()
        elif fault.kind == faults.CRASH:
            self.has_crashed = True
            self._step_runner.crash = faults.SimulatedCrash
            if raise_on_crash:
                raise faults.SimulatedCrash
        else:
            rows = row_with_claim_token(Job.objects.using(self.database), self._job)
            rows.update(processing_until=DatabaseNow(-1))
            self.lose("as the test asked")

    def step(self, name: str, func: Any, /, *args: Any, **kwargs: Any) -> Any:
        value = super().step(name, func, *args, **kwargs)
        self.inject_fault(name, raise_on_crash=True)
        return value

    async def astep(
        self,
        name: str,
        func: Callable[..., Awaitable[Any] | Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        value = await super().astep(name, func, *args, **kwargs)
        await sync_to_async(self.inject_fault)(name, raise_on_crash=True)
        return value

    def atomic_step(self, name: str, func: Any, /, *args: Any, **kwargs: Any) -> Any:
        value = super().atomic_step(name, func, *args, **kwargs)
        self.inject_fault(name, raise_on_crash=True)
        return value

    async def aatomic_step(
        self, name: str, func: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        value = await super().aatomic_step(name, func, *args, **kwargs)
        await sync_to_async(self.inject_fault)(name, raise_on_crash=True)
        return value

    def _create_loop(self, name: str, *args: Any) -> ResumableLoop:
        loop = super()._create_loop(name, *args)
        loop.after_item = partial(self.inject_fault, name, raise_on_crash=True)
        return loop

    def _wait(self, wait: Wait) -> Any:
        value = super()._wait(self._shorten_if_skipped(wait))
        self.inject_fault(wait.name, raise_on_crash=True)
        return value

    async def _await(self, wait: Wait) -> Any:
        value = await super()._await(self._shorten_if_skipped(wait))
        await sync_to_async(self.inject_fault)(wait.name, raise_on_crash=True)
        return value

    def _shorten_if_skipped(self, wait: Wait) -> Wait:
        if not (self._skips_sleeps and wait.kind is StepKind.SLEEP):
            return wait
        clean_end(wait)  # An invalid duration must fail as it would in a worker.
        self._skipped_sleep_count += 1
        if self._skipped_sleep_count > MAX_SKIPPED_SLEEPS:
            raise AssertionError(
                f"The task is still running after {MAX_SKIPPED_SLEEPS} skipped sleeps. Test it "
                "with IMMEDIATE off and run_jobs(through=...)."
            )
        return wait._replace(until=0)
