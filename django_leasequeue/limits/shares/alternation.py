"""Keep jobs with and without a share from starving each other.

Jobs without a share can't be moved, so they start only when the turns run out. While one
of them is the lane's oldest ready job, the shares therefore get a single round at a time,
and the next one only after that job has started.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.limits.shares.turns import Move, plan_turns, withdraw_turns
from django_leasequeue.limits.window import micros_to_datetime
from django_leasequeue.states import NOT_BLOCKED_STATES, Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# For this many sweeps, existing turns stay ahead of an older job without a share. Without
# that patience, a lane with both kinds of jobs would have its turns withdrawn all the time.
MAX_SWEEPS_PASSING = 4
# The number of jobs without a share that are read to find one that isn't locked.
_OLDER_JOBS_READ = 20


class Alternation:
    """Alternates between rounds and the older jobs without a share in one lane."""

    def __init__(self, rows: QuerySet[Job], queue: str, priority: int) -> None:
        self._rows, self._queue, self._priority = rows, queue, priority
        self._has_planned = False
        # The jobs without a share that were older than all ready jobs with one, and for
        # how many sweeps there have been such jobs.
        self._older_ids: set[int] = set()
        self._sweeps_passing = 0
        # The job without a share that must start before the shares get another round.
        self._awaited_id: int | None = None

    @property
    def is_active(self) -> bool:
        """Whether the last sweep limited the shares to one round."""
        return self._awaited_id is not None

    def plan(self, jobs: list[db.SharedJobRow], last_turn: int) -> list[Move] | None:
        """Return this sweep's moves, or None if the shares needn't give way."""
        is_first_plan, self._has_planned = not self._has_planned, True
        older_job = self._find_older_job_without_share(jobs)
        self._sweeps_passing = self._sweeps_passing + 1 if older_job else 0
        may_pass = (
            not (is_first_plan or self.is_active)
            and self._sweeps_passing <= MAX_SWEEPS_PASSING
            and any(job.has_turn for job in jobs)
        )
        if older_job is None or may_pass:
            self._awaited_id = None
            return None
        run_at, pk = older_job
        if pk == self._awaited_id:
            return []
        self._awaited_id = pk
        if is_first_plan:
            # The previous sweeper may have just given the shares their round.
            return withdraw_turns(jobs)
        return plan_turns(
            jobs, 1, last_turn=last_turn, before=run_at, withdraw_others=True
        )

    def _find_older_job_without_share(
        self, jobs: list[db.SharedJobRow]
    ) -> tuple[int, int] | None:
        """Return (run_at, id) of the lane's oldest ready job if it has no share, or else None."""
        ready_times = [job.due_at for job in jobs if job.blocked in NOT_BLOCKED_STATES]
        if not ready_times:
            return None
        older = db.ShareStatements(self._rows).read_jobs_without_share(
            self._queue,
            self._priority,
            micros_to_datetime(min(ready_times)),
            _OLDER_JOBS_READ,
        )
        ids = {pk for _, pk in older}
        # A job that claims can't take must not keep the shares from getting turns.
        unavailable = self._find_locked_ids(ids & self._older_ids)
        unavailable.update(db.get_unwritable_job_ids(self._rows.db))
        self._older_ids = ids
        return next((job for job in older if job[1] not in unavailable), None)

    def _find_locked_ids(self, ids: set[int]) -> set[int]:
        if not ids or not db.has_row_locks(self._rows):
            return set()
        jobs = db.filter_by_ids(self._rows, ids, status=Status.PENDING)
        with db.write_transaction(self._rows):
            return ids.difference(db.lock_available_ids(jobs))
