"""Claim jobs for a child process, and decide how many to claim.

Each claim marks its jobs with a token. The token is announced to the supervisor first,
so that the supervisor can release the jobs if this process dies. If the database's
response to a claim is lost, the claim is retried with the same token, which reveals the
jobs that it had claimed.
"""

from math import inf
from typing import Protocol
from uuid import UUID

from django.db import connections

from django_leasequeue import clock, db
from django_leasequeue.jobs.claim import Claim
from django_leasequeue.jobs.claimed_job import new_token
from django_leasequeue.jobs.queues import shortest_lease
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.worker.database import (
    DatabaseReachability,
    DatabaseRetry,
    StallReportingRetry,
)
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.statement_timeout import (
    StatementTimeout,
    max_statement_seconds,
)

# Bounds, in seconds, of the interval between checks for expired leases. The check isn't
# urgent and costs an extra statement, while an idle worker should send only about two
# per second. Within these bounds, the interval is the shortest lease divided by
# _EXPIRY_CHECKS_PER_LEASE.
_MAX_EXPIRY_CHECK_SECONDS, _MIN_EXPIRY_CHECK_SECONDS = 5.0, 1.0
_EXPIRY_CHECKS_PER_LEASE = 60
# After this many consecutive claims that see due jobs but get none, check for expired
# jobs early. Shorter streaks are normal when another worker is faster.
_MAX_EMPTY_CLAIMS = 3
# Seconds to wait before retrying when the supervisor isn't reading its pipe.
_ANNOUNCE_RETRY_SECONDS = 1.0

# Jobs are prefetched only if they are expected to start within this many seconds. That
# is long enough for a batch of fast jobs to cover several database round trips, and
# short enough that an idle worker would hardly have started them sooner.
PREFETCH_SECONDS = 0.1
# A prefetched job is released if it still hasn't started this many seconds later than expected.
PREFETCH_GRACE_SECONDS = 1.0
# Maximum number of prefetched jobs per process. One interpreter runs about 20,000 jobs per second.
_MAX_PREFETCHED_JOBS = 2000
# Weight of the latest run in the moving averages. About ten fast runs offset one slow run.
_SMOOTHING_FACTOR = 0.2

# Seconds between attempts to release the jobs of an unanswered claim while a row is locked.
_LOCKED_RETRY_SECONDS = 1.0

# Seconds between checks for concurrency keys with a free slot: when keys are in use,
# and when they aren't.
_KEY_CHECK_SECONDS, _IDLE_KEY_CHECK_SECONDS = 2.0, 30.0


class JobSource(Protocol):
    """The interface through which the worker loop claims jobs."""

    def claim(
        self, limit: int, solo: bool = False, free_capacity: int | None = None
    ) -> Claim | None:
        """Claim up to `limit` jobs, or return None if that isn't possible now. See Claimer."""

    def close(self) -> None:
        """Clean up after the last claim."""


