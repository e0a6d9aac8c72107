"""Tests for how a drain counts job outcomes and displays its progress."""

import contextlib
import io
import logging
import sys
import threading
from collections import Counter

import pytest

from django_leasequeue.worker.reporting import drain, log
from django_leasequeue.worker.reporting.drain import (
    DrainProgress,
    ProgressBar,
    TextProgressDisplay,
    create_progress_display,
)
from tests.support.helpers import together


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_lines_report_the_start_the_counts_and_the_end(monkeypatch):
    stream = io.StringIO()
    monkeypatch.setattr(drain, "_PROGRESS_PRINT_INTERVAL_SECONDS", 0)
    progress = DrainProgress(create_progress_display(3, stream))
    progress.add(log.FAILED)
    progress.add(log.SUCCEEDED)
    progress.close("1 in paused queues (\x1b[2J).")
    assert stream.getvalue().splitlines() == [
        "Draining: 3 jobs are due.",
        "So far: 1 failed.",
        "So far: 1 succeeded, 1 failed.",
        r"Drained: 1 succeeded, 1 failed. 1 in paused queues (\x1b[2J).",
    ]
    assert progress.failed_count == 1


class RacingCounter(Counter):
    """A Counter that provokes a race: each read waits briefly for a second thread's read."""

    barrier = threading.Barrier(2)

    def __getitem__(self, word):
        count = super().__getitem__(word)
        with contextlib.suppress(threading.BrokenBarrierError):
            self.barrier.wait(0.2)
        return count


def test_counting_is_thread_safe():
    progress = DrainProgress()
    progress.counts = RacingCounter()
    together(2, lambda _: progress.add(log.SUCCEEDED))
    assert dict(progress.counts) == {log.SUCCEEDED: 2}


def test_progress_lines_are_throttled():
    stream = io.StringIO()
    progress = DrainProgress(TextProgressDisplay(100, stream))
    for _ in range(100):
        progress.add(log.SUCCEEDED)
    progress.close()
    assert len(stream.getvalue().splitlines()) == 2


def test_drain_stopped_early_reports_that_no_job_ended():
    stream = io.StringIO()
    DrainProgress(TextProgressDisplay(3, stream)).close("Still waiting: 3 jobs: 3 due.")
    assert stream.getvalue().splitlines()[-1] == (
        "This worker finished no jobs. Still waiting: 3 jobs: 3 due."
    )


@pytest.mark.parametrize("display", [ProgressBar, TextProgressDisplay])
def test_final_line_reports_jobs_still_waiting(display):
    stream = io.StringIO()
    DrainProgress(display(0, stream)).close("Still waiting: 1 job.")
    assert stream.getvalue().splitlines()[-1].endswith("Still waiting: 1 job.")


def test_the_bar_grows_by_jobs_that_were_not_due_at_the_start():
    stream = Terminal()
    progress = DrainProgress(ProgressBar(1, stream))
    for _ in range(3):
        progress.add(log.SUCCEEDED)
    progress.close()
    assert "3/3" in stream.getvalue()
    assert "3 succeeded" in stream.getvalue()


def test_the_bar_fits_the_terminal_and_its_last_line_has_all_counts(monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr(drain, "_REDRAW_INTERVAL_SECONDS", 0)
    stream = Terminal()
    progress = DrainProgress(ProgressBar(3, stream))
    for label in log.SUCCEEDED, log.FAILED, log.RETRIED:
        progress.add(label)
    assert max(map(len, stream.getvalue().split("\r"))) == 39
    progress.close()
    assert stream.getvalue().endswith(" 1 succeeded, 1 failed, 1 to be retried\n")


@pytest.mark.parametrize(("encoding", "block"), [("utf-8", "█"), ("latin-1", "#")])
def test_the_bar_uses_characters_of_the_encoding(encoding, block):
    stream = io.TextIOWrapper(io.BytesIO(), encoding)
    ProgressBar(1, stream).close(Counter([log.SUCCEEDED]), "")
    assert f"{block}| 1/1 runs" in stream.buffer.getvalue().decode(encoding)


def test_a_message_is_wrapped_above_the_bar(monkeypatch):
    monkeypatch.setenv("COLUMNS", "30")
    stream = Terminal()
    ProgressBar(3, stream).print_message("The worker stops. A second Ctrl-C ends it.")
    _, bar, blank, message, new_bar = stream.getvalue().split("\r")
    assert blank == " " * len(bar)
    assert message == "The worker stops. A second\nCtrl-C ends it.\n"
    assert "0/3 runs" in new_bar


def test_closed_terminal_does_not_stop_the_drain():
    class Gone:
        def show(self, counts, left=""):
            raise OSError("gone")

        close = show

    progress = DrainProgress(Gone())
    progress.add(log.FAILED)
    progress.close()
    assert progress.failed_count == 1


def test_messages_reach_the_terminal_regardless_of_logging(monkeypatch, caplog):
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    progress = DrainProgress(create_progress_display(3, terminal))
    previous_output = terminal.getvalue()
    with caplog.at_level(logging.INFO, "django_leasequeue"):
        progress.report_state_change("The worker stops.")
        assert terminal.getvalue() == previous_output
        progress.report_state_change("The worker stops.", "[2] jobs run.", running=2)
        assert "The worker stops. [2] jobs run." in terminal.getvalue()
        assert caplog.records[-1].running == 2
        # If the log already goes to the terminal, the message isn't printed twice.
        previous_output, handler = terminal.getvalue(), logging.StreamHandler(terminal)
        monkeypatch.setattr(log.logger.logger, "handlers", [handler])
        progress.report_state_change("The worker stops.", "Soon.")
        assert terminal.getvalue() == f"{previous_output}The worker stops. Soon.\n"
    progress.close()
