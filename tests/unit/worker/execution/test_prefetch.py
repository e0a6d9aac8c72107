"""Tests for how many jobs a child claims in advance, before a thread is free for them."""

from types import SimpleNamespace

import pytest

from django_leasequeue import clock
from django_leasequeue.worker.execution.prefetch import PrefetchEstimator


@pytest.fixture
def forecast_after(monkeypatch):
    """Return a function that simulates consecutive runs and returns the forecast.

    Its positional arguments are the durations of the runs, in seconds.
    """
    now = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])

    def run(*seconds, forecast=None, places=1):
        forecast = forecast or PrefetchEstimator()
        for duration in seconds:
            started, now[0] = now[0], now[0] + duration
            for _ in range(places):
                forecast.record_run(started)
        return forecast

    return run


def test_nothing_is_claimed_ahead_before_the_first_run():
    assert PrefetchEstimator().get_prefetch_count() == 0


@pytest.mark.parametrize("seconds", [0.11, 1, 3600])
@pytest.mark.parametrize("places", [1, 4, 50])
def test_nothing_is_claimed_ahead_of_slow_jobs(forecast_after, seconds, places):
    assert forecast_after(*[seconds] * 5, places=places).get_prefetch_count() == 0


def test_claims_ahead_the_jobs_that_will_start_within_100_ms(forecast_after):
    assert forecast_after(*[0.01] * 5).get_prefetch_count() in (9, 10)
    assert 25 <= forecast_after(*[0.01] * 5, places=4).get_prefetch_count() <= 60
    assert forecast_after(*[0.01] * 5).get_prefetch_count(usable_fraction=0.5) in (4, 5)
    assert forecast_after(0.01).get_prefetch_count(usable_fraction=0) == 0


@pytest.mark.parametrize("seconds", [0, 1e-9, 1e-6])
def test_number_claimed_ahead_is_capped(forecast_after, seconds):
    assert forecast_after(seconds).get_prefetch_count() in (1999, 2000)


def test_slow_job_suspends_claiming_ahead_until_fast_jobs_follow(forecast_after):
    forecast = forecast_after(*[0.001] * 100)
    assert forecast.get_prefetch_count() >= 90
    forecast_after(10, forecast=forecast)
    assert forecast.get_prefetch_count() == 0
    forecast_after(*[0.001] * 60, forecast=forecast)
    assert forecast.get_prefetch_count() >= 90


def test_idle_time_does_not_count_as_run_time(forecast_after):
    forecast = forecast_after(*[0.001] * 100)
    forecast._last_run_ended_at -= 3600
    forecast_after(*[0.001] * 3, forecast=forecast)
    assert forecast.get_prefetch_count() >= 90


def test_large_jobs_limit_the_number_claimed_ahead(forecast_after):
    forecast = forecast_after(1e-6)
    small = SimpleNamespace(args="[1]", kwargs="{}")
    forecast.record_claim([small])
    forecast.record_claim([SimpleNamespace(args="x" * 200_000, kwargs="x" * 100_000)])
    forecast.record_claim([])
    assert forecast.get_prefetch_count() == 55
    forecast.record_claim([small])
    assert forecast.get_prefetch_count() < 100
    for _ in range(20):
        forecast.record_claim([small])
    assert forecast.get_prefetch_count() == 2000
