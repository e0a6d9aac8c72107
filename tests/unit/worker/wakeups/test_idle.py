"""Tests for when an idle worker polls for jobs. These tests need no database."""

from unittest import mock

from django_leasequeue import clock
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.wakeups import idle
from tests.support.workers import options


def test_listener_polls_immediately_and_again_when_it_starts_waiting(monkeypatch):
    """A job dispatched just before sent no notification, because no worker was waiting."""
    monkeypatch.setattr(clock, "now", lambda: 1000.0)
    monkeypatch.setattr(idle, "StatementTimeout", mock.MagicMock())
    wakeup, line = Wakeup(), mock.Mock()
    listener = idle.NotificationSleep(options(), wakeup, lambda: 0)
    listener._subscription_state, listener._is_worker_asleep = (
        idle.NotifyListenerState.READY,
        True,
    )
    listener._update_subscription(line)
    listener.close()
    line.start_waiting.assert_called_once_with()
    assert wakeup.sleep(0)
    # Another poll is scheduled, as the dispatching transaction may commit a moment later.
    assert listener._extra_poll_times
