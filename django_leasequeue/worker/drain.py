"""Counts what became of a worker's jobs, and shows the progress of a drain."""

import contextlib
import logging
import sys
import threading
from collections import Counter
from typing import Any, TextIO

from django.db.models import Count, Min, Q, QuerySet

from django_leasequeue import clock
from django_leasequeue.jobs.obstacles import State, in_state
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job, Queue
from django_leasequeue.time_formats import local_time
from django_leasequeue.worker import output
from django_leasequeue.worker.log import (
    FAILED,
    WORDS,
    is_terminal,
    logger,
    plural,
    reaches_terminal,
    safe,
)
from django_leasequeue.worker.options import WorkerOptions

# Seconds between two lines where there is no terminal.
_LINE_EVERY = 5.0
# Seconds between two drawings, so that thousands of short jobs a second are no slower for it.
_DRAW_EVERY = 0.1


class Display:
    """Shows how far a drain has come; this one shows nothing, for a worker that runs on."""

    def show(self, counts: Counter[str]) -> None:
        """Show the counts, after more jobs have ended."""

    def say(self, text: str) -> None:
        """Show a line beside the progress."""
        print(text, file=sys.stderr, flush=True)

    def close(self, counts: Counter[str], left: str) -> None:
        """Show the end of a drain. `left`: a sentence about the jobs that still wait, or ""."""


class ProgressLines(Display):
    """A plain line now and then, and one at the end."""

    def __init__(self, total: int, stream: TextIO) -> None:
        self._total, self._stream, self._said_at = total, stream, clock.now()
        self.say(f"Draining: {plural(total, 'job is', 'jobs are')} due.")

    def show(self, counts: Counter[str]) -> None:
        if clock.now() - self._said_at >= _LINE_EVERY:
            self._said_at = clock.now()
            self.say(f"So far: {listed(counts)}.")

    def say(self, text: str) -> None:
        print(text, file=self._stream, flush=True)

    def close(self, counts: Counter[str], left: str) -> None:
        ended = f"Drained: {listed(counts) or 'nothing was due'}."
        if self._total and not counts:
            # Stopped before the first end, or other workers had them.
            ended = "This worker finished no jobs."
        self.say(f"{ended} {left}".rstrip())


