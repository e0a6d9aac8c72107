"""Read the jobs and groups that dependencies connect with a given job or group.

A node of the graph is a job's id or a group's label. A group follows its members, and is
followed by the jobs that wait for it. A group that no job waits for connects nothing,
unless the search starts there.

The search takes no locks and reads a limited number of rows, all through indexes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from django.db.models import Q, QuerySet
from django.db.models.lookups import IsNull

from django_leasequeue import db
from django_leasequeue.jobs.batching import BATCH_SIZE
from django_leasequeue.models import Dependency, GroupWait, Job
from django_leasequeue.monitoring.group_list import (
    MAX_SAMPLED_JOBS,
    sample_grouped_jobs,
)
from django_leasequeue.states import AWAITING_GROUP_STATES, Status
from django_leasequeue.tasks.job_spec import MAX_GROUP_LABEL_LENGTH
from django_leasequeue.validation import check_storable_string
from django_leasequeue.workflows.dependencies import (
    REMOVED_STATUS,
    get_dependency_queryset,
    get_group_wait_queryset,
    has_dependencies_condition,
    has_dependents_condition,
)

Node = int | str


class SearchLimits(NamedTuple):
    """The limits of a search. Each round reads the nodes that the previous round found."""

    rows_per_read: int
    rows: int
    rounds: int


DEFAULT_LIMITS = SearchLimits(rows_per_read=20_000, rows=100_000, rounds=60)
# A chain would take one round for each link. Its jobs usually have consecutive ids, so a
# search that has taken this many rounds also reads the jobs with nearby ids.
READ_AHEAD_AFTER_ROUNDS = 6
READ_AHEAD_DISTANCE = 250


class JobRow(NamedTuple):
    """The columns of a job that a workflow shows."""

    task: str
    status: str
    group: str | None


REMOVED_JOB = JobRow("", REMOVED_STATUS, None)


@dataclass(frozen=True)
class WorkflowGraph:
    """The nodes that are connected with `start`, and the edges between them."""

    start: Node
    jobs: dict[int, JobRow]
    # For each node, its predecessors, and whether it runs even if they fail.
    predecessors: dict[Node, dict[Node, bool]]
    # For each group, the number of jobs that were deleted although a job waited for them.
    removed_member_counts: dict[str, int]
    # The nodes that are known to have neighbours which weren't read.
    truncated_nodes: set[Node]
    is_complete: bool


def is_in_workflow_condition(rows: QuerySet[Job]) -> Q:
    """Return an SQL condition that matches jobs which have an edge in the graph."""
    condition = Q(blocked__in=AWAITING_GROUP_STATES)
    condition |= Q(has_dependencies_condition(rows)) | Q(has_dependents_condition(rows))
    for table in get_dependency_queryset(rows), get_group_wait_queryset(rows):
        follower = db.first_match_subquery(table, "group", "group", "job_id")
        condition |= Q(IsNull(follower, False))
    return condition


def read_workflow_graph(
    rows: QuerySet[Job], start: Node, limits: SearchLimits = DEFAULT_LIMITS
) -> WorkflowGraph:
    """Return the workflow of the job with this id, or of the group with this label.

    Raise ValueError for an id or label that no job can have.
    """
    if isinstance(start, str):
        check_storable_string("group", start, MAX_GROUP_LABEL_LENGTH)
    elif not 0 < start < 2**63:
        raise ValueError(f"{start} is not a valid job id.")
    with db.force_index_scans(rows.db):
        return _GraphSearch(rows.order_by(), limits).run(start)


class _GraphSearch:
    """A breadth-first search that follows dependencies in both directions."""

    def __init__(self, rows: QuerySet[Job], limits: SearchLimits) -> None:
        self.rows, self.limits = rows, limits
        self.dependencies = get_dependency_queryset(rows)
        self.waits = get_group_wait_queryset(rows)
        self.rows_read = 0
        self.has_truncated_read = False
        self.jobs: dict[int, JobRow] = {}
        self.members: dict[str, list[int]] = {}
        self.predecessors: defaultdict[Node, dict[Node, bool]] = defaultdict(dict)
        self.neighbours: defaultdict[Node, set[Node]] = defaultdict(set)
        # The groups whose followers have been read.
        self.checked_groups: set[str] = set()
        # The (number of members, highest id) that followers have recorded for each group.
        self.recorded_sizes: dict[str, tuple[int, int]] = {}
        self.truncated_groups: set[str] = set()
        # These members are read last, so that a huge group can't use up the limit first.
        self.deferred_ids: set[int] = set()

    def run(self, start: Node) -> WorkflowGraph:
        reached: set[Node] = set()
        frontier = {start}
        for number in range(self.limits.rounds):
            if not frontier or self.rows_read >= self.limits.rows:
                break
            ids = {node for node in frontier if isinstance(node, int)}
            if number >= READ_AHEAD_AFTER_ROUNDS:
                ids |= self._get_nearby_ids(ids)
            self._read_jobs(ids)
            self._read_groups([node for node in frontier if isinstance(node, str)])
            frontier = self._advance(frontier, reached)
        return self._build_graph(start, reached, frontier)

    def _advance(self, frontier: set[Node], reached: set[Node]) -> set[Node]:
        """Extend `reached` as far as the rows in memory allow, and return the next frontier."""
        stack, unread = list(frontier), set[Node]()
        while stack:
            node = stack.pop()
            if node not in self.jobs and node not in self.members:
                unread.add(node)
            elif node not in reached:
                reached.add(node)
                stack += self.neighbours[node]
        return unread

    def _get_nearby_ids(self, ids: set[int]) -> set[int]:
        """Return the ids around both ends of the frontier, if its jobs were dispatched together."""
        nearby: set[int] = set()
        for pk in (min(ids), max(ids)) if ids else ():
            window = range(max(1, pk - READ_AHEAD_DISTANCE), pk + READ_AHEAD_DISTANCE)
            if any(node in window for node in self.neighbours[pk] & self.jobs.keys()):
                nearby.update(window)
        return nearby - self.jobs.keys()

    def _read_jobs(self, ids: set[int]) -> None:
        """Read jobs with their edges in both directions."""
        ordered = sorted(ids, key=lambda pk: (pk in self.deferred_ids, pk))
        for offset in range(0, len(ordered), BATCH_SIZE):
            if self.rows_read >= self.limits.rows:
                return
            batch = ordered[offset : offset + BATCH_SIZE]
            jobs = db.filter_by_ids(self.rows, batch)
            found = {
                pk: JobRow(*columns)
                for pk, *columns in jobs.values_list("pk", *JobRow._fields)
            }
            self.rows_read += len(found)
            self.jobs |= dict.fromkeys(batch, REMOVED_JOB) | found
            self._read_dependencies("leasequeue_follower", job_id__in=batch)
            self._read_dependencies("leasequeue_followed_job", predecessor_id__in=batch)
            self._read_group_waits("PRIMARY", job_id__in=batch)
            self._read_group_followers(job.group for job in found.values())
            for pk, job in found.items():
                if job.group is not None and self.neighbours.get(job.group):
                    self._add_edge(pk, job.group)

    def _read_groups(self, labels: list[str]) -> None:
        """Read the followers of groups and the ids of their members."""
        if not labels:
            return
        self._read_group_followers(labels)
        limit = self.limits.rows_per_read
        filters = [{"group": label} for label in labels]
        # Many groups must share the limit, since one query reads them all.
        limit = max(1, min(limit, self.limits.rows // 2 // len(labels)))
        parts = db.get_first_pks(
            self.rows, "leasequeue_group", filters, limit + 1, ["-group", "-pk"]
        )
        for label, ids in zip(labels, parts, strict=True):
            self.members[label] = sorted(ids)[-limit:]
            self.rows_read += len(ids)
            self.deferred_ids.update(ids)
            if len(ids) > limit:
                self.truncated_groups.add(label)
        truncated = self.truncated_groups.intersection(labels)
        if truncated and self.rows_read + MAX_SAMPLED_JOBS <= self.limits.rows:
            self.rows_read += MAX_SAMPLED_JOBS
            # Only the newest members were read, but an older failure must be shown too.
            for pk, label in sample_grouped_jobs(self.rows, Status.FAILED)[0]:
                if label in truncated:
                    self.members[label].append(pk)
                    self.deferred_ids.discard(pk)
        for label in labels:
            for pk in self.members[label]:
                self._add_edge(pk, label)

    def _read_group_followers(self, labels: Iterable[str | None]) -> None:
        unchecked = sorted({*filter(None, labels)} - self.checked_groups)
        self.checked_groups.update(unchecked)
        for offset in range(0, len(unchecked), BATCH_SIZE):
            batch = unchecked[offset : offset + BATCH_SIZE]
            self._read_dependencies("leasequeue_followed_group", group__in=batch)
            self._read_group_waits("leasequeue_group_wait", group__in=batch)

    def _read_dependencies(self, index: str, **condition: Any) -> None:
        matches = db.force_index(self.dependencies.filter(**condition), index)
        for pk, predecessor, label, even_if_failed, count, last_id in self._fetch(
            matches.values_list(
                *("job_id", "predecessor_id", "group", "even_if_failed"),
                *("member_count", "last_member_id"),
            )
        ):
            self._add_edge(predecessor or label, pk, even_if_failed)
            if count:
                known = self.recorded_sizes.get(label, (0, 0))
                self.recorded_sizes[label] = max(known, (count, last_id))

    def _read_group_waits(self, index: str, **condition: Any) -> None:
        matches = db.force_index(self.waits.filter(**condition), index)
        for pk, label in self._fetch(matches.values_list("job_id", "group")):
            # The label is empty for a job with `after`, whose edges are Dependency rows.
            if label:
                self._add_edge(label, pk, even_if_failed=True)

    def _fetch(self, matches: QuerySet[Dependency | GroupWait, Any]) -> list[Any]:
        limit = self.limits.rows_per_read
        fetched = list(matches[: limit + 1])
        self.rows_read += len(fetched)
        self.has_truncated_read |= len(fetched) > limit
        return fetched

    def _add_edge(
        self, source: Node, target: Node, even_if_failed: bool = False
    ) -> None:
        self.predecessors[target][source] = even_if_failed
        self.neighbours[source].add(target)
        self.neighbours[target].add(source)

    def _build_graph(
        self, start: Node, reached: set[Node], unread: set[Node]
    ) -> WorkflowGraph:
        truncated = {node for other in unread for node in self.neighbours[other]}
        truncated = (truncated | self.truncated_groups) & reached
        return WorkflowGraph(
            start,
            jobs={pk: job for pk, job in self.jobs.items() if pk in reached},
            predecessors={
                node: {
                    source: even_if_failed
                    for source, even_if_failed in self.predecessors[node].items()
                    if source in reached
                }
                for node in reached
            },
            removed_member_counts={
                label: self._count_removed_members(label) for label in self.members
            },
            truncated_nodes=truncated,
            is_complete=not (unread or truncated or self.has_truncated_read),
        )

    def _count_removed_members(self, label: str) -> int:
        """Compare a group with its recorded size; see workflows/removed_members.py."""
        if label in self.truncated_groups:
            return 0
        count, last_id = self.recorded_sizes.get(label, (0, 0))
        return max(0, count - sum(pk <= last_id for pk in self.members[label]))
