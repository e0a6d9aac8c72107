"""Run a function periodically, between the turns of a loop or in a thread of its own."""

from collections.abc import Callable
from contextlib import nullcontext
from math import inf
from typing import Any

from django_leasequeue import clock
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.job_connections import close_other_connections
from django_leasequeue.worker.connections.shared_connections import share_connections
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.threads import BackgroundThread

# A background chore that is due again within this many seconds is between two steps.
_MAX_STEP_PAUSE_SECONDS = 0.005


class Chore:
    """A function that is due at once, and then every `interval` seconds while `is_needed()`.

    With a `database`, the function has a statement timeout. Its errors are logged as
    "Cannot <action>", and postpone the next run by a backoff, unless `backs_off` is false.
    Without a `database`, errors propagate.

    If `ends_sleep` is false, the chore waits until its loop wakes up for another reason.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        interval: float,
        database: str | None = None,
        action: str = "do a chore",
        *,
        is_needed: Callable[[], object] = lambda: True,
        ends_sleep: bool = True,
        backs_off: bool = True,
    ) -> None:
        self._function, self._interval, self._backs_off = function, interval, backs_off
        self.is_needed, self.ends_sleep = is_needed, ends_sleep
        self._due_at = clock.now()
        self._retry = DatabaseRetry(action, database) if database else None
        self.timeout = StatementTimeout(database) if database else nullcontext()

    @property
    def is_failing(self) -> bool:
        """Whether an error that isn't transient has occurred since the last success."""
        return self._retry is not None and self._retry.is_failing

    @property
    def is_in_progress(self) -> bool:
        """Whether the chore has unfinished work, which the next process would start over."""
        return False

    @property
    def seconds_until_due(self) -> float:
        """Seconds until the next run: 0 if the chore is due, and infinite if it isn't needed."""
        return max(self._due_at - clock.now(), 0) if self.is_needed() else inf

    def run_in(self, seconds: float) -> None:
        """Set the time of the next run. The function may call this to vary the interval."""
        self._due_at = clock.now() + seconds

    def run_within(self, seconds: float) -> None:
        """Bring the next run forward, unless it is due within `seconds` anyway."""
        self._due_at = min(self._due_at, clock.now() + seconds)

    def postpone_until(self, time: float) -> None:
        """Delay the next run, unless it is due after this `clock.now()` time anyway."""
        self._due_at = max(self._due_at, time)

    def run_if_due(self) -> None:
        if self._due_at <= clock.now() and self.seconds_until_due == 0:
            self.run()

    def run(self, **kwargs: Any) -> Any:
        """Call the function now. Return its result, or None after a logged error."""
        # Do this first, so that a run that another thread requests meanwhile isn't lost.
        self.run_in(self._interval)
        if self._retry is None:
            return self._function(**kwargs)
        with self._retry, self.timeout:
            return self._function(**kwargs)
        if self._backs_off:
            self._due_at = max(self._due_at, clock.now() + self._retry.retry_delay)
        self._after_error()
        return None

    def _after_error(self) -> None:
        """Prepare for the retry. A subclass may override this."""


class ChoreList(list[Chore]):
    """The chores of one loop, in the order in which they run."""

    @property
    def seconds_until_due(self) -> float:
        """The maximum number of seconds that the loop may sleep."""
        seconds = [chore.seconds_until_due for chore in self if chore.ends_sleep]
        return min(seconds, default=inf)

    def run_due(self) -> None:
        for chore in self:
            chore.run_if_due()


class BackgroundChore(Chore, BackgroundThread):
    """A chore that may take long or hang, and so has a thread, from `start()` to `close()`."""

    # A worker that exits once nothing is due keeps running while this is true.
    has_due_work = False

    def __init__(
        self,
        function: Callable[[], object],
        interval: float,
        database: str,
        action: str,
        *,
        thread: str,
    ) -> None:
        Chore.__init__(self, function, interval, database, action)
        BackgroundThread.__init__(self, thread)
        self._database, self._is_running = database, False

    @property
    def is_in_progress(self) -> bool:
        is_due = self.seconds_until_due <= _MAX_STEP_PAUSE_SECONDS
        return (is_due or self._is_running) and self._thread.is_alive()

    def run(self, **kwargs: Any) -> Any:
        self._is_running = True
        try:
            return super().run(**kwargs)
        finally:
            # The project's code may have used any alias, and nothing else would notice
            # that such a connection is lost.
            close_other_connections(self._database)
            self._is_running = False

    def run_until_stopped(self) -> None:
        with share_connections(self._database):
            self._run_periodically()

    def _run_periodically(self) -> None:
        while not self._stop_event.wait(self._due_at - clock.now()):
            if self.is_needed():
                self.run()
            else:
                self.run_in(self._interval)
