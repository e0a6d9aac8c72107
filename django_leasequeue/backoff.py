"""Backoff strategies, which compute the delay before a failed job's next attempt."""

import inspect
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django_leasequeue.clock import (
    MAX_DURATION_SECONDS,
    Duration,
    remaining_to_seconds,
    to_seconds,
)
from django_leasequeue.exceptions import EndRun, LeaseQueueError


@dataclass(frozen=True, slots=True)
class Exponential:
    """A retry delay that starts at `base` and is multiplied by `factor` after each attempt.

    The delay never exceeds `max`. `base` and `max` are seconds or timedeltas.

    `jitter`, from 0 to 1, shortens each delay by a random fraction up to that value.
    This spreads out the retries of jobs that failed together, even once their delays
    have reached `max`.
    """

    base: Duration = 1
    factor: float = 2
    max: Duration = 300
    jitter: float = 0.25

    def __post_init__(self) -> None:
        to_seconds(
            self.base, label="base", minimum=0.001
        )  # A base of 0 would never grow.
        _check_base_within_max(self.base, self.max)
        _check_number_in_range(self.factor, "factor", 1, math.inf)
        _check_number_in_range(self.jitter, "jitter", 0, 1)

    def __call__(self, attempt: int) -> float:
        """Return the delay in seconds after the given attempt (numbered from 1)."""
        base, max_delay = (
            to_seconds(self.base, label="base"),
            to_seconds(self.max, label="max"),
        )
        try:
            wait = base * float(self.factor) ** (attempt - 1)
        except OverflowError:
            wait = max_delay
        return _apply_jitter(min(wait, max_delay), self.jitter)


@dataclass(frozen=True, slots=True)
class Linear:
    """A retry delay that starts at `base` and grows by `step` after each attempt, up to `max`.

    All three are seconds or timedeltas, and `step` defaults to `base`. `jitter`, from 0
    to 1, shortens each delay by a random fraction up to that value.
    """

    base: Duration
    step: Duration | None = None
    max: Duration = 300
    jitter: float = 0.25

    def __post_init__(self) -> None:
        _check_base_within_max(self.base, self.max)
        if self.step is not None:
            to_seconds(self.step, label="step")
        _check_number_in_range(self.jitter, "jitter", 0, 1)

    def __call__(self, attempt: int) -> float:
        """Return the delay in seconds after the given attempt (numbered from 1)."""
        base, max_delay = (
            to_seconds(self.base, label="base"),
            to_seconds(self.max, label="max"),
        )
        step = base if self.step is None else to_seconds(self.step, label="step")
        return _apply_jitter(min(base + step * (attempt - 1), max_delay), self.jitter)


@dataclass(frozen=True, slots=True)
class Fixed:
    """A constant retry delay, in seconds or as a timedelta. 0 retries immediately.

    `jitter`, from 0 to 1, shortens each delay by a random fraction up to that value. It
    is off by default.
    """

    delay: Duration
    jitter: float = 0

    def __post_init__(self) -> None:
        to_seconds(self.delay, label="delay")
        _check_number_in_range(self.jitter, "jitter", 0, 1)

    def __call__(self, attempt: int) -> float:
        """Return the delay in seconds, which is the same for every attempt."""
        return _apply_jitter(to_seconds(self.delay, label="delay"), self.jitter)


# A custom backoff is a callable that takes the number of the failed attempt (starting
# at 1) and returns the delay.
type Backoff = Exponential | Linear | Fixed | Callable[[int], Duration]


class BrokenBackoff(LeaseQueueError):
    """A task's backoff raised, or returned something that is not a duration."""

    def __init__(self, backoff: Any, attempt: Any, why: str) -> None:
        self.backoff, self.attempt, self.why = backoff, attempt, why
        super().__init__(
            f"The backoff {_get_backoff_name(backoff)} returned no valid delay "
            f"after attempt {attempt}: {why}"
        )


def get_retry_delay(backoff: Backoff, attempt: int) -> timedelta:
    """Return the delay between the given attempt (numbered from 1) and the next one.

    The delay never exceeds the backoff's `max`. The result of a custom callable is
    capped at clock.MAX_DURATION_SECONDS. Raise ValueError if `attempt` is less than 1.
    Raise BrokenBackoff if the callable raises or doesn't return a number or timedelta.
    A negative result means no delay.
    """
    if attempt < 1:
        raise ValueError(
            f"Attempts are numbered from 1, so there is no attempt {attempt}."
        )
    try:
        wait: Any = backoff(attempt)
    except (Exception, EndRun) as error:
        raise BrokenBackoff(
            backoff, attempt, f"it raised {type(error).__name__}."
        ) from error
    if inspect.iscoroutine(wait):
        wait.close()  # Avoid the "never awaited" warning.
    if type(wait) is int:
        wait = min(wait, int(MAX_DURATION_SECONDS))
    elif type(wait) is float and math.isfinite(wait):
        wait = min(wait, MAX_DURATION_SECONDS)
    elif isinstance(wait, timedelta):
        wait = min(wait, timedelta(seconds=MAX_DURATION_SECONDS))
    try:
        raw: Any = wait
        return timedelta(seconds=remaining_to_seconds(raw, label="the wait"))
    except (TypeError, ValueError) as error:
        raise BrokenBackoff(backoff, attempt, str(error)) from error


def get_backoff_error(backoff: object) -> str | None:
    """Return an error message if the object isn't a valid backoff, otherwise None.

    The message starts with a verb ("must be ..."), so that the caller can put the
    option's name in front of it.
    """
    if isinstance(backoff, type):
        return f"is the class {backoff.__name__}, not an instance: call it"
    if not callable(backoff):
        type_name = type(backoff).__name__
        return f"must be Exponential, Linear, Fixed or a callable, not {type_name}"
    if inspect.iscoroutinefunction(backoff):
        return "must be a synchronous function, not an async one"
    return None


def _apply_jitter(wait: float, jitter: float) -> float:
    return wait * (1 - jitter * random.random())


def _check_base_within_max(base: Duration, max_delay: Duration) -> None:
    if to_seconds(max_delay, label="max") < to_seconds(base, label="base"):
        raise ValueError(f"max ({max_delay}) must not be below base ({base}).")


def _check_number_in_range(
    value: float, label: str, minimum: float, maximum: float
) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(f"{label} must be a number, not {type(value).__name__}.")
    if not minimum <= value <= maximum or value == math.inf:
        upper = "" if maximum == math.inf else f" and at most {maximum}"
        raise ValueError(f"{label} must be at least {minimum}{upper}, not {value}.")


def _get_backoff_name(backoff: object) -> str:
    return getattr(backoff, "__qualname__", type(backoff).__qualname__)