class ProgressBar(Display):
    """A bar on a terminal. `total`: how many jobs are due at the start, each of which is a run."""

    def __init__(self, total: int, stream: TextIO) -> None:
        # Not at the top: most workers draw no bar, and rich takes long to import.
        from rich import progress
        from rich.console import Console

        self._total, self._stream, self._drawn_at = total, stream, clock.now()
        self._bar = progress.Progress(
            progress.BarColumn(),
            progress.MofNCompleteColumn(),
            progress.TextColumn("runs"),
            progress.TimeElapsedColumn(),
            progress.TimeRemainingColumn(),
            progress.TextColumn("{task.fields[counts]}", markup=False),
            console=Console(file=stream, highlight=False),
            # A thread of its own would draw on when the terminal is gone.
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        self._task = self._bar.add_task("", total=total, counts="")
        self._bar.start()
        # It would stay hidden after an end at once.
        self._bar.console.show_cursor(True)

    def show(self, counts: Counter[str]) -> None:
        self._set(counts)
        if clock.now() - self._drawn_at >= _DRAW_EVERY:
            self._drawn_at = clock.now()
            self._bar.refresh()

    def say(self, text: str) -> None:
        self._bar.console.print(text, markup=False)

    def close(self, counts: Counter[str], left: str) -> None:
        self._total = counts.total()
        self._set(counts)
        self._bar.refresh()
        self._bar.stop()
        if left:
            self._stream.write(f"{left}\n")

    def _set(self, counts: Counter[str]) -> None:
        # Retries, and jobs that jobs dispatched, come on top.
        done = counts.total()
        total = max(self._total, done)
        self._bar.update(self._task, completed=done, total=total, counts=listed(counts))


class DrainProgress:
    """Counts how runs ended, by the words in `log.WORDS`. May be used in any thread."""

    def __init__(self, display: Display | None = None) -> None:
        self.counts: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._display, self._shows_counts = display or Display(), display is not None

    def add(self, word: str, number: int = 1) -> None:
        """Count runs that ended so."""
        with self._lock:
            self.counts[word] += number
            if self._shows_counts:
                output.show(self._display.show, self.counts.copy())

    def tell(self, what: str, follows: str = "", **facts: Any) -> None:
        """Log a change of state, and what follows from it for the user who waits.

        `follows` is shown on a terminal as well, wherever the log goes.
        """
        text = f"{what} {follows}".strip()
        logger.info("%s", text, extra=facts)
        with contextlib.suppress(OSError):
            if (
                follows
                and is_terminal(sys.stderr)
                and not reaches_terminal(logging.INFO)
            ):
                output.show(self._display.say, text)

    def close(self, left: str = "") -> None:
        """Show the end. `left`: a sentence about the jobs that still wait, or ""."""
        output.show(self._display.close, self.counts, safe(left))

    @property
    def failed(self) -> int:
        """How many jobs failed for good."""
        return self.counts[FAILED]


def drain_display(total: int, stream: TextIO | None = None) -> Display:
    """Return a display for the stream, stderr unless given: a bar on a terminal, else lines."""
    shown = stream or sys.stderr
    return ProgressBar(total, shown) if shown.isatty() else ProgressLines(total, shown)


def listed(counts: Counter[str]) -> str:
    """Return the counts as text, in the order of `log.WORDS`."""
    return ", ".join(f"{counts[word]} {word}" for word in WORDS if counts[word])


def due_jobs(options: WorkerOptions) -> int:
    """Return how many jobs are due in the queues that the worker takes now."""
    jobs: QuerySet[Job] = Job.objects.using(options.database).filter(
        in_state(State.READY)
    )
    return jobs.filter(_selected(options.selection) & ~_paused(options)).count()


def describe_remaining(options: WorkerOptions) -> str:
    """Return a sentence about the jobs that still wait, "" if there are none."""
    selected = _selected(options.selection)
    paused = selected & _paused(options)
    active = selected & ~paused
    ready = in_state(State.READY)
    later = in_state(State.SCHEDULED) | in_state(State.RETRYING)
    pending: QuerySet[Job] = Job.objects.using(options.database).pending()
    numbers = pending.aggregate(
        due=Count("pk", filter=active & ready),
        later=Count("pk", filter=active & later),
        held_back=Count("pk", filter=active & ~ready & ~later),
        paused=Count("pk", filter=paused),
        others=Count("pk", filter=~selected),
        next_at=Min("run_at", filter=active & later),
    )
    next_at, names = numbers["next_at"], ""
    if numbers["paused"]:
        held = pending.filter(paused).order_by("queue").values_list("queue", flat=True)
        names = ", ".join(held.distinct())
    words = {
        "due": "due",
        "later": f"not due yet (the next at {next_at and local_time(next_at)})",
        "held_back": "blocked by a limit or by other jobs",
        "paused": f"in paused queues ({names})",
        "others": "in queues that this worker does not serve",
    }
    total = sum(numbers[kind] for kind in words)
    parts = [f"{numbers[kind]} {words[kind]}" for kind in words if numbers[kind]]
    return (
        f"Still waiting: {plural(total, 'job')}: {', '.join(parts)}." if total else ""
    )


def _paused(options: WorkerOptions) -> Q:
    paused = Queue.objects.using(options.database).paused()
    return Q(queue__in=list(paused.values_list("name", flat=True)))


def _selected(selection: QueueSelection) -> Q:
    excluded = Q(queue__in=sorted(selection.exclude))
    if selection.accepts_all:
        return ~excluded
    return Q(queue__in=selection.named) & ~excluded
