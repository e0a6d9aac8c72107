"""Find the jobs that resume() retries, and the followers that retry() brings back.

Nothing here locks or writes.

The workflow of a job consists of:

- the job, and all jobs that follow it, directly or not;
- every failed or cancelled job that one of those waits for, directly or through
  unfinished jobs, together with that job's own workflow.

The search never goes up through a job that succeeded and then down again, so two
workflows that only share a successful predecessor stay separate.

Each stage costs one query per 500 jobs, and one more if it involves groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Set
from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.actions.outdated import find_outdated_jobs
from django_leasequeue.jobs.actions.retry_order import DependencyNode
from django_leasequeue.jobs.actions.selection import without_ordering
from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.rows.batching import (
    filter_in_batches,
    sorted_id_batches,
    split_into_batches,
)
from django_leasequeue.jobs.workflows import dependencies, followers
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks.job_spec import DedupKey

if TYPE_CHECKING:
    from django_leasequeue.models import Dependency, Job


class State(Enum):
    """A job's status, divided as far as resume() treats jobs differently."""

    SUCCEEDED = auto()
    FAILED = auto()
    CANCELLED_FOR_PREDECESSOR = auto()
    # Cancelled by a user or by its own task, or because it expired or was superseded.
    CANCELLED = auto()
    AWAITS_PREDECESSORS = auto()
    # Running, or pending for another reason.
    ACTIVE = auto()


_RESUMABLE_STATES = (State.FAILED, State.CANCELLED_FOR_PREDECESSOR)
_UNSUCCESSFUL_STATES = (*_RESUMABLE_STATES, State.CANCELLED)
JOB_COLUMNS = ("status", "blocked", "events", "round", "claims", "group")


class WorkflowJob(NamedTuple):
    """The values of a job that decide whether it is resumed."""

    state: State
    # Changes with every retry and resume, even one that keeps the job's round.
    version: int
    has_run: bool
    group: str | None

    @classmethod
    def from_columns(cls, values: Iterable[Any]) -> WorkflowJob:
        """Build a WorkflowJob from the values of JOB_COLUMNS."""
        status, blocked, event_text, round, claims, group = values
        if status == Status.SUCCEEDED:
            state = State.SUCCEEDED
        elif status == Status.FAILED:
            state = State.FAILED
        elif status != Status.CANCELLED:
            is_waiting = blocked == Blocked.AWAITS_JOBS
            state = State.AWAITS_PREDECESSORS if is_waiting else State.ACTIVE
        elif events.get_predecessor_failure(event_text):
            state = State.CANCELLED_FOR_PREDECESSOR
        else:
            state = State.CANCELLED
        return cls(state, hash((round, event_text)), claims > 0, group)


class ResumePlan(NamedTuple):
    """What resuming a workflow would do, as sets of job ids.

    - `to_retry`: the failed jobs, and the followers that were cancelled for them.
    - `waiting`: pending followers of those jobs. A worker may be about to cancel them.
    - `cannot_start`, `left_cancelled`, `omitted`: see ResumeResult.
    """

    to_retry: set[int]
    waiting: set[int]
    cannot_start: set[int]
    left_cancelled: set[int]
    omitted: set[int]


class ReadLimit(NamedTuple):
    """The maximum number of rows, queries, and jobs per awaited group for reading a workflow."""

    rows: int | None = None
    queries: float = inf
    group_size: int | None = None


NO_LIMIT = ReadLimit()


class _LimitReached(Exception):
    """Reading the workflow has used up its ReadLimit."""


