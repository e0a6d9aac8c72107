"""Arrange a workflow's graph in stages, and fold it into a few boxes.

The admin draws the result, and `jobs workflow` prints it. A box holds one job or group, or
several that were folded. Every job that was read is in exactly one box.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from itertools import groupby

from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.jobs.why.causes import get_last_error
from django_leasequeue.models import Job
from django_leasequeue.monitoring.workflows.group_list import STATUS_ORDER
from django_leasequeue.monitoring.workflows.workflow_graph import (
    DEFAULT_LIMITS,
    REMOVED_JOB,
    Node,
    SearchLimits,
    WorkflowGraph,
    read_workflow_graph,
)
from django_leasequeue.states import Status

# A row with more nodes than this is folded.
MAX_BOXES_PER_ROW = 5
# If a row has at most this many failed jobs, they keep their own boxes.
MAX_UNFOLDED_FAILURES = 2
# In a workflow with more rows than this, consecutive rows are folded too.
MAX_UNFOLDED_ROWS = 12
MIN_FOLDED_ROWS = 3
MAX_REPORTED_CYCLES = 5


@dataclass(eq=False)
class Box:
    """One or several jobs or groups of a workflow."""

    nodes: list[Node]
    # The boxes that this box follows, and whether its jobs run even if theirs fail.
    predecessors: dict[Box, bool] = field(default_factory=dict, repr=False)
    # Boxes are numbered from 1, row by row.
    number: int = 0
    ids_by_status: dict[str, list[int]] = field(default_factory=dict)
    tasks: list[str] = field(default_factory=list)
    # The group of the box's jobs, if they all have the same.
    group: str | None = None
    # The exception class of the first failed job.
    exception_class: str = ""
    removed_member_count: int = 0
    is_current: bool = False
    is_truncated: bool = False

    @property
    def job_ids(self) -> list[int]:
        return [node for node in self.nodes if isinstance(node, int)]

    @property
    def labels(self) -> list[str]:
        """The labels of the groups that this box stands for."""
        return [node for node in self.nodes if isinstance(node, str)]

    @property
    def counts(self) -> dict[str, int]:
        return {status: len(ids) for status, ids in self.ids_by_status.items()}


@dataclass
class Row:
    """The boxes of one stage, of several folded stages, or of the groups between two stages."""

    # The numbers of the stages, from 1. Empty for a row of groups.
    stages: list[int]
    boxes: list[Box]


@dataclass(frozen=True)
class FoldedWorkflow:
    """A folded workflow. A box follows only boxes of earlier rows."""

    graph: WorkflowGraph
    rows: list[Row]
    # Some (predecessor, follower) edges that were left out because they close a cycle.
    cycles: list[tuple[Node, Node]]

    @property
    def boxes(self) -> list[Box]:
        return [box for row in self.rows for box in row.boxes]

    @property
    def is_empty(self) -> bool:
        """Whether no job of this workflow exists."""
        return all(job is REMOVED_JOB for job in self.graph.jobs.values())

    @property
    def counts(self) -> dict[str, int]:
        """The number of jobs in each status, without removed jobs."""
        counts = Counter(job.status for job in self.graph.jobs.values())
        return {status: counts[status] for status in STATUS_ORDER}


def get_workflow(
    rows: QuerySet[Job],
    start: Node,
    limits: SearchLimits = DEFAULT_LIMITS,
    *,
    status: str | None = None,
) -> FoldedWorkflow:
    """Read and fold the workflow of the job with this id, or of the group with this label.

    A caller that has already read the job passes its `status`, so that the two agree.
    """
    graph = read_workflow_graph(rows, start, limits)
    if status is not None and isinstance(start, int) and start in graph.jobs:
        graph.jobs[start] = graph.jobs[start]._replace(status=status)
    workflow = fold_workflow(graph)
    first_failures = {
        box.ids_by_status[Status.FAILED][0]: box
        for box in workflow.boxes
        if Status.FAILED in box.ids_by_status
    }
    for pk, name in get_exception_classes(rows, first_failures).items():
        first_failures[pk].exception_class = name
    return workflow


def get_exception_classes(rows: QuerySet[Job], ids: Iterable[int]) -> dict[int, str]:
    """Return the class name of each job's last error, without its module."""
    if not (ids := list(ids)):
        return {}
    jobs = db.filter_by_ids(rows, ids).order_by()
    return {
        pk: get_last_error(errors)["exception_class"].rpartition(".")[2]
        for pk, errors in jobs.values_list("pk", "errors")
    }


