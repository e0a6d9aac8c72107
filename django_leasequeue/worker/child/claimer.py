"""Claims jobs for a child process, and decides how many to claim.

A token is announced to the supervisor before the claim that uses it, so that jobs which were
claimed by a process that then died are known and given back. If the answer to a claim is lost,
the same token is used until there is an answer: it tells what was claimed.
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
    DatabaseReach,
    DatabaseRetry,
    EssentialRetry,
)
from django_leasequeue.worker.messages import SupervisorLink
from django_leasequeue.worker.options import WorkerOptions
from django_leasequeue.worker.sleeping import Wakeup
from django_leasequeue.worker.statement_timeout import TimeLimit, longest_statement

# Seconds between two looks for leases that have ended: no job waits urgently for those, and
# the look is one more statement, of which an idle worker is to send about two a second.
# More often where leases are short: that part of the shortest.
_EXPIRED_EVERY, _EXPIRED_AT_LEAST = 5.0, 1.0
_PART_OF_A_LEASE = 60
# So many claims in a row that find jobs due and get none bring that look forward: the jobs may have
# expired. Fewer happen whenever another worker is quicker.
_MISSES = 3
# Seconds until the next try if the supervisor does not read what it is told.
_UNHEARD_PAUSE = 1.0

# Seconds within which a job that is claimed ahead is expected to start: a batch of quick
# ones lasts for several round trips to the database, and another worker that is idle would
# hardly have been quicker.
HORIZON = 0.1
# Seconds after that until a job which still waits is given back.
PATIENCE = 1.0
# Jobs that wait in one process at the most: one interpreter brings some 20,000 a second
# through.
_MOST_AHEAD = 2000
# The weight of the newest run in the means: some ten quick ones make up for a slow one.
_WEIGHT = 0.2

# Seconds between two looks for what an unanswered claim took, while a row of it is locked.
_BUSY_PAUSE = 1.0

# Seconds between two looks for keys with a free slot, while keys are in use and otherwise.
_KEYS_EVERY, _KEYS_SELDOM = 2.0, 30.0


class Claims(Protocol):
    """Where the loop gets its jobs."""

    def claim(
        self, limit: int, solo: bool = False, at_once: int | None = None
    ) -> Claim | None:
        """Claim up to `limit` jobs; None if that is not possible now. See Claimer."""

    def close(self) -> None:
        """Note that no claim will follow."""


class Claimer:
    """Claims jobs as `worker`. `reach`: whether tasks of this process can run."""

    def __init__(
        self,
        options: WorkerOptions,
        worker: str,
        leases: SupervisorLink,
        wakeup: Wakeup,
        reach: DatabaseReach,
    ) -> None:
        self._options, self._worker = options, worker
        self._leases, self._wakeup, self._reach = leases, wakeup, reach
        self._selection = options.selection
        self._jobs = Job.objects.using(options.database)
        self._outage = EssentialRetry("claim jobs", options.database)
        self._bounded = TimeLimit(options.database)
        self._unanswered = UnansweredClaims(options.database, self._bounded, leases)
        self._free_slots = FreeSlotCheck()
        part = shortest_lease(self._selection) / _PART_OF_A_LEASE
        self._expired_every = min(max(part, _EXPIRED_AT_LEAST), _EXPIRED_EVERY)
        # When to look for leases that have ended.
        self._expired_at = clock.now()
        self._misses = 0
        # Announced, and not known to have claimed a job.
        self._token: UUID | None = None
        # When a claim with this token was first sent whose answer was lost; None if none was.
        self._since: float | None = None
        # When that answer was lost, if the server may have gone on with the claim.
        self._lost_at: float | None = None

    def claim(
        self, limit: int, solo: bool = False, at_once: int | None = None
    ) -> Claim | None:
        """Claim up to `limit` jobs; None, after a pause, if that is not possible now.

        `solo`: whether to claim jobs that run solo, or only others. `at_once`: how many jobs would
        start at once; None if all.
        """
        self._unanswered.give_back()
        try:
            self._reach.look()
        except Exception as error:
            self._wakeup.sleep(self._outage.failed(error))
            return None
        token = self._announced()
        if token is None:
            self._wakeup.sleep(_UNHEARD_PAUSE)
            return None
        now = clock.now()
        try:
            with self._bounded:
                claim, expired = self._send(
                    token, limit, solo, at_once, now >= self._expired_at
                )
        except Exception as error:
            # Whatever the error, a worker that ended for it would meet it again.
            self._wakeup.sleep(self._failed(error, now))
            return None
        self._answered(token, claim)
        if expired:
            self._expired_at = now + self._expired_every
        is_due = claim.due_in is not None and claim.due_in <= 0
        self._misses = self._misses + 1 if is_due and not claim.jobs else 0
        if claim.more_expired or self._misses == _MISSES:
            self._expired_at = now
        if claim.keyed:
            self._free_slots.saw_keys()
        look_in = self._unanswered.due_in
        if look_in is not None:
            due_in = look_in if claim.due_in is None else min(claim.due_in, look_in)
            claim = claim._replace(due_in=due_in)
        return claim

    def close(self) -> None:
        """Note that no claim will follow, and give back what unanswered ones took.

        A token that may still claim jobs stays announced: the supervisor gives back what it
        claims later.
        """
        token, lost_at = self._token, self._lost_at
        if token is not None and self._since is not None:
            self._unanswered.add(token, clock.now() if lost_at is None else lost_at)
        elif token is not None:
            self._leases.claimed(token, [])
        self._unanswered.give_back()

    def _announced(self) -> UUID | None:
        """Return a token without jobs that the supervisor knows; None if it does not listen."""
        token = self._token or new_token()
        # An idle worker need not announce each look; but a drain goes by these messages.
        if token == self._token and not self._options.drain:
            return token
        if not self._leases.announce(token):
            return None
        self._token = token
        return token

    def _send(
        self, token: UUID, limit: int, solo: bool, at_once: int | None, expired: bool
    ) -> tuple[Claim, bool]:
        """Claim; return the answer, and whether leases that have ended were looked for."""

        def claim() -> Claim:
            return self._jobs.claim(
                self._selection,
                limit,
                token,
                self._worker,
                expired=expired,
                since=self._since,
                alone=solo,
                at_once=at_once,
            )

        self._free_slots.look(self._jobs)
        found = claim()
        if self._options.drain and not (found.jobs or expired):
            # A drain ends as soon as a claim finds nothing, so that one must look for all.
            expired = True
            self._free_slots.look(self._jobs, now=True)
            found = claim()
        return found, expired

    def _failed(self, error: Exception, sent_at: float) -> float:
        """Note that there was no answer; return the seconds until the next try.

        The token stays: no other process can run what it may have claimed.
        """
        self._reach.saw(error)
        if self._since is None:
            lost = db.is_connection_lost(error, connections[self._options.database])
            self._since, self._lost_at = sent_at, clock.now() if lost else None
        return self._outage.failed(error)

    def _answered(self, token: UUID, claim: Claim) -> None:
        """Note the answer. A token is used again only if it surely claims nothing any more."""
        self._reach.found()
        was_unanswered, lost_at = self._since is not None, self._lost_at
        self._since = self._lost_at = None
        if claim.jobs or not was_unanswered:
            # Else it was a look for what a former claim took, which says nothing of the next.
            self._outage.worked()
        if claim.jobs:
            self._token = None
            self._leases.claimed(token, claim.jobs)
        elif was_unanswered:
            self._token = None
            if lost_at is None:
                self._leases.claimed(token, [])
            else:
                self._unanswered.add(token, lost_at)


class UnansweredClaims:
    """Tokens of claims whose answers were lost and which the server may still carry out.

    Behind a broken line PostgreSQL goes on with a statement, which may wait for a lock, and
    commits it. No process would run what it claims then, so it is given back. A token is kept
    until the server must have ended the statement; until then the supervisor keeps it as well,
    should this process die.
    """

    def __init__(
        self, database: str, bounded: TimeLimit, leases: SupervisorLink
    ) -> None:
        self._database, self._bounded, self._leases = database, bounded, leases
        self._outage = DatabaseRetry("release the jobs of a failed claim", database)
        # When the server must have ended each statement, by `clock.now()`.
        self._tokens: dict[UUID, float] = {}

    @property
    def due_in(self) -> float | None:
        """Seconds until the next look must be made; None if there is no token."""
        if not self._tokens:
            return None
        return max(min(self._tokens.values()) - clock.now(), _BUSY_PAUSE)

    def add(self, token: UUID, lost_at: float) -> None:
        """Keep the token of a claim whose answer was lost at `lost_at`, by `clock.now()`."""
        self._tokens[token] = lost_at + longest_statement()

    def give_back(self) -> None:
        """Give back, uncounted, what these tokens have claimed by now. Raises nothing."""
        for token, until in list(self._tokens.items()):
            over = until <= clock.now()
            try:
                with self._bounded:
                    done = self._release(token, over)
            except Exception as error:
                lost = db.is_connection_lost(error, connections[self._database])
                self._outage.failed(error)
                # A row that can't be given back has its lease end.
                done = over and not lost
            else:
                self._outage.worked()
            if done:
                del self._tokens[token]
                self._leases.claimed(token, [])

    def _release(self, token: UUID, over: bool) -> bool:
        """Give back the jobs of a token; return whether it will have no more."""
        jobs = Job.objects.using(self._database)
        if not jobs.release(token) and not over:
            return False
        # One statement claimed them all. What is left has its row locked now.
        return not jobs.running().filter(processing_token=token).exists()


class ClaimAhead:
    """Decides how many jobs to claim before a thread is free to run them.

    It judges by recent runs. May be used in any thread: an update that gets lost does no harm.
    """

    def __init__(self) -> None:
        # Seconds that a run takes, and between the ends of two while there is work. Nothing
        # is claimed ahead as long as nothing is known.
        self._length = self._interval = inf
        self._last_end = 0.0

    def ended(self, started_at: float) -> None:
        """Note that a run which began then, by `clock.now()`, has just ended."""
        now = clock.now()
        self._length = _mean(self._length, now - started_at)
        since = max(started_at, self._last_end)
        self._interval = _mean(self._interval, max(now - since, 0.0))
        self._last_end = now

    def ahead(self, part: float = 1.0) -> int:
        """Return how many jobs will start soon if only this part of the places goes on.

        0 if runs take longer than the horizon: a slow job is left for an idle worker.
        """
        if self._length > HORIZON:
            return 0
        if self._interval * _MOST_AHEAD < HORIZON:
            return int(part * _MOST_AHEAD)
        return int(part * HORIZON / self._interval)


def _mean(before: float, newest: float) -> float:
    return newest if before == inf else before + _WEIGHT * (newest - before)


class FreeSlotCheck:
    """Looks for jobs that wait for a slot of their concurrency key though one is free.

    The worker that ends a run lets the next job of the key start. So this finds only what a
    worker left that died in between. It looks now and then, at a few hundred keys at a time.
    More seldom it looks for limited jobs whose wait for a group an older release has ended.
    """

    def __init__(self) -> None:
        self._due_at = self._groups_at = clock.now()
        # The last key that was looked at; "" to begin with the first.
        self._after = ""

    def saw_keys(self) -> None:
        """Note that there are jobs with keys."""
        self._due_at = min(self._due_at, clock.now() + _KEYS_EVERY)

    def look(self, jobs: JobQuerySet, *, now: bool = False) -> None:
        """Look if that is due, or `now` through all keys. Raises the database's errors."""
        if not now and clock.now() < self._due_at:
            return
        if now or clock.now() >= self._groups_at:
            jobs.start_left_behind()
            self._groups_at = clock.now() + _KEYS_SELDOM
        self._after, seen = jobs.call_forgotten("" if now else self._after)
        while now and self._after:
            self._after, seen = jobs.call_forgotten(self._after)
        self._due_at = clock.now() + (_KEYS_EVERY if seen else _KEYS_SELDOM)
