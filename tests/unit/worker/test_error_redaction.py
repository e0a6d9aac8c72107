"""Tests for the exception that error trackers receive when a job's failure is logged."""

import contextlib
import logging
import traceback

import pytest
from django.views.debug import ExceptionReporter

from django_leasequeue.exceptions import Discard, JobTimeout
from django_leasequeue.outcomes import Failed, RetryLater
from django_leasequeue.tasks import tracebacks
from django_leasequeue.tasks.values.redaction import REDACTED_PLACEHOLDER
from django_leasequeue.worker.reporting import log
from django_leasequeue.worker.run.outcome_rules import permanent_failure_outcome
from tests.support.task_runs import arun, make_claimed_job, registered_task, run

SECRET = "4111-1111"


def refuse(card):
    held = card  # A local variable, which an error tracker would show.
    raise ValueError(f"{held} was refused")


async def refuse_soon(card):
    refuse(card)


def give_up(card):
    raise Discard("no such card")


def charge(card):
    pass


def log_and_get_record(outcome, caplog, **options):
    """Log the outcome as a worker does after storing it, and return the log record."""
    caplog.clear()
    with registered_task(charge, **options), caplog.at_level(logging.INFO):
        log.log_outcome(make_claimed_job(SECRET), outcome, 0.1)
    [record] = caplog.records
    return record


def traceback_function_names(error):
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
    record = log_and_get_record(go(task, SECRET), caplog)
    kind, error, start = record.exc_info
    assert kind in (ValueError, Discard) and record.levelno == logging.ERROR
    assert traceback_function_names(error)[-len(inner) :] == inner
    steps = list(traceback.walk_tb(start))
    # The run is over, so the logged traceback must not keep locals or outer frames alive.
    assert [frame.f_locals for frame, _ in steps] == [{}] * len(steps)
    assert {frame.f_back for frame, _ in steps} == {None}


def test_django_can_report_a_failure_to_admins(caplog):
    """ExceptionReporter looks up the column positions of each frame, which must not fail."""
    record = log_and_get_record(run(refuse, SECRET), caplog)
    report = ExceptionReporter(None, *record.exc_info)
    assert ", in refuse" in report.get_traceback_text()
    assert "refuse" in report.get_traceback_html()


def test_retried_failure_is_a_warning_without_exc_info(caplog):
    outcome = run(refuse, SECRET, max_attempts=2)
    record = log_and_get_record(outcome, caplog)
    assert isinstance(outcome, RetryLater)
    assert (record.levelno, record.exc_info) == (logging.WARNING, None)


def test_worker_generated_error_has_a_frame_for_the_task(caplog):
    """This lets trackers group such errors by task, although the worker creates them all."""
    outcomes = [
        run(charge, 1, 2, 3),  # Too many arguments.
        run(charge, SECRET, recoveries=9, lost_alone=9),
    ]
    with registered_task(charge):
        outcomes.append(
            permanent_failure_outcome(
                make_claimed_job(), JobTimeout(3.0, killed_after=8.0)
            )
        )
    for outcome in outcomes:
        [first, *_] = traceback.extract_tb(outcome.exception.__traceback__)
        line = charge.__code__.co_firstlineno
        assert (first.filename, first.lineno, first.name) == (__file__, line, "charge")
        assert log_and_get_record(outcome, caplog).exc_info[1] is outcome.exception
    # If the task no longer exists or the supervisor hasn't imported it, the frame is
    # built from its name.
    gone = permanent_failure_outcome(
        make_claimed_job(task="shop.tasks.gone"), JobTimeout(3.0)
    )
    [frame] = [one for one, _ in traceback.walk_tb(gone.exception.__traceback__)]
    assert (frame.f_globals["__name__"], frame.f_code.co_name) == ("shop.tasks", "gone")


def test_redacted_values_are_removed_from_the_exception(caplog):
    """They're removed from messages, locals, causes, groups and notes. The frames are kept."""

    def charge_all(card):
        try:
            refuse(card)
        except ValueError as error:
            error.add_note(f"tried {card}")
            both = ExceptionGroup(f"all of {card}", [error, KeyError(card)])
            raise ConnectionError(card) from both

    redact_options = {"redact": "card"}
    record = log_and_get_record(
        run(charge_all, SECRET, options=redact_options), caplog, **redact_options
    )
    error = record.exc_info[1]
    assert type(error).__qualname__ == "ConnectionError"
    assert traceback_function_names(error)[-1] == "charge_all"
    group = error.__cause__
    assert isinstance(group, ExceptionGroup) and len(group.exceptions) == 2
    assert traceback_function_names(group.exceptions[0]) == ["charge_all", "refuse"]
    # Format the traceback with the local variables of every frame.
    shown = traceback.TracebackException(*record.exc_info, capture_locals=True)
    output = "".join(shown.format())
    assert (
        REDACTED_PLACEHOLDER in output
        and "ValueError" in output
        and SECRET not in output
    )
    assert SECRET not in record.exc_text + record.getMessage()


def test_unprintable_exception_is_still_logged(caplog):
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
        record = log_and_get_record(outcome, caplog, **options)
        assert "Odd" in record.getMessage() and "SystemExit" in record.exc_text


def test_log_handler_that_raises_does_not_end_the_worker(capsys):
    """An error tracker's handler may raise when it calls str() on an exception."""

    class Tracker(logging.Handler):
        def emit(self, record):
            raise SystemExit

    tracker = Tracker()
    log.logger.logger.addHandler(tracker)
    with contextlib.ExitStack() as stack:
        stack.callback(log.logger.logger.removeHandler, tracker)
        log.logger.error("Job 7 failed.")
    assert "A log record was lost: SystemExit()" in capsys.readouterr().err


def test_deep_traceback_keeps_the_outer_and_inner_frames():
    def dive(depth):
        if not depth:
            raise ValueError(SECRET)
        dive(depth - 1)

    outcome = run(dive, 200)
    steps = traceback_function_names(outcome.exception)
    assert len(steps) == tracebacks.MAX_OUTER_FRAMES + tracebacks.MAX_INNER_FRAMES
    assert steps[-1] == "dive"
