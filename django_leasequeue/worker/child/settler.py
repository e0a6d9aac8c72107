"""Store ("settle") the outcomes of runs in batches, in a dedicated thread.

Outcomes that arrive during one write go into the next. While claimed jobs are waiting
for a thread, more outcomes are expected soon, so the settler waits briefly to fill the
batch; otherwise it writes immediately.

A finished run is never discarded. Its outcome is retried until it is written (without
its details, if the database rejects them) or the job's row shows that the lease was
lost.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from queue import Empty, SimpleQueue

from django.db import DataError, Error, IntegrityError, connections

from django_leasequeue import clock
from django_leasequeue.jobs.settle import SettleResult, SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Outcome, RetryLater, Succeeded
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.database import StallReportingRetry
from django_leasequeue.worker.liveness import PauseWatch, ThreadWatch
from django_leasequeue.worker.log import log_rejected_details, log_rejected_outcome
from django_leasequeue.worker.run import callbacks
from django_leasequeue.worker.statement_timeout import StatementTimeout
from django_leasequeue.worker.threads import create_essential_thread

# Maximum outcomes per write. SQLite allows 32,766 parameters per statement, and a batch
# holds its row locks until it is written.
_MAX_BATCH_SIZE = 1000
# A batch is full once its results total this many characters. After escaping, that
# stays within MariaDB's default max_allowed_packet of 16 MiB.
_MAX_BATCH_CHARACTERS = 4 * 2**20
# While claimed jobs are waiting, the settler sleeps this long, up to this many times,
# between writes. Even a small write costs as much as two fast jobs, but the delay must
# be short because jobs with unwritten outcomes run again if the process is killed.
_BATCH_WAIT_SECONDS, _MAX_BATCH_WAITS = 0.01, 3
# Initial and maximum seconds before retrying an outcome whose row is locked. The delay doubles.
_MIN_LOCKED_RETRY_SECONDS, _MAX_LOCKED_RETRY_SECONDS = 0.02, 1.0
# After this many failed writes while the server is reachable, assume that the outcome
# itself is the cause even if the error doesn't indicate it: MySQL just closes the
# connection when a packet is too large. Failures during an outage don't count.
_MAX_UNEXPLAINED_FAILURES = 3
_DETAILS_NOT_STORED_MESSAGE = (
    "The details of this error could not be stored; see the worker's log."
)
_RESULT_REJECTED_MESSAGE = "the database rejected it; see the worker's log."


@dataclass(slots=True, eq=False)
class PendingOutcome:
    """An outcome that is waiting to be written to its job's row."""

    run: Run
    outcome: Outcome
    # The earliest `clock.now()` time at which to retry.
    not_before: float = 0.0
    # How many times the row was locked, and how many writes that included this outcome failed.
    locked_count: int = 0
    failures: int = 0
    # Whether the failure to store this outcome, even without details, has been logged.
    failure_is_logged: bool = False


