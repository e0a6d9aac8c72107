"""Tests for strip_outcome_details(), which strips the data that a database may have rejected."""

from datetime import timedelta

import pytest

from django_leasequeue.outcomes import Failed, Released, RetryLater, Snoozed, Succeeded
from django_leasequeue.worker.execution.outcome_writer import strip_outcome_details

ERROR = {
    "exception_class": "builtins.ValueError",
    "message": "huge",
    "traceback": "huge",
    "attempt": 2,
    "at": "2026-01-02T03:04:05+00:00",
    "worker": "host:1",
}


def test_result_is_removed_from_a_success():
    plain = strip_outcome_details(Succeeded("[1]"))
    assert plain.result is None
    assert plain.problem.startswith("the database rejected it")


@pytest.mark.parametrize(
    "outcome", [Failed(ERROR, False), RetryLater(timedelta(5), ERROR, False)]
)
def test_only_message_and_traceback_are_removed_from_an_error(outcome):
    stripped = strip_outcome_details(outcome)
    assert type(stripped) is type(outcome)
    assert stripped.counted is False
    assert stripped.error["traceback"] == ""
    assert "could not be stored" in stripped.error["message"]
    assert {**stripped.error, "message": "huge", "traceback": "huge"} == ERROR
    assert strip_outcome_details(stripped) is None


@pytest.mark.parametrize("outcome", [Succeeded(), Released(), Snoozed(timedelta(1))])
def test_outcome_without_details_returns_none(outcome):
    assert strip_outcome_details(outcome) is None
