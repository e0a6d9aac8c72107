"""worker.child.idle, as far as it needs no database: when an idle worker looks for jobs."""

from unittest import mock

from django_leasequeue import clock
from django_leasequeue.worker.child import idle
from django_leasequeue.worker.sleeping import Wakeup


def test_a_listener_that_begins_to_wait_looks_at_once_and_again(monkeypatch):
    """What was dispatched right before notifies no worker, since none was waiting."""
    monkeypatch.setattr(clock, "now", lambda: 1000.0)
    monkeypatch.setattr(idle, "TimeLimit", mock.MagicMock())
    wakeup, line = Wakeup(), mock.Mock()
    listener = idle.Listener("default", wakeup)
    listener._state, listener._is_asleep = idle.State.READY, True
    listener._step(line)
    listener.close()
    line.wait.assert_called_once_with()
    assert wakeup.sleep(0)
    # Its transaction may commit a moment later.
    assert listener._looks
