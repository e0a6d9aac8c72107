"""Stop a worker in stages, on a signal or on request."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from functools import cache
from math import inf

from django_leasequeue import clock

# A terminal sends SIGHUP when it closes. Windows has SIGBREAK instead, for Ctrl-Break.
STOP_SIGNALS = tuple(
    getattr(signal, name)
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGBREAK")
    if hasattr(signal, name)
)


class StopSignalHandler:
    """A worker's signal handler. A forked process gets the default action for SIGTERM.

    multiprocessing relies on SIGTERM to end its processes. The other stop signals stay
    without effect there, so that Ctrl-C lets a running job finish.
    """

    def __init__(self, handle: Callable[[signal.Signals], None]) -> None:
        self._handle = handle
        _register_fork_hooks()

    def __call__(self, number: int, frame: object) -> None:
        self._handle(signal.Signals(number))


@cache
def _register_fork_hooks() -> None:
    thread = threading.local()

    def block() -> None:
        # Python discards a signal that a new process receives before its hooks have run.
        thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, thread.mask)

    def reset() -> None:
        # Otherwise the worker would take this process's signals for its own.
        signal.set_wakeup_fd(-1)
        if isinstance(signal.getsignal(signal.SIGTERM), StopSignalHandler):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    if hasattr(os, "register_at_fork"):  # Windows cannot fork.
        os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


@contextmanager
def handle_stop_signals(
    handle: Callable[[signal.Signals], None],
) -> Iterator[Callable[[], None]]:
    """Call `handle` when a stop signal arrives, and restore the previous handlers on exit.

    Yield a function that reinstalls the handlers. Call it after importing modules that
    may have installed their own.

    Special cases:

    - SIGINT and SIGHUP stay ignored if they already are, as in a background job or
      under nohup.
    - SIGTERM is handled even if the parent process ignored or blocked it, since it is
      how services are stopped.
    - Outside the main thread, no handlers can be set. Stop the worker with
      `StopState.request()` instead.
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: None
        return
    numbers = [
        number
        for number in STOP_SIGNALS
        if number == signal.SIGTERM or signal.getsignal(number) is not signal.SIG_IGN
    ]

    def install_handlers() -> None:
        for number in numbers:
            signal.signal(number, StopSignalHandler(handle))

    with ExitStack() as undo:
        for number in numbers:
            previous_handler = signal.getsignal(number)
            # getsignal() returns None for a handler that was not set from Python, which
            # can't be restored.
            undo.callback(signal.signal, number, previous_handler or signal.SIG_DFL)
        install_handlers()
        if hasattr(signal, "pthread_sigmask"):  # Windows has no signal masks.
            mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            undo.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        yield install_handlers


# The reasons for which a worker stops by itself, with --drain or --for.
NOTHING_IS_DUE, TIME_IS_UP = "nothing is due", "its time is up"
# The reason for which a worker without a supervisor stops, with --reload.
CODE_HAS_CHANGED = "the code has changed"


class StopLevel(IntEnum):
    """The urgency of a stop request. A worker's level never decreases."""

    NONE = 0
    # Stop claiming, release the jobs that have not started, and let running jobs finish.
    GRACEFUL = 1
    # Release all jobs and exit immediately.
    IMMEDIATE = 2


