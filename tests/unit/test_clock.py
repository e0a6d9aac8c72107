"""Tests for validating and formatting durations."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_leasequeue.clock import MAX_DURATION_SECONDS, to_seconds
from django_leasequeue.utils.time_formats import format_duration


@given(st.integers(0, int(MAX_DURATION_SECONDS)) | st.floats(0, MAX_DURATION_SECONDS))
def test_number_is_read_as_seconds(value):
    """A number keeps its value and is converted to a float."""
    assert to_seconds(value, label="delay") == value
    assert type(to_seconds(value, label="delay")) is float


@given(st.timedeltas(timedelta(0), timedelta(seconds=MAX_DURATION_SECONDS)))
def test_timedelta_is_converted_to_seconds(value):
    assert to_seconds(value, label="delay") == value.total_seconds()


@pytest.mark.parametrize("value", [None, True, False, "5", b"5", [5], 5j])
def test_non_duration_raises_type_error(value):
    """Booleans are rejected too, although bool is a subclass of int."""
    with pytest.raises(
        TypeError, match=r"^delay must be seconds .a number. or a timed"
    ):
        to_seconds(value, label="delay")


@pytest.mark.parametrize(
    ("value", "expected_text"),
    [
        (float("nan"), "finite"),
        (float("-inf"), "finite"),
        (float("inf"), "finite"),
        (-1, "at least 2 seconds, not -1"),
        (timedelta(seconds=1), "at least 2 seconds, not 1"),
        (-(10**400), "at least 2 seconds"),
        (MAX_DURATION_SECONDS + 1, "at most 3,155,760,000 seconds"),
        (10**400, "at most"),
        (timedelta.max, "at most"),
    ],
)
def test_a_duration_out_of_range_is_a_value_error(value, expected_text):
    """The error for a negative, infinite or NaN duration names the argument."""
    with pytest.raises(ValueError, match=f"^delay must be .*{expected_text}"):
        to_seconds(value, label="delay", minimum=2)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (-1, "0 seconds"),
        (60, "1 minute"),
        (119, "119 seconds"),
        (179, "3 minutes"),
        (3599, "1 hour"),
        (89 * 60, "1 h 29 min"),
        (48 * 3600 - 1, "2 days"),
        (71 * 3600, "2 d 23 h"),
        (30.9 * 86400, "31 days"),
    ],
)
def test_formatted_duration_is_rounded(value, text):
    assert format_duration(value) == text
