"""Tests for delays between attempts: bounds, growth and custom backoff functions."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_leasequeue.backoff import (
    BrokenBackoff,
    Exponential,
    Fixed,
    Linear,
    get_backoff_error,
    get_retry_delay,
)
from django_leasequeue.clock import MAX_DURATION_SECONDS

attempts = st.integers(1, 100_000)
jitters = st.floats(0, 1)
waits = st.floats(0.001, 10_000) | st.timedeltas(
    timedelta(milliseconds=1), timedelta(hours=3)
)


def to_seconds(duration):
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    return duration


@pytest.mark.parametrize("jitter", [0, 0.25, 1])
@pytest.mark.parametrize("factor", [2, 5, 2.5, 10**400])
@pytest.mark.parametrize("attempt", [16, 47, 1_100, 100_000])
def test_exponential_never_overflows(attempt, factor, jitter):
    """However large the exponent is, the delay is `max` minus the jitter."""
    backoff = Exponential(base=1, factor=factor, max=300, jitter=jitter)
    assert timedelta(seconds=300 * (1 - jitter)) <= get_retry_delay(backoff, attempt)
    assert get_retry_delay(backoff, attempt) <= timedelta(seconds=300)


@pytest.mark.parametrize("attempt", [16, 47, 1_100, 100_000])
def test_unbounded_callable_is_capped(attempt):
    """The delay from an unbounded function is capped at a century and doesn't overflow."""
    wait = get_retry_delay(lambda number: 5**number, attempt)
    assert wait == timedelta(seconds=min(5**attempt, int(MAX_DURATION_SECONDS)))


@given(base=waits, factor=st.floats(1, 1e300), attempt=attempts, jitter=jitters)
def test_exponential_stays_in_its_bounds(base, factor, attempt, jitter):
    """The delay is never negative or greater than `max`."""
    max_delay = to_seconds(base) * 50
    backoff = Exponential(base, factor, max=max_delay, jitter=jitter)
    assert (
        timedelta(0)
        <= get_retry_delay(backoff, attempt)
        <= timedelta(seconds=max_delay)
    )


@given(base=waits, step=st.none() | waits, attempt=attempts, jitter=jitters)
def test_linear_stays_in_its_bounds(base, step, attempt, jitter):
    """The delay is never negative or greater than `max`."""
    max_delay = to_seconds(base) * 50
    backoff = Linear(base, step, max=max_delay, jitter=jitter)
    assert (
        timedelta(0)
        <= get_retry_delay(backoff, attempt)
        <= timedelta(seconds=max_delay)
    )


@given(delay=waits, attempt=attempts, jitter=jitters)
def test_fixed_stays_in_its_bounds(delay, attempt, jitter):
    """Jitter only shortens the delay, by at most the given fraction."""
    max_delay = timedelta(seconds=to_seconds(delay))
    wait = get_retry_delay(Fixed(delay, jitter), attempt)
    min_delay = max_delay * (1 - jitter) - timedelta(microseconds=1)
    assert min_delay <= wait <= max_delay


@given(base=waits, factor=st.floats(1, 10), attempt=st.integers(1, 1_000))
def test_exponential_never_shrinks(base, factor, attempt):
    """Without jitter, a later attempt waits as long or longer."""
    backoff = Exponential(base, factor, max=20_000, jitter=0)
    assert get_retry_delay(backoff, attempt) <= get_retry_delay(backoff, attempt + 1)


def test_exponential_doubles_up_to_its_cap():
    """The delay starts at `base` and is multiplied by `factor` until it reaches `max`."""
    backoff = Exponential(base=timedelta(seconds=1), factor=2, max=5, jitter=0)
    waits = [
        get_retry_delay(backoff, attempt).total_seconds() for attempt in (1, 2, 3, 4)
    ]
    assert waits == [1, 2, 4, 5]


def test_linear_grows_by_its_step():
    """The delay starts at `base` and grows by `step`, which defaults to `base`."""
    backoff = Linear(10, timedelta(seconds=5), max=22, jitter=0)
    waits = [
        get_retry_delay(backoff, attempt).total_seconds() for attempt in (1, 2, 3, 4)
    ]
    assert waits == [10, 15, 20, 22]
    assert get_retry_delay(Linear(10, jitter=0), 3) == timedelta(seconds=30)


def test_fixed_has_no_jitter_by_default():
    assert (
        get_retry_delay(Fixed(7), 1)
        == get_retry_delay(Fixed(7), 9)
        == timedelta(seconds=7)
    )
    assert get_retry_delay(Fixed(0), 1) == timedelta(0)