class StopState:
    """Records whether a worker has been asked to stop, how urgently, and why.

    `wake()` is called whenever the request becomes more urgent. No method takes a lock,
    so signal handlers may call them. `duration` is the value of --for.
    """

    def __init__(self, wake: Callable[[], None], duration: float | None = None) -> None:
        self._time_is_up_at = inf if duration is None else clock.now() + duration
        self.level = StopLevel.NONE
        self.reason = ""
        # The `clock.now()` time of the first stop request.
        self.requested_at = 0.0
        self._immediate_stop_requested_at = 0.0
        # The reason why this process is to be replaced, or "" if it is not.
        self.process_replacement_reason = ""
        # False while the supervisor has no room for another old child.
        self.can_be_replaced = True
        self._wake_callback = wake
        self.received_sigterm = False
        # The signals that create_stop_signal_handler() has acted on.
        self.received_signals: list[signal.Signals] = []

    def request(self, level: StopLevel, reason: str) -> None:
        """Raise the stop level to `level`. A lower or equal level has no effect."""
        if level <= self.level:
            return
        if self.level is StopLevel.NONE:
            self.requested_at = clock.now()
        self.level, self.reason = level, reason
        if level is StopLevel.IMMEDIATE:
            self._immediate_stop_requested_at = clock.now()
        self._wake_callback()

    @property
    def planned_stop_at(self) -> float:
        """The `clock.now()` time at which to call request_if_time_is_up(), or infinity."""
        return inf if self.is_requested else self._time_is_up_at

    def request_if_time_is_up(self) -> None:
        """Request a graceful stop if the worker's duration has passed."""
        if clock.now() >= self.planned_stop_at:
            self.request(StopLevel.GRACEFUL, TIME_IS_UP)

    def retire(self, reason: str) -> None:
        """Make the process stop claiming and exit once its jobs finish, however long they take."""
        self.process_replacement_reason = reason
        self._wake_callback()

    def get_deadline(self, seconds: float) -> float:
        """Return the `clock.now()` time by which jobs must end, given a timeout of `seconds`."""
        match self.level:
            case StopLevel.NONE:
                return inf
            case StopLevel.GRACEFUL:
                return self.requested_at + seconds
            case StopLevel.IMMEDIATE:
                return self._immediate_stop_requested_at

    def seconds_left(self, seconds: float) -> float:
        """Return how much of the shutdown timeout `seconds` is left.

        If no stop has been requested, that is all of it.
        """
        return min(self.get_deadline(seconds) - clock.now(), seconds)

    @property
    def is_requested(self) -> bool:
        """Whether a stop of any level has been requested."""
        return self.level is not StopLevel.NONE


def create_stop_signal_handler(stop: StopState) -> Callable[[signal.Signals], None]:
    """Return a signal handler: the first signal stops gracefully, the second immediately."""

    def handle(number: signal.Signals) -> None:
        if number == signal.SIGTERM and _ignores_further_sigterms(stop):
            return
        # The sender of a first signal can't know that the worker's time has just run out.
        is_urgent = bool(stop.received_signals) or (
            stop.is_requested and stop.reason != TIME_IS_UP
        )
        stop.received_signals.append(number)
        stop.received_sigterm |= number == signal.SIGTERM
        level = StopLevel.IMMEDIATE if is_urgent else StopLevel.GRACEFUL
        stop.request(level, number.name)

    return handle


def _ignores_further_sigterms(stop: StopState) -> bool:
    # Heroku, which sets DYNO, may send several SIGTERMs for one shutdown.
    return stop.received_sigterm and "DYNO" in os.environ


# Seconds that a process gets to exit after the shutdown timeout or an immediate stop.
# After that it is killed, or an in-process worker abandons its loop thread.
EXIT_GRACE_SECONDS = 2.0
# Seconds that a stopping worker spends on releasing its unfinished jobs, before it
# exits even if the database is unreachable. This is short because Kubernetes allows 30
# s for the whole shutdown. By default, running jobs get 25 s of that, and
# EXIT_GRACE_SECONDS follows.
JOB_RELEASE_TIMEOUT_SECONDS = 2.0


def describe_graceful_stop(stop: StopState, running: int, seconds: float) -> str:
    """Return a message about what a graceful stop means for running jobs, or "" if none run.

    `seconds` is the shutdown timeout.
    """
    if stop.level is not StopLevel.GRACEFUL or not running:
        return ""
    jobs = "1 running job has" if running == 1 else f"{running} running jobs have"
    if stop.reason == TIME_IS_UP or _ignores_further_sigterms(stop):
        return f"{jobs} {seconds:g} s to finish." if seconds < inf else ""
    second = "Ctrl-C" if stop.reason == "SIGINT" else "signal"
    return (
        f"{jobs} {seconds:g} s to finish. A second {second} stops the worker immediately, and "
        "releases the unfinished jobs."
    )
