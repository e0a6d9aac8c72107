"""Tests for the worker's default logging, used if the project hasn't configured any."""

import logging
from unittest import mock

from django_leasequeue.worker.reporting import log
from django_leasequeue.worker.run.outcome_rules import permanent_failure_outcome
from tests.support.task_runs import make_claimed_job


def test_configure_can_be_undone():
    """A test that calls runjobs leaves no handler behind for the others."""
    package = logging.getLogger("django_leasequeue")
    before = package.level, list(package.handlers)
    with mock.patch.object(package, "propagate", False):
        undo = log.configure_logging(1)
    assert len(package.handlers) == len(before[1]) + 1
    assert package.level == logging.INFO
    undo()
    assert (package.level, package.handlers) == before


def test_configure_enables_a_disabled_logger(monkeypatch):
    """An app's dictConfig() call disables existing loggers unless told otherwise."""
    monkeypatch.setattr(log.logger.logger, "disabled", True)
    log.configure_logging(1)()
    assert log.logger.isEnabledFor(logging.ERROR)


def test_control_characters_and_forged_lines_are_escaped(capsys):
    """Names and errors are escaped in the output, but are unchanged in the record's `extra`."""
    evil = "\x1b[2J\x1b]0;owned\x07\r\n2026-01-02 INFO Job 8 (pay) succeeded\u202e"
    records = []
    package = logging.getLogger("django_leasequeue")
    with mock.patch.object(package, "propagate", False):
        undo = log.configure_logging(1)
    log.logger.logger.addFilter(note := lambda record: records.append(record) or True)
    try:
        job = make_claimed_job(task=evil, queue=evil)
        outcome = permanent_failure_outcome(job, ValueError(evil))
        log.log_outcome(job, outcome, 0.1)
        log.log_discarded_outcome(job, outcome, evil, evil)
        # Django's own loggers for tasks and for signal receivers are escaped too.
        for name in ("django.tasks", "django.dispatch"):
            logger = logging.getLogger(name)
            with mock.patch.object(logger, "handlers", package.handlers):
                logger.error("Task %s", evil, exc_info=ValueError(evil))
    finally:
        undo()
        log.logger.logger.removeFilter(note)
    output = capsys.readouterr().err
    assert not set(output) & set("\x1b\x07\r\u202e")
    record_lines = [line for line in output.splitlines() if not line.startswith("  ")]
    assert len(record_lines) == 4 and "Job 8 (pay)" in output
    assert [line for line in record_lines if " INFO " in line[:40]] == []
    assert {(one.task, one.queue) for one in records} == {(evil, evil)}
