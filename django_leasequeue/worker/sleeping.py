"""Let a worker's thread sleep until it is woken or its next poll is due."""

import contextlib
import random
import socket
from queue import Empty, SimpleQueue

from django_leasequeue.worker.liveness import Paused

# The sleep while jobs are due that this worker didn't get, as when another worker is about to
# claim them: doubled each time, since nothing wakes this one if the other does not.
_FIRST_PAUSE, _LONGEST_PAUSE = 0.01, 0.2


class Wakeup:
    """A sleep that other threads can end.

    `wake()` may be called from any thread and from a signal handler: SimpleQueue.put() is
    reentrant, where the lock inside threading.Event is not.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[None] = SimpleQueue()

    def wake(self) -> None:
        """End the present sleep, or else the next one at once."""
        self._calls.put(None)

    def sleep(self, seconds: float) -> bool:
        """Sleep for so long at the most; return whether it was ended by `wake()`."""
        try:
            with Paused():
                self._calls.get(timeout=max(seconds, 0))
        except Empty:
            return False
        # The caller looks once for all calls made so far.
        while not self._calls.empty():
            self._calls.get()
        return True


class SelfPipe:
    """Wakes a thread that waits in a selector, by making `descriptor` readable.

    `wake()` may be called from any thread and from a signal handler. A byte written to
    `waking` does the same. The two ends are sockets, since Windows can't select on a pipe.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        for end in (self._reader, self._writer):
            end.setblocking(False)
        self.descriptor, self.waking = self._reader.fileno(), self._writer.fileno()

    def wake(self) -> None:
        """Make the descriptor readable."""
        # A full socket is readable already, and nothing waits for a closed one.
        with contextlib.suppress(OSError):
            self._writer.send(b"!")

    def clear(self) -> None:
        """Make the descriptor unreadable again, until the next call."""
        with contextlib.suppress(BlockingIOError):
            while self._reader.recv(4096):
                pass

    def close(self) -> None:
        """Close both ends."""
        self._writer.close()
        self._reader.close()


class Pace:
    """How long to sleep after a claim that found nothing."""

    def __init__(self) -> None:
        self._misses = 0

    def found(self) -> None:
        """Note that the last claim returned jobs."""
        self._misses = 0

    def pause(self, due_in: float | None, interval: float) -> float:
        """Return the seconds to sleep, `interval` at the most.

        `due_in`: seconds until the next job is due, None if none waits. Jitter only ever
        shortens a full interval, so that many idle workers don't look at the same time.
        """
        if due_in is not None and due_in <= 0:
            self._misses += 1
            doubled = _FIRST_PAUSE * 2 ** min(self._misses - 1, 10)
            return min(doubled, _LONGEST_PAUSE, interval) * random.uniform(0.5, 1)
        self._misses = 0
        if due_in is not None and due_in < interval:
            return due_in
        return interval * random.uniform(0.8, 1)
