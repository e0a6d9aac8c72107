"""The wait for the worker's SIGTERM. tests/crash/test_task_signals.py sends real signals."""

from itertools import count
from unittest import mock

import pytest

from django_leasequeue import Discard, Retry, Snooze
from django_leasequeue.exceptions import JobSuspended
from django_leasequeue.outcomes import Released
from django_leasequeue.worker.interruption import sigterm
from django_leasequeue.worker.stopping import StopState
from tests.support.task_runs import make_claimed_job, make_context, run


def test_stalled_process_still_waits_for_its_signal_handler(monkeypatch):
    stop = StopState(wake=lambda: None)
    context = mock.Mock(stop_state=stop, deadline=None, next_sigterm_wait_at=0)
    polls = count(1)

    def sleep(seconds):
        stop.received_sigterm = next(polls) == 3

    # A second passes between any two readings of the clock.
    monkeypatch.setattr(sigterm, "clock", mock.Mock(now=count().__next__))
    monkeypatch.setattr(sigterm, "time", mock.Mock(sleep=sleep))
    monkeypatch.setattr(sigterm, "_may_release", lambda *_: True)
    monkeypatch.setattr(sigterm, "_release", mock.Mock(side_effect=JobSuspended))
    with pytest.raises(JobSuspended):
        sigterm.release_on_sigterm(mock.Mock(has_programs=True), context, ValueError())


@pytest.mark.parametrize(
    ("error", "is_released"),
    [
        (OSError(), True),
        (Retry(), True),
        (BaseExceptionGroup("programs", [OSError(), Retry()]), True),
        (Snooze(0), False),
        (Discard(), False),
        (BaseExceptionGroup("programs", [OSError(), Discard()]), False),
    ],
    ids=repr,
)
def test_sigterm_explains_only_errors_and_retries(monkeypatch, error, is_released):
    def convert():
        raise error

    monkeypatch.setattr(sigterm, "end_programs", mock.Mock())
    job = make_claimed_job(has_programs=True)
    context = make_context(job)
    context.stop_state = StopState(wake=lambda: None)
    context.stop_state.received_sigterm = True
    outcome = run(convert, job=job, context=context)
    assert isinstance(outcome, Released) is is_released
