"""Threads of a worker: how they are stopped, by signals and otherwise, and how they are woken."""

import contextlib
import os
import random
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from enum import IntEnum
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, NoReturn

from django_leasequeue import clock, loggers
from django_leasequeue.conf import conf
from django_leasequeue.worker import output
from django_leasequeue.worker.liveness import Paused
from django_leasequeue.worker.log import logger

# --- Kinds of threads


@contextmanager
def untraced() -> Iterator[None]:
    """Return a block for the worker's own statements.

    No spans are made of them, and the log thread writes whatever they log.
    """
    no_spans: AbstractContextManager[None] = contextlib.nullcontext()
    # With --reload, threads start even if the settings can't be loaded.
    with contextlib.suppress(Exception):
        if conf.tracing:
            no_spans = conf.tracer.suppressed()
    with no_spans, loggers.worker_thread():
        yield


def call_untraced(target: Callable[..., None], *args: Any) -> None:
    """Call the function of one of the worker's own threads: see untraced()."""
    with untraced():
        target(*args)


class BackgroundThread:
    """Does its `work()` in a thread of its own, from `start()` to `close()`.

    For work beside the jobs, for which the end of the worker does not wait long.
    """

    def __init__(self, name: str) -> None:
        self._stop = threading.Event()
        self._thread = threading.Thread(
            target=call_untraced, args=(self.work,), name=name, daemon=True
        )

    def work(self) -> None:
        """Work until `_stop` is set, and close the thread's connections."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Have the thread end after its present step."""
        self._stop.set()

    def close(self, seconds: float | None = None) -> None:
        """Have the thread end, and wait for that, for `seconds` at the most if they are given."""
        self.stop()
        if self._thread.ident is not None:
            self._thread.join(seconds)


# EX_SOFTWARE of sysexits.h
EXIT_CODE = 70


def essential_thread(
    target: Callable[..., None], *args: Any, name: str
) -> threading.Thread:
    """Return a daemon thread, not started yet, that ends the process if `target` raises.

    The end of a process is noticed; one that works on without its settler or its keeper looks
    sound, while its outcomes are never stored or its leases end.
    """
    return threading.Thread(
        target=_guarded, args=(target, *args), name=name, daemon=True
    )


def _guarded(target: Callable[..., None], *args: Any) -> None:
    try:
        call_untraced(target, *args)
    except BaseException:
        try:
            logger.critical(
                "The thread %s failed. This process depends on it and is exiting.",
                threading.current_thread().name,
                exc_info=True,
            )
        finally:
            exit_worker(EXIT_CODE)


def exit_worker(status: int) -> NoReturn:
    """End a worker's process though threads still run, after a bounded wait for its output."""
    try:
        output.finish()
        output.call_briefly(_flush_streams)
        output.shut_down_logging()
    finally:
        os._exit(status)


def exit_now(status: int) -> NoReturn:
    """End a forked process at once; only stdout and stderr are flushed."""
    _flush_streams()
    os._exit(status)


def _flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        # It may be missing or closed, or its reader gone.
        with contextlib.suppress(Exception):
            stream.flush()


# --- Signals

# A terminal sends SIGHUP when it closes. Windows has SIGBREAK instead, for Ctrl-Break.
STOPPING = tuple(
    getattr(signal, name)
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGBREAK")
    if hasattr(signal, name)
)


