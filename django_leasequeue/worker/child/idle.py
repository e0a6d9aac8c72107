"""Wakes an idle child when there may be a job.

The loop sleeps after a claim that found nothing. Listener ends the sleep when PostgreSQL
notifies of a dispatch; WatchChanges when the database has changed, on SQLite, MySQL and
MariaDB; IdleSleep itself lets the loop look at each POLL_INTERVAL.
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
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import call_untraced

# Seconds between two looks of a loop that is woken, of which up to a fifth is taken off: for
# jobs that come without a notification, such as by a long transaction that began before the
# loop slept.
SAFETY_NET = 1.25
# Seconds after which to look again once the worker is known to wait: a dispatch may have
# seen that no worker does, and commit only after the first look.
_LOOKS = (0.02, 0.1)
# Seconds between two signs of life, and until the server ends a session that gives none.
_CHECK_EVERY = 30.0
_IDLE_AT_MOST = 90
# Notifications that came while the loop was awake, and wake-ups in a row that found no job:
# from there on notifications cost those that dispatch more than they are worth.
_UNHEEDED = 3
_FRUITLESS = 20
# Seconds without notifications after that, doubled up to the second one while that is so, and
# how often the loop looks meanwhile.
_FIRST_REST, _LONGEST_REST = 0.1, 1.6
_LOOKS_IN_A_REST = 10
# Seconds at the end for the thread to close its connection.
_CLOSING = 2.0

# Of WatchChanges:
# Seconds between two looks at the mark that changes with each write, of which a job waits half.
# Each costs some tenth of a millisecond of processor time, mostly for waking up: fifty a second
# are half a percent.
_FILE_EVERY, _SERVER_EVERY = 0.02, 0.05
# The same where a file's mark is looked at soon after a job.
_FILE_RECENTLY = 0.008
# On servers any statement of any client changes the mark, so looks for jobs are limited: so
# many in a row after a job was found, and so many a second beside them.
_WATCH_LOOKS = 100.0
_LOOKS_A_SECOND = 1.0
# How many seconds "recently" is. On a server the mark is not relied on for so long: nodes of
# a cluster count their own statements only.
_RECENTLY = 10.0


class IdleSleep:
    """The loop's sleep after a claim that found nothing. For the loop's thread only.

    No job that comes ends this one; subclasses know of them.
    """

    def __init__(self, wakeup: Wakeup) -> None:
        self._wakeup = wakeup

    @property
    def interval(self) -> float:
        """The longest sleep, in seconds: for so long it may be relied on."""
        return conf.poll_interval

    def sleep(self, seconds: float) -> None:
        """Sleep for so long at the most. What happened since the last look ends it at once."""
        self._wakeup.sleep(seconds)

    def found(self) -> None:
        """Note that a look has found jobs."""

    def close(self) -> None:
        """End what watches for jobs."""


def idle_sleep(options: WorkerOptions, wakeup: Wakeup) -> IdleSleep:
    """Return the sleep that suits the database."""
    connection = connections[options.database]
    # A drain sleeps only for moments, and in a caller's transaction, as in a test, the next look
    # sees the jobs that were dispatched in it anyway.
    if options.drain or connection.in_atomic_block:
        return IdleSleep(wakeup)
    if connection.vendor != "postgresql":
        return WatchChanges(options.database, wakeup)
    if not (conf.notify and db.can_listen(connection)):
        return IdleSleep(wakeup)
    return Listener(options.database, wakeup)


class State(Enum):
    """Whether dispatches notify this worker."""

    AWAY = "no connection"
    READY = "connected"
    WAITING = "dispatches notify"
    RESTING = "too many notifications"


class Listener(IdleSleep):
    """The sleep on PostgreSQL: see db.notify. Has a thread with its own connection."""

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._database = database
        self._pipe = SelfPipe()
        self._lock = threading.Lock()
        self._state = State.AWAY
        # Notifications since the loop last woke up; wake-ups since it last found a job.
        self._unheeded = self._fruitless = 0
        self._is_asleep = self._stopping = False
        self._rest = _FIRST_REST
        # By clock.now(): when the state began, and when to wake the loop once more.
        self._since = 0.0
        self._looks: list[float] = []
        # Started by the first sleep: a busy worker needs no notifications.
        self._thread = threading.Thread(
            target=call_untraced,
            args=(self._run,),
            name="leasequeue-listener",
            daemon=True,
        )

    # For the loop's thread: see IdleSleep.

    @property
    def interval(self) -> float:
        if self._state is State.AWAY:
            return conf.poll_interval
        if self._state is State.RESTING:
            return min(self._rest / _LOOKS_IN_A_REST, conf.poll_interval)
        return max(conf.poll_interval, SAFETY_NET)

    def found(self) -> None:
        self._fruitless = 0

    def sleep(self, seconds: float) -> None:
        if self._thread.ident is None:
            self._thread.start()
        with self._lock:
            self._is_asleep = not self._unheeded
            # What has come so far is covered by the look that follows.
            self._unheeded = 0
            if not self._is_asleep:
                return
            must_ask = self._state is State.READY
        if must_ask:
            self._pipe.wake()
        self._wakeup.sleep(seconds)
        with self._lock:
            self._is_asleep = False
            if self._unheeded:
                self._fruitless += 1
            self._unheeded = 0
            must_rest = self._fruitless >= _FRUITLESS
        if must_rest:
            self._pipe.wake()

    def close(self) -> None:
        self._stopping = True
        if self._thread.ident is None:
            self._pipe.close()
            return
        self._pipe.wake()
        self._thread.join(_CLOSING)

    # The listener's own thread.

    def _run(self) -> None:
        outage = DatabaseRetry("listen for jobs", self._database)
        while not self._stopping:
            try:
                with TimeLimit(self._database):
                    line = db.Listener(
                        self._database, Job._meta.db_table, _IDLE_AT_MOST
                    )
                outage.worked()
                self._serve(line)
            except db.SharedSession as error:
                logger.warning(
                    "Workers poll for jobs, since %s: set NOTIFY to False, or connect them "
                    "directly to the database server.",
                    error,
                    extra={"database": self._database},
                )
                self._enter(State.AWAY)
                break
            except Exception as error:
                pause = outage.failed(error)
                self._enter(State.AWAY)
                # The loop sleeps for as long as if notifications came.
                self._wakeup.wake()
                self._pause(pause)
        connections[self._database].close()
        self._pipe.close()

    def _serve(self, line: db.Listener) -> None:
        """Listen until told to stop. Raises the database's errors."""
        checked_at = clock.now()
        self._enter(State.READY)
        self._wakeup.wake()  # so that the loop comes to wait for this
        with DefaultSelector() as selector:
            selector.register(line, EVENT_READ)
            selector.register(self._pipe.descriptor, EVENT_READ)
            while not self._stopping:
                ends = self._next_step(checked_at + _CHECK_EVERY)
                ready = selector.select(max(ends - clock.now(), 0))
                self._pipe.clear()
                if any(key.fileobj is line for key, _ in ready):
                    self._tell(line.hear())
                if clock.now() >= checked_at + _CHECK_EVERY:
                    checked_at = clock.now()
                    with TimeLimit(self._database):
                        line.check()
                self._step(line)

    def _step(self, line: db.Listener) -> None:
        """Change the state as the loop and the notifications require, and wake the loop."""
        now = clock.now()
        with self._lock:
            asleep, too_much = self._is_asleep, self._told_too_much()
        if self._state is State.RESTING and now >= self._since + self._rest:
            self._enter(State.READY)
        match self._state:
            case State.READY if asleep:
                with TimeLimit(self._database):
                    line.wait()
                self._enter(State.WAITING)
                self._looks = [now + seconds for seconds in (0.0, *_LOOKS)]
            case State.WAITING if too_much:
                lasted = now - self._since
                with TimeLimit(self._database):
                    line.rest()
                self._rest = min(2 * self._rest, _LONGEST_REST)
                if lasted > self._rest:
                    self._rest = _FIRST_REST
                self._enter(State.RESTING)
                self._looks = []
                self._wakeup.wake()  # so that it looks more often
        while self._looks and self._looks[0] <= clock.now():
            del self._looks[0]
            self._wakeup.wake()

    def _told_too_much(self) -> bool:
        if self._unheeded >= _UNHEEDED or self._fruitless >= _FRUITLESS:
            self._fruitless = 0
            return True
        return False

    def _tell(self, notifications: int) -> None:
        with self._lock:
            self._unheeded += notifications
            wakes = self._is_asleep and self._unheeded > 0
        if wakes:
            self._wakeup.wake()

    def _enter(self, state: State) -> None:
        with self._lock:
            self._state, self._since = state, clock.now()

    def _next_step(self, at: float) -> float:
        if self._looks:
            at = min(at, self._looks[0])
        if self._state is State.RESTING:
            at = min(at, self._since + self._rest)
        return at

    def _pause(self, seconds: float) -> None:
        with DefaultSelector() as selector:
            selector.register(self._pipe.descriptor, EVENT_READ)
            ends = clock.now() + seconds
            while not self._stopping and (left := ends - clock.now()) > 0:
                selector.select(left)
                self._pipe.clear()


