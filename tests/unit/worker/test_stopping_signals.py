"""Tests for the signal handlers that are installed while a worker runs."""

import os
import signal
from contextlib import closing

import pytest

from django_leasequeue.management.commands import runjobs
from django_leasequeue.worker.sleeping import SelfPipe
from django_leasequeue.worker.stopping import handle_stop_signals


@pytest.fixture
def terminate():
    """Yield SIGTERM, and restore its handler after the test."""
    previous_handler = signal.getsignal(signal.SIGTERM)
    yield signal.SIGTERM
    signal.signal(signal.SIGTERM, previous_handler)


@pytest.fixture
def hangup():
    """Yield SIGHUP, and restore its handler after the test."""
    previous_handler = signal.getsignal(signal.SIGHUP)
    yield signal.SIGHUP
    signal.signal(signal.SIGHUP, previous_handler)


def test_signal_is_handled_and_the_previous_handler_is_restored(hangup):
    signal.signal(hangup, signal.default_int_handler)
    received = []
    with handle_stop_signals(received.append):
        os.kill(os.getpid(), hangup)
    assert received == [hangup]
    assert signal.getsignal(hangup) is signal.default_int_handler


def test_ignored_sighup_stays_ignored_for_nohup(hangup):
    signal.signal(hangup, signal.SIG_IGN)
    received = []
    with handle_stop_signals(received.append):
        os.kill(os.getpid(), hangup)
        assert signal.getsignal(hangup) is signal.SIG_IGN
    assert received == []
    assert signal.getsignal(hangup) is signal.SIG_IGN


def test_sigterm_is_handled_even_if_inherited_as_ignored_or_blocked(
    terminate,
):
    """This happens if an entrypoint script contains `trap '' TERM`."""
    signal.signal(terminate, signal.SIG_IGN)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [terminate])
    received = []
    try:
        with handle_stop_signals(received.append) as reinstall_handlers:
            os.kill(os.getpid(), terminate)
            assert received == [terminate]
            # Simulate a module that changes the handler when it's imported.
            signal.signal(terminate, signal.SIG_IGN)
            reinstall_handlers()
            os.kill(os.getpid(), terminate)
            assert received == [terminate] * 2
        assert signal.getsignal(terminate) is signal.SIG_IGN
        assert terminate in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def test_a_signal_ends_the_command_before_the_worker_runs(terminate, monkeypatch):
    """As PID 1 in a container, a process only receives signals that it has a handler for."""

    def start(*args, **options):
        assert signal.getsignal(terminate) is not signal.SIG_DFL
        os.kill(os.getpid(), terminate)

    signal.signal(terminate, signal.SIG_DFL)
    monkeypatch.setattr(runjobs.Command, "execute", start)
    with pytest.raises(SystemExit) as exited:
        runjobs.Command().run_from_argv(["manage.py", "runjobs"])
    assert not exited.value.code
    assert signal.getsignal(terminate) is signal.SIG_DFL


@pytest.mark.parametrize("is_read", [True, False])
def test_signals_are_passed_on_to_the_previous_wakeup_fd(hangup, is_read):
    """asyncio reads its signals from there."""
    signal.signal(hangup, lambda *_: None)
    with closing(SelfPipe()) as previous:
        previous.wake_on_signals()
        with closing(SelfPipe()) as pipe:
            pipe.wake_on_signals()
            pipe.wake()
            signal.raise_signal(hangup)
            if is_read:
                assert list(pipe.clear()) == [hangup]
        assert list(previous.clear()) == [hangup]
