"""Find the succeeded jobs that a workflow or group still needs after their retention has ended.

Such a job is kept for:

- a follower that hasn't succeeded, and will read its result when started or resumed;
- its group, until the last member has succeeded and is old enough too.

No job is kept for another that is itself only being kept, so all are deleted eventually.
Nothing is locked here: failing and resuming don't change whether a job has succeeded.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from django.db.models import Q, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.states import Status

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# A group's follower keeps the members that were dispatched this long before or after
# it. Without a limit, the failed followers of a reused label would keep all its jobs.
MAX_DISPATCH_DISTANCE = timedelta(days=30)


class _GroupState(NamedTuple):
    """The dispatch times of the jobs that decide whether a group's members are kept."""

    newest_member: datetime
    # Any member that hasn't succeeded, or whose retention hasn't ended.
    live_member: datetime | None
    # The first job with after=Group(...) that hasn't succeeded.
    follower: datetime | None
    # The first job that still waits with `after_group`.
    waiter: datetime | None


class NeededJobFinder:
    """Examines successive batches of succeeded jobs that are older than `age` at `now`."""

    def __init__(self, rows: QuerySet[Job], now: datetime, age: timedelta) -> None:
        self._rows, self._now, self._age = rows.order_by(), now, age
        self._followers = dependencies.get_dependency_queryset(rows).filter(
            db.prevent_index_use(~Q(job__status=Status.SUCCEEDED), using=rows.db)
        )
        self._groups: dict[str, _GroupState] = {}

    def find(self, ids: set[int]) -> set[int]:
        """Return the jobs among `ids` that must be kept."""
        follower = db.first_match_subquery(
            self._followers, "pk", "predecessor_id", "job_id"
        )
        columns = ("pk", follower, "group", "created_at", "finished_at")
        # PostgreSQL overestimates the subqueries, and would compile them for a second.
        with db.force_index_scans(self._rows.db):
            jobs = list(db.filter_by_ids(self._rows, ids).values_list(*columns))
            self._read_groups({label: pk for pk, _, label, _, _ in jobs if label})
        return {
            pk
            for pk, has_follower, label, created_at, finished_at in jobs
            if has_follower
            or (
                label
                and finished_at
                and self._is_needed_by_group(label, created_at, finished_at)
            )
        }

    def _read_groups(self, member_by_label: dict[str, int]) -> None:
        """Read the state of these groups, unless the previous batch has done so."""
        # Finding no live member reads the whole group, which may span many batches.
        known = self._groups.keys() & member_by_label.keys()
        self._groups = {label: self._groups[label] for label in known}
        ids = [pk for label, pk in member_by_label.items() if label not in known]
        if not ids:
            return
        rows = self._rows
        members = db.force_index(rows, "leasequeue_group")
        is_live = ~Q(status=Status.SUCCEEDED) | Q(finished_at__gt=self._now - self._age)
        live = members.filter(db.prevent_index_use(is_live, using=rows.db))
        waiters = dependencies.get_group_wait_queryset(rows).filter(
            db.prevent_index_use(Q(job__status=Status.PENDING), using=rows.db)
        )
        times = [
            db.first_match_subquery(jobs, "group", "-group", "-id", select="created_at")
            for jobs in (members, live)
        ] + [
            db.first_match_subquery(
                links, "group", "group", "job_id", select="job__created_at"
            )
            for links in (self._followers, waiters)
        ]
        for label, *state in db.filter_by_ids(rows, ids).values_list("group", *times):
            self._groups[label] = _GroupState(*state)

    def _is_needed_by_group(
        self, label: str, created_at: datetime, finished_at: datetime
    ) -> bool:
        if (group := self._groups.get(label)) is None:
            return True  # The member that represented the group has just been deleted.
        # A label that got a new job after this one's retention had ended is being
        # reused, and may never be without live members.
        if group.live_member and group.newest_member <= finished_at + self._age:
            return True
        return any(
            at and abs(at - created_at) <= MAX_DISPATCH_DISTANCE
            for at in (group.follower, group.waiter)
        )