def fold_workflow(graph: WorkflowGraph) -> FoldedWorkflow:
    """Arrange the nodes in rows, and fold wide rows and long runs of rows."""
    edges = _get_edges_to_show(graph)
    levels, cycles = _assign_levels(edges)
    for source, target in cycles:
        del edges[target][source]
    nodes_by_level = defaultdict(list)
    for node in sorted(levels, key=_sort_key):
        nodes_by_level[levels[node]].append(node)

    rows, box_of = [], dict[Node, Box]()
    for level, nodes in sorted(nodes_by_level.items()):
        boxes = _fold_row(graph, nodes, edges, box_of)
        box_of |= {node: box for box in boxes for node in box.nodes}
        rows.append(Row([] if level % 2 else [level // 2 + 1], boxes))
    if len(rows) > MAX_UNFOLDED_ROWS:
        rows = _fold_consecutive_rows(graph, rows)

    workflow = FoldedWorkflow(graph, rows, cycles[:MAX_REPORTED_CYCLES])
    box_of = {node: box for box in workflow.boxes for node in box.nodes}
    for number, box in enumerate(workflow.boxes, 1):
        box.number = number
        _summarize_box(graph, box)
        for node in box.nodes:
            for source, even_if_failed in edges[node].items():
                if (other := box_of[source]) is not box:
                    box.predecessors[other] = (
                        box.predecessors.get(other, True) and even_if_failed
                    )
    return workflow


def _sort_key(node: Node) -> tuple[bool, Node]:
    return isinstance(node, str), node


def _get_edges_to_show(graph: WorkflowGraph) -> dict[Node, dict[Node, bool]]:
    """Return each node's predecessors, without the edges to groups that add no information."""
    edges = {node: dict(sources) for node, sources in graph.predecessors.items()}
    # Of a chain inside a group, only the last job needs an edge to the group.
    for pk, job in graph.jobs.items():
        if job.group in edges:
            for source in graph.predecessors[pk]:
                edges[job.group].pop(source, None)
    # The group at which the search started is only worth a box if a job follows it.
    if isinstance(graph.start, str) and not any(
        graph.start in sources for sources in edges.values()
    ):
        del edges[graph.start]
    return edges


def _assign_levels(
    edges: dict[Node, dict[Node, bool]],
) -> tuple[dict[Node, int], list[tuple[Node, Node]]]:
    """Put each node below its predecessors. Jobs get even levels, and groups odd ones.

    Also return the edges that close a cycle, which jobs can form through groups.
    """
    levels: dict[Node, int] = {}
    cycles = []
    for root in sorted(edges, key=_sort_key):
        # A depth-first search. A long chain would exceed Python's recursion limit.
        path = {} if root in levels else {root: iter(edges[root])}
        while path:
            node = next(reversed(path))
            source = next(path[node], None)
            if source is None:
                del path[node]
                above = max(
                    (levels.get(other, -2) for other in edges[node]), default=-2
                )
                parity = isinstance(node, str)
                levels[node] = above + (2 if above % 2 == parity else 1)
            elif source in path:
                cycles.append((source, node))
            elif source not in levels:
                path[source] = iter(edges[source])
    return levels, cycles


def _fold_row(
    graph: WorkflowGraph,
    nodes: list[Node],
    edges: dict[Node, dict[Node, bool]],
    box_of: dict[Node, Box],
) -> list[Box]:
    """Fold the nodes of a row as little as is needed for MAX_BOXES_PER_ROW."""
    jobs = {node: graph.jobs[node] for node in nodes if isinstance(node, int)}
    failed = [pk for pk, job in jobs.items() if job.status == Status.FAILED]
    unfolded = {graph.start, *(failed if len(failed) <= MAX_UNFOLDED_FAILURES else ())}

    def get_task(node: Node) -> Hashable:
        return jobs[node].task if isinstance(node, int) else None

    def get_task_and_sources(node: Node) -> Hashable:
        return get_task(node), frozenset(box_of[source] for source in edges[node])

    def get_task_sources_and_group(node: Node) -> Hashable:
        group = jobs[node].group if isinstance(node, int) else None
        return get_task_and_sources(node), group

    keys: list[Callable[[Node], Hashable]] = [
        lambda node: node,
        get_task_sources_and_group,
        get_task_and_sources,
        get_task,
        lambda node: None,
    ]
    similar = defaultdict[Hashable, list[Node]](list)
    for get_key in keys:
        similar.clear()
        for node in nodes:
            similar[(node,) if node in unfolded else (None, get_key(node))].append(node)
        if len(similar) <= MAX_BOXES_PER_ROW:
            break
    return [Box(members) for members in similar.values()]


def _fold_consecutive_rows(graph: WorkflowGraph, rows: list[Row]) -> list[Row]:
    """Fold the rows between those that a reader is likely to look for.

    Those are the first and the last row, the start with its neighbours, and the first
    row with each status.
    """
    kept, seen_statuses = {0, len(rows) - 1}, set[str]()
    for index, row in enumerate(rows):
        nodes = {node for box in row.boxes for node in box.nodes}
        statuses = {graph.jobs[node].status for node in nodes if isinstance(node, int)}
        if graph.start in nodes:
            kept |= {index - 1, index, index + 1}
        if statuses - seen_statuses:
            kept.add(index)
        seen_statuses |= statuses
    result = []
    for is_kept, items in groupby(enumerate(rows), lambda item: item[0] in kept):
        run = [row for _, row in items]
        if is_kept or len(run) < MIN_FOLDED_ROWS:
            result += run
        else:
            members = [node for row in run for box in row.boxes for node in box.nodes]
            stages = [stage for row in run for stage in row.stages]
            result.append(Row(stages, [Box(sorted(members, key=_sort_key))]))
    return result


def _summarize_box(graph: WorkflowGraph, box: Box) -> None:
    jobs = {pk: graph.jobs[pk] for pk in box.job_ids}
    ids_by_status: dict[str, list[int]] = {status: [] for status in STATUS_ORDER}
    for pk, job in jobs.items():
        ids_by_status.setdefault(job.status, []).append(pk)
    box.ids_by_status = {status: ids for status, ids in ids_by_status.items() if ids}
    box.tasks = sorted({job.task for job in jobs.values()} - {""})
    groups = {job.group for job in jobs.values()}
    box.group = groups.pop() if len(groups) == 1 else None
    box.removed_member_count = sum(
        graph.removed_member_counts[label] for label in box.labels
    )
    box.is_current = box.nodes == [graph.start]
    box.is_truncated = not graph.truncated_nodes.isdisjoint(box.nodes)
