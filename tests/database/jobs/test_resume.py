"""Tests for resume() and `manage.py jobs resume`. test_resume_plan.py covers the selection."""

import json
import sys
from io import StringIO
from itertools import count

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import transaction

from django_leasequeue import Group, chain, dispatched_by
from django_leasequeue.jobs.rows import batching
from django_leasequeue.jobs.workflows import dependencies
from django_leasequeue.jobs.workflows.resume_plan import Workflow
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task
from tests.support.workflows import dispatch, finish, pks, select, spec, states

pytestmark = pytest.mark.django_db


@pytest.fixture
def broken():
    """Return a succeeded job, a failed one, and two followers in other groups."""
    jobs = dispatch(
        *[spec(group="a"), spec(group="a")],
        spec(group="b", after=Group("a")),
        spec(after=Group("b")),
    )
    finish("succeeded", jobs[0])
    finish("failed", jobs[1])
    return jobs


def test_workflow_finishes_after_one_resume():
    calls, is_broken = [], True

    def stage(context, name):
        calls.append(name)
        context.step("load", lambda: calls.append(f"{name} step"))
        if name == "b" and is_broken:
            raise ValueError
        return [*context.results(), name]

    with temporary_task(stage, takes_context=True, max_attempts=1) as task:
        *_, last = dispatch(*chain(*map(task.spec, "abc")))
        run_jobs(raises=False)
        calls.clear()
        is_broken = False
        with dispatched_by("ann"):
            assert len(last.resume(keep_steps=False).retried) == 2
        assert last.status == "pending"
        assert "Resumed by ann" in " ".join(map(str, last.timeline()))
        run_jobs()
    assert calls == ["b", "b step", "c", "c step"]
    assert last.wait(0) == [[["a"], "b"], "c"]
    assert not any(last.resume())


@pytest.mark.parametrize("on", ["job", "queryset", "slice"])
def test_async_resume(broken, on):
    target = {
        "job": broken[0],
        "queryset": Job.objects.group("b"),
        "slice": Job.objects.all()[:1],
    }[on]
    assert async_to_sync(target.aresume)().retried == pks(*broken[1:])
    assert states(*broken) == ["succeeded", "pending", "waiting", "waiting"]


def test_removed_job_is_gone(broken):
    select(broken[-1]).remove()
    assert broken[-1].resume() == (
        set(),
        set(),
        set(),
        {},
        set(),
        pks(broken[-1]),
        set(),
    )


@pytest.mark.parametrize("field", ["cannot_start", "left_cancelled", "conflicts"])
def test_job_that_is_removed_before_its_refresh_is_only_gone(monkeypatch, field):
    first, follower = dispatch(*chain(spec(dedup="a"), spec()))
    finish("failed" if field == "conflicts" else "cancelled", first)
    dispatch(spec(dedup="a"))
    job = follower if field == "cannot_start" else first
    assert job.pk in getattr(job.resume(), field)
    refresh = job.refresh_from_db

    def remove_and_refresh():
        select(job).remove()
        refresh()

    monkeypatch.setattr(job, "refresh_from_db", remove_and_refresh)
    result = job.resume()._asdict()
    assert [name for name, ids in result.items() if job.pk in ids] == ["gone"]


def test_job_that_is_removed_after_its_conflict_is_only_gone(monkeypatch):
    first, other = dispatch(spec(dedup="a"), spec())
    finish("failed", first, other)
    dispatch(spec(dedup="a"))
    refresh = Workflow.refresh
    refreshes = count()

    def remove_and_refresh(workflow):
        # The first retry has then reported the conflict.
        if next(refreshes) == 1:
            select(first).remove()
        refresh(workflow)

    monkeypatch.setattr(Workflow, "refresh", remove_and_refresh)
    result = select(first, other).resume()
    assert (result.conflicts, result.gone) == ({}, pks(first))


def test_rollback_undoes_resume(broken):
    with transaction.atomic():
        assert broken[1].resume().retried
        transaction.set_rollback(True)
    assert states(*broken) == ["succeeded", "failed", "cancelled", "cancelled"]


def test_dedup_conflict_skips_only_the_followers_that_need_the_job():
    a, b = dispatch(spec(dedup="x"), spec())
    both, only_b = dispatch(spec(after=[a, b]), spec(after=b))
    finish("failed", a, b)
    [holder] = dispatch(spec(dedup="x"))
    done = both.resume()
    assert done.conflicts == {a.pk: holder.pk, both.pk: holder.pk}
    assert (done.retried, done.cannot_start) == (pks(b, only_b), set())