def test_jitter_spreads_jobs_at_the_cap():
    """Jobs whose delay has reached `max` aren't all retried at the same moment."""
    seen = {get_retry_delay(Exponential(max=100, jitter=0.5), 90) for _ in range(50)}
    assert len(seen) > 10
    assert max(seen) <= timedelta(seconds=100)


@pytest.mark.parametrize("wait", [90, 90.0, timedelta(seconds=90)])
def test_a_callable_may_return_seconds_or_a_timedelta(wait):
    """The function receives the attempt number, and its result is used unchanged."""
    attempt_numbers = []
    assert get_retry_delay(
        lambda number: attempt_numbers.append(number) or wait, 4
    ) == timedelta(seconds=90)
    assert attempt_numbers == [4]


@pytest.mark.parametrize("wait", [10**400, 1e300, timedelta.max])
def test_huge_delay_from_callable_is_capped_at_a_century(wait):
    """A delay too large for a database is reduced to the maximum duration."""
    assert get_retry_delay(lambda number: wait, 1) == timedelta(
        seconds=MAX_DURATION_SECONDS
    )


@pytest.mark.parametrize(
    "wait",
    [None, "5", True, float("-inf"), float("nan"), float("inf"), [1]],
)
def test_callable_returning_invalid_delay_raises_broken_backoff(wait):
    """The error message names the function, the attempt and the problem."""

    def strange(attempt):
        return wait

    with pytest.raises(
        BrokenBackoff, match=r"strange returned no valid delay after attempt 2: "
    ):
        get_retry_delay(strange, 2)


def test_callable_that_raises_is_reported_as_broken_backoff():
    """BrokenBackoff keeps the backoff, the attempt number and the original exception."""

    def strange(attempt):
        return 1 / 0

    with pytest.raises(BrokenBackoff, match="it raised ZeroDivisionError") as caught:
        get_retry_delay(strange, 3)
    assert (caught.value.backoff, caught.value.attempt) == (strange, 3)
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_async_callable_raises_broken_backoff():
    """The returned coroutine is closed to avoid a "never awaited" warning."""

    class Later:
        async def __call__(self, attempt):
            return 5

    with pytest.raises(
        BrokenBackoff, match=r"Later returned no valid delay .* not coroutine"
    ):
        get_retry_delay(Later(), 1)


@pytest.mark.parametrize("attempt", [0, -1])
def test_attempts_are_counted_from_one(attempt):
    with pytest.raises(ValueError, match="numbered from 1"):
        get_retry_delay(Fixed(1), attempt)


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: Exponential(base=-1), ValueError, "base must be at least 0.001"),
        (lambda: Exponential(base=0), ValueError, "base must be at least 0.001"),
        (lambda: Exponential(base=True), TypeError, "base must be seconds"),
        (lambda: Exponential(base="1"), TypeError, "base must be seconds"),
        (lambda: Exponential(factor=0.5), ValueError, "factor must be at least 1"),
        (lambda: Exponential(factor=float("inf")), ValueError, "factor must be"),
        (lambda: Exponential(factor=float("nan")), ValueError, "factor must be"),
        (lambda: Exponential(factor="2"), TypeError, "factor must be a number"),
        (lambda: Exponential(jitter=1.1), ValueError, "at least 0 and at most 1"),
        (lambda: Exponential(jitter=True), TypeError, "jitter must be a number"),
        (lambda: Exponential(base=600), ValueError, "max .300. must not be below base"),
        (lambda: Exponential(max=10**400), ValueError, "max must be at most"),
        (lambda: Linear(10, step=-1), ValueError, "step must be at least 0"),
        (lambda: Linear(10, max=float("inf")), ValueError, "max must be a finite"),
        (lambda: Fixed(timedelta(-1)), ValueError, "delay must be at least 0"),
        (lambda: Fixed(1, jitter=-1), ValueError, "jitter must be at least 0"),
    ],
)
def test_invalid_arguments_are_rejected_by_the_constructor(make, error, message):
    with pytest.raises(error, match=message):
        make()


async def async_backoff(attempt):
    return 1


@pytest.mark.parametrize(
    ("backoff", "why"),
    [
        (Exponential(), None),
        (Linear(1), None),
        (Fixed(1), None),
        (lambda attempt: 1, None),
        (Exponential, "is the class Exponential, not an instance: call it"),
        (30, "must be Exponential, Linear, Fixed or a callable, not int"),
        (async_backoff, "must be a synchronous function, not an async one"),
    ],
)
def test_invalid_backoff_is_explained(backoff, why):
    """A class, a plain number and an async function each get a specific message."""
    assert get_backoff_error(backoff) == why
