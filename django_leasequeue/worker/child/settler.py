"""Stores the outcomes of runs, in a thread of its own.

Whatever has ended while the last write was in flight goes into the next one. While claimed jobs
wait for a thread, more outcomes are about to come, and the settler gathers them for a moment;
otherwise it writes at once.

An outcome leaves the settler in one of two ways: it is written, in its plainest form if the
database refuses the details, or the row says that the lease was lost. Until then it is tried
again: a run that has ended is not thrown away.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from queue import Empty, SimpleQueue

from django.db import DataError, Error, IntegrityError, connections

from django_leasequeue import clock
from django_leasequeue.jobs.settle import SettleResult, Verdict
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Outcome, RetryLater, Succeeded
from django_leasequeue.worker.child.runs import Run
from django_leasequeue.worker.database import EssentialRetry
from django_leasequeue.worker.liveness import Paused, Watched
from django_leasequeue.worker.log import log_not_stored, log_refused
from django_leasequeue.worker.run import callbacks
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.threads import essential_thread

# SQLite allows 32,766 parameters a statement, and a group holds its row locks for as long
# as it takes to write.
_LARGEST_GROUP = 1000
# Characters of results after which a group takes no more outcomes. Escaped, they stay within
# MariaDB's default max_allowed_packet of 16 MiB.
_MOST_TEXT = 4 * 2**20
# While claimed jobs wait, the settler sleeps this long between two writes, up to so many times. A
# write costs as much as two quick jobs, however few outcomes it has. But jobs whose outcomes are
# not written yet run again if the process is killed.
_GATHER, _GATHERINGS = 0.01, 3
# Seconds until an outcome is tried again whose row is locked, doubled up to the second one.
_FIRST_BUSY_PAUSE, _LONGEST_BUSY_PAUSE = 0.02, 1.0
# Failures right before the server answers again, after which an outcome itself is suspected
# though the error says nothing of the kind: MySQL closes the connection on a packet that it
# finds too large. An outage is the server's, however often it comes.
_SUSPICIOUS = 3
_NOT_STORED = "The details of this error could not be stored; see the worker's log."
_RESULT_REFUSED = "the database rejected it; see the worker's log."


@dataclass(slots=True, eq=False)
class Entry:
    """An outcome on its way into its row."""

    run: Run
    outcome: Outcome
    # When to try again at the earliest, by `clock.now()`.
    not_before: float = 0.0
    # How often its row was locked, and how often a write failed that it was part of.
    found_busy: int = 0
    failures: int = 0
    # Whether the log says that the database takes no form of it.
    was_told: bool = False


class Settler:
    """Stores outcomes in groups.

    `settled` is called with the runs whose outcomes are stored or refused, each with the
    word that it is counted under: see `log.WORDS`. `has_backlog()`: whether claimed jobs wait.
    """

    def __init__(
        self,
        database: str,
        settled: Callable[[list[tuple[Run, str]]], None],
        has_backlog: Callable[[], bool],
        inbox: SimpleQueue[Entry | None] | None = None,
    ) -> None:
        self._jobs, self._settled = Job.objects.using(database), settled
        self._has_backlog = has_backlog
        self._bounded = TimeLimit(database)
        self._outage = EssentialRetry("store the outcomes of jobs", database)
        self._inbox = inbox or SimpleQueue()
        self._waiting: list[Entry] = []
        self._deadline = float("inf")
        self._watched: Watched
        self.thread = essential_thread(self._work, name="leasequeue-settler")
        self.thread.start()

    def put(self, run: Run, outcome: Outcome) -> None:
        """Have an outcome stored. Never waits."""
        self._inbox.put(Entry(run, outcome))

    def close(self, seconds: float) -> None:
        """Store what is left, for `seconds` at the most, and end the thread."""
        self._deadline = clock.now() + seconds
        self._inbox.put(None)
        self.thread.join(seconds)

    def successor(self) -> "Settler":
        """Return a new settler for the outcomes that wait behind this stalled one.

        Those that were being written stay here, since one of them may be the cause.
        """
        self._deadline = 0.0
        waiting, self._waiting = self._waiting, []
        for entry in waiting:
            self._inbox.put(entry)
        return Settler(self._jobs.db, self._settled, self._has_backlog, self._inbox)

    def _work(self) -> None:
        closing = False
        self._watched = Watched().start()
        try:
            while clock.now() < self._deadline:
                closing = self._collect(closing) or closing
                ready = self._take_ready()
                if ready:
                    self._write(ready)
                    self._watched.runs = ()
                    self._gather()
                elif closing and not self._waiting:
                    break
            self._watched.stop()
        finally:
            connections.close_all()

    def _gather(self) -> None:
        """Sleep while more outcomes are about to come, and the next group is not full."""
        for _ in range(_GATHERINGS):
            ended = len(self._waiting) + self._inbox.qsize()
            if ended >= _LARGEST_GROUP or not self._has_backlog():
                return
            time.sleep(_GATHER)

    def _collect(self, closing: bool) -> bool:
        """Wait for entries, or until one is to be tried again; return whether to close."""
        timeout = None
        if self._waiting or closing:
            first = min((entry.not_before for entry in self._waiting), default=0)
            timeout = max(min(first, self._deadline) - clock.now(), 0)
        try:
            with Paused():
                entry = self._inbox.get(timeout=timeout)
            while entry is not None:
                self._waiting.append(entry)
                entry = self._inbox.get_nowait()
        except Empty:
            return False
        return True

    def _take_ready(self) -> list[Entry]:
        now = clock.now()
        ready: list[Entry] = []
        later: list[Entry] = []
        size = 0
        for entry in self._waiting:
            is_full = len(ready) == _LARGEST_GROUP or size >= _MOST_TEXT
            if is_full or entry.not_before > now:
                later.append(entry)
                continue
            ready.append(entry)
            if type(entry.outcome) is Succeeded and entry.outcome.result is not None:
                size += len(entry.outcome.result)
        self._waiting = later
        return ready

    def _write(self, entries: list[Entry]) -> None:
        """Write a group. Raises nothing that concerns the database or an outcome."""
        self._watched.runs = [entry.run for entry in entries]
        self._watched.step()
        pairs = [(entry.run.job, entry.outcome) for entry in entries]
        try:
            with self._bounded:
                results = self._jobs.settle(pairs)
        except Exception as error:
            self._failed(entries, error)
            return
        self._outage.worked()
        self._sort(zip(entries, results, strict=True))

    def _sort(self, results: Iterable[tuple[Entry, SettleResult]]) -> None:
        """Postpone outcomes whose rows are locked, and report the others as settled."""
        done = []
        for entry, result in results:
            if result.verdict is Verdict.BUSY:
                pause = _FIRST_BUSY_PAUSE * 2 ** min(entry.found_busy, 10)
                entry.found_busy += 1
                self._postpone([entry], min(pause, _LONGEST_BUSY_PAUSE))
            else:
                word = callbacks.run_ended(entry.run, entry.outcome, result)
                done.append((entry.run, word))
        if done:
            self._settled(done)

    def _failed(self, entries: list[Entry], error: Exception) -> None:
        if self._is_outage(entries, error):
            self._postpone(entries, self._outage.failed(error))
        elif len(entries) > 1:
            # The error may concern only one of them.
            for entry in entries:
                self._write([entry])
        else:
            self._refused(entries[0], error)

    def _is_outage(self, entries: list[Entry], error: Exception) -> bool:
        """Whether the database, not one of the outcomes, is the likely cause."""
        if not isinstance(error, Error):
            return False
        if isinstance(error, (DataError, IntegrityError)):
            return False
        if self._bounded.is_away(error):
            return True
        for entry in entries:
            entry.failures += 1
        if min(entry.failures for entry in entries) < _SUSPICIOUS:
            return True
        if len(entries) == 1:
            entries[0].failures = 0
        return False

    def _refused(self, entry: Entry, error: Exception) -> None:
        """Store an outcome without its details; if that fails too, try it all again later."""
        plainer = without_details(entry.outcome)
        if plainer is not None:
            try:
                with self._bounded:
                    [result] = self._jobs.settle([(entry.run.job, plainer)])
            except Exception as plain_error:
                error = plain_error
            else:
                self._outage.worked()
                if result.verdict is Verdict.WRITTEN:
                    log_refused(entry.run.job, entry.outcome, error)
                    entry.outcome = plainer
                self._sort([(entry, result)])
                return
        if not entry.was_told:
            entry.was_told = True
            log_not_stored(entry.run.job, entry.outcome, error)
        self._postpone([entry], self._outage.failed(error))

    def _postpone(self, entries: list[Entry], pause: float) -> None:
        for entry in entries:
            entry.not_before = clock.now() + pause
        self._waiting += entries


def without_details(outcome: Outcome) -> Outcome | None:
    """Return the outcome without result or error texts; None if it is as plain already."""
    match outcome:
        case Succeeded(result) if result is not None:
            return Succeeded(None, _RESULT_REFUSED)
        case Failed(error) | RetryLater(error=error) if (
            error.get("message") != _NOT_STORED
        ):
            return replace(
                outcome, error=error | {"message": _NOT_STORED, "traceback": ""}
            )
        case _:
            return None
