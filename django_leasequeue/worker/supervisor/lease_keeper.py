"""Renews the leases of running jobs, in a thread of the supervisor.

Every token is renewed at a third of its shortest lease. While the database is away the keeper
tries again soon; the process that runs the jobs knows by itself when their leases end. Because
this thread is the only one of the supervisor that uses the database, it also gives back the
jobs of children that are gone, looks for cancels, and shows the workers. With `--in-process`
it is a thread of the one process.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from typing import Any, Protocol
from uuid import UUID

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.jobs.claimed_job import LeaseTerms
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.child.runs import KilledRun
from django_leasequeue.worker.database import DatabaseRetry
from django_leasequeue.worker.log import logger
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.statement_timeout import TimeLimit
from django_leasequeue.worker.supervisor.heartbeat import Heartbeat
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import Holding, LeaseTable
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from django_leasequeue.worker.threads import essential_thread

# The longest sleep, in seconds: sleeping stops with the machine's own clock, while leases
# go on ending when it is suspended.
_LOOK_EVERY = 5.0
# Tokens that are renewed at once.
_TOKENS = 500
# Seconds between looks for cancels: one small indexed read, only while jobs run.
_CANCELS_EVERY = 1.0


class KeeperEvents(Protocol):
    """What the keeper asks and reports. All methods are called in its thread."""

    def is_stopped(self, child: Any) -> bool:
        """Whether the child does nothing at all, so that its jobs are for others to run."""
        ...

    def renewed(self, child: Any, token: UUID, ids: set[int], at: float) -> None:
        """These leases start anew at `at`, by `clock.now()`."""

    def lost(self, child: Any, token: UUID, ids: set[int], why: str) -> None:
        """These jobs are no longer the child's."""

    def cancelled(self, child: Any, token: UUID, ids: set[int]) -> None:
        """A cancel was requested for these jobs. Repeated until they have ended."""

    def settled(self, child: Any, killed: KilledRun) -> None:
        """The keeper has stored the outcome of a run that this child, now dead, had."""

    def released(self, child: Any, ids: set[int]) -> None:
        """All that this child left is pending again, or its leases have ended."""