class Claimer:
    """Claims jobs from the database under the name `worker`, and handles failed claims.

    No jobs are claimed while `reachability` reports that tasks can't reach the
    database.
    """

    def __init__(
        self,
        options: WorkerOptions,
        worker: str,
        leases: SupervisorLink,
        wakeup: Wakeup,
        reachability: DatabaseReachability,
    ) -> None:
        self._options, self._worker = options, worker
        self._link, self._wakeup, self._reachability = leases, wakeup, reachability
        self._selection = options.selection
        self._jobs = Job.objects.using(options.database)
        self._retry = StallReportingRetry("claim jobs", options.database)
        self._statement_timeout = StatementTimeout(options.database)
        self._unanswered = UnansweredClaims(
            options.database, self._statement_timeout, leases
        )
        self._free_slots = FreeSlotCheck()
        interval = shortest_lease(self._selection) / _EXPIRY_CHECKS_PER_LEASE
        self._expiry_check_interval = min(
            max(interval, _MIN_EXPIRY_CHECK_SECONDS), _MAX_EXPIRY_CHECK_SECONDS
        )
        # When to check for expired leases next.
        self._next_expiry_check_at = clock.now()
        self._empty_claims = 0
        # A token that was announced to the supervisor and isn't known to have claimed any job.
        self._token: UUID | None = None
        # When the first claim with this token that got no response was sent, or None.
        self._unanswered_since: float | None = None
        # When the connection was lost during that claim, which the server may still complete.
        self._connection_lost_at: float | None = None

    def claim(
        self, limit: int, solo: bool = False, free_capacity: int | None = None
    ) -> Claim | None:
        """Claim up to `limit` jobs. If that isn't possible now, sleep and return None.

        If `solo` is true, claim only jobs that need a process of their own; otherwise
        claim only other jobs. `free_capacity` is the number of jobs that could start
        immediately, or None for all of them.
        """
        self._unanswered.release_jobs()
        try:
            self._reachability.check_connection()
        except Exception as error:
            self._wakeup.sleep(self._retry.record_failure(error))
            return None
        token = self._get_announced_token()
        if token is None:
            self._wakeup.sleep(_ANNOUNCE_RETRY_SECONDS)
            return None
        now = clock.now()
        try:
            with self._statement_timeout:
                claim, expired = self._execute_claim(
                    token, limit, solo, free_capacity, now >= self._next_expiry_check_at
                )
        except Exception as error:
            # Retry after any error: a restarted worker would only hit the same error again.
            self._wakeup.sleep(self._handle_failure(error, now))
            return None
        self._handle_result(token, claim)
        if expired:
            self._next_expiry_check_at = now + self._expiry_check_interval
        is_due = claim.seconds_until_due is not None and claim.seconds_until_due <= 0
        self._empty_claims = self._empty_claims + 1 if is_due and not claim.jobs else 0
        if claim.more_expired or self._empty_claims == _MAX_EMPTY_CLAIMS:
            self._next_expiry_check_at = now
        if claim.has_keyed_jobs:
            self._free_slots.note_keys_in_use()
        release_in = self._unanswered.seconds_until_check
        if release_in is not None:
            due_in = (
                release_in
                if claim.seconds_until_due is None
                else min(claim.seconds_until_due, release_in)
            )
            claim = claim._replace(seconds_until_due=due_in)
        return claim

    def close(self) -> None:
        """Stop claiming, and release any jobs taken by claims that got no response.

        A token whose claim may still complete stays announced, so that the supervisor
        releases its jobs later.
        """
        token, lost_at = self._token, self._connection_lost_at
        if token is not None and self._unanswered_since is not None:
            self._unanswered.add(token, clock.now() if lost_at is None else lost_at)
        elif token is not None:
            self._link.claimed(token, [])
        self._unanswered.release_jobs()

    def _get_announced_token(self) -> UUID | None:
        """Return an unused token registered with the supervisor, or None if it is unresponsive."""
        token = self._token or new_token()
        # An idle worker reuses its token without announcing it again, except when
        # draining: then the supervisor uses announcements to see that a claim is in
        # progress.
        if token == self._token and not self._options.drain:
            return token
        if not self._link.announce(token):
            return None
        self._token = token
        return token

    def _execute_claim(
        self,
        token: UUID,
        limit: int,
        solo: bool,
        free_capacity: int | None,
        check_expired: bool,
    ) -> tuple[Claim, bool]:
        """Run the claim; return its result and whether it checked for expired leases."""

        def claim() -> Claim:
            return self._jobs.claim(
                self._selection,
                limit,
                token,
                self._worker,
                expired=check_expired,
                since=self._unanswered_since,
                alone=solo,
                at_once=free_capacity,
            )

        self._free_slots.check(self._jobs)
        result = claim()
        if self._options.drain and not (result.jobs or check_expired):
            # A drain ends when a claim finds nothing, so first retry with all optional checks.
            check_expired = True
            self._free_slots.check(self._jobs, force=True)
            result = claim()
        return result, check_expired

    def _handle_failure(self, error: Exception, sent_at: float) -> float:
        """Record a failed claim and return the seconds to wait before retrying.

        The token is kept for the retry, since no other process can run jobs that it may
        have claimed.
        """
        self._reachability.record_error(error)
        if self._unanswered_since is None:
            lost = db.is_connection_lost(error, connections[self._options.database])
            self._unanswered_since, self._connection_lost_at = (
                sent_at,
                clock.now() if lost else None,
            )
        return self._retry.record_failure(error)

    def _handle_result(self, token: UUID, claim: Claim) -> None:
        """Record a claim's result. The token is reused only if it can't have claimed a job."""
        self._reachability.mark_reachable()
        was_unanswered, lost_at = (
            self._unanswered_since is not None,
            self._connection_lost_at,
        )
        self._unanswered_since = self._connection_lost_at = None
        if claim.jobs or not was_unanswered:
            # An empty retry only searched for the jobs of an earlier claim, so it
            # doesn't prove that claiming works again.
            self._retry.record_success()
        if claim.jobs:
            self._token = None
            self._link.claimed(token, claim.jobs)
        elif was_unanswered:
            self._token = None
            if lost_at is None:
                self._link.claimed(token, [])
            else:
                self._unanswered.add(token, lost_at)


