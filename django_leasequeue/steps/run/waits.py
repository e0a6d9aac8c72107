"""Implement `context.sleep()` and `context.wait_for()`, which end the run instead of blocking.

The first run to reach such a call records when the wait is over, and snoozes the job
until then. The next run replays the task's steps, and gets past the call.
"""

from datetime import datetime, timedelta
from math import inf
from typing import NamedTuple

from django_leasequeue import clock
from django_leasequeue.exceptions import SignalTimeout
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.outcomes import Snoozed
from django_leasequeue.states import StepKind
from django_leasequeue.steps.lookups import get_stored_name
from django_leasequeue.steps.open_steps import StepState, advance_wait
from django_leasequeue.steps.run.generators import WaitGenerator
from django_leasequeue.steps.run.runner import StepRunner
from django_leasequeue.tasks.time_arguments import clean_end_time


class Wait(NamedTuple):
    """The arguments of a call of sleep() or wait_for(). `until` is the duration or timeout."""

    kind: StepKind
    name: str
    until: clock.Duration | datetime


def pass_or_suspend(steps: StepRunner, wait: Wait) -> WaitGenerator:
    """Return the signal's value, or None for a sleep. Suspend the job if the wait isn't over."""
    stored_name, until = get_stored_name(wait.name, wait.kind), clean_end(wait)
    signal = wait.name if wait.kind is StepKind.SIGNAL else None
    with steps.reserve_name(stored_name):
        step: StepState = yield from steps.update_open_step(
            lambda rows, job: advance_wait(rows, job, wait.kind, stored_name, until)
        )
    if step.ended_at is None:
        assert step.wake_at is not None
        yield from steps.suspend(Snoozed(step.wake_at - step.now, step.wake_at, signal))
    if signal is not None and step.signalled_at is None:
        raise SignalTimeout(steps.job.id, signal)
    if isinstance(step.result, BrokenJSON):
        raise ValueError(f"The recorded value of the signal {signal!r} is not JSON.")
    return step.result


def clean_end(wait: Wait) -> timedelta | datetime:
    """Validate the end of a wait, and return it as a timedelta or a datetime in UTC."""
    is_sleep = wait.kind is StepKind.SLEEP
    label = "The duration of sleep()" if is_sleep else "The timeout of wait_for()"
    # A duration such as `deadline - timezone.now()` is negative when the job wakes up.
    if (
        isinstance(wait.until, int | float | timedelta)
        and clock.to_seconds(wait.until, label=label, minimum=-inf) < 0
    ):
        return timedelta(0)
    return clean_end_time(wait.until, label=label)
