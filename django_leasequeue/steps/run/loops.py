"""Implement `context.each()`, a loop that a later run of its job continues.

An item is done once the task asks for the next one. The position is stored after each
batch, after a second, and when the run ends without success.
"""

from collections.abc import AsyncIterator, Iterator
from typing import Any

from asgiref.sync import sync_to_async

from django_leasequeue import clock
from django_leasequeue.jobs import events
from django_leasequeue.outcomes import Released
from django_leasequeue.states import StepKind
from django_leasequeue.steps.lookups import get_stored_name
from django_leasequeue.steps.open_steps import StepState, advance_loop
from django_leasequeue.steps.run.generators import (
    WaitGenerator,
    run_generator_async,
    run_generator_blocking,
)
from django_leasequeue.steps.run.loop_sources import Position, get_source
from django_leasequeue.steps.run.runner import StepRunner
from django_leasequeue.validation import check_integer

DEFAULT_BATCH_SIZE = 100
# Slow items are stored at this interval, without waiting for the end of their batch.
SAVE_INTERVAL_SECONDS = 1.0


class ResumableLoop:
    """One call of each() or aeach()."""

    _position: Position

    def __init__(
        self, steps: StepRunner, name: str, items: object, batch_size: int
    ) -> None:
        self._stored_name = get_stored_name(name, StepKind.LOOP)
        check_integer("batch_size", batch_size)
        self._source = get_source(items)
        self._steps, self._name, self._batch_size = steps, name, batch_size
        self._saved_position: Position | None = None
        self._saved_at = clock.now()

    def iterate(self) -> Iterator[Any]:
        """Yield the items that no earlier run has finished."""
        run, source = run_generator_blocking, self._source
        if not run(self._load()):
            return
        run(self._begin(self._saved_position or source.get_start()))
        while batch := source.read_batch(self._position, self._batch_size):
            for key, item in batch:
                run(self._before_item())
                yield item
                self._mark_done(key)
            run(self._save())
        run(self._finish())

    async def aiterate(self) -> AsyncIterator[Any]:
        """Async version of iterate()."""
        self._steps.track_asyncio_task()
        run = run_generator_async
        get_start = sync_to_async(self._source.get_start)
        read_batch = sync_to_async(self._source.read_batch)
        if not await run(self._load()):
            return
        await run(self._begin(self._saved_position or await get_start()))
        while batch := await read_batch(self._position, self._batch_size):
            for key, item in batch:
                await run(self._before_item())
                yield item
                self._mark_done(key)
            await run(self._save())
        await run(self._finish())

    def _load(self) -> WaitGenerator:
        """Load the stored position, if any. Return False if an earlier run ended the loop."""
        with self._steps.reserve_name(self._stored_name):
            step: StepState = yield from self._steps.update_open_step(
                lambda rows, job: advance_loop(rows, job, self._stored_name)
            )
        if step.result is not None:
            self._saved_position = Position(**step.result)
        return step.ended_at is None

    def _begin(self, position: Position) -> WaitGenerator:
        if position.source != self._source.description:
            raise ValueError(
                f"The loop {self._name!r} got {self._source.description}, but {position.source} "
                "in an earlier run, so it can't tell which are done. Build a list in "
                "context.step(), and rename a loop if you change its items."
            )
        self._position = position
        self._steps.loop_savers.append(self._save)
        yield from self._save()

    def _before_item(self) -> WaitGenerator:
        self._steps.check_run_continues()
        if self._steps.context.stopping:
            yield from self._steps.suspend(Released(why=events.WORKER_SHUTDOWN))
        if clock.now() - self._saved_at >= SAVE_INTERVAL_SECONDS:
            yield from self._save()

    def _mark_done(self, key: str | None) -> None:
        # The item isn't done if the body has caught JobSuspended or JobTimeout, or if its
        # writes may yet be rolled back.
        self._steps.check_not_suspended()
        self._steps.check_not_timed_out()
        self._steps.check_is_durable(self._stored_name)
        done = self._position.done + 1
        total = max(self._position.total, done)
        self._position = self._position._replace(done=done, total=total, key=key)

    def _finish(self) -> WaitGenerator:
        # Rows may have left the queryset since they were counted.
        self._position = self._position._replace(total=self._position.done)
        self._steps.loop_savers.remove(self._save)
        yield from self._save(has_ended=True)

    def _save(self, has_ended: bool = False) -> WaitGenerator:
        """Store the position if it has changed, and report it as the job's progress."""
        position = self._position
        if position == self._saved_position and not has_ended:
            return
        # Another thread may save this loop too. Each query stores the latest position, so
        # that their order doesn't matter.
        yield from self._steps.update_open_step(
            lambda rows, job: advance_loop(
                rows, job, self._stored_name, self._position._asdict(), has_ended
            )
        )
        self._saved_position, self._saved_at = position, clock.now()
        self._steps.context.progress(position.done, position.total, self._name)
