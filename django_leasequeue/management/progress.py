"""Show the progress of a command that changes many jobs, and let the user stop it."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from django_leasequeue.management.job_selection import CommandContext

JOBS_PER_PROGRESS_REPORT = 10_000


@contextmanager
def track_progress(
    context: CommandContext, total: int
) -> Iterator[Callable[[int], None]]:
    """Yield a function to call with the size of each finished batch.

    After SIGINT or SIGTERM, the function raises KeyboardInterrupt, so that the caller
    knows exactly which jobs were changed. A second signal raises it at once.
    """
    done, is_interrupted = 0, False

    def interrupt(*_: object) -> None:
        nonlocal is_interrupted
        if is_interrupted:
            raise KeyboardInterrupt
        is_interrupted = True

    def advance(count: int) -> None:
        nonlocal done
        done += count
        if done < total and is_interrupted:
            raise KeyboardInterrupt
        if done < total and done % JOBS_PER_PROGRESS_REPORT < count:
            context.print_progress(f"Handled {done:,} of {total:,} jobs.")

    with ExitStack() as stack:
        is_main_thread = threading.current_thread() is threading.main_thread()
        for number in (signal.SIGINT, signal.SIGTERM) if is_main_thread else ():
            # A program that uses call_command() keeps its own handlers.
            if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
                stack.callback(signal.signal, number, signal.signal(number, interrupt))
        try:
            yield advance
        except BaseException:
            context.stderr.write_text(f"Stopped after {done:,} of {total:,} jobs.")
            raise
