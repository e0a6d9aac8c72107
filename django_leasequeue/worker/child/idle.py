"""Wake an idle child process when a job may be available.

The worker loop sleeps after a claim that found nothing. On PostgreSQL, NotificationSleep ends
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
from django_leasequeue.worker.database_outage import DatabaseRetry
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import SelfPipe, Wakeup
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.worker.threads import call_without_tracing

# Seconds between polls for a worker that is normally woken as soon as a job is
# dispatched. It still has to poll because some jobs cause no wake-up, such as those
# from a long transaction that began before the worker went to sleep. Random jitter
# shortens the interval by up to 20%.
FALLBACK_POLL_SECONDS = 1.25
# Delays, in seconds, of extra polls after a worker has subscribed to notifications. A
# job that was dispatched just before the subscription sends no notification, and its
# transaction may commit after the first poll.
_EXTRA_POLL_DELAYS = (0.02, 0.1)
# Seconds between keepalives on the listening connection, and the idle time after which
# the server closes that session.
_KEEPALIVE_INTERVAL_SECONDS = 30.0
_SESSION_IDLE_TIMEOUT_SECONDS = 90
# Notifications slow down dispatching and don't help a busy worker, so such a worker
# turns them off for a while. It does so when _MAX_PENDING_NOTIFICATIONS arrive while it
# is awake, or when _MAX_EMPTY_WAKEUPS wake-ups in a row find no job.
_MAX_PENDING_NOTIFICATIONS = 3
_MAX_EMPTY_WAKEUPS = 20
# Initial and maximum seconds for which a busy worker turns notifications off. The time
# doubles while the worker stays overloaded. It polls _POLLS_PER_NOTIFICATION_PAUSE times during
# each pause.
_MIN_NOTIFICATION_PAUSE_SECONDS, _MAX_NOTIFICATION_PAUSE_SECONDS = 0.1, 1.6
_POLLS_PER_NOTIFICATION_PAUSE = 10
# Seconds to wait at shutdown for the listener thread to close its connection.
_THREAD_JOIN_TIMEOUT_SECONDS = 2.0

# Seconds between checks of whether the database has changed, for SQLite and for
# database servers. A new job waits half of this on average. A check costs about 0.1 ms
# of CPU time, so fifty per second use 0.5% of a core.
_SQLITE_CHANGE_CHECK_SECONDS, _SERVER_CHANGE_CHECK_SECONDS = 0.02, 0.05
# For a while after finding a job, check SQLite for changes at this shorter interval.
_SQLITE_FAST_CHANGE_CHECK_SECONDS = 0.008
# On MySQL and MariaDB, an idle worker polls for jobs whenever the server's query
# counter changes, which any client's query causes. These values limit the rate of those
# polls: an initial burst, and then a steady rate. Finding a job allows a new burst.
_MAX_POLL_BURST = 100.0
_POLLS_PER_SECOND = 1.0
# For this many seconds after finding a job, a worker on MySQL or MariaDB keeps polling
# every POLL_INTERVAL. Otherwise it mainly watches the server's query counter, which can
# miss jobs in a cluster, where each node counts only its own queries.
_RECENT_JOB_WINDOW_SECONDS = 10.0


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

    def sleep(self, seconds: float) -> None:
        """Sleep for up to `seconds`. Return immediately if woken since the last poll."""
        self._wakeup.sleep(seconds)

    def record_jobs_found(self) -> None:
        """Record that a poll has found jobs."""

    def close(self) -> None:
        """Stop watching for new jobs."""


def create_idle_sleep(options: WorkerOptions, wakeup: Wakeup) -> IdleSleep:
    """Return the IdleSleep implementation that suits the database."""
    connection = connections[options.database]
    # There are two cases in which plain polling is enough. With --drain, the worker
    # sleeps only briefly. Inside a transaction (as in a test), the next poll sees the
    # jobs dispatched in that transaction.
    if options.drain or connection.in_atomic_block:
        return IdleSleep(wakeup)
    if connection.vendor != "postgresql":
        return ChangeDetectingSleep(options.database, wakeup)
    if not (conf.notify and db.can_listen(connection)):
        return IdleSleep(wakeup)
    return NotificationSleep(options.database, wakeup)


class NotifyListenerState(Enum):
    """The state of a worker's subscription to PostgreSQL notifications about new jobs."""

    DISCONNECTED = "no connection"
    READY = "connected"
    WAITING = "dispatches notify"
    SUSPENDED = "too many notifications"


