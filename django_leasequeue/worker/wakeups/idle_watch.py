"""Wake an idle child process on SQLite, MySQL and MariaDB, which have no notifications."""

from collections.abc import Hashable

from django.db.models import F

from django_leasequeue import clock, db
from django_leasequeue.conf import conf
from django_leasequeue.models import Worker
from django_leasequeue.worker.chores.chore import Chore
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import FALLBACK_POLL_SECONDS, IdleSleep, Wakeup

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
# Seconds between two counts of the processes that could take the same jobs. Their rows
# are updated about as often.
_PEER_COUNT_INTERVAL_SECONDS = 10.0
# For this many polls after finding a job, a process that takes turns also polls when the
# next job becomes due. A rate limit may allow jobs more often than the turns come.
_POLLS_AT_DUE_TIMES = 3


class ChangeDetectingSleep(IdleSleep):
    """Sleeps between polls, but wakes early when another connection writes to the database.

    A write would wake every idle process, and on a server so would each other's polls. So
    if enough processes serve the same queues, they stop watching and take turns instead.
    Each polls so rarely that together they poll as often as one process checks for changes.
    """

    def __init__(self, options: WorkerOptions, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._database, self._selection = options.database, options.selection
        self._change_detector = db.DatabaseWriteDetector(options.database)
        self._statement_timeout = StatementTimeout(options.database)
        self._check_interval = (
            _SERVER_CHANGE_CHECK_SECONDS
            if self._change_detector.counts_own_statements
            else _SQLITE_CHANGE_CHECK_SECONDS
        )
        # The number of processes that can take the same jobs, normally including this one.
        self._peer_count = 0
        self._remaining_polls_at_due_times = 0
        self._peer_counter = Chore(
            self._count_peers,
            _PEER_COUNT_INTERVAL_SECONDS,
            options.database,
            "count idle workers",
        )
        # A value that changes whenever the database does, as read before the last poll for jobs.
        self._last_change_marker: Hashable | None = None
        self._is_change_detection_reliable = True
        self._should_poll_again = False
        self._poll_rate_tokens = _MAX_POLL_BURST
        self._poll_rate_tokens_updated_at = clock.now()
        self._last_job_found_at = clock.now()

    @property
    def poll_interval(self) -> float:
        poll = conf.poll_interval
        if self._takes_turns:
            return self._seconds_between_turns
        if not self._is_change_detection_reliable:
            return poll
        if self._change_detector.counts_own_statements and self._found_job_recently:
            return poll
        return max(poll, FALLBACK_POLL_SECONDS)

    @property
    def relies_on_peers(self) -> bool:
        return self._takes_turns and self._remaining_polls_at_due_times <= 0

    @property
    def _takes_turns(self) -> bool:
        return (
            self._peer_count > 1 and self._seconds_between_turns >= conf.poll_interval
        )

    @property
    def _seconds_between_turns(self) -> float:
        # This is also how long a job may wait if the counted peers are busy or dead by now.
        return min(self._peer_count * self._check_interval, FALLBACK_POLL_SECONDS)

    def record_jobs_found(self, seconds_overdue: float = 0.0) -> None:
        self._last_job_found_at, self._poll_rate_tokens = clock.now(), _MAX_POLL_BURST
        self._remaining_polls_at_due_times = _POLLS_AT_DUE_TIMES

    def sleep(self, seconds: float) -> None:
        self._peer_counter.run_if_due()
        if self._takes_turns:
            if not self._wakeup.sleep(seconds):
                self._remaining_polls_at_due_times -= 1
            return
        if not self._check_for_changes_before_sleep():
            return
        interval = self._check_interval
        if not self._change_detector.counts_own_statements and self._found_job_recently:
            interval = _SQLITE_FAST_CHANGE_CHECK_SECONDS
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

    def _count_peers(self) -> None:
        """Count the live processes that serve the same queues and have a free thread."""
        # A process that hasn't reported its threads yet is left out. A count that is too
        # low only causes more polls.
        peers = (
            Worker.objects.using(self._database)
            .live()
            .filter(
                queues=list(self._selection.queues),
                exclude=sorted(self._selection.exclude),
                busy_threads__lt=F("threads"),
                busy_async_tasks__lt=F("async_tasks"),
            )
        )
        self._peer_count = 0  # In case the query fails.
        self._peer_count = peers.count()

    @property
    def _found_job_recently(self) -> bool:
        return clock.now() - self._last_job_found_at < _RECENT_JOB_WINDOW_SECONDS

    def _check_for_changes_before_sleep(self) -> bool:
        """Check the database for changes; return False if the worker should poll
        instead of sleeping.
        """
        has_changed = self._has_database_changed()
        if not self._change_detector.counts_own_statements:
            return not has_changed
        # On MySQL and MariaDB, changes are detected through the server's query counter.
        # This worker has just polled, so the counter must have changed. If it hasn't, a
        # proxy may be answering instead of the server, and the counter can't be
        # trusted.
        self._is_change_detection_reliable = (
            self._last_change_marker is not None and has_changed
        )
        return True

    def _has_database_changed(self) -> bool:
        previous = self._last_change_marker
        self._last_change_marker = self._read_change_marker()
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
        self._poll_rate_tokens = min(self._poll_rate_tokens + refill, _MAX_POLL_BURST)
        self._poll_rate_tokens_updated_at = now
        if self._poll_rate_tokens < 1:
            return False
        self._poll_rate_tokens -= 1
        return True
