"""Implement `context.sleep()` and `context.wait_for()`, which end the run instead of blocking.

The first run to reach such a call records when the wait is over, and snoozes the job
until then. The next run replays the task's steps, and gets past the call. A wait
with reminders also wakes its job for each of them, and stays open meanwhile.
"""

import contextlib
import inspect
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from django_leasequeue import clock
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.jobs.steps.lookups import get_repeated_wait_name, get_stored_name
from django_leasequeue.jobs.steps.open_steps import (
    StepState,
    advance_sleep,
    advance_wait,
)
from django_leasequeue.jobs.steps.records import Record
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.states import StepKind
from django_leasequeue.tasks.time_arguments import clean_end_time
from django_leasequeue.worker.error_redaction import note_result
from django_leasequeue.worker.interruption.control_flow import raise_if_returned
from django_leasequeue.worker.steps.generators import (
    WaitGenerator,
    is_in_event_loop,
    run_generator_async,
    run_generator_blocking,
)
from django_leasequeue.worker.steps.runner import StepRunner

MIN_REMINDER_SECONDS = 1


class Wait(NamedTuple):
    """The arguments of a call of sleep() or wait_for(). `until` is the duration or timeout."""

    kind: StepKind
    name: str
    until: clock.Duration | datetime
    remind: Callable[[], object] | None = None
    remind_every: clock.Duration | None = None


class OpenWait(NamedTuple):
    """A wait that isn't over: the run's outcome, and the step name of a reminder that is due."""

    outcome: Snoozed
    reminder: str | None = None


def pass_or_suspend(steps: StepRunner, wait: Wait) -> Any:
    """Return the signal's value, or None for a sleep. Suspend the job if the wait isn't over."""
    state = run_generator_blocking(_advance(steps, wait))
    if isinstance(state, OpenWait):
        if state.reminder:
            steps.run(state.reminder, partial(_remind, steps, wait))
        run_generator_blocking(steps.suspend(state.outcome))
    return state


async def apass_or_suspend(steps: StepRunner, wait: Wait) -> Any:
    """Async version of pass_or_suspend()."""
    async with steps.in_coroutine():
        state = await run_generator_async(_advance(steps, wait))
        if isinstance(state, OpenWait):
            if state.reminder:
                await steps.arun(state.reminder, partial(_remind, steps, wait))
            await run_generator_async(steps.suspend(state.outcome))
        return state


def _advance(steps: StepRunner, wait: Wait) -> WaitGenerator:
    """Begin or end the wait. Return its value, or an OpenWait."""
    with _fail_on_error(steps):
        stored_name, until = get_stored_name(wait.name, wait.kind), clean_end(wait)
        interval = _clean_reminder(wait)
        steps.check_is_durable(stored_name)
    signal, journal = wait.name if wait.kind is StepKind.SIGNAL else None, steps.journal
    with steps.reserve_name(stored_name):
        earlier = [] if signal is None else steps.errors.get_earlier()
        yield from steps.synchronize()
        steps.errors.make_final(earlier, stored_name)
        timeouts = 0 if signal is None else _replay_timeout(steps, wait, stored_name)
        if timeouts:
            stored_name = get_repeated_wait_name(wait.name, timeouts)
        record = yield from journal.find(stored_name, wait.kind)
        if record is not None and record.ended_at is not None:
            return (yield from journal.read_result(record))
        details = steps.describe_call(earlier)
        if wait.remind:
            details["reminds"] = True
        sleep = partial(advance_sleep, wake_at=record and record.wake_at)
        # A wait that has gained reminders may replace several shorter ones.
        advance = partial(advance_wait, replaces_timeout=_gains_reminders(wait, record))
        step: StepState = yield from steps.queries.write(
            sleep if signal is None else advance, stored_name, until, details
        )
        if signal is not None and step.ended_at and not step.signalled_at:
            journal.timeouts[signal][timeouts + 1] = Record(
                0, stored_name, details=details
            )
            journal.passed_timeouts[signal] = timeouts + 1
            raise SignalTimeout(steps.job.id, signal)
    if step.ended_at is None:
        assert step.wake_at is not None
        wake_at, reminder = step.wake_at, None
        if interval is not None:
            # Only the latest reminder is due, however late the run is.
            number = (step.now - step.recorded_at) // interval
            wake_at = min(wake_at, step.recorded_at + (number + 1) * interval)
            if record is not None and number > 0:
                # A task can wait for one signal several times, so name the wait's record too.
                reminder = f"reminder#{record.pk}.{number}:{signal}"
        return OpenWait(Snoozed(wake_at - step.now, wake_at, signal), reminder)
    if isinstance(step.result, BrokenJSON):
        raise ValueError(f"The recorded value of the signal {signal!r} is not JSON.")
    note_result(steps.job, step.result)
    return step.result


