"""Stop a worker in stages, on a signal or on request."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from math import inf

from django_leasequeue import clock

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
