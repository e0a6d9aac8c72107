"""Show the progress of a command that changes many jobs, and let the user stop it."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from django_leasequeue.management.job_selection import CommandContext

JOBS_PER_PROGRESS_REPORT = 10_000


class Progress:
    """Counts the jobs that a command has handled, and knows whether it should stop."""

    def __init__(self, context: CommandContext, total: int) -> None:
        self._context, self._total = context, total
        self.done = 0
        self.is_interrupted = False

    def advance(self, count: int) -> None:
        """Count the jobs of a finished batch."""
        self.done += count
        if self.done < self._total and self.done % JOBS_PER_PROGRESS_REPORT < count:
            self._context.print_progress(
                f"Handled {self.done:,} of {self._total:,} jobs."
            )


@contextmanager
def track_progress(context: CommandContext, total: int) -> Iterator[Progress]:
    """Yield a Progress, whose `is_interrupted` is set by SIGINT and SIGTERM.

    The caller then leaves the block when it is safe to, and gets KeyboardInterrupt unless
    it has handled all jobs. A second signal raises that at once.
    """
    progress = Progress(context, total)

    def interrupt(*_: object) -> None:
        if progress.is_interrupted:
            raise KeyboardInterrupt
        progress.is_interrupted = True

    with ExitStack() as stack:
        is_main_thread = threading.current_thread() is threading.main_thread()
        for number in (signal.SIGINT, signal.SIGTERM) if is_main_thread else ():
            # A program that uses call_command() keeps its own handlers.
            if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
                stack.callback(signal.signal, number, signal.signal(number, interrupt))
        try:
            yield progress
            if progress.is_interrupted and progress.done < total:
                raise KeyboardInterrupt
        except BaseException:
            context.stderr.write_text(
                f"Stopped after {progress.done:,} of {total:,} jobs."
            )
            raise
