"""Pruning keeps the succeeded jobs that a workflow or a group still needs."""

from datetime import timedelta

import pytest
from django.db.models import F

from django_leasequeue import Group, chain
from django_leasequeue.jobs.actions import remove
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db


@pytest.fixture
def broken():
    return {"x"}


@pytest.fixture
def part(broken):
    """Return a task that appends its name to its predecessors' results, unless it is broken."""

    def work(context, name):
        if name in broken:
            raise OSError
        return "".join(context.results()) + name

    with temporary_task(work, name="part", takes_context=True, max_attempts=1) as task:
        yield task


def prune_after(days):
    """Run the due jobs, let time pass and prune. Return the names of the remaining jobs."""
    run_jobs(raises=False)
    columns = ("created_at", "run_at", "finished_at")
    Job.objects.update(**{name: F(name) - timedelta(days=days) for name in columns})
    Job.objects.prune()
    return "".join(job.args[0] for job in Job.objects.order_by("pk"))


@pytest.mark.parametrize("is_resumed", [True, False], ids=["resumed", "abandoned"])
@pytest.mark.parametrize(
    ("stages", "kept", "result"),
    [("a b x c", "bxc", "abxc"), ("a bx c", "abxc", "abaxc"), ("ab x", "abx", "abx")],
    ids=["chain", "diamond", "failed follower"],
)
def test_broken_workflow_keeps_needed_results(
    part, broken, stages, kept, result, is_resumed
):
    Job.objects.dispatch_many(
        chain(*([*map(part.spec, names)] for names in stages.split()))
    )
    assert prune_after(29) == kept
    assert Job.objects.prune(dry_run=True) == {}
    if is_resumed:
        broken.clear()
        Job.objects.get(status="failed").resume()
        run_jobs()
        assert Job.objects.latest("pk").result == result
    assert prune_after(2) == ""


def test_cancelled_follower_keeps_early_and_late_members(part, broken):
    member = part.using(group="g")
    member.dispatch("a")
    member.using(delay=timedelta(days=39)).dispatch("x")
    part.using(after=Group("g")).dispatch("f")
    assert prune_after(2) == "axf"
    member.dispatch("b")
    assert prune_after(38) == prune_after(29) == "axfb"
    broken.clear()
    Job.objects.group("g").resume()
    run_jobs()
    assert Job.objects.get(group=None).result == "axbf"
    assert prune_after(2) == ""


@pytest.mark.parametrize(("last", "days"), [("b", 0.5), ("x", 29.5)])
def test_group_is_kept_as_long_as_its_last_job(part, last, days):
    part.using(group="g").dispatch("a")
    part.using(group="g", delay=timedelta(days=2)).dispatch(last)
    assert prune_after(3) == prune_after(days) == f"a{last}"
    assert prune_after(1) == ""


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_growing_group_is_kept_while_a_job_waits_for_it(part, is_cancelled):
    part.using(group="g").dispatch("a")
    part.using(group="g", delay=timedelta(days=9)).dispatch("b")
    summary = part.using(after_group="g").dispatch("s").job
    prune_after(2)
    part.using(group="g").dispatch("c")
    if is_cancelled:
        summary.cancel()
    assert prune_after(2) == ("bsc" if is_cancelled else "absc")


def test_reused_label_keeps_only_its_latest_jobs(part):
    part.using(group="g").dispatch("x")
    for name in "abc":
        part.using(group="g").dispatch(name)
        assert prune_after(2) == f"x{name}"


def test_failed_followers_of_a_reused_label_keep_a_limited_period(part):
    for name in "abcde":
        part.using(group="g").dispatch(name)
        part.using(after=Group("g")).dispatch("x")
        kept = prune_after(20)
    assert kept == "dex"


@pytest.mark.parametrize("rule", [0, {"age": 60, "count": 5}], ids=str)
def test_strict_rule_keeps_nothing_for_a_resume(part, settings, rule):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "RETENTION": {"succeeded": rule}}
    Job.objects.dispatch_many(chain(part.spec("a"), part.spec("x")))
    assert prune_after(1) == "x"


def test_kept_jobs_do_not_hold_up_later_ones_and_can_be_removed(monkeypatch):
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 2)
    JobFactory(failed=True, group="g", args=["x"])
    JobFactory.create_batch(5, succeeded=True, group="g", args=["a"])
    JobFactory.create_batch(3, succeeded=True, group="h", args=["b"])
    assert prune_after(2) == "xaaaaa"
    assert len(Job.objects.filter(status="succeeded").remove().removed) == 5