class NotificationSleep(IdleSleep):
    """Sleeps between polls, but wakes early when PostgreSQL sends a NOTIFY about a new job.

    A background thread listens on its own connection (see db.notify).
    """

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._database = database
        self._listener_wakeup_pipe = SelfPipe()
        self._lock = threading.Lock()
        self._subscription_state = NotifyListenerState.DISCONNECTED
        # Notifications received since the loop last woke up, and wake-ups since it last
        # found a job.
        self._pending_notifications = self._empty_wakeups = 0
        self._is_worker_asleep = self._is_stopping = False
        self._notification_pause_seconds = _MIN_NOTIFICATION_PAUSE_SECONDS
        # Both are `clock.now()` times: when the subscription state last changed, and
        # when to poll for jobs that were dispatched just before notifications were
        # enabled.
        self._subscription_changed_at = 0.0
        self._extra_poll_times: list[float] = []
        # The first sleep() starts the thread, since a busy worker needs no notifications.
        self._listener_thread = threading.Thread(
            target=call_without_tracing,
            args=(self._run_listener_thread,),
            name="leasequeue-listener",
            daemon=True,
        )

    # Methods called in the loop's thread (the IdleSleep interface).

    @property
    def poll_interval(self) -> float:
        if self._subscription_state is NotifyListenerState.DISCONNECTED:
            return conf.poll_interval
        if self._subscription_state is NotifyListenerState.SUSPENDED:
            return min(
                self._notification_pause_seconds / _POLLS_PER_NOTIFICATION_PAUSE,
                conf.poll_interval,
            )
        return max(conf.poll_interval, FALLBACK_POLL_SECONDS)

    def record_jobs_found(self) -> None:
        self._empty_wakeups = 0

    def sleep(self, seconds: float) -> None:
        if self._listener_thread.ident is None:
            self._listener_thread.start()
        with self._lock:
            self._is_worker_asleep = not self._pending_notifications
            # The next poll covers all notifications received so far.
            self._pending_notifications = 0
            if not self._is_worker_asleep:
                return
            must_register = self._subscription_state is NotifyListenerState.READY
        if must_register:
            self._listener_wakeup_pipe.wake()
        self._wakeup.sleep(seconds)
        with self._lock:
            self._is_worker_asleep = False
            if self._pending_notifications:
                self._empty_wakeups += 1
            self._pending_notifications = 0
            must_suspend = self._empty_wakeups >= _MAX_EMPTY_WAKEUPS
        if must_suspend:
            self._listener_wakeup_pipe.wake()

    def close(self) -> None:
        self._is_stopping = True
        if self._listener_thread.ident is None:
            self._listener_wakeup_pipe.close()
            return
        self._listener_wakeup_pipe.wake()
        self._listener_thread.join(_THREAD_JOIN_TIMEOUT_SECONDS)

    # Methods called in the listener thread.

    def _run_listener_thread(self) -> None:
        retry = DatabaseRetry("listen for jobs", self._database)
        while not self._is_stopping:
            try:
                with StatementTimeout(self._database):
                    listener = db.NotifyListener(
                        self._database,
                        Job._meta.db_table,
                        _SESSION_IDLE_TIMEOUT_SECONDS,
                    )
                retry.record_success()
                self._listen_for_notifications(listener)
            except db.PooledConnectionError as error:
                logger.warning(
                    "Workers poll for jobs, since %s: set NOTIFY to False, or connect them "
                    "directly to the database server.",
                    error,
                    extra={"database": self._database},
                )
                self._set_subscription_state(NotifyListenerState.DISCONNECTED)
                break
            except Exception as error:
                pause = retry.record_failure(error)
                self._set_subscription_state(NotifyListenerState.DISCONNECTED)
                # Wake the worker loop so that it polls. It may be in a long sleep,
                # waiting for notifications that can no longer arrive.
                self._wakeup.wake()
                self._sleep_unless_stopping(pause)
        connections[self._database].close()
        self._listener_wakeup_pipe.close()

    def _listen_for_notifications(self, listener: db.NotifyListener) -> None:
        """Listen for notifications until close() is called. Database errors are propagated."""
        checked_at = clock.now()
        self._set_subscription_state(NotifyListenerState.READY)
        # Notifications are enabled when the worker loop next goes to sleep.
        self._wakeup.wake()
        with DefaultSelector() as selector:
            selector.register(listener, EVENT_READ)
            selector.register(self._listener_wakeup_pipe.read_fd, EVENT_READ)
            while not self._is_stopping:
                deadline = self._get_next_wakeup_time(
                    checked_at + _KEEPALIVE_INTERVAL_SECONDS
                )
                ready = selector.select(max(deadline - clock.now(), 0))
                self._listener_wakeup_pipe.clear()
                if any(key.fileobj is listener for key, _ in ready):
                    self._handle_notifications(listener.drain_notifications())
                if clock.now() >= checked_at + _KEEPALIVE_INTERVAL_SECONDS:
                    checked_at = clock.now()
                    with StatementTimeout(self._database):
                        listener.ping()
                self._update_subscription(listener)

    def _update_subscription(self, listener: db.NotifyListener) -> None:
        """Enable or suspend notifications as needed, and wake the loop for extra polls."""
        now = clock.now()
        with self._lock:
            asleep, is_overloaded = (
                self._is_worker_asleep,
                self._check_notification_overload(),
            )
        if (
            self._subscription_state is NotifyListenerState.SUSPENDED
            and now >= self._subscription_changed_at + self._notification_pause_seconds
        ):
            self._set_subscription_state(NotifyListenerState.READY)
        match self._subscription_state:
            case NotifyListenerState.READY if asleep:
                with StatementTimeout(self._database):
                    listener.start_waiting()
                self._set_subscription_state(NotifyListenerState.WAITING)
                self._extra_poll_times = [
                    now + seconds for seconds in (0.0, *_EXTRA_POLL_DELAYS)
                ]
            case NotifyListenerState.WAITING if is_overloaded:
                lasted = now - self._subscription_changed_at
                with StatementTimeout(self._database):
                    listener.stop_waiting()
                self._notification_pause_seconds = min(
                    2 * self._notification_pause_seconds,
                    _MAX_NOTIFICATION_PAUSE_SECONDS,
                )
                if lasted > self._notification_pause_seconds:
                    self._notification_pause_seconds = _MIN_NOTIFICATION_PAUSE_SECONDS
                self._set_subscription_state(NotifyListenerState.SUSPENDED)
                self._extra_poll_times = []
                # Without notifications, the worker loop must poll more often.
                self._wakeup.wake()
        while self._extra_poll_times and self._extra_poll_times[0] <= clock.now():
            del self._extra_poll_times[0]
            self._wakeup.wake()

    def _check_notification_overload(self) -> bool:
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
            wakes = self._is_worker_asleep and self._pending_notifications > 0
        if wakes:
            self._wakeup.wake()

    def _set_subscription_state(self, state: NotifyListenerState) -> None:
        with self._lock:
            self._subscription_state, self._subscription_changed_at = state, clock.now()

    def _get_next_wakeup_time(self, latest_time: float) -> float:
        if self._extra_poll_times:
            latest_time = min(latest_time, self._extra_poll_times[0])
        if self._subscription_state is NotifyListenerState.SUSPENDED:
            latest_time = min(
                latest_time,
                self._subscription_changed_at + self._notification_pause_seconds,
            )
        return latest_time

    def _sleep_unless_stopping(self, seconds: float) -> None:
        with DefaultSelector() as selector:
            selector.register(self._listener_wakeup_pipe.read_fd, EVENT_READ)
            deadline = clock.now() + seconds
            while not self._is_stopping and (remaining := deadline - clock.now()) > 0:
                selector.select(remaining)
                self._listener_wakeup_pipe.clear()


