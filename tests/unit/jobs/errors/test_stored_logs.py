"""Tests for limiting and reading the log records in a job's errors."""

import json

import pytest

from django_leasequeue.jobs.errors.error_list import append_error
from django_leasequeue.jobs.errors.stored_logs import (
    MAX_LOG_BYTES_PER_JOB,
    format_log_lines,
)


def test_older_errors_lose_their_logs_when_the_total_is_too_large():
    errors = ["written by hand"]
    for attempt in range(1, 6):
        entry = {"attempt": attempt, "log": ["x" * 15_000], "log_omitted": 1}
        errors = append_error(errors, entry, 10)
    assert errors[:4] == ["written by hand", *({"attempt": n} for n in (1, 2, 3))]
    assert all("log" in entry for entry in errors[4:])
    assert len(json.dumps(errors)) < MAX_LOG_BYTES_PER_JOB


def test_lines_have_local_times_and_indented_continuations(settings):
    settings.TIME_ZONE = "Europe/Berlin"
    at = "2026-01-02T03:04:05.678900+00:00"
    record = {"at": at, "level": "INFO", "logger": "shop", "message": "one\ntwo"}
    assert format_log_lines({"log": [record], "log_omitted": 2}) == [
        "Log (the last 1 of 3 records):",
        "  04:04:05.678 INFO shop: one",
        "      two",
    ]


@pytest.mark.parametrize("record", ["text", {"at": "2026-01-02", "message": "text"}])
def test_malformed_records_are_shown(record):
    title, line = format_log_lines({"log": [record], "log_omitted": "x"})
    assert (title, line.split()[-1]) == ("Log:", "text")