class Settler:
    """A thread that stores the outcomes of runs in batches.

    `on_settled` is called with (run, outcome label) pairs once the outcomes are stored,
    or refused after a lost lease. `has_backlog()` returns whether claimed jobs are
    waiting to start.
    """

    def __init__(
        self,
        database: str,
        on_settled: Callable[[list[tuple[Run, str]]], None],
        has_backlog: Callable[[], bool],
        inbox: SimpleQueue[PendingOutcome | None] | None = None,
    ) -> None:
        self._jobs, self._on_settled = Job.objects.using(database), on_settled
        self._has_backlog = has_backlog
        self._statement_timeout = StatementTimeout(database)
        self._retry = StallReportingRetry("store the outcomes of jobs", database)
        self._inbox = inbox or SimpleQueue()
        self._waiting: list[PendingOutcome] = []
        self._deadline = float("inf")
        self._watched: ThreadWatch
        self.thread = create_essential_thread(self._work, name="leasequeue-settler")
        self.thread.start()

    def put(self, run: Run, outcome: Outcome) -> None:
        """Queue an outcome to be stored, without blocking."""
        self._inbox.put(PendingOutcome(run, outcome))

    def close(self, seconds: float) -> None:
        """Spend up to `seconds` storing the remaining outcomes, and stop the thread."""
        self._deadline = clock.now() + seconds
        self._inbox.put(None)
        self.thread.join(seconds)

    def create_replacement(self) -> "Settler":
        """Return a new Settler that takes over the queued outcomes of this stalled one.

        The outcomes being written aren't passed on, since one of them may have caused
        the stall.
        """
        self._deadline = 0.0
        waiting, self._waiting = self._waiting, []
        for entry in waiting:
            self._inbox.put(entry)
        return Settler(self._jobs.db, self._on_settled, self._has_backlog, self._inbox)

    def _work(self) -> None:
        closing = False
        self._watched = ThreadWatch().start()
        try:
            while clock.now() < self._deadline:
                closing = self._read_inbox(closing) or closing
                ready = self._take_batch()
                if ready:
                    self._write(ready)
                    self._watched.runs = ()
                    self._wait_to_fill_batch()
                elif closing and not self._waiting:
                    break
            self._watched.stop()
        finally:
            connections.close_all()

    def _wait_to_fill_batch(self) -> None:
        """Sleep briefly while more outcomes are expected and the next batch isn't full."""
        for _ in range(_MAX_BATCH_WAITS):
            ended = len(self._waiting) + self._inbox.qsize()
            if ended >= _MAX_BATCH_SIZE or not self._has_backlog():
                return
            time.sleep(_BATCH_WAIT_SECONDS)

    def _read_inbox(self, closing: bool) -> bool:
        """Wait for new outcomes or until a retry is due; return True if close() was requested."""
        timeout = None
        if self._waiting or closing:
            first = min((entry.not_before for entry in self._waiting), default=0)
            timeout = max(min(first, self._deadline) - clock.now(), 0)
        try:
            with PauseWatch():
                entry = self._inbox.get(timeout=timeout)
            while entry is not None:
                self._waiting.append(entry)
                entry = self._inbox.get_nowait()
        except Empty:
            return False
        return True

    def _take_batch(self) -> list[PendingOutcome]:
        now = clock.now()
        ready: list[PendingOutcome] = []
        later: list[PendingOutcome] = []
        size = 0
        for entry in self._waiting:
            is_full = len(ready) == _MAX_BATCH_SIZE or size >= _MAX_BATCH_CHARACTERS
            if is_full or entry.not_before > now:
                later.append(entry)
                continue
            ready.append(entry)
            if type(entry.outcome) is Succeeded and entry.outcome.result is not None:
                size += len(entry.outcome.result)
        self._waiting = later
        return ready

    def _write(self, entries: list[PendingOutcome]) -> None:
        """Write a batch of outcomes. Errors are handled by retrying, not raised."""
        self._watched.runs = [entry.run for entry in entries]
        self._watched.record_progress()
        pairs = [(entry.run.job, entry.outcome) for entry in entries]
        try:
            with self._statement_timeout:
                results = self._jobs.settle(pairs)
        except Exception as error:
            self._handle_failure(entries, error)
            return
        self._retry.record_success()
        self._handle_results(zip(entries, results, strict=True))

    def _handle_results(
        self, results: Iterable[tuple[PendingOutcome, SettleResult]]
    ) -> None:
        """Schedule a retry for outcomes whose rows were locked; report the others as settled."""
        done = []
        for entry, result in results:
            if result.verdict is SettleStatus.BUSY:
                pause = _MIN_LOCKED_RETRY_SECONDS * 2 ** min(entry.locked_count, 10)
                entry.locked_count += 1
                self._postpone([entry], min(pause, _MAX_LOCKED_RETRY_SECONDS))
            else:
                label = callbacks.record_run_end(entry.run, entry.outcome, result)
                done.append((entry.run, label))
        if done:
            self._on_settled(done)

    def _handle_failure(self, entries: list[PendingOutcome], error: Exception) -> None:
        if self._is_outage(entries, error):
            self._postpone(entries, self._retry.record_failure(error))
        elif len(entries) > 1:
            # Write the outcomes one by one, since only one of them may have caused the error.
            for entry in entries:
                self._write([entry])
        else:
            self._handle_rejected(entries[0], error)

    def _is_outage(self, entries: list[PendingOutcome], error: Exception) -> bool:
        """Return whether the error was probably caused by the database, not by an outcome."""
        if not isinstance(error, Error):
            return False
        if isinstance(error, (DataError, IntegrityError)):
            return False
        if self._statement_timeout.is_outage(error):
            return True
        for entry in entries:
            entry.failures += 1
        if min(entry.failures for entry in entries) < _MAX_UNEXPLAINED_FAILURES:
            return True
        if len(entries) == 1:
            entries[0].failures = 0
        return False

    def _handle_rejected(self, entry: PendingOutcome, error: Exception) -> None:
        """Store a rejected outcome without its details, or retry it later if that fails too."""
        stripped = without_details(entry.outcome)
        if stripped is not None:
            try:
                with self._statement_timeout:
                    [result] = self._jobs.settle([(entry.run.job, stripped)])
            except Exception as retry_error:
                error = retry_error
            else:
                self._retry.record_success()
                if result.verdict is SettleStatus.WRITTEN:
                    log_rejected_details(entry.run.job, entry.outcome, error)
                    entry.outcome = stripped
                self._handle_results([(entry, result)])
                return
        if not entry.failure_is_logged:
            entry.failure_is_logged = True
            log_rejected_outcome(entry.run.job, entry.outcome, error)
        self._postpone([entry], self._retry.record_failure(error))

    def _postpone(self, entries: list[PendingOutcome], pause: float) -> None:
        for entry in entries:
            entry.not_before = clock.now() + pause
        self._waiting += entries


def without_details(outcome: Outcome) -> Outcome | None:
    """Return the outcome without its result or error text, or None if it has none to drop."""
    match outcome:
        case Succeeded(result) if result is not None:
            return Succeeded(None, _RESULT_REJECTED_MESSAGE)
        case Failed(error) | RetryLater(error=error) if (
            error.get("message") != _DETAILS_NOT_STORED_MESSAGE
        ):
            return replace(
                outcome,
                error=error | {"message": _DETAILS_NOT_STORED_MESSAGE, "traceback": ""},
            )
        case _:
            return None
