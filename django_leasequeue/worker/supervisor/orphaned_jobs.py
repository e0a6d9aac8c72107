"""Release the jobs that a child process still held when it ended or was killed."""

from collections.abc import Sequence, Set
from typing import Any
from uuid import UUID

from django_leasequeue import clock
from django_leasequeue.jobs import events
from django_leasequeue.jobs.settle import Verdict
from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.child.runs import KilledRun
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun
from django_leasequeue.worker.supervisor.lease_table import Holding

# A row may stay locked for a moment, by the connection of the process that died.
_FIRST_PAUSE = 0.05
_LONGEST_PAUSE = 1.0
# Seconds after which a token is looked for once more whose claim was under way: its commit
# may reach the database after the process that sent it is gone.
_SECOND_LOOK = 0.3
# Seconds to try for a token of which no lease is known.
_UNKNOWN = 60.0
# The death of a child that has stalled, as its jobs' errors and the log name it.
_STALLED = "stalled and was replaced"


class OrphanedJobs:
    """The jobs that a child left, by token, until they are pending again.

    `death`: how the child died, which counts as a recovery of its jobs; None if it was told
    to go, or killed. `overdue`: the runs that it was killed for. They have timed out; the
    others go back as after a stop, since it was no fault of theirs. `ran`: by token and id,
    the jobs that it had started: the others had no part in a death. `lost_to_stall`: if
    the child had stalled, the jobs for which that counts as a death. For the other started jobs
    it counts only if a stall has interrupted them before, so that none is repeated for ever.
    """

    def __init__(
        self,
        child: Any,
        holdings: list[Holding],
        death: str | None,
        overdue: Sequence[TimedOutRun] = (),
        ran: Set[tuple[UUID, int]] = frozenset(),
        lost_to_stall: Set[tuple[UUID, int]] | None = None,
    ) -> None:
        self.child, self.death = child, death
        self._lost_to_stall = lost_to_stall
        if lost_to_stall is not None:
            self.death, ran = _STALLED, ran | lost_to_stall
        # The jobs given back so far, and those of them that this has cancelled.
        self.ids: set[int] = set()
        self.cancelled: set[int] = set()
        # Runs whose outcome is stored, until take_killed() returns them.
        self._killed: list[KilledRun] = []
        self._overdue = list(overdue)
        self._was_killed = any(late.caused_kill for late in overdue)
        # The jobs that a death counts for. Those whose outcome is stored are not held.
        held = {h.token: h.terms for h in holdings}
        self._started = {
            (token, pk) for token, pk in ran if pk in (held.get(token) or ())
        }
        # When to go on, by `clock.now()`.
        self.due_at = 0.0
        self._holdings = holdings
        ends = [term.over_at for h in holdings for term in (h.terms or {}).values()]
        if any(holding.terms is None for holding in holdings):
            ends.append(clock.now() + _UNKNOWN)
        self._until = max(ends, default=0.0)
        self._looked_twice = all(holding.terms is not None for holding in holdings)
        self._pause = _FIRST_PAUSE

    @property
    def is_settled(self) -> bool:
        """Whether nothing is left to give back."""
        return not self._holdings and not self._overdue

    @property
    def is_over(self) -> bool:
        """Whether all leases have ended, so that the next claim takes the jobs anyway."""
        return clock.now() >= self._until

    @property
    def why(self) -> str:
        """Why the jobs are given back."""
        if self._was_killed:
            return "another job in the same process did not stop at its timeout"
        return self.death or "the worker is stopping"

    @property
    def _event_reason(self) -> str | None:
        """The reason for the jobs' history; None for jobs that had no part in a death."""
        if self._was_killed:
            return events.NEIGHBOUR_TIMEOUT
        return None if self.death else events.WORKER_STOPS

    def take_killed(self) -> list[KilledRun]:
        """Return the runs whose outcome has been stored since the last call."""
        killed, self._killed = self._killed, []
        return killed

    def give_back(self, database: str) -> None:
        """Settle overdue runs and give back the other jobs, but for rows that are locked.

        Raises the last of the database's errors, once every token has been tried.
        """
        busy = [late for late in self._overdue if not self._settle(late, database)]
        self._overdue = busy
        jobs, left, failure = Job.objects.using(database), [], None
        for holding in self._holdings:
            if any(late.run.token == holding.token for late in busy):
                # An overdue job would be given back with the others.
                left.append(holding)
                continue
            try:
                held = self._release(jobs, holding.token)
            except Exception as error:
                held, failure = True, error
            if held or (holding.terms is None and not self._looked_twice):
                left.append(holding)
        if failure is not None:
            self._holdings = left
            raise failure
        pause = self._pause if self._looked_twice else _SECOND_LOOK
        self._holdings, self._looked_twice = left, True
        self._pause = min(self._pause * 2, _LONGEST_PAUSE)
        self.due_at = clock.now() + pause

    def _release(self, jobs: JobQuerySet, token: UUID) -> bool:
        """Give back the jobs of a token; return whether it still holds any."""
        mine = jobs.running().filter(processing_token=token).order_by()
        before = set(self.ids)
        if self._started:
            was_solo = len(self._started) == 1
            started = {pk for own, pk in self._started if own == token}
            if spared := self._spared(mine, token, started):
                self.ids |= jobs.release(token, spared, why=events.WORKER_STALLED)
            self.ids |= jobs.release(
                token,
                started - spared,
                self.death,
                alone=was_solo,
                why=self._event_reason,
            )
            # Without those: if one of them is locked now, it must be counted later.
            others = mine.exclude(pk__in=started).values_list("pk", flat=True)
            self.ids |= jobs.release(token, list(others))
        else:
            self.ids |= jobs.release(token, why=self._event_reason)
        ended = jobs.filter(pk__in=self.ids - before, status=Status.CANCELLED)
        self.cancelled.update(ended.values_list("pk", flat=True))
        return mine.exists()

    def _spared(self, rows: JobQuerySet, token: UUID, started: set[int]) -> set[int]:
        """Return the started jobs for which the child's stall doesn't count as a death."""
        if self._lost_to_stall is None:
            return set()
        ids = [pk for pk in started if (token, pk) not in self._lost_to_stall]
        found = rows.filter(pk__in=ids).values_list("pk", "events")
        return {pk for pk, text in found if not events.had_stalled_worker(text)}

    def _settle(self, late: TimedOutRun, database: str) -> bool:
        """Settle an overdue run; return False if that has to wait, since its row is locked."""
        verdict, killed = late.settle(database)
        if killed is not None:
            self._killed.append(killed)
        return verdict is not Verdict.BUSY
