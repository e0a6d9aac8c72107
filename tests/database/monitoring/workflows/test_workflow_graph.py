"""Tests for reading a workflow from the database, and for `jobs workflow`."""

import io
import json
from itertools import pairwise

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import Group, chain, db
from django_leasequeue.models import Dependency, Job
from django_leasequeue.monitoring.workflows.workflow_graph import (
    DEFAULT_LIMITS,
    is_in_workflow_condition,
    read_workflow_graph,
)
from tests.support.factories import JobFactory
from tests.support.many_jobs import insert_copies
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(databases=["default", "other"])]


def dispatch(**options):
    return add.using(**options).dispatch(1, 2).job.pk


def read(start, **limits):
    return read_workflow_graph(
        Job.objects.all(), start, DEFAULT_LIMITS._replace(**limits)
    )


def create_chain(length):
    insert_copies(JobFactory(), length - 1, using="default")
    ids = sorted(Job.objects.values_list("pk", flat=True))
    Dependency.objects.bulk_create(
        Dependency(predecessor_id=pk, job_id=following)
        for pk, following in pairwise(ids)
    )
    return ids


def run_command(*arguments):
    out = io.StringIO()
    call_command("jobs", "workflow", *map(str, arguments), stdout=out)
    return out.getvalue()


def test_every_job_and_awaited_group_leads_to_the_whole_workflow():
    first = dispatch()
    member, sibling = dispatch(after=first, group="a"), dispatch(group="a")
    follower = dispatch(after=Group("a"), even_if_failed=True, group="b")
    waiting = dispatch(after_group="b", group="not awaited")
    unrelated = [dispatch(group="not awaited"), dispatch()]
    edges = {
        first: {},
        member: {first: False},
        sibling: {},
        "a": {member: False, sibling: False},
        follower: {"a": True},
        "b": {follower: False},
        waiting: {"b": True},
    }
    for start in edges:
        graph = read(start)
        assert graph.predecessors == edges and graph.is_complete
    assert read("not awaited").jobs.keys() == {*graph.jobs, unrelated[0]}
    jobs = Job.objects.all()
    matching = jobs.filter(is_in_workflow_condition(jobs)).values_list("pk", flat=True)
    assert set(matching) == graph.jobs.keys()


def test_removed_predecessors_and_members_are_reported():
    gone, gone_member, _ = dispatch(), dispatch(group="a"), dispatch(group="a")
    followers = [dispatch(after=[gone, Group("a")]), dispatch(after=gone)]
    dispatch(group="a")
    db.delete_rows(Job.objects.filter(pk__in=[gone, gone_member]))
    graph = read(followers[1])
    assert graph.jobs[gone].status == "removed" and followers[0] in graph.jobs
    assert graph.removed_member_counts == {"a": 1}
    text = run_command(followers[1])
    assert f"job {gone}: removed" in text and "1 job removed" in text


def test_long_chain_takes_few_queries(django_assert_max_num_queries):
    ids = create_chain(1000)
    beside = JobFactory()
    with django_assert_max_num_queries(60):
        graph = read(ids[-1])
    assert sorted(graph.jobs) == ids and graph.is_complete
    assert beside.pk not in graph.predecessors


@pytest.mark.parametrize("limits", [{"rounds": 3}, {"rows": 7}], ids=str)
def test_search_says_where_it_stopped(limits):
    ids = create_chain(5)
    graph = read(ids[0], **limits)
    assert sorted(graph.jobs) == ids[:3]
    assert graph.truncated_nodes == {ids[2]} and not graph.is_complete


def test_truncated_fan_out_is_incomplete():
    first = dispatch()
    followers = [dispatch(after=first) for _ in range(4)]
    assert read(first, rows_per_read=4).is_complete
    graph = read(first, rows_per_read=2)
    assert graph.truncated_nodes == {first} and len(graph.jobs) < len(followers)


def test_limit_of_a_read_applies_to_each_node():
    first = dispatch()
    members = [dispatch(after=first, group=label) for label in "ab"]
    for predecessor in [*members, Group("a"), Group("b")] * 2:
        dispatch(after=predecessor)
    graph = read(first, rows_per_read=3)
    assert graph.is_complete and graph == read(first)


def test_large_workflow_with_nearby_ids_does_not_truncate_a_chain():
    ids, other = create_chain(10), dispatch()
    for _ in range(15):
        dispatch(after=other)
    graph = read(ids[0], rows_per_read=12)
    assert sorted(graph.jobs) == ids and graph.is_complete


def test_search_can_stop_at_the_first_truncated_node():
    first = dispatch()
    for _ in range(3):
        dispatch(after=first)
    graph = read(first, rows_per_read=2, allow_partial=False)
    assert list(graph.jobs) == [first] and not graph.is_complete


def test_truncated_group_keeps_its_oldest_failure_and_its_follower():
    failed = JobFactory(group="a", failed=True)
    JobFactory(group="b", failed=True)
    members = [job.pk for job in JobFactory.create_batch(5, group="a")]
    follower = dispatch(after=Group("a"))
    graph = read("a", rows_per_read=2)
    assert graph.jobs.keys() == {failed.pk, *members[-2:], follower}
    assert graph.truncated_nodes == {"a"} and not graph.is_complete
    assert graph.removed_member_counts == {"a": 0}


def test_command_prints_stages_as_text_and_json():
    parts = [add.using(group="a").spec(1, 2) for _ in range(9)]
    first, *parts = (
        job.pk for job, _ in Job.objects.dispatch_many(chain(add.spec(1, 2), parts))
    )
    last = dispatch(after_group="a")
    Job.objects.filter(pk__in=parts[:3]).update(
        status="failed",
        finished_at=db.DatabaseNow(),
        errors=[{"exception_class": "builtins.KeyError", "message": "secret"}],
    )
    assert run_command(first).splitlines() == [
        f"Workflow of job {first}: 3 failed, 8 pending.",
        "",
        "Stage 1",
        f"  [1] job {first}, tests.tasks.add: pending (this job)",
        "",
        "Stage 2",
        "  [2] 9 jobs, tests.tasks.add, in group 'a': 3 failed, 6 pending",
        "      follows [1]",
        f"      failed: {parts[0]} with KeyError, {parts[1]}, {parts[2]}",
        "",
        "Awaited groups",
        "  [3] group 'a'",
        "      follows [2]",
        "",
        "Stage 3",
        f"  [4] job {last}, tests.tasks.add: pending",
        "      follows [3] (even if failed)",
    ]
    data = json.loads(run_command("--group", "a", "--json"))
    assert data["complete"] and data["counts"]["failed"] == 3
    assert data["boxes"][1] == {
        "number": 2,
        "stages": [2, 2],
        "tasks": ["tests.tasks.add"],
        "jobs": {"failed": parts[:3], "pending": parts[3:]},
        "group": "a",
        "exception_class": "KeyError",
        "awaited_groups": [],
        "removed_members": 0,
        "follows": [{"number": 1, "even_if_failed": False}],
        "truncated": False,
    }


def test_command_reads_the_given_database():
    job = JobFactory(using="other", group="elsewhere")
    assert f"job {job.pk}" in run_command("--group=elsewhere", "--database=other")


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ([], 2),
        ([1, "--group", "a"], 2),
        ([2**63], 2),
        (["--group", "x" * 256], 2),
        ([2**63 - 1], 1),
        (["--group", "a"], 1),
    ],
)
def test_command_rejects_invalid_or_unknown_start(arguments, code):
    with pytest.raises(CommandError) as raised:
        run_command(*arguments)
    assert raised.value.returncode == code