class UnansweredClaims:
    """The tokens of claims that lost their connection but may still complete on the server.

    After a connection breaks, PostgreSQL continues the statement, possibly waiting for
    a lock, and commits it. No process would run the jobs claimed that way, so they are
    released. A token is kept until the server must have ended the statement. The
    supervisor also keeps it until then, in case this process dies.
    """

    def __init__(
        self, database: str, statement_timeout: StatementTimeout, leases: SupervisorLink
    ) -> None:
        self._database, self._statement_timeout, self._link = (
            database,
            statement_timeout,
            leases,
        )
        self._retry = DatabaseRetry("release the jobs of a failed claim", database)
        # Maps each token to the `clock.now()` time by which the server must have ended its claim.
        self._deadlines_by_token: dict[UUID, float] = {}

    @property
    def seconds_until_check(self) -> float | None:
        """Seconds until release_jobs() must be called again, or None if there are no tokens."""
        if not self._deadlines_by_token:
            return None
        return max(
            min(self._deadlines_by_token.values()) - clock.now(), _LOCKED_RETRY_SECONDS
        )

    def add(self, token: UUID, lost_at: float) -> None:
        """Track the token of a claim that lost its connection at `lost_at` (`clock.now()`)."""
        self._deadlines_by_token[token] = lost_at + max_statement_seconds()

    def release_jobs(self) -> None:
        """Release the jobs that these tokens have claimed, without counting an attempt.

        Errors are logged, not raised.
        """
        for token, deadline in list(self._deadlines_by_token.items()):
            is_past_deadline = deadline <= clock.now()
            try:
                with self._statement_timeout:
                    done = self._release(token, is_past_deadline)
            except Exception as error:
                lost = db.is_connection_lost(error, connections[self._database])
                self._retry.record_failure(error)
                # Give up on a job that can't be released; its lease will expire instead.
                done = is_past_deadline and not lost
            else:
                self._retry.record_success()
            if done:
                del self._deadlines_by_token[token]
                self._link.claimed(token, [])

    def _release(self, token: UUID, is_past_deadline: bool) -> bool:
        """Release a token's jobs; return True if it holds none and can't claim any more."""
        jobs = Job.objects.using(self._database)
        if not jobs.release(token) and not is_past_deadline:
            return False
        # The claim has completed, since it was a single statement. Any job that the
        # token still holds wasn't released because its row is locked.
        return not jobs.running().filter(processing_token=token).exists()


class PrefetchEstimator:
    """Estimates from recent runs how many jobs to claim before a thread is free for them.

    It may be used from any thread without a lock, because a lost update is harmless.
    """

    def __init__(self) -> None:
        # Moving averages, in seconds, of a run's duration and of the time between two
        # runs finishing while busy. They start at infinity so that nothing is
        # prefetched without data.
        self._mean_duration = self._mean_interval = inf
        self._last_end = 0.0

    def record_run(self, started_at: float) -> None:
        """Update the averages with a run that began at `started_at` and has just ended."""
        now = clock.now()
        self._mean_duration = _moving_average(self._mean_duration, now - started_at)
        since = max(started_at, self._last_end)
        self._mean_interval = _moving_average(
            self._mean_interval, max(now - since, 0.0)
        )
        self._last_end = now

    def prefetch_count(self, fraction: float = 1.0) -> int:
        """Return how many jobs to prefetch if `fraction` of the threads or coroutines is usable.

        Return 0 if runs take longer than PREFETCH_SECONDS, so that slow jobs are left
        to idle workers.
        """
        if self._mean_duration > PREFETCH_SECONDS:
            return 0
        if self._mean_interval * _MAX_PREFETCHED_JOBS < PREFETCH_SECONDS:
            return int(fraction * _MAX_PREFETCHED_JOBS)
        return int(fraction * PREFETCH_SECONDS / self._mean_interval)


def _moving_average(before: float, newest: float) -> float:
    return newest if before == inf else before + _SMOOTHING_FACTOR * (newest - before)


class FreeSlotCheck:
    """Periodically unblocks jobs that wait for a concurrency key that has a free slot.

    Normally the worker that finishes a run unblocks the key's next job, so this only
    finds jobs left by a worker that died in between. Each check covers a few hundred
    keys. Less often, it also unblocks limited jobs whose group was marked as finished
    by an older release.
    """

    def __init__(self) -> None:
        self._next_check_at = self._next_group_check_at = clock.now()
        # The last concurrency key checked, or "" to start from the first.
        self._last_key = ""

    def note_keys_in_use(self) -> None:
        """Switch to frequent checks, because a claim has seen jobs with concurrency keys."""
        self._next_check_at = min(self._next_check_at, clock.now() + _KEY_CHECK_SECONDS)

    def check(self, jobs: JobQuerySet, *, force: bool = False) -> None:
        """Check the next batch of keys if it is time, or all keys now if `force` is true.

        Database errors are propagated.
        """
        if not force and clock.now() < self._next_check_at:
            return
        if force or clock.now() >= self._next_group_check_at:
            jobs.start_left_behind()
            self._next_group_check_at = clock.now() + _IDLE_KEY_CHECK_SECONDS
        self._last_key, has_keys = jobs.call_forgotten("" if force else self._last_key)
        while force and self._last_key:
            self._last_key, has_keys = jobs.call_forgotten(self._last_key)
        self._next_check_at = clock.now() + (
            _KEY_CHECK_SECONDS if has_keys else _IDLE_KEY_CHECK_SECONDS
        )
