"""Wake an idle child process when a job may be available.

The worker loop sleeps after a claim that found nothing. On PostgreSQL, NotifySleep ends
the sleep when a dispatch sends a notification. On SQLite, MySQL and MariaDB,
ChangeDetectingSleep ends it when the database changes. The base class, IdleSleep,
simply polls every POLL_INTERVAL.
"""

import threading
from collections.abc import Hashable
from enum import Enum
from selectors import EVENT_READ, DefaultSelector

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import SelfPipe, Wakeup
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.worker.threads import call_untraced

# Seconds between polls while wake-ups are working (less up to 20% jitter). These polls
# catch jobs that arrive without a notification, such as from a long transaction that
# began before the sleep.
FALLBACK_POLL_SECONDS = 1.25
# Delays, in seconds, of the extra polls after the worker registers as waiting. A
# dispatch that saw no waiting worker, and so didn't notify, may commit after the first
# poll.
_EXTRA_POLL_DELAYS = (0.02, 0.1)
# Seconds between keepalives on the listening connection, and the idle time after which
# the server closes that session.
_KEEPALIVE_SECONDS = 30.0
_SESSION_IDLE_TIMEOUT_SECONDS = 90
# Notifications are suspended after this many arrive while the loop is awake, or after
# this many consecutive wake-ups find no job. They then cost dispatchers more than they
# save.
_MAX_PENDING_NOTIFICATIONS = 3
_MAX_EMPTY_WAKEUPS = 20
# Initial and maximum seconds for which notifications are suspended (doubling while the
# overload lasts), and the number of polls during one suspension.
_MIN_SUSPEND_SECONDS, _MAX_SUSPEND_SECONDS = 0.1, 1.6
_POLLS_PER_SUSPENSION = 10
# Seconds to wait at shutdown for the listener thread to close its connection.
_THREAD_CLOSE_SECONDS = 2.0

# Seconds between reads of the database's change marker by ChangeDetectingSleep, for
# SQLite and for database servers. A new job waits half of this on average. A read costs
# about 0.1 ms of CPU time, mostly for waking up, so fifty per second use 0.5% of a
# core.
_SQLITE_CHECK_SECONDS, _SERVER_CHECK_SECONDS = 0.02, 0.05
# The shorter interval for reading SQLite's change marker soon after a job was found.
_SQLITE_FAST_CHECK_SECONDS = 0.008
# On a database server, any client's statement changes the marker, so the resulting
# polls are rate limited by a token bucket. These are its size and refill rate; finding
# a job refills it.
_MAX_POLL_BURST = 100.0
_POLLS_PER_SECOND = 1.0
# Seconds for which a found job counts as recent. During this time a server's change
# marker isn't relied on, because each node of a cluster counts only its own statements.
_RECENT_JOB_SECONDS = 10.0


class IdleSleep:
    """Sleeps between polls after a claim found no job. Use it only in the loop's thread.

    This base class doesn't wake up when a job is dispatched; its subclasses do.
    """

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup

    @property
    def interval(self) -> float:
        """The maximum number of seconds that the loop should sleep between polls."""
        return conf.poll_interval

    def sleep(self, seconds: float) -> None:
        """Sleep for up to `seconds`. Return immediately if woken since the last poll."""
        self._wakeup.sleep(seconds)

    def note_jobs_found(self) -> None:
        """Record that a poll has found jobs."""

    def close(self) -> None:
        """Stop watching for new jobs."""


def create_idle_sleep(options: WorkerOptions, wakeup: Wakeup) -> IdleSleep:
    """Return the IdleSleep implementation that suits the database."""
    connection = connections[options.database]
    # Plain polling is enough for a drain, which only sleeps briefly, and inside a
    # caller's transaction (as in a test), where the next poll sees the jobs dispatched
    # in it.
    if options.drain or connection.in_atomic_block:
        return IdleSleep(wakeup)
    if connection.vendor != "postgresql":
        return ChangeDetectingSleep(options.database, wakeup)
    if not (conf.notify and db.can_listen(connection)):
        return IdleSleep(wakeup)
    return NotifySleep(options.database, wakeup)


class NotifyState(Enum):
    """Whether dispatches notify this worker."""

    DISCONNECTED = "no connection"
    READY = "connected"
    WAITING = "dispatches notify"
    SUSPENDED = "too many notifications"