class ChangeDetectingSleep(IdleSleep):
    """Sleeps between polls, but wakes early when another connection writes to the database.

    It is used for SQLite, MySQL and MariaDB, which have no notifications.
    """

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._change_detector = db.DatabaseWriteDetector(database)
        self._statement_timeout = StatementTimeout(database)
        # A value that changes whenever the database does, as read before the last poll for jobs.
        self._last_change_marker: Hashable | None = None
        self._is_change_detection_reliable = True
        self._should_poll_again = False
        self._poll_rate_tokens, self._poll_rate_tokens_updated_at = (
            _MAX_POLL_BURST,
            clock.now(),
        )
        self._last_job_found_at = clock.now()

    @property
    def poll_interval(self) -> float:
        poll = conf.poll_interval
        if not self._is_change_detection_reliable:
            return poll
        if self._change_detector.counts_own_statements and self._found_job_recently:
            return poll
        return max(poll, FALLBACK_POLL_SECONDS)

    def record_jobs_found(self) -> None:
        self._last_job_found_at, self._poll_rate_tokens = clock.now(), _MAX_POLL_BURST

    def sleep(self, seconds: float) -> None:
        if not self._check_for_changes_before_sleep():
            return
        interval = _SERVER_CHANGE_CHECK_SECONDS
        if not self._change_detector.counts_own_statements:
            interval = (
                _SQLITE_FAST_CHANGE_CHECK_SECONDS
                if self._found_job_recently
                else _SQLITE_CHANGE_CHECK_SECONDS
            )
        deadline = clock.now() + seconds
        while (remaining := deadline - clock.now()) > 0:
            if self._wakeup.sleep(min(remaining, interval)):
                break
            if self._should_poll_again:
                self._should_poll_again = False
                break
            if (
                not self._is_change_detection_reliable
                or self._change_detector.is_database_file_unchanged()
            ):
                continue
            if self._has_database_changed() and self._acquire_poll_rate_token():
                # Poll once more later: the writer's transaction may commit after the next poll.
                self._should_poll_again = self._change_detector.counts_own_statements
                break

    @property
    def _found_job_recently(self) -> bool:
        return clock.now() - self._last_job_found_at < _RECENT_JOB_WINDOW_SECONDS

    def _check_for_changes_before_sleep(self) -> bool:
        """Check the database for changes; return False if the worker should poll
        instead of sleeping.
        """
        if not self._change_detector.counts_own_statements:
            return not self._has_database_changed()
        previous, self._last_change_marker = (
            self._last_change_marker,
            self._read_change_marker(),
        )
        # On MySQL and MariaDB, changes are detected through the server's query counter.
        # This worker has just polled, so the counter must have changed. If it hasn't, a
        # proxy may be answering instead of the server, and the counter can't be
        # trusted.
        self._is_change_detection_reliable = (
            self._last_change_marker is not None
            and self._last_change_marker != previous
        )
        return True

    def _has_database_changed(self) -> bool:
        previous, self._last_change_marker = (
            self._last_change_marker,
            self._read_change_marker(),
        )
        if self._last_change_marker is None:
            self._is_change_detection_reliable = False
        return self._last_change_marker != previous

    def _read_change_marker(self) -> Hashable | None:
        try:
            with self._statement_timeout:
                return self._change_detector.read_change_marker()
        except Exception:
            # Return a unique value, which counts as a change. The worker loop then
            # polls, gets the same database error and handles it.
            return object()

    def _acquire_poll_rate_token(self) -> bool:
        if not self._change_detector.counts_own_statements:
            return True
        now = clock.now()
        refill = (now - self._poll_rate_tokens_updated_at) * _POLLS_PER_SECOND
        self._poll_rate_tokens, self._poll_rate_tokens_updated_at = (
            min(self._poll_rate_tokens + refill, _MAX_POLL_BURST),
            now,
        )
        if self._poll_rate_tokens < 1:
            return False
        self._poll_rate_tokens -= 1
        return True
