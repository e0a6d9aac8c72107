"""Tests for how often waiting for a result polls the database."""

from itertools import pairwise

import pytest

from django_leasequeue import clock
from django_leasequeue.jobs import wait


@pytest.fixture
def poll_times(monkeypatch):
    """Return a function that simulates a wait on a fake clock and returns its poll times."""
    now = [0.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])

    def simulate_wait(timeout, lasting=0.0):
        seen = []

        def is_over():
            seen.append(now[0])
            now[0] += lasting
            return False

        def sleep(seconds):
            assert seconds > 0
            now[0] += seconds

        monkeypatch.setattr(wait.time, "sleep", sleep)
        assert wait.Poller(is_over, timeout).wait() is False
        return seen

    return simulate_wait


def test_polling_interval_grows_with_the_wait(poll_times):
    """Completion is noticed at most 10% of the elapsed time late, and never over 0.5 s."""
    seen = poll_times(60)
    for previous, at in pairwise(seen):
        assert at - previous <= max(0.01, previous * 0.1) + 1e-9
        assert at - previous <= 0.5
    assert len([at for at in seen if at <= 1]) < 50
    assert len([at for at in seen if at > 10]) <= 101


def test_slow_polls_are_spaced_out(poll_times):
    """Polling takes up at most a fifth of the time."""
    seen = poll_times(60, lasting=1.0)
    assert all(at - previous >= 5 - 1e-9 for previous, at in pairwise(seen[:-1]))


def test_last_poll_is_at_the_timeout(poll_times):
    assert poll_times(3)[-1] == pytest.approx(3)


@pytest.mark.parametrize("timeout", [0, 0.001])
def test_short_timeout_polls_once_or_twice(poll_times, timeout):
    assert len(poll_times(timeout)) == (2 if timeout else 1)
