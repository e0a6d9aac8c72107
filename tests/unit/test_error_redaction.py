"""What error trackers get of a failure: an exception whose frames are the task's own."""

import contextlib
import logging
import traceback

import pytest
from django.views.debug import ExceptionReporter

from django_leasequeue.exceptions import Discard, JobTimeout
from django_leasequeue.outcomes import Failed, RetryLater
from django_leasequeue.tasks import errors
from django_leasequeue.tasks.redaction import HIDDEN
from django_leasequeue.worker import log
from django_leasequeue.worker.run.outcome_rules import failed
from tests.support.task_runs import arun, claimed, registered, run

SECRET = "4111-1111"


def refuse(card):
    held = card  # as a tracker would show it
    raise ValueError(f"{held} was refused")


async def refuse_soon(card):
    refuse(card)


def give_up(card):
    raise Discard("no such card")


def charge(card):
    pass


def logged(outcome, caplog, **options):
    """Log the outcome as a worker does that has stored it; return the record."""
    caplog.clear()
    with registered(charge, **options), caplog.at_level(logging.INFO):
        log.log_outcome(claimed(SECRET), outcome, 0.1)
    [record] = caplog.records
    return record


def functions(error):
    return [frame.name for frame in traceback.extract_tb(error.__traceback__)]


@pytest.mark.parametrize(
    ("go", "task", "inner"),
    [
        (run, refuse, ["refuse"]),
        (arun, refuse_soon, ["refuse_soon", "refuse"]),
        (run, give_up, ["give_up"]),
    ],
)
def test_a_failure_is_logged_with_its_exception(go, task, inner, caplog):
    record = logged(go(task, SECRET), caplog)
    kind, error, start = record.exc_info
    assert kind in (ValueError, Discard) and record.levelno == logging.ERROR
    assert functions(error)[-len(inner) :] == inner
    steps = list(traceback.walk_tb(start))
    # By now the run is over: nothing is kept alive for the log.
    assert [frame.f_locals for frame, _ in steps] == [{}] * len(steps)
    assert {frame.f_back for frame, _ in steps} == {None}


def test_django_can_report_a_failure_to_admins(caplog):
    """It looks up where in each line the error arose."""
    record = logged(run(refuse, SECRET), caplog)
    report = ExceptionReporter(None, *record.exc_info)
    assert ", in refuse" in report.get_traceback_text()
    assert "refuse" in report.get_traceback_html()


def test_a_failure_that_is_retried_is_none_yet(caplog):
    outcome = run(refuse, SECRET, max_attempts=2)
    record = logged(outcome, caplog)
    assert isinstance(outcome, RetryLater)
    assert (record.levelno, record.exc_info) == (logging.WARNING, None)


def test_an_error_that_no_task_raised_has_its_task_among_the_frames(caplog):
    """So failures of two tasks are two issues, though the worker made the same error."""
    outcomes = [
        run(charge, 1, 2, 3),  # arguments that don't fit
        run(charge, SECRET, recoveries=9, lost_alone=9),
    ]
    with registered(charge):
        outcomes.append(failed(claimed(), JobTimeout(3.0, killed_after=8.0)))
    for outcome in outcomes:
        [first, *_] = traceback.extract_tb(outcome.exception.__traceback__)
        line = charge.__code__.co_firstlineno
        assert (first.filename, first.lineno, first.name) == (__file__, line, "charge")
        assert logged(outcome, caplog).exc_info[1] is outcome.exception
    # Of code that is gone, or that a supervisor did not import, the name says as much.
    gone = failed(claimed(task="shop.tasks.gone"), JobTimeout(3.0))
    [frame] = [one for one, _ in traceback.walk_tb(gone.exception.__traceback__)]
    assert (frame.f_globals["__name__"], frame.f_code.co_name) == ("shop.tasks", "gone")


def test_what_a_task_hides_is_nowhere_in_it(caplog):
    """Neither in texts and variables, nor in causes, members and notes; the frames stay."""

    def charge_all(card):
        try:
            refuse(card)
        except ValueError as error:
            error.add_note(f"tried {card}")
            both = ExceptionGroup(f"all of {card}", [error, KeyError(card)])
            raise ConnectionError(card) from both

    hides = {"redact": "card"}
    record = logged(run(charge_all, SECRET, options=hides), caplog, **hides)
    error = record.exc_info[1]
    assert type(error).__qualname__ == "ConnectionError"
    assert functions(error)[-1] == "charge_all"
    group = error.__cause__
    assert isinstance(group, ExceptionGroup) and len(group.exceptions) == 2
    assert functions(group.exceptions[0]) == ["charge_all", "refuse"]
    # With the variables of all frames.
    shown = traceback.TracebackException(*record.exc_info, capture_locals=True)
    told = "".join(shown.format())
    assert HIDDEN in told and "ValueError" in told and SECRET not in told
    assert SECRET not in record.exc_text + record.getMessage()


def test_an_error_that_can_not_be_read_is_still_told(caplog):
    class Odd(Exception):
        def __str__(self):
            raise SystemExit

        @property
        def __notes__(self):
            raise SystemExit

    def raise_odd(card):
        raise Odd

    for options in ({}, {"redact": "card"}):
        outcome = run(raise_odd, SECRET, options=options)
        assert isinstance(outcome, Failed)
        record = logged(outcome, caplog, **options)
        assert "Odd" in record.getMessage() and "SystemExit" in record.exc_text


def test_a_handler_that_raises_anything_ends_no_worker(capsys):
    """Such as a tracker's, that asks an exception for its text."""

    class Tracker(logging.Handler):
        def emit(self, record):
            raise SystemExit

    tracker = Tracker()
    log.logger.logger.addHandler(tracker)
    with contextlib.ExitStack() as stack:
        stack.callback(log.logger.logger.removeHandler, tracker)
        log.logger.error("Job 7 failed.")
    assert "A log record was lost: SystemExit()" in capsys.readouterr().err


def test_places_of_many_frames_are_the_outer_and_inner_ones():
    def dive(depth):
        if not depth:
            raise ValueError(SECRET)
        dive(depth - 1)

    outcome = run(dive, 200)
    steps = functions(outcome.exception)
    assert len(steps) == errors.OUTER_FRAMES + errors.INNER_FRAMES
    assert steps[-1] == "dive"