def _remind(steps: StepRunner, wait: Wait) -> Awaitable[None] | None:
    """Call a reminder and discard its result, which may not be storable."""

    async def finish(result: Awaitable[object]) -> None:
        with _fail_on_error(steps):
            raise_if_returned(await result)

    assert wait.remind is not None
    # The next reminder would get the records of this one's steps, and skip them.
    steps.scopes.get()[-1].is_reminder = True
    with _fail_on_error(steps):
        result = raise_if_returned(wait.remind())
    return finish(result) if inspect.isawaitable(result) else None


@contextlib.contextmanager
def _fail_on_error(steps: StepRunner) -> Iterator[None]:
    """Fail the run even if the task catches the block's error, and so would skip the wait."""
    try:
        yield
    except Exception as error:
        steps.fail(error)
        raise


def _replay_timeout(steps: StepRunner, wait: Wait, stored_name: str) -> int:
    """Raise SignalTimeout if this wait has timed out in an earlier run.

    Otherwise return the number of earlier waits for the signal, which have all timed out.
    """
    signal, journal, place = wait.name, steps.journal, steps.scopes.get_place()
    timeouts = journal.timeouts[signal]
    # A late answer for one item must not reach the next.
    if timeouts and (other_item := journal.get_other_item(timeouts[len(timeouts)])):
        raise journal.refuse_shared_name(stored_name, other_item)
    for number in range(journal.passed_timeouts[signal] + 1, len(timeouts) + 1):
        journal.passed_timeouts[signal] = number
        record = timeouts[number]
        # A step that has failed and is called again waits anew.
        is_from_earlier_call = any(
            isinstance(call, int) and call < place.get(step, 0)
            for step, call in record.place.items()
        )
        if not is_from_earlier_call and not journal.get_other_place(record):
            if _gains_reminders(wait, record):
                # That may have been only the first of several waits that this one replaces.
                raise steps.refuse(
                    stored_name,
                    "it has timed out before it had `remind`, so the task would ignore a "
                    "later signal. Keep the old code until such jobs have finished",
                )
            raise SignalTimeout(steps.job.id, signal)
    return len(timeouts)


def _gains_reminders(wait: Wait, record: Record | None) -> bool:
    """Return whether the wait has reminders that it lacked when the record was written."""
    return bool(wait.remind and record and "reminds" not in (record.details or {}))


def clean_end(wait: Wait) -> timedelta | datetime:
    """Validate the end of a wait, and return it as a timedelta or a datetime in UTC."""
    is_sleep = wait.kind is StepKind.SLEEP
    label = "The duration of sleep()" if is_sleep else "The timeout of wait_for()"
    return clean_end_time(wait.until, label=label)


def _clean_reminder(wait: Wait) -> timedelta | None:
    """Validate the reminder of a wait, and return its interval, or None if there is none."""
    if wait.remind is None and wait.remind_every is None:
        return None
    if not callable(wait.remind) or wait.remind_every is None:
        raise TypeError(
            "A reminder needs both `remind`, a function without arguments, and "
            "`remind_every`. Don't call the function: pass it, as in "
            "remind=partial(send_reminder, pk)."
        )
    if inspect.iscoroutinefunction(wait.remind) and not is_in_event_loop():
        raise TypeError(
            "`remind` is a coroutine function. Use 'await context.await_for(...)'."
        )
    seconds = clock.to_seconds(
        wait.remind_every, label="remind_every", minimum=MIN_REMINDER_SECONDS
    )
    return timedelta(seconds=seconds)
