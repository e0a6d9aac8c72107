"""Tests for how the test runner parses and totals pytest's summary lines."""

import sys
from pathlib import Path

import pytest

from tests.support import helpers
from tests.support.runner import suite_runs


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        ("=== 3 failed, 12 passed in 4.56s ===", {"failed": 3, "passed": 12}),
        ("=== 1 passed, 1 error in 0.10s (0:00:00) ===", {"passed": 1, "errors": 1}),
        (
            "== 2 passed, 1 xfailed, 1 warning in 1.0s ==",
            {"passed": 2, "xfailed": 1, "warnings": 1},
        ),
        ("=== no tests ran in 0.01s ===", {}),
        ("it fell over", {}),
    ],
)
def test_counts_are_read_from_the_last_line(line, counts):
    assert suite_runs.parse_counts(f"dots\n{line}\n") == counts


def test_earlier_summary_lines_are_ignored():
    log = "=== 99 passed in 1.00s ===\nthat was a test's own output\n== 1 passed in 1.00s =="
    assert suite_runs.parse_counts(log) == {"passed": 1}


def test_counts_are_formatted_in_pytest_order():
    counts = {"errors": 1, "skipped": 2, "passed": 3, "failed": 0}
    assert suite_runs.format_counts(counts) == "3 passed, 2 skipped, 1 error"
    assert suite_runs.format_counts({}) == ""


def test_run_without_a_summary_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(suite_runs, "RESULTS_DIR", tmp_path)
    run = suite_runs.Run(
        "3.13 6.1 sqlite", [sys.executable, "-c", "raise SystemExit(3)"]
    )
    suite_runs.Runner(1, lambda run: None).run([run])
    assert not run.passed
    assert run.result == "1 error"


@pytest.mark.parametrize(("code", "word"), [(0, "passed"), (1, "failed")])
def test_non_pytest_command_counts_as_one_test(tmp_path, monkeypatch, code, word):
    monkeypatch.setattr(suite_runs, "RESULTS_DIR", tmp_path)
    command = [sys.executable, "-c", f"raise SystemExit({code})"]
    run = suite_runs.Run("chaos sqlite", command, is_pytest=False)
    suite_runs.Runner(1, lambda run: None).run([run])
    assert (run.result, run.counts) == (word, {word: 1})


def test_run_is_marked_and_leaves_no_process(tmp_path, monkeypatch):
    monkeypatch.setattr(suite_runs, "RESULTS_DIR", tmp_path)
    leave = "import subprocess, sys; print(subprocess.Popen(sys.argv[1:]).pid)"
    sleep = [sys.executable, "-c", "import time; time.sleep(600)"]
    run = suite_runs.Run("left over", [sys.executable, "-c", leave, *sleep])
    suite_runs.Runner(1, lambda run: None).run([run])
    leftover_pid = int(run.log.read_text())
    # A killed process doesn't disappear immediately.
    helpers.eventually(lambda: has_ended(leftover_pid))


def has_ended(pid):
    """Return whether the process has exited, even if it's still a zombie."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True
    return status.rpartition(")")[2].split()[0] == "Z"