@contextmanager
def handled(
    handle: Callable[[signal.Signals], None], waking: int | None = None
) -> Iterator[Callable[[], None]]:
    """Call `handle` for each signal in STOPPING; restore the former handlers at the end.

    Yields a function that sets the handlers again, for after the import of modules that may
    have set their own.

    `waking`: a descriptor to which a byte is written for each, for a main thread that waits
    for others without an end. Python calls handlers between two steps of that thread alone,
    so a signal which comes just before the wait, or to another thread, would not end it.

    SIGINT and SIGHUP stay ignored if they were: nohup ignores SIGHUP on behalf of what it
    starts, and a shell SIGINT for its background. SIGTERM is how a service is stopped, so it
    is heard even if the program that started this one ignores or blocks it.

    Only the main thread may set handlers: in any other nothing is changed, and the caller stops
    the worker by `Stop.request()`.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: None
        return
    numbers = [
        number
        for number in STOPPING
        if number == signal.SIGTERM or signal.getsignal(number) is not signal.SIG_IGN
    ]

    def take() -> None:
        for number in numbers:
            signal.signal(number, lambda number, _: handle(signal.Signals(number)))

    with ExitStack() as undo:
        for number in numbers:
            former = signal.getsignal(number)
            # None is one that was not set from Python, which can't set it again either.
            undo.callback(signal.signal, number, former or signal.SIG_DFL)
        take()
        if hasattr(signal, "pthread_sigmask"):  # Windows blocks none
            mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        if waking is not None:
            writes_to = signal.set_wakeup_fd(waking, warn_on_full_buffer=False)
            undo.callback(signal.set_wakeup_fd, writes_to)
        yield take


# --- Stops


class Level(IntEnum):
    """How urgent a stop is; it only ever grows."""

    NO = 0
    # Claim nothing more, give back what has not started, let running jobs finish.
    GRACEFUL = 1
    # Give everything back and go.
    AT_ONCE = 2


class Stop:
    """The stop of one worker, asked for by signals, by the supervisor or by a drain's end.

    `wake` is called when the level has risen. Takes no lock, so a signal handler may use it.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.level = Level.NO
        self.why = ""
        # When the first request came, by `clock.now()`.
        self.since = 0.0
        self._at_once_since = 0.0
        # Why this process is to be replaced; "" if it is not.
        self.retires = ""
        self._wake = wake

    def request(self, level: Level, why: str) -> None:
        """Raise the level to `level`; a lower or equal one changes nothing."""
        if level <= self.level:
            return
        if self.level is Level.NO:
            self.since = clock.now()
        self.level, self.why = level, why
        if level is Level.AT_ONCE:
            self._at_once_since = clock.now()
        self._wake()

    def retire(self, why: str) -> None:
        """Have it claim nothing more and end once its jobs have, however long they take."""
        self.retires = why
        self._wake()

    def ends_at(self, seconds: float) -> float:
        """Return when running jobs have to end, by `clock.now()`; `seconds`: their time to end."""
        match self.level:
            case Level.NO:
                return inf
            case Level.GRACEFUL:
                return self.since + seconds
            case Level.AT_ONCE:
                return self._at_once_since

    def seconds_left(self, seconds: float) -> float:
        """Return how much of the shutdown timeout `seconds` is left; all of it before a stop."""
        return min(self.ends_at(seconds) - clock.now(), seconds)

    @property
    def asked(self) -> bool:
        """Whether any stop was asked for."""
        return self.level is not Level.NO


def stopper(stop: Stop) -> Callable[[signal.Signals], None]:
    """Return a handler under which a first signal stops gracefully, a second at once."""

    def handle(number: signal.Signals) -> None:
        level = Level.AT_ONCE if stop.asked else Level.GRACEFUL
        stop.request(level, number.name)

    return handle


# Seconds that a process has to end after the shutdown timeout, or when told to leave at once.
# Then it is killed, or its loop left alone.
GRACE = 2.0
# Seconds to give jobs back after that. Then the worker ends, whether the database answers or
# not: Kubernetes allows 30 s in all, of which jobs have 25 by default.
GIVING_BACK = 2.0


def what_follows(stop: Stop, running: int, seconds: float) -> str:
    """Return what a graceful stop means to jobs that run; "" if none does.

    `seconds`: how long they have to end.
    """
    if stop.level is not Level.GRACEFUL or not running:
        return ""
    jobs = "1 running job has" if running == 1 else f"{running} running jobs have"
    second = "Ctrl-C" if stop.why == "SIGINT" else "signal"
    return (
        f"{jobs} {seconds:g} s to finish. A second {second} stops the worker immediately, and "
        "unfinished jobs will run again later."
    )


# --- Sleeping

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
