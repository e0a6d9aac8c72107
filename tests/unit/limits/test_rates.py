"""Tests for rate limits: validation and the sliding window algorithm."""

import random
from bisect import bisect_right
from datetime import timedelta

import pytest

from django_leasequeue import Concurrency, Rate
from django_leasequeue.conf import conf
from django_leasequeue.limits.window import (
    MAX_EXACT_START_TIMES,
    MICROS_PER_SECOND,
    RateWindow,
)
from django_leasequeue.tasks.options import TaskOptions


@pytest.mark.parametrize(
    ("values", "error", "expected_text"),
    [
        (("", 1, 1), ValueError, "rate key"),
        ((100, 1, 1), TypeError, "rate key"),
        (("k", 0, 1), ValueError, "at least 1"),
        (("k", 1.5, 1), TypeError, "limit of a rate"),
        (("k", 1, 0), ValueError, "per must be at least"),
        (("k", 1, "1m"), TypeError, "per must be seconds"),
    ],
)
def test_invalid_rate(values, error, expected_text):
    with pytest.raises(error, match=expected_text):
        Rate(*values)


@pytest.mark.parametrize(
    ("cost", "error", "expected_text"),
    [
        (0, ValueError, "cost of a rate must be at least 1"),
        (1.5, TypeError, "cost of a rate must be an int"),
        (True, TypeError, "cost of a rate must be an int"),
        (11, ValueError, "cost of 11 could never start.* is 10. Split the work"),
    ],
)
def test_invalid_cost(cost, error, expected_text):
    with pytest.raises(error, match=expected_text):
        Rate("k", 10, per=1, cost=cost)


def test_period_may_be_a_timedelta():
    assert Rate("k", 1, per=timedelta(minutes=1)) == Rate("k", 1, per=60)


@pytest.mark.parametrize(
    ("options", "expected_text"),
    [
        ({"rate": "10/m"}, "must be a Rate"),
        (
            {"rate": Rate("{nobody}", 1, 1)},
            "The rate key .* not one of the task's arguments",
        ),
        ({"rate": [Rate("k", 1, 1)] * 11}, "at most 10"),
        ({"rate": [Rate("k", 5, 1), Rate("k", 99, 1, cost=9)]}, "its own key"),
        ({"concurrency": ["a", "{nobody}"]}, "not one of the task's arguments"),
        ({"concurrency": ["a", Concurrency("b", supersedes=True)]}, "Only the first"),
    ],
)
def test_invalid_task_limits(options, expected_text):
    with pytest.raises((TypeError, ValueError), match=expected_text):
        TaskOptions(name="t", func=lambda customer: None, **options)


@pytest.mark.parametrize(
    ("value", "problem"),
    [(5, "E003"), ({"limit": 5}, "E003"), ([{"limit": 5, "per": 0}], "E004")],
)
def test_invalid_queue_rate_setting(settings, value, problem):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RATE": value}}}
    assert [one.id for one in conf.get_errors()] == [problem]


@pytest.mark.parametrize(
    "limit", [1, 7, MAX_EXACT_START_TIMES, 4 * MAX_EXACT_START_TIMES]
)
def test_window_agrees_with_a_full_history_of_starts(limit):
    """A start is never early and at most one step late, and the stored list is bounded."""
    rng, stored, starts, now = random.Random(limit), [], [], 0
    tolerance = (
        MICROS_PER_SECOND // MAX_EXACT_START_TIMES
        if limit > MAX_EXACT_START_TIMES
        else 0
    )
    for _ in range(2500):
        now += rng.randrange(MICROS_PER_SECOND // limit)
        exact = (
            max(now, starts[-limit] + MICROS_PER_SECOND)
            if len(starts) >= limit
            else now
        )
        now = RateWindow(stored, 1, now).get_next_start_time(limit)
        assert exact <= now <= exact + tolerance
        window = RateWindow(stored, 1, now)
        assert window.get_next_start_time(limit) == now
        window.record_job_start()
        stored = window.recent_starts
        starts.append(now)
        assert len(starts) - bisect_right(starts, now - MICROS_PER_SECOND) <= limit
        assert len(stored) <= 2 * MAX_EXACT_START_TIMES + 1


def test_start_times_are_merged_once_the_window_has_many_starts():
    window = RateWindow([[1, MAX_EXACT_START_TIMES - 1]], 1, 2)
    window.record_job_start()
    window = RateWindow(window.job_starts_to_save, 1, 3)
    window.record_job_start()
    assert window.job_starts_to_save == [[1, MAX_EXACT_START_TIMES - 1], [3, 2]]


def test_refund_finds_a_start_that_was_merged_into_a_later_one():
    window = RateWindow([[1000, 300]], 1, 2000)
    window.record_job_start(400)
    assert window.refund(1000, 100)
    assert (window.job_starts_to_save, window.usage) == ([[2000, 600]], 600)


@pytest.mark.parametrize("started_at", [999, 5000, 20_000])
def test_refund_of_an_old_or_missing_start_takes_nothing_from_others(started_at):
    window = RateWindow([[1000, 5], [10_000, 5]], 1, 1_000_999)
    assert not window.refund(started_at, 5)
    assert window.job_starts_to_save == [[1000, 5], [10_000, 5]]