def test_follower_keeps_its_delay():
    a, b = dispatch(*chain(spec(), spec(delay=86_400)))
    b.refresh_from_db()
    run_at = b.run_at
    finish("failed", a)
    assert b.resume().retried == pks(a, b)
    assert b.run_at == run_at


def test_interrupted_resume_is_completed_by_resuming_the_cancelled_jobs(monkeypatch):
    def fail_in_second_batch(rows, followers, groups):
        if second.pk in followers:
            raise RuntimeError
        block(rows, followers, groups)

    jobs = _, first, second = dispatch(*chain(spec(), [spec(), spec()]))
    finish("failed", jobs[0])
    block = dependencies.block_retried_dependent_jobs
    with monkeypatch.context() as patch, pytest.raises(RuntimeError):
        patch.setattr(batching, "BATCH_SIZE", 2)
        patch.setattr(
            dependencies, "block_retried_dependent_jobs", fail_in_second_batch
        )
        first.resume()
    assert states(*jobs) == ["pending", "waiting", "cancelled"]
    assert run_command("--status", "cancelled", "--yes") == "Resumed: 1 job."
    assert states(*jobs) == ["pending", "waiting", "waiting"]


def test_cancelled_job_stops_a_resume_until_it_is_retried():
    a, b, c = dispatch(*chain(spec(), spec(), spec()))
    a.cancel()
    Job.objects.start_after_groups()
    assert c.resume()[:3] == (set(), pks(b, c), pks(a))
    a.retry()
    assert states(a, b, c) == ["pending", "waiting", "waiting"]


# --- The command


def run_command(*args, out=None):
    out = out or StringIO()
    call_command("jobs", "resume", *map(str, args), stdout=out, stderr=StringIO())
    return " ".join(out.getvalue().split())


@pytest.fixture
def answer(monkeypatch):
    """Return a function that sets the function which answers the confirmation prompt."""
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    return lambda function: monkeypatch.setattr("builtins.input", function)


@pytest.mark.parametrize(
    "selection",
    [["--group", "a", "--limit", 1], ["--group", "b"], ["--queue", "default"]],
)
def test_command_resumes_by_filter(broken, selection):
    assert run_command(*selection, "--yes") == "Resumed: 3 jobs."
    assert run_command(*selection, "--yes") == "There is nothing to resume."


def test_command_reports_an_unknown_group(broken):
    with pytest.raises(CommandError, match="The group 'c' has no jobs") as raised:
        run_command("--group", "c", "--yes")
    assert raised.value.returncode == 1


def test_command_lists_jobs_and_changes_only_those(broken, answer):
    _, failed, second, third = broken
    late = []

    def confirm(question):
        assert question == "Retry 3 jobs? [y/N] "
        late.extend(dispatch(spec(after=failed)))
        Job.objects.start_after_groups()
        return "y"

    answer(confirm)
    assert run_command(third.pk) == (
        f"1 failed job of tests.tasks.add in queue default: {failed.pk} "
        f"2 cancelled jobs of tests.tasks.add in queue default: {second.pk}, {third.pk} "
        "Resumed: 3 jobs."
    )
    assert states(*late) == ["cancelled"]


def test_command_changes_nothing_without_confirmation(broken, answer):
    with pytest.raises(CommandError, match="Specify job ids"):
        run_command("--yes")
    with pytest.raises(CommandError, match="add --yes"):
        run_command(broken[0].pk, "--json")
    answer(lambda question: "n")
    with pytest.raises(CommandError, match="Nothing was changed"):
        run_command(broken[0].pk)
    assert run_command(broken[0].pk, "--dry-run").endswith(str(broken[-1].pk))
    planned = json.loads(run_command(broken[0].pk, "--dry-run", "--json"))
    assert (planned["to_retry"], planned["retried"]) == (sorted(pks(*broken[1:])), [])
    assert states(*broken) == ["succeeded", "failed", "cancelled", "cancelled"]


def test_command_reports_jobs_that_stay():
    a, b, c = dispatch(*chain(spec(), spec(), spec()))
    b.cancel()
    finish("failed", a)
    with pytest.raises(CommandError, match="2 jobs were not changed"):
        run_command(a.pk, 2**70, "--yes", "--json", out=(out := StringIO()))
    assert json.loads(out.getvalue()) == {
        "omitted": [],
        "retried": [a.pk],
        "left_cancelled": [b.pk],
        "cannot_start": [c.pk],
        "conflicts": [],
        "locked": [],
        "gone": [2**70],
    }
