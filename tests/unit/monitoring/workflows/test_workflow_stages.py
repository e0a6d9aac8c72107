"""Tests for folding a workflow into boxes, and for the layout of its picture."""

import random
from itertools import combinations, pairwise

import pytest

from django_leasequeue.admin.workflows.workflow_layout import lay_out
from django_leasequeue.monitoring.workflows.workflow_graph import JobRow, WorkflowGraph
from django_leasequeue.monitoring.workflows.workflow_stages import (
    MAX_BOXES_PER_ROW,
    fold_workflow,
)
from django_leasequeue.states import Status


def fold(predecessors, start, jobs=()):
    """Fold a graph whose jobs have succeeded, except for those described in `jobs`."""
    ids = [node for node in predecessors if isinstance(node, int)]
    graph = WorkflowGraph(
        start,
        jobs=dict.fromkeys(ids, JobRow("a", "succeeded", None)) | dict(jobs),
        predecessors={
            node: dict.fromkeys(sources, False)
            for node, sources in predecessors.items()
        },
        removed_member_counts=dict.fromkeys(predecessors.keys() - ids, 0),
        truncated_nodes=set(),
    )
    return fold_workflow(graph)


def get_sizes(workflow):
    return [[len(box.nodes) for box in row.boxes] for row in workflow.rows]


def failed(*ids):
    return dict.fromkeys(ids, JobRow("a", "failed", None))


def test_parallel_chains_fold_except_for_a_broken_one():
    chains = {pk: [pk - 1] if pk % 3 else [] for pk in range(3, 903)}
    workflow = fold(chains | {"g": range(5, 903, 3), 999: ["g"]}, 999, failed(10))
    assert get_sizes(workflow) == [[300], [299, 1], [299, 1], [1], [1]]
    broken, after_broken = (row.boxes[1] for row in workflow.rows[1:3])
    assert (broken.nodes, after_broken.nodes) == ([10], [11])
    assert list(after_broken.predecessors) == [broken]


def test_many_failures_are_counted_in_their_folded_box():
    workflow = fold({1: []} | {pk: [1] for pk in range(2, 502)}, 1, failed(7, 8, 9))
    assert workflow.rows[1].boxes[0].counts == {"succeeded": 497, "failed": 3}


def test_long_chain_keeps_its_ends_its_failure_and_the_current_job():
    links = {1: []} | {pk: [pk - 1] for pk in range(2, 2001)}
    workflow = fold(links, 700, failed(400))
    assert [(row.stages[0], row.stages[-1]) for row in workflow.rows] == [
        *[(1, 1), (2, 399), (400, 400), (401, 698)],
        *[(699, 699), (700, 700), (701, 701), (702, 1999), (2000, 2000)],
    ]


def test_only_the_end_of_a_chain_leads_to_its_group():
    members = dict.fromkeys((1, 2), JobRow("a", "succeeded", "g"))
    workflow = fold({1: [], 2: [1], "g": [1, 2], 3: ["g"]}, 1, members)
    assert [box.nodes for box in workflow.boxes[2].predecessors] == [[2]]


def test_cycle_is_reported_instead_of_drawn():
    workflow = fold({1: ["b"], "a": [1], 2: ["a"], "b": [2]}, 1)
    assert workflow.cycles == [(1, "a")] and len(workflow.rows) == 4


def build_random_workflow(rng):
    predecessors, jobs = {}, {}
    reach = rng.choice([2, 10, 100])
    for pk in range(1, rng.randint(2, 100)):
        earlier = list(predecessors)[-reach:]
        predecessors[pk] = rng.sample(earlier, min(len(earlier), rng.randint(0, 3)))
        jobs[pk] = JobRow(rng.choice("abcdefg"), rng.choice(Status.values), None)
        if rng.random() < 0.1:
            predecessors[f"group {pk}"] = [pk]
    return fold(predecessors, rng.choice(list(jobs)), jobs)


@pytest.mark.parametrize("seed", range(3))
def test_random_workflows_are_drawn_truthfully(seed):
    rng = random.Random(seed)
    for _ in range(15):
        workflow = build_random_workflow(rng)
        graph, boxes = workflow.graph, workflow.boxes
        assert sorted(pk for box in boxes for pk in box.job_ids) == sorted(graph.jobs)
        assert max(len(row.boxes) for row in workflow.rows) <= MAX_BOXES_PER_ROW
        assert [box.nodes for box in boxes if box.is_current] == [[graph.start]]
        box_of = {node: box for box in boxes for node in box.nodes}
        edges = {
            (box_of[source], box_of[node])
            for node, sources in graph.predecessors.items()
            for source in sources
            if box_of[source] is not box_of[node]
        }
        assert edges == {(source, box) for box in boxes for source in box.predecessors}

        layout = lay_out(workflow.rows, {box: rng.randint(20, 90) for box in boxes})
        places = layout.boxes

        def get_boxes_at(x, y, places=places):
            return [
                box
                for box, (left, top, width, height) in places.items()
                if left <= x <= left + width and top <= y <= top + height
            ]

        for one, other in combinations(places.values(), 2):
            assert one.y != other.y or abs(one.x - other.x) > one.width
        drawn = []
        for points, _ in layout.connectors:
            drawn.append((*get_boxes_at(*points[0]), *get_boxes_at(*points[-1])))
            assert not any(get_boxes_at(*point) for point in points[1:-1])
            assert all(x < layout.width and y < layout.height for x, y in points)
            for (x, y), (next_x, next_y) in pairwise(points):
                is_in_gap = not any(y <= place.y < next_y for place in places.values())
                assert y < next_y and (is_in_gap or x == next_x)
        assert len(drawn) == len(edges) and set(drawn) == edges
