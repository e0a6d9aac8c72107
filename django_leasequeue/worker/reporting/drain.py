"""Count the outcomes of a worker's runs, and display the progress of `runjobs --drain`."""

import contextlib
import logging
import sys
import textwrap
import threading
from collections import Counter
from typing import Any, TextIO

from django.db.models import Count, Min, Q, QuerySet

from django_leasequeue import clock
from django_leasequeue.jobs.why.obstacles import (
    PendingState,
    get_filter_for_pending_state,
    get_not_due_filter,
)
from django_leasequeue.limits.queue_pauses import in_paused_queues
from django_leasequeue.models import Job, Queue
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.utils.terminal_size import get_terminal_width
from django_leasequeue.utils.time_formats import format_local_time
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.reporting import output
from django_leasequeue.worker.reporting.log import (
    FAILED,
    OUTCOME_LABELS,
    describe_outcome_label,
    escape_for_terminal,
    is_terminal,
    logger,
    logs_to_terminal,
    plural,
)

# Interval between progress lines when the output is not a terminal.
_PROGRESS_PRINT_INTERVAL_SECONDS = 5.0
# Limit how often the bar is redrawn, so that it doesn't slow down thousands of short
# jobs a second.
_REDRAW_INTERVAL_SECONDS = 0.1
# The width of the bar, including its numbers and times.
_MAX_BAR_WIDTH, _MIN_FINAL_BAR_WIDTH = 70, 40


class ProgressDisplay:
    """Base class for progress displays. It shows no progress, as for a worker without --drain."""

    def show(self, counts: Counter[str]) -> None:
        """Update the display after more runs have ended."""

    def print_message(self, text: str) -> None:
        """Print a message without disturbing the progress display."""
        print(text, file=sys.stderr, flush=True)

    def close(self, counts: Counter[str], remaining: str) -> None:
        """Show the final counts. `remaining` is a sentence about the jobs still pending, or ""."""


class TextProgressDisplay(ProgressDisplay):
    """A display that prints a plain progress line periodically, and a summary at the end."""

    def __init__(self, total: int, stream: TextIO) -> None:
        self._total_jobs, self._stream, self._printed_at = total, stream, clock.now()
        self.print_message(f"Draining: {plural(total, 'job is', 'jobs are')} due.")

    def show(self, counts: Counter[str]) -> None:
        if clock.now() - self._printed_at >= _PROGRESS_PRINT_INTERVAL_SECONDS:
            self._printed_at = clock.now()
            self.print_message(f"So far: {format_outcome_counts(counts)}.")

    def print_message(self, text: str) -> None:
        print(text, file=self._stream, flush=True)

    def close(self, counts: Counter[str], remaining: str) -> None:
        summary = f"Drained: {format_outcome_counts(counts) or 'nothing was due'}."
        if self._total_jobs and not counts:
            # The worker was stopped before any run ended, or other workers took the jobs.
            summary = "This worker finished no jobs."
        self.print_message(f"{summary} {remaining}".rstrip())


class ProgressBar(ProgressDisplay):
    """A progress bar for terminals. `total` is the number of jobs that are due at the start."""

    def __init__(self, total: int, stream: TextIO) -> None:
        # Not a lazy import, which every worker would resolve at its start. On Windows,
        # importing tqdm replaces sys.stdout and sys.stderr.
        from tqdm import tqdm

        # Use only tqdm's static methods. An instance would start a thread, fix the
        # start method of multiprocessing, and displace the bars that tasks draw.
        self._format_meter = tqdm.format_meter
        self._replace_line = tqdm.status_printer(stream)
        self._total_jobs, self._stream, self._started_at = total, stream, clock.now()
        self._counts: Counter[str] = Counter()
        self._draw()

    def show(self, counts: Counter[str]) -> None:
        self._counts = counts
        if clock.now() - self._drawn_at >= _REDRAW_INTERVAL_SECONDS:
            self._draw()

    def print_message(self, text: str) -> None:
        self._replace_line("")
        text = textwrap.fill(
            text, get_terminal_width(self._stream), break_on_hyphens=False
        )
        print(f"\r{text}", file=self._stream)
        self._draw()

    def close(self, counts: Counter[str], remaining: str) -> None:
        self._total_jobs, self._counts = counts.total(), counts
        self._draw(is_final=True)
        print(f"\n{remaining}".rstrip(), file=self._stream, flush=True)

    def _draw(self, *, is_final: bool = False) -> None:
        self._drawn_at = clock.now()
        done, outcomes = self._counts.total(), format_outcome_counts(self._counts)
        # Some terminals start a new line as soon as the last column is written.
        width = get_terminal_width(self._stream) - 1
        if is_final:
            # This line is never replaced, so it may wrap instead of losing its counts.
            width = max(width, _MIN_FINAL_BAR_WIDTH + len(outcomes))
        line = self._format_meter(
            n=done,
            # Retries and newly dispatched jobs can raise the count above the initial total.
            total=max(self._total_jobs, done),
            elapsed=self._drawn_at - self._started_at,
            ncols=min(width, _MAX_BAR_WIDTH + len(outcomes)),
            prefix=outcomes,
            ascii=not (self._stream.encoding or "").lower().startswith("utf"),
            bar_format="|{bar}| {n}/{total} runs {elapsed} {remaining} {desc}",
        )
        self._replace_line(line)


