"""A caught error leaves a record, and a warning unless the task says what it means."""

from contextlib import suppress

import pytest
from django.db import DataError

from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Step
from django_leasequeue.steps.run import errors
from tests.support.long_work import Service, finish


def find_warnings(caplog, text):
    messages = [r.getMessage() for r in caplog.records if r.levelname == "WARNING"]
    return [message for message in messages if text in message]


@pytest.mark.parametrize("retry_failed", [None, True, False])
@pytest.mark.parametrize("calls", [1, 2])
def test_loops_without_the_argument_warn_once(retry_failed, calls, caplog):
    service = Service(**{name: [OSError()] for name in "abcd"})

    def task(context):
        for loop in ("ab", "cd"):
            for name in context.each(loop, [*loop], retry_failed=retry_failed):
                for _ in range(calls):
                    with suppress(OSError):
                        context.step(name, service, name)

    finish(task)
    warnings = find_warnings(caplog, "retry_failed=True")
    if retry_failed is None and calls == 1:
        [warning] = warnings
        assert "loop 'ab'" in warning and "retry_failed=False" in warning
    else:
        assert warnings == []


@pytest.mark.parametrize(
    ("ending", "guess", "calls"),
    [
        ("raise", "should call", 2),
        ("library", "should not call", 1),
        ("raise in except", "should call", 2),
        ("raise from", None, 2),
        ("fallback", None, 1),
        ("other step", None, 1),
    ],
)
def test_failed_attempt_warns_if_a_guess_decides(ending, guess, calls, caplog):
    service = Service(card=[OSError()], later=[KeyError()])

    def task(context):
        cause = None
        try:
            context.step("card", service, "card")
        except OSError as error:
            if ending in ("fallback", "raise in except"):
                context.step("invoice", int)
            if ending == "raise in except":
                raise RuntimeError from None
            if ending == "raise from":
                cause = error
        context.step("audit", int)
        if ending == "library":
            service("later")
        if ending == "other step":
            context.step("later", service, "later")
        if context.attempt == 1:
            raise RuntimeError from cause

    finish(task, max_attempts=2)
    assert service.calls.count("card") == calls
    warnings = find_warnings(caplog, "worker guesses")
    assert len(warnings) == bool(guess)
    for warning in warnings:
        assert guess in warning
        assert "`raise ... from error`" in warning and "inside `except`" in warning


def test_loop_without_steps_warns_despite_the_argument():
    def task(context):
        failed = []
        for name in context.each("names", [*"ab"], retry_failed=True):
            try:
                int(name)
            except ValueError:
                failed.append(name)
        return failed

    with pytest.warns(RuntimeWarning, match="'failed' lacks the failures"):
        finish(task)


@pytest.mark.parametrize("texts", [["1", ""], ["x", ""]])
def test_failure_outside_the_step_warns_despite_the_argument(texts, caplog):
    def task(context):
        failed = []
        for text in context.each("texts", texts, retry_failed=True):
            try:
                context.step(text, int, text[0])
            except (IndexError, ValueError):
                failed.append(text)
        if failed:
            raise RuntimeError

    with pytest.raises(JobFailed):
        finish(task)
    assert find_warnings(caplog, "these variables: failed.")


def catch_last_error(context):
    with suppress(ValueError):
        context.step("parse", int, "x")
    return "done"


async def acatch_last_error(context):
    with suppress(ValueError):
        await context.astep("parse", int, "x")
    return "done"


@pytest.mark.parametrize("task", [catch_last_error, acatch_last_error])
def test_last_error_of_a_successful_task_is_recorded(task):
    finish(task)
    assert Step.objects.get(kind="error").details["step"] == "parse"


@pytest.mark.parametrize("task", [catch_last_error, acatch_last_error])
def test_job_succeeds_if_its_last_error_cannot_be_recorded(task, monkeypatch):
    def reject(*args):
        raise DataError

    monkeypatch.setattr(errors, "replace_records", reject)
    assert finish(task) == "done"