class NotifySleep(IdleSleep):
    """An IdleSleep that PostgreSQL notifications interrupt (see db.notify).

    A background thread listens on its own connection.
    """

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._database = database
        self._pipe = SelfPipe()
        self._lock = threading.Lock()
        self._state = NotifyState.DISCONNECTED
        # Notifications received since the loop last woke up, and wake-ups since it last
        # found a job.
        self._pending_notifications = self._empty_wakeups = 0
        self._is_asleep = self._stopping = False
        self._suspend_seconds = _MIN_SUSPEND_SECONDS
        # When the current state began, and the times of the extra polls, as `clock.now()` values.
        self._state_since = 0.0
        self._extra_poll_times: list[float] = []
        # The first sleep() starts the thread, since a busy worker needs no notifications.
        self._thread = threading.Thread(
            target=call_untraced,
            args=(self._run,),
            name="leasequeue-listener",
            daemon=True,
        )

    # Methods called in the loop's thread (the IdleSleep interface).

    @property
    def interval(self) -> float:
        if self._state is NotifyState.DISCONNECTED:
            return conf.poll_interval
        if self._state is NotifyState.SUSPENDED:
            return min(
                self._suspend_seconds / _POLLS_PER_SUSPENSION, conf.poll_interval
            )
        return max(conf.poll_interval, FALLBACK_POLL_SECONDS)

    def note_jobs_found(self) -> None:
        self._empty_wakeups = 0

    def sleep(self, seconds: float) -> None:
        if self._thread.ident is None:
            self._thread.start()
        with self._lock:
            self._is_asleep = not self._pending_notifications
            # The next poll covers all notifications received so far.
            self._pending_notifications = 0
            if not self._is_asleep:
                return
            must_register = self._state is NotifyState.READY
        if must_register:
            self._pipe.wake()
        self._wakeup.sleep(seconds)
        with self._lock:
            self._is_asleep = False
            if self._pending_notifications:
                self._empty_wakeups += 1
            self._pending_notifications = 0
            must_suspend = self._empty_wakeups >= _MAX_EMPTY_WAKEUPS
        if must_suspend:
            self._pipe.wake()

    def close(self) -> None:
        self._stopping = True
        if self._thread.ident is None:
            self._pipe.close()
            return
        self._pipe.wake()
        self._thread.join(_THREAD_CLOSE_SECONDS)

    # Methods called in the listener thread.

    def _run(self) -> None:
        retry = DatabaseRetry("listen for jobs", self._database)
        while not self._stopping:
            try:
                with StatementTimeout(self._database):
                    listener = db.NotifyListener(
                        self._database,
                        Job._meta.db_table,
                        _SESSION_IDLE_TIMEOUT_SECONDS,
                    )
                retry.record_success()
                self._listen(listener)
            except db.PooledConnectionError as error:
                logger.warning(
                    "Workers poll for jobs, since %s: set NOTIFY to False, or connect them "
                    "directly to the database server.",
                    error,
                    extra={"database": self._database},
                )
                self._set_state(NotifyState.DISCONNECTED)
                break
            except Exception as error:
                pause = retry.record_failure(error)
                self._set_state(NotifyState.DISCONNECTED)
                # Wake the loop, which chose a long sleep because it expected notifications.
                self._wakeup.wake()
                self._sleep_unless_stopping(pause)
        connections[self._database].close()
        self._pipe.close()

    def _listen(self, listener: db.NotifyListener) -> None:
        """Listen for notifications until close() is called. Database errors are propagated."""
        checked_at = clock.now()
        self._set_state(NotifyState.READY)
        self._wakeup.wake()  # The loop's next sleep enables notifications.
        with DefaultSelector() as selector:
            selector.register(listener, EVENT_READ)
            selector.register(self._pipe.read_fd, EVENT_READ)
            while not self._stopping:
                deadline = self._next_wakeup_at(checked_at + _KEEPALIVE_SECONDS)
                ready = selector.select(max(deadline - clock.now(), 0))
                self._pipe.clear()
                if any(key.fileobj is listener for key, _ in ready):
                    self._handle_notifications(listener.drain_notifications())
                if clock.now() >= checked_at + _KEEPALIVE_SECONDS:
                    checked_at = clock.now()
                    with StatementTimeout(self._database):
                        listener.ping()
                self._update_state(listener)

    def _update_state(self, listener: db.NotifyListener) -> None:
        """Enable or suspend notifications as needed, and wake the loop for extra polls."""
        now = clock.now()
        with self._lock:
            asleep, is_overloaded = self._is_asleep, self._check_overload()
        if (
            self._state is NotifyState.SUSPENDED
            and now >= self._state_since + self._suspend_seconds
        ):
            self._set_state(NotifyState.READY)
        match self._state:
            case NotifyState.READY if asleep:
                with StatementTimeout(self._database):
                    listener.start_waiting()
                self._set_state(NotifyState.WAITING)
                self._extra_poll_times = [
                    now + seconds for seconds in (0.0, *_EXTRA_POLL_DELAYS)
                ]
            case NotifyState.WAITING if is_overloaded:
                lasted = now - self._state_since
                with StatementTimeout(self._database):
                    listener.stop_waiting()
                self._suspend_seconds = min(
                    2 * self._suspend_seconds, _MAX_SUSPEND_SECONDS
                )
                if lasted > self._suspend_seconds:
                    self._suspend_seconds = _MIN_SUSPEND_SECONDS
                self._set_state(NotifyState.SUSPENDED)
                self._extra_poll_times = []
                self._wakeup.wake()  # The loop must now poll more often.
        while self._extra_poll_times and self._extra_poll_times[0] <= clock.now():
            del self._extra_poll_times[0]
            self._wakeup.wake()

    def _check_overload(self) -> bool:
        if (
            self._pending_notifications >= _MAX_PENDING_NOTIFICATIONS
            or self._empty_wakeups >= _MAX_EMPTY_WAKEUPS
        ):
            self._empty_wakeups = 0
            return True
        return False

    def _handle_notifications(self, notifications: int) -> None:
        with self._lock:
            self._pending_notifications += notifications
            wakes = self._is_asleep and self._pending_notifications > 0
        if wakes:
            self._wakeup.wake()

    def _set_state(self, state: NotifyState) -> None:
        with self._lock:
            self._state, self._state_since = state, clock.now()

    def _next_wakeup_at(self, at: float) -> float:
        if self._extra_poll_times:
            at = min(at, self._extra_poll_times[0])
        if self._state is NotifyState.SUSPENDED:
            at = min(at, self._state_since + self._suspend_seconds)
        return at

    def _sleep_unless_stopping(self, seconds: float) -> None:
        with DefaultSelector() as selector:
            selector.register(self._pipe.read_fd, EVENT_READ)
            deadline = clock.now() + seconds
            while not self._stopping and (remaining := deadline - clock.now()) > 0:
                selector.select(remaining)
                self._pipe.clear()