class WatchChanges(IdleSleep):
    """The sleep on SQLite, MySQL and MariaDB: writes of others end it."""

    def __init__(self, database: str, wakeup: Wakeup) -> None:
        super().__init__(wakeup)
        self._marks = db.ChangeDetector(database)
        # The mark as it was read last, before the look that found nothing.
        self._seen: Hashable | None = None
        self._is_reliable = True
        self._look_again = False
        self._looks, self._looked_at = _WATCH_LOOKS, clock.now()
        self._found_at = clock.now()

    @property
    def interval(self) -> float:
        poll = conf.poll_interval
        if not self._is_reliable:
            return poll
        if self._marks.counts_own and self._is_recent:
            return poll
        return max(poll, SAFETY_NET)

    def found(self) -> None:
        self._found_at, self._looks = clock.now(), _WATCH_LOOKS

    def sleep(self, seconds: float) -> None:
        if not self._begin():
            return
        every = _SERVER_EVERY
        if not self._marks.counts_own:
            every = _FILE_RECENTLY if self._is_recent else _FILE_EVERY
        ends = clock.now() + seconds
        while (left := ends - clock.now()) > 0:
            if self._wakeup.sleep(min(left, every)):
                break
            if self._look_again:
                self._look_again = False
                break
            if not self._is_reliable or self._marks.is_unchanged():
                continue
            if self._has_changed() and self._may_look():
                # Its transaction may commit only after the look that follows.
                self._look_again = self._marks.counts_own
                break

    @property
    def _is_recent(self) -> bool:
        return clock.now() - self._found_at < _RECENTLY

    def _begin(self) -> bool:
        """Return whether to sleep: not if the database has changed since before the look."""
        if not self._marks.counts_own:
            return not self._has_changed()
        former, self._seen = self._seen, self._read()
        # The look itself was a statement; a proxy may answer for a server without asking it.
        self._is_reliable = self._seen is not None and self._seen != former
        return True

    def _has_changed(self) -> bool:
        former, self._seen = self._seen, self._read()
        if self._seen is None:
            self._is_reliable = False
        return self._seen != former

    def _read(self) -> Hashable | None:
        try:
            return self._marks.read()
        except Exception:
            # The loop's next look meets the same error, and deals with it.
            return object()

    def _may_look(self) -> bool:
        if not self._marks.counts_own:
            return True
        now = clock.now()
        more = (now - self._looked_at) * _LOOKS_A_SECOND
        self._looks, self._looked_at = min(self._looks + more, _WATCH_LOOKS), now
        if self._looks < 1:
            return False
        self._looks -= 1
        return True