class DrainProgress:
    """Thread-safe counters of run outcomes, keyed by the labels in `log.OUTCOME_LABELS`."""

    def __init__(self, display: ProgressDisplay | None = None) -> None:
        self.counts: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._display = display or ProgressDisplay()
        self._has_display = display is not None

    def add(self, label: str, number: int = 1) -> None:
        """Add `number` runs with this outcome label to the counts."""
        with self._lock:
            self.counts[label] += number
            if self._has_display:
                output.write_to_console(self._display.show, self.counts.copy())

    def report_state_change(
        self, message: str, consequence: str = "", **extra: Any
    ) -> None:
        """Log a change of the worker's state, such as the start of a shutdown.

        `consequence` is a sentence that tells a user at the terminal what happens next.
        If it is given, the message is also printed to the terminal, even if the log
        goes elsewhere.
        """
        text = f"{message} {consequence}".strip()
        logger.info("%s", text, extra=extra)
        with contextlib.suppress(OSError):
            if (
                consequence
                and is_terminal(sys.stderr)
                and not logs_to_terminal(logging.INFO)
            ):
                output.write_to_console(self._display.print_message, text)

    def close(self, remaining: str = "") -> None:
        """Show the final counts. `remaining` is a sentence about the jobs still pending, or ""."""
        output.write_to_console(
            self._display.close, self.counts, escape_for_terminal(remaining)
        )

    @property
    def failed_count(self) -> int:
        """The number of jobs that have failed permanently."""
        return self.counts[FAILED]


def create_progress_display(
    total: int, stream: TextIO | None = None
) -> ProgressDisplay:
    """Return a progress bar if the stream (default stderr) is a terminal, otherwise plain lines."""
    target = stream or sys.stderr
    return (
        ProgressBar(total, target)
        if target.isatty()
        else TextProgressDisplay(total, target)
    )


def format_outcome_counts(counts: Counter[str]) -> str:
    """Format the counts as "3 succeeded, 1 failed", in the order of `log.OUTCOME_LABELS`."""
    return ", ".join(
        f"{counts[label]} {describe_outcome_label(label)}"
        for label in OUTCOME_LABELS
        if counts[label]
    )


def count_due_jobs(options: WorkerOptions) -> int:
    """Return the number of due jobs in the unpaused queues that the worker serves."""
    jobs: QuerySet[Job] = Job.objects.using(options.database).filter(
        get_filter_for_pending_state(PendingState.READY, using=None)
    )
    return jobs.filter(selected_queues_filter(options.selection)).count()


def describe_pending_jobs(options: WorkerOptions) -> str:
    """Return a sentence that summarizes the pending jobs, or "" if there are none."""
    selected = selected_queues_filter(options.selection)
    paused = selected & in_paused_queues(Queue.objects.paused())
    active = selected & ~paused
    ready = get_filter_for_pending_state(PendingState.READY, using=None)
    is_paused = get_filter_for_pending_state(PendingState.PAUSED, using=None)
    later = get_not_due_filter()
    pending: QuerySet[Job] = Job.objects.using(options.database).pending()
    counts = pending.aggregate(
        due=Count("pk", filter=active & ready),
        later=Count("pk", filter=active & later),
        held_back=Count("pk", filter=active & ~ready & ~later & ~is_paused),
        paused_keys=Count("pk", filter=active & is_paused),
        paused=Count("pk", filter=paused),
        others=Count("pk", filter=~selected),
        next_at=Min("run_at", filter=active & later),
    )
    next_at, names = counts["next_at"], ""
    if counts["paused"]:
        paused_queues = (
            pending.filter(paused).order_by("queue").values_list("queue", flat=True)
        )
        names = ", ".join(paused_queues.distinct())
    descriptions = {
        "due": "due",
        "later": f"not due yet (the next at {next_at and format_local_time(next_at)})",
        "held_back": "blocked by a limit or by other jobs",
        "paused_keys": "with a paused task or key",
        "paused": f"in paused queues ({names})",
        "others": "in queues that this worker does not serve",
    }
    total = sum(counts[kind] for kind in descriptions)
    parts = [
        f"{counts[kind]} {descriptions[kind]}" for kind in descriptions if counts[kind]
    ]
    return (
        f"Still waiting: {plural(total, 'job')}: {', '.join(parts)}." if total else ""
    )


def selected_queues_filter(selection: QueueSelection) -> Q:
    """Return a filter for the rows whose `queue` is in the selection."""
    excluded = Q(queue__in=sorted(selection.exclude))
    if selection.has_wildcard:
        return ~excluded
    return Q(queue__in=selection.named_queues) & ~excluded
