"""Tests for the interval, timeout and backoff that every chore gets."""

from math import inf
from unittest import mock

import pytest

from django_leasequeue import clock
from django_leasequeue.worker.chores.chore import Chore, ChoreList


@pytest.fixture(autouse=True)
def now(monkeypatch):
    monkeypatch.setattr(clock, "now", now := mock.Mock(return_value=100))
    return now


def test_chore_runs_at_once_and_then_at_its_interval(now):
    times = []
    chores = ChoreList([Chore(lambda: times.append(now()), 3)])
    for _ in range(7):
        chores.run_due()
        now.return_value += 1
    assert (times, chores.seconds_until_due) == ([100, 103, 106], 2)


def test_unneeded_and_passive_chores_let_the_loop_sleep():
    unneeded, passive = mock.Mock(), mock.Mock()
    chores = ChoreList(
        [
            Chore(unneeded, 1, is_needed=lambda: False),
            Chore(passive, 1, ends_sleep=False),
        ]
    )
    chores.run_due()
    assert passive.called and not unneeded.called
    assert chores.seconds_until_due == inf


def test_request_during_a_run_is_kept():
    chore = Chore(lambda: chore.run_within(2), 10)
    chore.run()
    chore.run_within(5)
    assert chore.seconds_until_due == 2


@pytest.mark.parametrize(("interval", "least", "most"), [(0, 2.5, 5), (60, 60, 60)])
def test_failing_chore_is_logged_once_and_backs_off(caplog, interval, least, most):
    chore = Chore(
        mock.Mock(side_effect=[OSError] * 9 + [7]), interval, "default", "dust"
    )
    chore.timeout = mock.MagicMock()
    assert [chore.run() for _ in range(9)] == [None] * 9
    assert chore.timeout.__enter__.call_count == 9
    assert chore.is_failing and least <= chore.seconds_until_due <= most
    assert caplog.text.count("Cannot dust") == 1
    assert (chore.run(), chore.is_failing, chore.seconds_until_due) == (
        7,
        False,
        interval,
    )


def test_error_propagates_without_a_database():
    with pytest.raises(ZeroDivisionError):
        Chore(lambda: 1 / 0, 1).run()
