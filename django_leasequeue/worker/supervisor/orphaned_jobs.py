"""Release the jobs that a child process still held when it ended or was killed."""

from collections.abc import Sequence, Set
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs import events
from django_leasequeue.jobs.settle import SettleStatus
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.child.runs import KilledRun
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import HeldClaim

# Initial and maximum seconds between release attempts. The dead process's connection
# may keep a row locked briefly.
_MIN_RETRY_DELAY_SECONDS = 0.05
_MAX_RETRY_DELAY_SECONDS = 1.0
# Seconds after which to check again for the jobs of a claim that was in progress. Its
# commit may reach the database after the child has died.
_RECHECK_SECONDS = 0.3
# Seconds to keep trying to release the jobs of a token whose leases are unknown.
_UNKNOWN_LEASE_SECONDS = 60.0
# The crash reason recorded in job errors and in the log when a child has stalled.
_STALLED_REASON = "stalled and was replaced"


class OrphanedJobs:
    """The jobs that an exited child still held, tracked until they are released.

    - `crash_reason`: how the child crashed, which counts as a recovery for the jobs
      that it had started. None if it was asked to stop or the supervisor killed it.
    - `timed_out_runs`: the runs for which it was killed. They are recorded as timeouts;
      the other jobs weren't at fault and are released as in a shutdown.
    - `started_jobs`: (token, job id) of the jobs it had started. Others can't have
      caused a crash.
    - `stalled_jobs`: if the child had stalled, the jobs for which that counts as a
      crash. For other started jobs it counts only if a stall has interrupted them
      before, so that no job is repeated forever.
    """

    def __init__(
        self,
        child: Any,
        claims: list[HeldClaim],
        crash_reason: str | None,
        timed_out_runs: Sequence[TimedOutRun] = (),
        started_jobs: Set[tuple[UUID, int]] = frozenset(),
        stalled_jobs: Set[tuple[UUID, int]] | None = None,
    ) -> None:
        self.child, self.crash_reason = child, crash_reason
        self._stalled_jobs = stalled_jobs
        if stalled_jobs is not None:
            self.crash_reason, started_jobs = (
                _STALLED_REASON,
                started_jobs | stalled_jobs,
            )
        # The ids of the jobs released so far, and of those that were cancelled by the release.
        self.ids: set[int] = set()
        self.cancelled: set[int] = set()
        # Killed runs whose outcomes are stored and that take_killed() hasn't returned yet.
        self._killed: list[KilledRun] = []
        self._timed_out_runs = list(timed_out_runs)
        self._was_killed = any(timed_out.caused_kill for timed_out in timed_out_runs)
        # A crash counts only for jobs that were started and are still held, i.e. unfinished.
        held = {held_claim.token: held_claim.terms for held_claim in claims}
        self._started = {
            (token, pk) for token, pk in started_jobs if pk in (held.get(token) or ())
        }
        # The `clock.now()` time of the next release attempt.
        self.due_at = 0.0
        self._claims = claims
        expiry_times = [
            term.expires_at
            for held_claim in claims
            for term in (held_claim.terms or {}).values()
        ]
        if any(claim.terms is None for claim in claims):
            expiry_times.append(clock.now() + _UNKNOWN_LEASE_SECONDS)
        self._leases_expire_at = max(expiry_times, default=0.0)
        self._is_last_check = all(claim.terms is not None for claim in claims)
        self._retry_delay = _MIN_RETRY_DELAY_SECONDS

    @property
    def is_complete(self) -> bool:
        """Whether all jobs have been released or had their timeouts stored."""
        return not self._claims and not self._timed_out_runs

    @property
    def leases_have_expired(self) -> bool:
        """Whether all leases have expired, so that the next claim recovers the jobs anyway."""
        return clock.now() >= self._leases_expire_at

    @property
    def release_reason(self) -> str:
        """The reason for releasing the jobs, for the log."""
        if self._was_killed:
            return "another job in the same process did not stop at its timeout"
        return self.crash_reason or "the worker is stopping"

    @property
    def _event_reason(self) -> str | None:
        """The reason to record in the jobs' history, or None if the child crashed."""
        if self._was_killed:
            return events.NEIGHBOUR_TIMEOUT
        return None if self.crash_reason else events.WORKER_STOPS

    def take_killed(self) -> list[KilledRun]:
        """Return the runs whose outcome has been stored since the last call."""
        killed, self._killed = self._killed, []
        return killed

    def release_jobs(self, database: str) -> None:
        """Store the outcomes of timed-out runs and release the other jobs, skipping locked rows.

        If database errors occur, the last one is raised after every token has been
        tried.
        """
        busy = [
            timed_out
            for timed_out in self._timed_out_runs
            if not self._settle(timed_out, database)
        ]
        self._timed_out_runs = busy
        jobs, remaining, failure = Job.objects.using(database), [], None
        for claim in self._claims:
            if any(timed_out.run.token == claim.token for timed_out in busy):
                # Skip this token for now: releasing it would also release the timed-out job.
                remaining.append(claim)
                continue
            try:
                held = self._release(jobs, claim.token)
            except Exception as error:
                held, failure = True, error
            if held or (claim.terms is None and not self._is_last_check):
                remaining.append(claim)
        if failure is not None:
            self._claims = remaining
            raise failure
        pause = self._retry_delay if self._is_last_check else _RECHECK_SECONDS
        self._claims, self._is_last_check = remaining, True
        self._retry_delay = min(self._retry_delay * 2, _MAX_RETRY_DELAY_SECONDS)
        self.due_at = clock.now() + pause

    def _release(self, jobs: JobQuerySet, token: UUID) -> bool:
        """Release the jobs of a token; return whether it still holds any."""
        held_rows = jobs.running().filter(processing_token=token).order_by()
        before = set(self.ids)
        if self._started:
            was_solo = len(self._started) == 1
            started = {pk for job_token, pk in self._started if job_token == token}
            if blameless := self._blameless_jobs(held_rows, token, started):
                self.ids |= jobs.release(token, blameless, why=events.WORKER_STALLED)
            self.ids |= jobs.release(
                token,
                started - blameless,
                self.crash_reason,
                alone=was_solo,
                why=self._event_reason,
            )
            # Exclude the started jobs: if one is locked now, its crash must still be
            # counted later.
            others = held_rows.exclude(pk__in=started).values_list("pk", flat=True)
            self.ids |= jobs.release(token, list(others))
        else:
            self.ids |= jobs.release(token, why=self._event_reason)
        ended = jobs.filter(pk__in=self.ids - before, status=Status.CANCELLED)
        self.cancelled.update(ended.values_list("pk", flat=True))
        return held_rows.exists()

    def _blameless_jobs(
        self, rows: JobQuerySet, token: UUID, started: set[int]
    ) -> set[int]:
        """Return the started jobs for which the child's stall doesn't count as a crash."""
        if self._stalled_jobs is None:
            return set()
        ids = [pk for pk in started if (token, pk) not in self._stalled_jobs]
        histories = rows.filter(pk__in=ids).values_list("pk", "events")
        return {pk for pk, text in histories if not events.had_stalled_worker(text)}

    def _settle(self, timed_out: TimedOutRun, database: str) -> bool:
        """Store a timed-out run's outcome; return False if that must be retried later."""
        verdict, killed = timed_out.settle(database)
        if killed is not None:
            self._killed.append(killed)
        return verdict is not SettleStatus.BUSY
