"""Let a worker's thread sleep until it is woken or its next poll is due."""

import contextlib
import os
import random
import signal
import socket
import threading
from queue import Empty, SimpleQueue

from django_leasequeue.conf import conf
from django_leasequeue.worker.liveness import StallDetectionPause

# Seconds between polls for a worker that is normally woken as soon as a job is
# dispatched. It still has to poll because some jobs cause no wake-up, such as those
# from a long transaction that began before the worker went to sleep. Random jitter
# shortens the interval by up to 20%.
FALLBACK_POLL_SECONDS = 1.25
# If jobs are due but this worker got none, another worker is probably claiming them.
# That claim may fail without any notification, so poll again soon. The delay grows
# between these bounds.
_INITIAL_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 0.01, 0.2


class Wakeup:
    """A sleep that other threads can interrupt.

    `wake()` may be called from any thread and from a signal handler, because
    SimpleQueue.put() is reentrant. The lock inside threading.Event is not.
    """

    def __init__(self) -> None:
        self._wakeup_signals: SimpleQueue[None] = SimpleQueue()

    def wake(self) -> None:
        """Interrupt the current sleep, or make the next one return immediately."""
        self._wakeup_signals.put(None)

    def sleep(self, seconds: float) -> bool:
        """Sleep for up to `seconds`, and return whether the sleep was interrupted."""
        try:
            with StallDetectionPause():
                self._wakeup_signals.get(timeout=max(seconds, 0))
        except Empty:
            return False
        # Merge any further queued wakeups into this one, since one poll serves them all.
        while not self._wakeup_signals.empty():
            self._wakeup_signals.get()
        return True


class SelfPipe:
    """Wakes a thread that waits in a selector, by making `read_fd` readable.

    `wake()` may be called from any thread and from a signal handler. The two ends are
    sockets, since Windows can't select on a pipe.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        for end in (self._reader, self._writer):
            end.setblocking(False)
        self.read_fd, self.write_fd = self._reader.fileno(), self._writer.fileno()
        self._replaced_wakeup_fd: int | None = None

    def wake_on_signals(self) -> None:
        """Make signals wake the selector until close(). Only the main thread can do so.

        A handler is not enough, since Python calls it only between two instructions of
        the main thread.
        """
        if threading.current_thread() is threading.main_thread():
            replaced = signal.set_wakeup_fd(self.write_fd, warn_on_full_buffer=False)
            if replaced != self.write_fd:
                self._replaced_wakeup_fd = replaced

    def wake(self) -> None:
        """Make `read_fd` readable."""
        # Errors are harmless: a full socket is already readable, and nothing waits on a
        # closed one.
        with contextlib.suppress(OSError):
            self._writer.send(b"\0")

    def clear(self) -> bytes:
        """Drain the socket, and return the numbers of the signals that have arrived."""
        numbers = b""
        with contextlib.suppress(BlockingIOError):
            while received := self._reader.recv(4096):
                numbers += received.replace(b"\0", b"")
        if numbers and self._replaced_wakeup_fd is not None:
            # asyncio calls its signal handlers only for the numbers that it reads there.
            with contextlib.suppress(OSError):
                os.write(self._replaced_wakeup_fd, numbers)
        return numbers

    def restore_wakeup_fd(self) -> None:
        """Undo wake_on_signals()."""
        if self._replaced_wakeup_fd is not None:
            signal.set_wakeup_fd(self._replaced_wakeup_fd)
            self.clear()

    def close(self) -> None:
        """Close both ends."""
        self.restore_wakeup_fd()
        self._writer.close()
        self._reader.close()


class IdleSleep:
    """Sleeps between polls after a claim found no job. Use it only in the loop's thread.

    This base class doesn't wake up when a job is dispatched; its subclasses do.
    """

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup

    @property
    def poll_interval(self) -> float:
        """The maximum number of seconds that the loop should sleep between polls."""
        return conf.poll_interval

    @property
    def relies_on_peers(self) -> bool:
        """Whether other processes poll in time for a job that becomes due."""
        return False

    def sleep(self, seconds: float) -> None:
        """Sleep for up to `seconds`. Return immediately if woken since the last poll."""
        self._wakeup.sleep(seconds)

    def record_jobs_found(self, seconds_overdue: float = 0.0) -> None:
        """Record that a poll has found jobs, and how long the oldest had been due."""

    def record_unavailable(self) -> None:
        """Record that the loop can't claim jobs. This lasts until the next sleep()."""

    def close(self) -> None:
        """Stop watching for new jobs."""


class PollBackoff:
    """Computes how long to sleep after a claim that returned no jobs."""

    def __init__(self) -> None:
        self._empty_claim_count = 0

    def reset(self) -> None:
        """Reset the backoff after a claim has returned jobs."""
        self._empty_claim_count = 0

    def next_delay(self, seconds_until_due: float | None, interval: float) -> float:
        """Return the seconds to sleep before the next poll, at most `interval`.

        `seconds_until_due` is the time until the next job is due, or None if no job is
        pending. Jitter keeps idle workers from polling at the same time, and only ever
        shortens the interval.
        """
        if seconds_until_due is not None and seconds_until_due <= 0:
            self._empty_claim_count += 1
            doubled = _INITIAL_BACKOFF_SECONDS * 2 ** min(
                self._empty_claim_count - 1, 10
            )
            return min(doubled, _MAX_BACKOFF_SECONDS, interval) * random.uniform(0.5, 1)
        self._empty_claim_count = 0
        if seconds_until_due is not None and seconds_until_due < interval:
            return seconds_until_due
        return interval * random.uniform(0.8, 1)
