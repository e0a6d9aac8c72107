"""Release the jobs that a child process still held when it ended or was killed."""

from collections.abc import Sequence, Set
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.rows import events
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Cancelled
from django_leasequeue.states import Status
from django_leasequeue.worker.interruption.programs import start_ending_programs
from django_leasequeue.worker.run.runs import KilledRun
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import HeldClaim

# Initial and maximum seconds between release attempts. The dead process's connection
# may keep a row locked briefly.
_MIN_RETRY_DELAY_SECONDS = 0.05
_MAX_RETRY_DELAY_SECONDS = 1.0
# If a child died during a claim, look for its jobs again after this many seconds. The
# claim may commit after the child has died.
_LATE_CLAIM_RECHECK_SECONDS = 0.3
# If a child exits before reporting what it claimed, the leases of those jobs are
# unknown. Keep trying to release the jobs for this many seconds.
_ASSUMED_LEASE_SECONDS = 60.0
# Seconds for which one release attempt waits for the jobs' programs to end.
_PROGRAM_WAIT_SECONDS = 0.25
# The crash reason recorded in job errors and in the log when a child has stalled.
_STALL_CRASH_REASON = "stalled and was replaced"


class OrphanedJobs:
    """The unfinished jobs of a child process that has exited, tracked until they are released.

    How a job is treated depends on why the child exited:

    - It crashed, as described by `crash_reason`. The crash is counted against each job
      in `started_jobs`. `crash_reason` is None if the child was asked to stop or the
      supervisor killed it.
    - It was killed because the jobs in `timed_out_runs` didn't stop. Those are recorded
      as timeouts. The other jobs weren't at fault, and are released as in a shutdown.
    - It was stopped to end `terminated_jobs`. All jobs are released as in a shutdown,
      which cancels those that have a cancel request.
    - It hung. The jobs in `stalled_jobs` may be the cause, and are treated as crashed.
      Any other started job is treated as crashed only if it has been in a hung process
      before, so that no job is repeated forever.

    The sets of jobs contain (claim token, job id) pairs. So does `lost_runs`, whose
    leases were lost earlier: only their programs are left to end. `child_pid` is None in
    a worker without child processes.
    """

    def __init__(
        self,
        child: Any,
        claims: list[HeldClaim],
        crash_reason: str | None,
        timed_out_runs: Sequence[TimedOutRun] = (),
        started_jobs: Set[tuple[UUID, int]] = frozenset(),
        stalled_jobs: Set[tuple[UUID, int]] | None = None,
        lost_runs: Sequence[tuple[UUID, int]] = (),
        terminated_jobs: Set[tuple[UUID, int]] = frozenset(),
        child_pid: int | None = None,
    ) -> None:
        self.child, self.crash_reason = child, crash_reason
        self._stalled_jobs, self._terminated_jobs = stalled_jobs, terminated_jobs
        if stalled_jobs is not None:
            self.crash_reason = _STALL_CRASH_REASON
            started_jobs = started_jobs | stalled_jobs
        # The ids of the jobs released so far, and of those that were cancelled by the release.
        self.released_job_ids: set[int] = set()
        self.cancelled_job_ids: set[int] = set()
        # The ids of the released jobs that were treated as crashed.
        self.crashed_job_ids: set[int] = set()
        # Jobs that have been timed out or cancelled, but not yet passed to the
        # supervisor, which has their callbacks called.
        self._unreported_killed_runs: list[KilledRun] = []
        self._timed_out_runs = list(timed_out_runs)
        self._was_killed_for_timeout = any(
            timed_out.caused_process_kill for timed_out in timed_out_runs
        )
        # `started_jobs` includes finished jobs, which are no longer held.
        self._started_jobs = started_jobs
        held = {held_claim.token: held_claim.leases_by_job_id for held_claim in claims}
        running = [
            (token, pk) for token, pk in started_jobs if pk in (held.get(token) or ())
        ]
        self._was_solo = len(running) == 1
        unfinished = [*running, *lost_runs]
        # A program that has only the child's mark may belong to any of these runs.
        self._program_ender = start_ending_programs(
            unfinished, child_pid=child_pid if unfinished else None
        )
        # The `clock.now()` time of the next release attempt.
        self.next_release_attempt_at = 0.0
        self._unreleased_claims = claims
        expiry_times = [
            term.expires_at
            for held_claim in claims
            for term in (held_claim.leases_by_job_id or {}).values()
        ]
        self._are_all_claimed_jobs_known = None not in held.values()
        if not self._are_all_claimed_jobs_known:
            expiry_times.append(clock.now() + _ASSUMED_LEASE_SECONDS)
        self._leases_expire_at = max(expiry_times, default=0.0)
        self._retry_delay = _MIN_RETRY_DELAY_SECONDS

    @property
    def is_ending_programs(self) -> bool:
        """Whether the programs of the child's runs are still being ended."""
        return self._program_ender.is_alive()

    @property
    def are_all_released(self) -> bool:
        """Whether all jobs have been released or had their timeouts stored."""
        return not self._unreleased_claims and not self._timed_out_runs

    @property
    def leases_have_expired(self) -> bool:
        """Whether all the leases have expired, in which case any worker can recover the jobs."""
        return clock.now() >= self._leases_expire_at

    @property
    def release_reason(self) -> str:
        """The reason for releasing the jobs, for the log."""
        if self._was_killed_for_timeout:
            return "another job in the same process did not stop at its timeout"
        if self._terminated_jobs and not self.crash_reason:
            return "the process was stopped to terminate a job"
        return self.crash_reason or "the worker is stopping"

    @property
    def _job_history_reason(self) -> str | None:
        """The reason to record in the jobs' history, or None if the child crashed."""
        if self._was_killed_for_timeout:
            return events.OTHER_JOB_TIMED_OUT
        if self.crash_reason:
            return None
        return (
            events.OTHER_JOB_TERMINATED
            if self._terminated_jobs
            else events.WORKER_SHUTDOWN
        )

    def pop_new_killed_runs(self) -> list[KilledRun]:
        """Return the runs whose outcome has been stored since the last call."""
        killed, self._unreported_killed_runs = self._unreported_killed_runs, []
        return killed

    def release_jobs(self, database: str) -> None:
        """Store the outcomes of timed-out runs and release the other jobs, skipping locked rows.

        If database errors occur, the last one is raised after every token has been
        tried.
        """
        if self.is_ending_programs:
            self._program_ender.join(_PROGRAM_WAIT_SECONDS)
            if self.is_ending_programs:
                return  # Let the caller renew leases in between.
        busy = [
            timed_out
            for timed_out in self._timed_out_runs
            if not self._store_timeout_outcome(timed_out, database)
        ]
        self._timed_out_runs = busy
        jobs, remaining, failure = Job.objects.using(database), [], None
        for claim in self._unreleased_claims:
            if any(timed_out.run.token == claim.token for timed_out in busy):
                # A timed-out job from this claim hasn't had its outcome stored yet.
                # Releasing the claim's jobs now would release that job too, so try
                # again later.
                remaining.append(claim)
                continue
            try:
                held = self._release_jobs_for_token(jobs, claim.token)
            except Exception as error:
                held, failure = True, error
            if held or (
                claim.leases_by_job_id is None and not self._are_all_claimed_jobs_known
            ):
                remaining.append(claim)
        if failure is not None:
            self._unreleased_claims = remaining
            raise failure
        pause = (
            self._retry_delay
            if self._are_all_claimed_jobs_known
            else _LATE_CLAIM_RECHECK_SECONDS
        )
        self._unreleased_claims, self._are_all_claimed_jobs_known = remaining, True
        self._retry_delay = min(self._retry_delay * 2, _MAX_RETRY_DELAY_SECONDS)
        self.next_release_attempt_at = clock.now() + pause

    def _release_jobs_for_token(self, jobs: JobQuerySet, token: UUID) -> bool:
        """Release the jobs of a token; return whether it still holds any."""
        held_rows = jobs.running().filter(processing_token=token).order_by()
        before = set(self.released_job_ids)
        started = {pk for job_token, pk in self._started_jobs if job_token == token}
        if started:
            terminated = {pk for pk in started if (token, pk) in self._terminated_jobs}
            if terminated:
                self.released_job_ids |= jobs.release(
                    token, terminated, why=events.TERMINATED
                )
            if blameless := self._get_jobs_not_blamed_for_stall(
                held_rows, token, started - terminated
            ):
                self.released_job_ids |= jobs.release(
                    token, blameless, why=events.WORKER_STALLED
                )
            interrupted = jobs.release(
                token,
                started - terminated - blameless,
                self.crash_reason,
                alone=self._was_solo,
                why=self._job_history_reason,
            )
            self.released_job_ids |= interrupted
            if self.crash_reason is not None:
                self.crashed_job_ids |= interrupted
            # Now release the jobs that never started. Leave out started jobs: one may
            # have been skipped above because its row was locked, and the next attempt
            # must still count the crash against it.
            others = held_rows.exclude(pk__in=started).values_list("pk", flat=True)
            self.released_job_ids |= jobs.release(token, list(others))
        else:
            self.released_job_ids |= jobs.release(token)
        ended = jobs.filter(
            pk__in=self.released_job_ids - before, status=Status.CANCELLED
        )
        for pk, job_round in ended.values_list("pk", "round"):
            self.cancelled_job_ids.add(pk)
            if pk in started:
                killed = KilledRun(pk, job_round, Cancelled(), was_released=True)
                self._unreported_killed_runs.append(killed)
        return held_rows.exists()

    def _get_jobs_not_blamed_for_stall(
        self, rows: JobQuerySet, token: UUID, started: set[int]
    ) -> set[int]:
        """If the child hung, return the ids of the started jobs that weren't at fault.

        Those jobs are released without a crash being counted against them. A job that
        has been in a hung process before doesn't qualify.
        """
        if self._stalled_jobs is None:
            return set()
        ids = [pk for pk in started if (token, pk) not in self._stalled_jobs]
        histories = rows.filter(pk__in=ids).values_list("pk", "events")
        return {pk for pk, text in histories if not events.had_stalled_worker(text)}

    def _store_timeout_outcome(self, timed_out: TimedOutRun, database: str) -> bool:
        """Store a timed-out run's outcome; return False if that must be retried later."""
        verdict, killed = timed_out.store_timeout_outcome(database)
        if killed is not None:
            self._unreported_killed_runs.append(killed)
        return verdict is not SettleStatus.BUSY
