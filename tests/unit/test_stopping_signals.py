"""worker.threads: what signals do while a worker runs."""

import os
import signal

import pytest

from django_leasequeue.management.commands import runjobs
from django_leasequeue.worker.stopping import handled


@pytest.fixture
def terminate():
    """Restores what SIGTERM does."""
    former = signal.getsignal(signal.SIGTERM)
    yield signal.SIGTERM
    signal.signal(signal.SIGTERM, former)


@pytest.fixture
def hangup():
    """Restores what SIGHUP does."""
    former = signal.getsignal(signal.SIGHUP)
    yield signal.SIGHUP
    signal.signal(signal.SIGHUP, former)


def test_a_signal_is_handled_and_its_former_handler_comes_back(hangup):
    signal.signal(hangup, signal.default_int_handler)
    heard = []
    with handled(heard.append):
        os.kill(os.getpid(), hangup)
    assert heard == [hangup]
    assert signal.getsignal(hangup) is signal.default_int_handler


def test_a_signal_that_is_ignored_stays_so_as_nohup_wants_it(hangup):
    signal.signal(hangup, signal.SIG_IGN)
    heard = []
    with handled(heard.append):
        os.kill(os.getpid(), hangup)
        assert signal.getsignal(hangup) is signal.SIG_IGN
    assert heard == []
    assert signal.getsignal(hangup) is signal.SIG_IGN


def test_sigterm_is_heard_whatever_the_program_that_started_this_one_thinks_of_it(
    terminate,
):
    """As one with `trap '' TERM` in its entrypoint."""
    signal.signal(terminate, signal.SIG_IGN)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [terminate])
    heard = []
    try:
        with handled(heard.append) as take_again:
            os.kill(os.getpid(), terminate)
            assert heard == [terminate]
            # As a module may do that is imported now.
            signal.signal(terminate, signal.SIG_IGN)
            take_again()
            os.kill(os.getpid(), terminate)
            assert heard == [terminate] * 2
        assert signal.getsignal(terminate) is signal.SIG_IGN
        assert terminate in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def test_a_signal_ends_the_command_before_the_worker_runs(terminate, monkeypatch):
    """As the first process of a container it would get none that it does not handle."""

    def start(*args, **options):
        assert signal.getsignal(terminate) is not signal.SIG_DFL
        os.kill(os.getpid(), terminate)

    signal.signal(terminate, signal.SIG_DFL)
    monkeypatch.setattr(runjobs.Command, "execute", start)
    with pytest.raises(SystemExit) as exited:
        runjobs.Command().run_from_argv(["manage.py", "runjobs"])
    assert not exited.value.code
    assert signal.getsignal(terminate) is signal.SIG_DFL
