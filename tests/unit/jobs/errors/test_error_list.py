"""Tests for appending entries to a job's `errors` list."""

from datetime import UTC, datetime

import pytest

from django_leasequeue.jobs.errors.error_list import (
    add_repeat_count_to_error,
    append_error,
    build_worker_lost_entry,
    count_consecutive_errors,
)


def error_entry(kind="builtins.ValueError", **more):
    return {"exception_class": kind, "message": "as asked", "attempt": 1, **more}


def test_new_error_is_appended():
    assert append_error([error_entry("a")], error_entry("b"), 10) == [
        error_entry("a"),
        error_entry("b"),
    ]


def test_oldest_errors_are_dropped_at_the_limit():
    errors = []
    for number in range(5):
        errors = append_error(errors, error_entry(str(number)), 3)
    assert [error["exception_class"] for error in errors] == ["2", "3", "4"]


def test_original_list_is_not_mutated():
    errors = [error_entry("a")]
    append_error(errors, error_entry("b"), 10)
    assert errors == [error_entry("a")]


def test_identical_errors_are_not_merged():
    assert len(append_error([error_entry()], error_entry(), 10)) == 2


@pytest.mark.parametrize("cap", [1, 10])
def test_repeatable_errors_are_merged_and_counted(cap):
    errors = []
    for at in ("first", "second", "third"):
        new = add_repeat_count_to_error(error_entry("unknown", at=at), round=1)
        errors = append_error(errors, new, cap)
    assert errors == [error_entry("unknown", at="third", round=1, times=3)]
    assert count_consecutive_errors(errors, new) == 3


def test_different_error_resets_the_repeat_count():
    unknown = add_repeat_count_to_error(error_entry("unknown"), round=1)
    errors = append_error([unknown], error_entry(), 10)
    assert count_consecutive_errors(errors, unknown) == 0
    assert [e.get("times") for e in append_error(errors, unknown, 10)] == [1, None, 1]


def test_new_round_resets_the_repeat_count():
    errors = [add_repeat_count_to_error(error_entry("unknown"), round=1)]
    new = add_repeat_count_to_error(error_entry("unknown"), round=2)
    assert count_consecutive_errors(errors, new) == 0
    assert len(append_error(errors, new, 10)) == 2


def test_ordinary_error_is_not_merged_into_a_repeatable_one():
    assert (
        len(
            append_error(
                [add_repeat_count_to_error(error_entry(), 1)], error_entry(), 10
            )
        )
        == 2
    )


@pytest.mark.parametrize(
    "broken", [None, {}, "text", [None], ["text"], [{"times": "x"}]], ids=repr
)
def test_error_is_appended_to_a_corrupted_list(broken):
    new = add_repeat_count_to_error(error_entry(), 1)
    assert append_error(broken, new, 10)[-1] == new
    assert count_consecutive_errors(broken, new) == 0


def test_worker_death_entry():
    at = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    assert build_worker_lost_entry(
        "killed by SIGKILL", attempt=2, worker="host:1", at=at
    ) == {
        "exception_class": "django_leasequeue.exceptions.WorkersLost",
        "message": "The worker was lost: killed by SIGKILL.",
        "traceback": "",
        "attempt": 2,
        "at": "2026-01-02T03:04:05+00:00",
        "worker": "host:1",
        "death": "killed by SIGKILL",
    }
