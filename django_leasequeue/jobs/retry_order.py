"""Decide in which order a selection of jobs is retried.

A retry commits in several transactions, and workers check followers in between. A follower that
became pending before its predecessor would be cancelled again, or start on the old result.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import TYPE_CHECKING

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.batching import batches
from django_leasequeue.states import FINAL
from django_leasequeue.workflows import dependencies

if TYPE_CHECKING:
    from django_leasequeue.models import Job

# A node in the dependency graph: a job id or a group label.
Node = int | str


@dataclass(slots=True)
class RetryPlan:
    """The jobs to retry, and how they depend on each other. Read without locks."""

    ids: set[int]
    # The ids of finished jobs whose dedup id was taken by another job.
    without_dedup_id: set[int] = field(default_factory=set)
    # Each job's group, and the jobs and groups that it depends on, keyed by job id.
    groups: dict[int, str] = field(default_factory=dict)
    predecessors: dict[int, list[Node]] = field(default_factory=dict)

    @classmethod
    def read(cls, rows: QuerySet[Job], ids: Iterable[int]) -> RetryPlan:
        """Read the groups, dependencies and dedup ids of these jobs."""
        plan = cls(set(ids))
        is_follower = dependencies.is_follower(rows)
        columns = "pk", "status", "group", "dedup_id", "released_dedup_id", is_follower
        edges = dependencies.get_dependencies(rows).values_list(
            "job_id", "predecessor_id", "group"
        )
        for batch in batches(plan.ids):
            followers = []
            jobs = db.with_ids(rows, batch).order_by().values_list(*columns)
            for pk, status, group, dedup_id, released_dedup_id, follows in jobs:
                if (
                    status in FINAL
                    and dedup_id is None
                    and released_dedup_id is not None
                ):
                    plan.without_dedup_id.add(pk)
                if group is not None:
                    plan.groups[pk] = group
                if follows:
                    followers.append(pk)
            for pk, job, group in edges.filter(job_id__in=followers):
                plan.predecessors.setdefault(pk, []).append(job or group or "")
        return plan

    def ordered_ids(self) -> list[int]:
        """Return the job ids in topological order, so that predecessors come first.

        Where dependencies allow, jobs that must reacquire their dedup id come last,
        newest first.
        """
        awaited = self._dependency_graph()
        successors: defaultdict[Node, list[Node]] = defaultdict(list)
        for node, predecessors in awaited.items():
            for predecessor in predecessors:
                successors[predecessor].append(node)
        ready: list[tuple[int, int, Node]] = []
        for pk in self.ids - awaited.keys():
            heappush(ready, self._heap_entry(pk))
        order = []
        while ready:
            *_, node = heappop(ready)
            if isinstance(node, int):
                order.append(node)
            for successor in successors[node]:
                awaited[successor].remove(node)
                if not awaited[successor]:
                    heappush(ready, self._heap_entry(successor))
        # Any remaining jobs form a dependency cycle through groups, so they have no valid order.
        return order + sorted(self.ids.difference(order))

    def independent_batches(self) -> list[list[int]]:
        """Split the ids into batches that can be retried separately with the same result."""
        awaited = self._dependency_graph()
        nodes = set(awaited).union(*awaited.values())
        linked = self.without_dedup_id | (self.ids & nodes)
        return [*batches(self.ids - linked), *([sorted(linked)] if linked else [])]

    def _dependency_graph(self) -> dict[Node, set[Node]]:
        """Map each dependent job and awaited group to the selected nodes that it waits for."""
        awaited: defaultdict[Node, set[Node]] = defaultdict(set)
        followed = set[Node]().union(*self.predecessors.values())
        for pk, group in self.groups.items():
            if group in followed:
                awaited[group].add(pk)
        selected = self.ids | awaited.keys()
        for pk, predecessors in self.predecessors.items():
            if selected_predecessors := selected.intersection(predecessors):
                awaited[pk] = selected_predecessors
        return dict(awaited)

    def _heap_entry(self, node: Node) -> tuple[int, int, Node]:
        if isinstance(node, str):
            return 0, 0, node
        return (2, -node, node) if node in self.without_dedup_id else (1, node, node)