class Workflow:
    """The workflows of some jobs, given as a queryset or by id, as they were when they were read.

    `rows` is the whole job table. If `is_truncated` is True, reading stopped at `limit`,
    and some jobs and dependencies are missing.
    """

    def __init__(
        self,
        rows: QuerySet[Job],
        selected: QuerySet[Job] | list[int],
        limit: ReadLimit = NO_LIMIT,
    ) -> None:
        self.rows = rows
        self.jobs: dict[int, WorkflowJob] = {}
        self.selected_ids: set[int] = set()
        self.is_truncated = False
        # The jobs from which a retry must not take a dedup id. See find_outdated_jobs().
        self.holders: dict[DedupKey, int] = {}
        # Maps a job or a group to the followers that can only start if it succeeds.
        self._strict_followers: defaultdict[DependencyNode, set[int]] = defaultdict(set)
        self._limit, self._row_count, self._query_count = limit, 0, 0
        try:
            if isinstance(selected, list):
                self._read(filter_in_batches(rows.order_by(), selected))
            else:
                self._read([without_ordering(selected).using(rows.db)])
        except _LimitReached:
            self.is_truncated = True

    # Reading

    def _read(self, selected: Iterable[QuerySet[Job]]) -> None:
        for jobs in selected:
            self.selected_ids |= self._add_jobs(self._fetch(jobs, "pk", *JOB_COLUMNS))
        searched_down, searched_up = set[DependencyNode](), set[DependencyNode]()
        roots = self.selected_ids
        # Finish one direction before turning around. The other direction then handles
        # all the jobs that were found at once, instead of adding a query to each stage.
        while roots:
            stage, found = roots, set[int]()
            while stage := stage - searched_down:
                found |= stage
                stage = self._read_followers(stage, searched_down)
            stage, roots = found, set()
            while stage := stage - searched_up:
                stage = {
                    pk
                    for pk in self._read_predecessors(stage, searched_up)
                    if self.jobs[pk].state is not State.SUCCEEDED
                }
                roots.update(
                    pk for pk in stage if self.jobs[pk].state in _UNSUCCESSFUL_STATES
                )

    def _read_followers(self, ids: set[int], searched: set[DependencyNode]) -> set[int]:
        """Return the direct followers of these jobs and of their groups."""
        groups = {group for pk in ids if (group := self.jobs[pk].group)} - searched
        searched.update(ids, groups)
        table = dependencies.get_dependency_queryset(self.rows)
        queries = [
            *(
                table.filter(predecessor_id__in=batch)
                for batch in sorted_id_batches(ids)
            ),
            *(
                table.filter(group__in=batch)
                for batch in split_into_batches(sorted(groups))
            ),
        ]
        columns = ("job_id", *(f"job__{name}" for name in JOB_COLUMNS))
        return set[int]().union(
            *(self._add_jobs(self._fetch(query, *columns)) for query in queries)
        )

    def _read_predecessors(
        self, ids: set[int], searched: set[DependencyNode]
    ) -> set[int]:
        """Return the direct predecessors of these jobs, without successful members of groups."""
        table = dependencies.get_dependency_queryset(self.rows)
        columns = (
            *("job_id", "even_if_failed", "group", "predecessor_id"),
            *(f"predecessor__{name}" for name in JOB_COLUMNS),
        )
        found, groups = set[int](), set[str]()
        for id_batch in sorted_id_batches(ids):
            for follower, even_if_failed, group, pk, *values in self._fetch(
                table.filter(job_id__in=id_batch), *columns
            ):
                if not even_if_failed:
                    self._strict_followers[group or pk].add(follower)
                if group is not None:
                    groups.add(group)
                elif values[0] is not None:  # A removed predecessor has no status.
                    found |= self._add_jobs([(pk, *values)])
        groups = groups - searched
        searched.update(ids, groups)
        table_by_group = db.force_index(self.rows.order_by(), "leasequeue_group")
        for labels in split_into_batches(sorted(groups)):
            members = table_by_group.filter(group__in=labels)
            if (size := self._limit.group_size) and self._fetch(
                members[size : size + 1], "pk"
            ):
                raise _LimitReached
            unsuccessful = members.exclude(status=Status.SUCCEEDED)
            found |= self._add_jobs(self._fetch(unsuccessful, "pk", *JOB_COLUMNS))
        return found

    def _fetch(
        self, query: QuerySet[Job] | QuerySet[Dependency], *columns: str
    ) -> list[tuple[Any, ...]]:
        """Return the query's rows, or raise _LimitReached if earlier queries used up the limit."""
        self._query_count += 1
        values, max_rows = query.values_list(*columns), self._limit.rows
        if self._query_count > self._limit.queries:
            raise _LimitReached
        if max_rows is None:
            return list(values)
        if self.is_truncated:
            raise _LimitReached
        result = list(values[: max_rows - self._row_count + 1])
        self._row_count += len(result)
        self.is_truncated = self._row_count > max_rows
        return result

    def _add_jobs(self, job_rows: Iterable[tuple[Any, ...]]) -> set[int]:
        """Remember the jobs in rows of (id, *JOB_COLUMNS), and return their ids."""
        ids = set()
        for pk, *values in job_rows:
            ids.add(pk)
            if pk not in self.jobs:
                self.jobs[pk] = WorkflowJob.from_columns(values)
        return ids

    def refresh(self) -> None:
        """Read the jobs again that had not succeeded, and forget those that were removed."""
        for batch in sorted_id_batches(self.get_ids_without_success()):
            query = db.filter_by_ids(self.rows, batch).order_by()
            job_rows = list(query.values_list("pk", *JOB_COLUMNS))
            for pk in batch:
                del self.jobs[pk]
            self._add_jobs(job_rows)

    # Planning

    def get_ids_in_state(self, *states: State) -> set[int]:
        """Return the ids of the jobs that are in one of these states."""
        return {pk for pk, job in self.jobs.items() if job.state in states}

    def get_ids_without_success(self) -> set[int]:
        """Return the ids of the jobs that are unfinished, failed or cancelled."""
        return self.jobs.keys() - self.get_ids_in_state(State.SUCCEEDED)

    def get_resumable_ids(self) -> set[int]:
        """Return the ids of the jobs that failed or were cancelled for a predecessor."""
        return self.get_ids_in_state(*_RESUMABLE_STATES)

    def find_stopped_followers(self, ids: Set[int]) -> set[int]:
        """Return the jobs that wait for these jobs, or were cancelled for a predecessor since."""
        states = State.CANCELLED_FOR_PREDECESSOR, State.AWAITS_PREDECESSORS
        return self._find_strict_followers(ids, self.get_ids_in_state(*states) - ids)

    def plan(
        self, only: Collection[int] | None = None, retried: Set[int] = frozenset()
    ) -> ResumePlan:
        """Decide which jobs to retry.

        With `only`, all other jobs stay as they are, and so do the followers that need
        them. The exceptions are the jobs in `retried`, which the caller retries itself.
        """
        candidates = self.get_resumable_ids()
        waiting = self.get_ids_in_state(State.AWAITS_PREDECESSORS)
        if only is not None:
            candidates.intersection_update(only)
        outdated = find_outdated_jobs(self.rows, candidates, self.holders)
        candidates -= outdated
        staying = self.get_ids_in_state(*_UNSUCCESSFUL_STATES) - candidates - retried
        undecided = candidates | waiting
        blocked = self._find_followers_of_removed_jobs(undecided)
        blocked |= self._find_strict_followers(staying | blocked, undecided)
        to_retry = candidates - blocked
        at_risk = self._find_strict_followers(to_retry | retried, waiting - blocked)
        return ResumePlan(
            to_retry,
            waiting=at_risk if only is None else at_risk.intersection(only),
            cannot_start=candidates & blocked,
            left_cancelled=self.get_ids_in_state(State.CANCELLED),
            omitted=outdated,
        )

    def _find_strict_followers(self, ids: Set[int], among: set[int]) -> set[int]:
        """Return the jobs of `among` that need one of `ids`, directly or through each other."""
        stack, seen, found = list[DependencyNode](ids), set[str](), set[int]()
        while stack:
            node = stack.pop()
            new = (self._strict_followers.get(node, set()) & among) - found
            found |= new
            stack += new
            group = self.jobs[node].group if isinstance(node, int) else None
            if group is not None and group not in seen:
                seen.add(group)
                stack.append(group)
        return found

    def _find_followers_of_removed_jobs(self, ids: set[int]) -> set[int]:
        """Return the jobs of `ids` that would be cancelled because a predecessor was removed."""
        # A follower that has run before starts again without its removed predecessors.
        never_run = {pk for pk in ids if not self.jobs[pk].has_run}
        found, of_groups = set[int](), set[int]()
        for node, follower_ids in self._strict_followers.items():
            if isinstance(node, str):
                of_groups |= follower_ids & never_run
            elif node not in self.jobs:
                found |= follower_ids & never_run
        for batch in sorted_id_batches(of_groups):
            awaited = followers.get_awaited_job_states(
                self.rows, dict.fromkeys(batch, 0)
            )
            found.update(pk for pk in batch if awaited[pk].group_with_deleted_jobs)
        return found


class JobKind(NamedTuple):
    """The values that the jobs in one line of a confirmation share."""

    task: str
    queue: str
    status: str


def list_jobs_by_kind(
    rows: QuerySet[Job], ids: Iterable[int]
) -> dict[JobKind, list[int]]:
    """Group job ids by task, queue and status, in the order of dispatch."""
    ids_by_kind = defaultdict(list)
    for jobs in filter_in_batches(rows, ids):
        for pk, *kind in jobs.order_by("pk").values_list("pk", *JobKind._fields):
            ids_by_kind[JobKind(*kind)].append(pk)
    return dict(ids_by_kind)