class LeaseKeeper:
    """Renews leases and gives jobs back, in its own thread from `start()` to `close()`."""

    def __init__(
        self,
        database: str,
        leases: LeaseTable,
        events: KeeperEvents,
        heartbeat: "Heartbeat | None" = None,
    ) -> None:
        self._database, self._leases, self._events = database, leases, events
        self._heartbeat = heartbeat
        # What dead or stopped children left, until it is given back.
        self._releases: list[OrphanedJobs] = []
        self._bounded = TimeLimit(database)
        self._outage = DatabaseRetry("renew leases", database)
        self._release_outage = DatabaseRetry("release jobs", database)
        self._cancels_outage = DatabaseRetry(
            "check for cancellation requests", database
        )
        self._showing_outage = DatabaseRetry("record this worker's heartbeat", database)
        self._wakeup = Wakeup()
        # When to renew again after a failure, by `clock.now()`.
        self._retry_at = 0.0
        # When to look for cancels next, by `clock.now()`, while jobs are held.
        self._cancels_at = 0.0
        # When the thread must end; None until close() is called.
        self._deadline: float | None = None
        self._thread = essential_thread(self._work, name="leasequeue-keeper")

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def announce(self, token: UUID, child: Any) -> None:
        """Renew, from now on, a token that a claim is about to use."""
        self._leases.announce(token, child)
        self._wakeup.wake()

    def claimed(self, token: UUID, terms: Mapping[LeaseTerms, list[int]]) -> None:
        """Renew the leases of claimed jobs: see LeaseTable.claimed."""
        self._leases.claimed(token, terms)
        self._wakeup.wake()

    def give_back(
        self,
        child: Any,
        death: str | None,
        overdue: Sequence[TimedOutRun] = (),
        ran: Set[tuple[UUID, int]] = frozenset(),
        lost_to_stall: Set[tuple[UUID, int]] | None = None,
    ) -> None:
        """Give back all that a child holds. The other arguments: see OrphanedJobs."""
        holdings = self._leases.leave(child)
        self._releases.append(
            OrphanedJobs(child, holdings, death, overdue, ran, lost_to_stall)
        )
        self._wakeup.wake()

    def close(self, seconds: float) -> bool:
        """Finish giving jobs back, for `seconds` at the most, and end the thread.

        Returns whether the thread has ended: otherwise it still waits for the database.
        """
        self._deadline = clock.now() + seconds
        self._wakeup.wake()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _work(self) -> None:
        try:
            self._turn()
            while not self._is_done():
                self._wakeup.sleep(self._pause())
                self._turn()
            if self._heartbeat is not None:
                self._heartbeat.close()
        finally:
            connections.close_all()

    def _is_done(self) -> bool:
        if self._deadline is None:
            return False
        return not self._releases or clock.now() >= self._deadline

    def _pause(self) -> float:
        """Return the seconds until something is due."""
        now = clock.now()
        times = [now + _LOOK_EVERY]
        next_due = self._leases.next_due()
        if next_due is not None:
            times.append(next_due)
        if self._leases.held():
            times.append(self._cancels_at)
        if self._heartbeat is not None:
            times.append(self._heartbeat.due_at)
        times = [max(time, self._retry_at) for time in times]
        times += [release.due_at for release in self._releases]
        if self._deadline is not None:
            times.append(self._deadline)
        return min(*times, now + _LOOK_EVERY) - now

    def _turn(self) -> None:
        # The leases come first, and each step catches its own errors: no failure may keep
        # the other leases from being renewed.
        if clock.now() >= self._retry_at:
            self._renew_due()
        for release in list(self._releases):
            self._go_on_with(release)
        if clock.now() >= self._retry_at:
            # No lease depends on these. Each sets itself when it is due again.
            with self._cancels_outage, self._bounded:
                self._look_for_cancels()
            if self._heartbeat is not None and self._heartbeat.due_at <= clock.now():
                with self._showing_outage, self._bounded:
                    self._heartbeat.beat()
        for release in list(self._releases):
            if release.is_settled or release.is_over:
                self._releases.remove(release)
                self._report(release)

    def _renew_due(self) -> None:
        """Renew what is due; a failure of one token does not concern the others."""
        due, failure = self._leases.due(), None
        stopped = [holding for holding in due if self._events.is_stopped(holding.child)]
        self._leases.postpone(stopped)
        due = [holding for holding in due if holding not in stopped]
        parts = [due[start : start + _TOKENS] for start in range(0, len(due), _TOKENS)]
        while parts:
            part = parts.pop(0)
            try:
                self._renew(part)
            except Exception as error:
                if db.is_connection_lost(error, connections[self._database]):
                    failure = error
                    break
                if len(part) > 1:
                    # The error may concern only one of them.
                    parts += [[holding] for holding in part]
                else:
                    failure = error
        if failure is not None:
            self._retry_at = clock.now() + self._outage.failed(failure)
        elif due:
            self._outage.worked()

    def _renew(self, holdings: list[Holding]) -> None:
        """Renew the leases of these tokens, and report what became of their jobs."""
        sent_at = clock.now()
        # Read before the statement: what is claimed meanwhile must not count as lost.
        known = [(holding, self._leases.ids(holding)) for holding in holdings]
        tokens = [holding.token for holding in holdings]
        with self._bounded:
            renewals = Job.objects.using(self._database).renew_all(tokens)
        for holding, ids in known:
            renewed, past, busy = renewals[holding.token]
            self._leases.renewed(holding, renewed, busy, sent_at)
            if renewed:
                self._events.renewed(holding.child, holding.token, renewed, sent_at)
            # What is past may still be renewed, by a transaction of the run itself.
            lost = self._leases.take_lost(holding, ids - renewed - past - busy)
            for why, lost_ids in self._reasons(lost).items():
                self._events.lost(holding.child, holding.token, lost_ids, why)

    def _reasons(self, lost: set[int]) -> dict[str, set[int]]:
        """Return why these jobs are held no more, by what their rows say now."""
        if not lost:
            return {}
        rows = Job.objects.using(self._database).filter(pk__in=lost).order_by()
        values = rows.values_list("pk", "status", "worker")
        found = {pk: (status, worker) for pk, status, worker in values}
        reasons: dict[str, set[int]] = defaultdict(set)
        for job_id in lost:
            status, worker = found.get(job_id, (None, ""))
            why = f"it is {status}, and was last held by {worker}"
            if status is None:
                why = "its row was removed"
            elif status == Status.RUNNING:
                why = f"the job is now held by {worker}"
            reasons[why].add(job_id)
        return reasons

    def _look_for_cancels(self) -> None:
        children = self._leases.held()
        if not children or clock.now() < self._cancels_at:
            return
        self._cancels_at = clock.now() + _CANCELS_EVERY
        jobs = Job.objects.using(self._database)
        for token, ids in jobs.cancel_requested(list(children)).items():
            self._events.cancelled(children[token], token, ids)

    def _go_on_with(self, release: OrphanedJobs) -> None:
        """Give back what can be given back now."""
        if release.due_at <= clock.now() and not release.is_settled:
            with self._release_outage, self._bounded:
                release.give_back(self._database)
            if self._release_outage.pause:
                release.due_at = clock.now() + self._release_outage.pause
            # Reported now: their callbacks need not wait for the rest of the release.
            for killed in release.take_killed():
                self._events.settled(release.child, killed)

    def _report(self, release: OrphanedJobs) -> None:
        for what, ids in (
            ("Released, to be run again", release.ids - release.cancelled),
            ("Cancelled instead of being run again", release.cancelled),
        ):
            if ids:
                logger.warning(
                    "%s: %s %s (%s).",
                    what,
                    "job" if len(ids) == 1 else "jobs",
                    ", ".join(map(str, sorted(ids))),
                    release.why,
                    extra={"job_ids": sorted(ids), "death": release.death},
                )
        if not release.is_settled:
            logger.error(
                "Could not release the jobs of a process that has exited; another worker will "
                "run them when their leases expire."
            )
        self._events.released(release.child, release.ids)