class ChangeDetectingSleep(IdleSleep):
    """An IdleSleep for SQLite, MySQL and MariaDB that ends when another connection writes."""

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._detector = db.ChangeDetector(database)
        # The change marker as last read, before the poll that found no job.
        self._last_marker: Hashable | None = None
        self._is_reliable = True
        self._should_poll_again = False
        self._poll_budget, self._budget_updated_at = _MAX_POLL_BURST, clock.now()
        self._job_found_at = clock.now()

    @property
    def interval(self) -> float:
        poll = conf.poll_interval
        if not self._is_reliable:
            return poll
        if self._detector.counts_own_statements and self._found_job_recently:
            return poll
        return max(poll, FALLBACK_POLL_SECONDS)

    def note_jobs_found(self) -> None:
        self._job_found_at, self._poll_budget = clock.now(), _MAX_POLL_BURST

    def sleep(self, seconds: float) -> None:
        if not self._prepare_sleep():
            return
        interval = _SERVER_CHECK_SECONDS
        if not self._detector.counts_own_statements:
            interval = (
                _SQLITE_FAST_CHECK_SECONDS
                if self._found_job_recently
                else _SQLITE_CHECK_SECONDS
            )
        deadline = clock.now() + seconds
        while (remaining := deadline - clock.now()) > 0:
            if self._wakeup.sleep(min(remaining, interval)):
                break
            if self._should_poll_again:
                self._should_poll_again = False
                break
            if not self._is_reliable or self._detector.is_unchanged():
                continue
            if self._has_changed() and self._consume_poll_budget():
                # Poll once more later: the writer's transaction may commit after the next poll.
                self._should_poll_again = self._detector.counts_own_statements
                break

    @property
    def _found_job_recently(self) -> bool:
        return clock.now() - self._job_found_at < _RECENT_JOB_SECONDS

    def _prepare_sleep(self) -> bool:
        """Read the change marker; return False if it changed since before the last poll."""
        if not self._detector.counts_own_statements:
            return not self._has_changed()
        previous, self._last_marker = self._last_marker, self._read_marker()
        # The poll's own statement must have changed the marker. If it didn't, a proxy
        # may be answering in place of the server, so the marker can't be trusted.
        self._is_reliable = (
            self._last_marker is not None and self._last_marker != previous
        )
        return True

    def _has_changed(self) -> bool:
        previous, self._last_marker = self._last_marker, self._read_marker()
        if self._last_marker is None:
            self._is_reliable = False
        return self._last_marker != previous

    def _read_marker(self) -> Hashable | None:
        try:
            return self._detector.read()
        except Exception:
            # Report a change, so that the loop polls, hits the same error and handles it.
            return object()

    def _consume_poll_budget(self) -> bool:
        if not self._detector.counts_own_statements:
            return True
        now = clock.now()
        refill = (now - self._budget_updated_at) * _POLLS_PER_SECOND
        self._poll_budget, self._budget_updated_at = (
            min(self._poll_budget + refill, _MAX_POLL_BURST),
            now,
        )
        if self._poll_budget < 1:
            return False
        self._poll_budget -= 1
        return True
