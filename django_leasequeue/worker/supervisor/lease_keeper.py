"""Renew the leases of running jobs, in a thread of the supervisor.

Jobs that were claimed together are renewed together, once a third of their shortest
lease has passed. During a database outage, renewals are retried frequently. If a lease
expires meanwhile, the process that runs the job notices by itself.

This is the supervisor's only long-lived thread that uses the database, so it also
releases the jobs of exited children, polls for cancel and stack requests, and writes
heartbeats. With `--in-process`, it runs in the same process as the jobs.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from math import inf
from typing import Any, Protocol
from uuid import UUID

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.jobs.actions.cancel import get_termination_requests
from django_leasequeue.jobs.leases.claimed_job import LeaseTerms
from django_leasequeue.jobs.rows.batching import split_into_batches
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.chores.chore import Chore, ChoreList
from django_leasequeue.worker.chores.heartbeat import Heartbeat
from django_leasequeue.worker.connections.database_outage import DatabaseRetry
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.reporting.log import logger
from django_leasequeue.worker.run.runs import KilledRun
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import HeldClaim, LeaseTable
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from django_leasequeue.worker.supervisor.stack_relay import StackRelay
from django_leasequeue.worker.threads import create_essential_thread

# Maximum seconds to sleep at a time. A sleep doesn't advance while the machine is
# suspended, so a longer one could miss the renewal of a lease.
_MAX_SLEEP_SECONDS = 5.0
# Maximum number of claims (sets of jobs claimed together) whose leases are renewed in one batch.
_RENEWAL_BATCH_SIZE = 500
# Seconds between polls for cancel requests. A poll is one small indexed query, made
# only while jobs are running.
_CANCEL_POLL_INTERVAL_SECONDS = 1.0
# close() reports an outage if the thread's statements have been running for this long.
_HUNG_AFTER_SECONDS = 1.5


class LeaseKeeperListener(Protocol):
    """The callbacks of a LeaseKeeper. All of them are called in the keeper's thread."""

    def is_child_suspended(self, child: Any) -> bool:
        """Return whether the child is suspended, in which case its leases aren't renewed."""
        ...

    def on_leases_renewed(
        self, child: Any, token: UUID, ids: set[int], at: float
    ) -> None:
        """Called when the leases of the jobs in `ids` were renewed at the time `at`."""

    def on_leases_lost(self, child: Any, token: UUID, ids: set[int], why: str) -> None:
        """Called when the child has lost its leases on the jobs in `ids`."""

    def on_cancel_requested(self, child: Any, token: UUID, ids: set[int]) -> None:
        """Called when someone has asked to cancel the jobs in `ids`, repeatedly until they end."""

    def on_termination_requested(self, child: Any, jobs: set[tuple[UUID, int]]) -> None:
        """Called after on_cancel_requested() for the jobs whose runs must be terminated."""

    def on_stack_requested(
        self, child: Any, token: UUID, job_id: int, request_id: int
    ) -> None:
        """Called when someone has asked for a job's stack. Reply with add_stack_reply()."""

    def on_killed_run_stored(self, child: Any, killed: KilledRun) -> None:
        """Called after storing the outcome of a timed-out job whose child process was killed."""

    def on_child_jobs_released(self, child: Any, ids: set[int]) -> None:
        """Called when all jobs of an exited child are released or their leases have expired."""


class LeaseKeeper:
    """A thread that renews the leases of running jobs, from `start()` to `close()`.

    It also releases the jobs that a child process leaves unfinished when it exits.
    """

    def __init__(
        self,
        database: str,
        leases: LeaseTable,
        listener: LeaseKeeperListener,
        heartbeat: "Heartbeat | None" = None,
    ) -> None:
        self._database, self._lease_table, self._listener = database, leases, listener
        self._heartbeat = heartbeat
        # The jobs of exited children that haven't been released yet.
        self._orphaned_jobs: list[OrphanedJobs] = []
        self._statement_timeout = StatementTimeout(database)
        self._renew_retry = DatabaseRetry("renew leases", database)
        self._release_retry = DatabaseRetry("release jobs", database)
        self._cancel_poll = Chore(
            self._poll_cancel_requests,
            _CANCEL_POLL_INTERVAL_SECONDS,
            database,
            "check for cancellation requests",
            is_needed=leases.get_children_by_token,
            backs_off=False,  # has_lost_database must notice the end of an outage.
        )
        # The ids of the jobs that had a cancel request at the latest poll.
        self._cancel_requested_ids: set[int] = set()
        self._stack_relay = StackRelay(database, leases, listener.on_stack_requested)
        chores = [self._cancel_poll, heartbeat, self._stack_relay]
        self._chores = ChoreList(filter(None, chores))
        for chore in self._chores:
            # A timeout that is rarely used would take the connection for idle, and reopen it.
            chore.timeout = self._statement_timeout
        self._wakeup = Wakeup()
        # The `clock.now()` time at which to retry after a failed renewal.
        self._renewal_retry_at = 0.0
        # Whether close() met a database outage, or None if that is unknown.
        self._had_outage_at_exit: bool | None = None
        self._awake_since = clock.now()
        # When the thread must end; None until close() is called.
        self._shutdown_deadline: float | None = None
        self._thread = create_essential_thread(
            self._run_until_closed, name="leasequeue-keeper"
        )

    @property
    def has_lost_database(self) -> bool:
        """Whether the latest poll for cancel requests, or close(), met a database outage."""
        at_exit = self._had_outage_at_exit
        return self._cancel_poll.is_failing if at_exit is None else at_exit

    def start(self) -> None:
        self._thread.start()

    def register_claim_token(self, token: UUID, child: Any) -> None:
        """Register the token of an upcoming claim, so that the leases it gets are renewed."""
        self._lease_table.register_claim_token(token, child)
        self._wakeup.wake()

    def add_claimed_jobs(
        self, token: UUID, terms: Mapping[LeaseTerms, list[int]]
    ) -> None:
        """Start renewing the leases of claimed jobs. See LeaseTable.add_jobs()."""
        self._lease_table.add_jobs(token, terms)
        self._wakeup.wake()

    def add_stack_reply(self, request_id: int, reply: dict[str, Any]) -> None:
        """Schedule the storing of the reply to a request for a job's stack."""
        self._stack_relay.add_reply(request_id, reply)
        self._wakeup.wake()

    def release_jobs(
        self,
        child: Any,
        crash_reason: str | None,
        timed_out_runs: Sequence[TimedOutRun] = (),
        started_jobs: Set[tuple[UUID, int]] = frozenset(),
        stalled_jobs: Set[tuple[UUID, int]] | None = None,
        terminated_jobs: Set[tuple[UUID, int]] = frozenset(),
        child_pid: int | None = None,
    ) -> None:
        """Schedule the release of all jobs that an exited child process still held.

        The arguments are described in OrphanedJobs.
        """
        claims = self._lease_table.remove_child(child)
        self._orphaned_jobs.append(
            OrphanedJobs(
                child,
                claims,
                crash_reason,
                timed_out_runs,
                started_jobs,
                stalled_jobs,
                self._lease_table.pop_lost_runs(child),
                terminated_jobs,
                child_pid,
            )
        )
        self._wakeup.wake()

    def close(self, seconds: float) -> bool:
        """Spend up to `seconds` finishing pending releases, and stop the thread.

        Return False if the thread is still waiting for the database.
        """
        self._shutdown_deadline = clock.now() + seconds
        self._wakeup.wake()
        self._thread.join(seconds)
        if not self._thread.is_alive():
            return True
        # The thread may merely be retrying a locked row, or waiting for SQLite's write lock.
        is_hung = (
            clock.now() - self._awake_since > _HUNG_AFTER_SECONDS
            and connections[self._database].vendor != "sqlite"
        )
        if is_hung or self._release_retry.is_failing:
            self._had_outage_at_exit = True
        return False

    def _run_until_closed(self) -> None:
        try:
            self._do_due_work()
            while not self._should_exit():
                self._awake_since = inf
                self._wakeup.sleep(self._get_sleep_seconds())
                self._awake_since = clock.now()
                self._do_due_work()
            if self._heartbeat is not None:
                # The first try may only find that an earlier outage broke the connection.
                is_available = self._heartbeat.close()
                if not is_available:
                    connections.close_all()
                    is_available = self._heartbeat.close()
                self._had_outage_at_exit = not is_available
        finally:
            connections.close_all()

    def _should_exit(self) -> bool:
        if self._shutdown_deadline is None:
            return False
        return not self._orphaned_jobs or clock.now() >= self._shutdown_deadline

    def _get_sleep_seconds(self) -> float:
        """Return the seconds until the keeper next has work to do."""
        now = clock.now()
        times = [now + self._chores.seconds_until_due]
        next_due = self._lease_table.get_next_renewal_time()
        if next_due is not None:
            times.append(next_due)
        times = [max(time, self._renewal_retry_at) for time in times]
        times += [orphans.next_release_attempt_at for orphans in self._orphaned_jobs]
        if self._shutdown_deadline is not None:
            times.append(self._shutdown_deadline)
        return min(*times, now + _MAX_SLEEP_SECONDS) - now

    def _do_due_work(self) -> None:
        # Renew leases first. Each step catches its own errors, so that no failure can
        # prevent other leases from being renewed.
        if clock.now() >= self._renewal_retry_at:
            self._renew_due_leases()
        for orphans in list(self._orphaned_jobs):
            self._try_release_orphaned_jobs(orphans)
        if clock.now() >= self._renewal_retry_at:
            self._chores.run_due()
        for orphans in list(self._orphaned_jobs):
            if orphans.is_ending_programs:
                continue
            if orphans.are_all_released or orphans.leases_have_expired:
                self._orphaned_jobs.remove(orphans)
                self._report_released_jobs(orphans)

    def _renew_due_leases(self) -> None:
        """Renew the leases that are due. An error for one claim doesn't affect the others."""
        due, failure = self._lease_table.get_claims_due_for_renewal(), None
        stopped = [
            claim for claim in due if self._listener.is_child_suspended(claim.child)
        ]
        self._lease_table.postpone_renewal(stopped)
        due = [claim for claim in due if claim not in stopped]
        batches = list(split_into_batches(due, _RENEWAL_BATCH_SIZE))
        while batches:
            batch = batches.pop(0)
            try:
                self._renew_leases(batch)
            except Exception as error:
                if db.is_connection_lost(error, connections[self._database]):
                    failure = error
                    break
                if len(batch) > 1:
                    # Retry each claim on its own, since just one of them may have
                    # caused the error.
                    batches += [[claim] for claim in batch]
                else:
                    failure = error
        if failure is not None:
            self._renewal_retry_at = clock.now() + self._renew_retry.record_failure(
                failure
            )
        elif due:
            self._renew_retry.record_success()

    def _renew_leases(self, claims: list[HeldClaim]) -> None:
        """Renew the leases of the given claims, and report which jobs were renewed or lost."""
        sent_at = clock.now()
        # Read the job ids before renewing, so that jobs claimed meanwhile don't count as lost.
        ids_by_claim = [
            (claim, self._lease_table.get_job_ids(claim)) for claim in claims
        ]
        tokens = [claim.token for claim in claims]
        with self._statement_timeout:
            renewals = Job.objects.using(self._database).renew_all(tokens)
        for claim, ids in ids_by_claim:
            renewed, overdue, busy = renewals[claim.token]
            self._lease_table.record_renewal(claim, renewed, busy, sent_at)
            if renewed:
                self._listener.on_leases_renewed(
                    claim.child, claim.token, renewed, sent_at
                )
            # Don't count overdue leases or locked rows as lost. A lease that is overdue
            # may still be renewed by the job's own open transaction.
            lost = self._lease_table.remove_jobs(
                claim.token, ids - renewed - overdue - busy, are_lost=True
            )
            for reason, lost_ids in self._group_by_loss_reason(lost).items():
                self._listener.on_leases_lost(
                    claim.child, claim.token, lost_ids, reason
                )

    def _group_by_loss_reason(self, lost: set[int]) -> dict[str, set[int]]:
        """Group the ids of jobs whose lease was lost by a message that explains why.

        The message is based on the job's current row, e.g. "its row was removed".
        """
        if not lost:
            return {}
        rows = Job.objects.using(self._database).filter(pk__in=lost).order_by()
        values = rows.values_list("pk", "status", "worker")
        rows_by_id = {pk: (status, worker) for pk, status, worker in values}
        reasons: dict[str, set[int]] = defaultdict(set)
        for job_id in lost:
            status, worker = rows_by_id.get(job_id, (None, ""))
            reason = f"it is {status}, and was last held by {worker}"
            if status is None:
                reason = "its row was removed"
            elif status == Status.RUNNING:
                reason = f"the job is now held by {worker}"
            reasons[reason].add(job_id)
        return reasons

    def _poll_cancel_requests(self) -> None:
        children = self._lease_table.get_children_by_token()
        jobs = Job.objects.using(self._database)
        requests = jobs.cancel_requested(list(children))
        for token, ids in requests.items():
            self._listener.on_cancel_requested(children[token], token, ids)
        # Terminate a job at the second poll that finds it. A task that checks for
        # cancellation stops before then, which spares the other jobs of its process.
        earlier_ids = self._cancel_requested_ids
        self._cancel_requested_ids = set().union(*requests.values())
        if ids := earlier_ids & self._cancel_requested_ids:
            terminated = get_termination_requests(jobs, ids)
            for child in {children[token] for token in requests}:
                if own := {job for job in terminated if children.get(job[0]) is child}:
                    self._listener.on_termination_requested(child, own)

    def _try_release_orphaned_jobs(self, orphans: OrphanedJobs) -> None:
        """Try to release an exited child's remaining jobs, if an attempt is due."""
        if orphans.next_release_attempt_at <= clock.now() and (
            orphans.is_ending_programs or not orphans.are_all_released
        ):
            with self._release_retry, self._statement_timeout:
                orphans.release_jobs(self._database)
            if self._release_retry.retry_delay:
                orphans.next_release_attempt_at = (
                    clock.now() + self._release_retry.retry_delay
                )
            # Report the timed-out jobs now, so that their callbacks don't have to wait
            # until the child's other jobs are released.
            for killed in orphans.pop_new_killed_runs():
                self._listener.on_killed_run_stored(orphans.child, killed)

    def _report_released_jobs(self, orphans: OrphanedJobs) -> None:
        crashed, cancelled = orphans.crashed_job_ids, orphans.cancelled_job_ids
        for action, ids in (
            ("Recovered", crashed - cancelled),
            ("Released", orphans.released_job_ids - crashed - cancelled),
            ("Cancelled instead of being recovered", cancelled & crashed),
            ("Cancelled instead of being released", cancelled - crashed),
        ):
            if ids:
                logger.warning(
                    "%s: %s %s (%s).",
                    action,
                    "job" if len(ids) == 1 else "jobs",
                    ", ".join(map(str, sorted(ids))),
                    orphans.release_reason,
                    extra={"job_ids": sorted(ids), "death": orphans.crash_reason},
                )
        if not orphans.are_all_released:
            logger.error(
                "Could not release the jobs of a process that has exited; another worker will "
                "recover them when their leases expire."
            )
        self._listener.on_child_jobs_released(orphans.child, orphans.released_job_ids)
