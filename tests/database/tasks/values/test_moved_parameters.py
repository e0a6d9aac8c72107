"""No stored argument reaches another parameter after a deploy."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_leasequeue import Dedup, every
from django_leasequeue.checks.tables import (
    _iter_schedule_problems,
    find_argument_mismatches,
)
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import claim, row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db

MOVED = "for 'dry_run' of purge would now go to 'drafts'"
VERSIONS = {
    "first": lambda seller, dry_run=False: dry_run,
    "inserted": lambda seller, drafts=False, dry_run=False: dry_run,
    "renamed": lambda shop, dry_run=False, drafts=False: dry_run,
    "renamed and inserted": lambda shop, drafts=False, dry_run=False: dry_run,
}


def deploy(version, **options):
    function = VERSIONS.get(version, version)
    return temporary_task(function, name="purge", max_attempts=1, **options)


def run_all():
    """Run the jobs, and return the result or the error's message of each."""
    jobs = [run.job for run in run_jobs(raises=False)]
    return [job.errors[-1]["message"] if job.errors else job.result for job in jobs]


def fire():
    past = timezone.now() - timedelta(hours=1, seconds=1)
    rows = Schedule.objects.all()
    rows.update(since=past, created_at=past, next_tick=past, last_tick=None)
    firing.create_due_jobs(rows, Job.objects.all(), rows.get().pk)


@pytest.mark.parametrize(
    "before, after, runs",
    [
        (lambda a, b: 0, lambda a, x=0, b=0: 1, False),
        (lambda a, b: 0, lambda b, a: 1, False),
        (lambda a, b, c=0: 0, lambda a, c: 1, False),
        (lambda a, b, *, c=0: 0, lambda a, c: 1, False),
        (lambda a, b: 0, lambda a, x, *, b=0: 1, False),
        (lambda a, *rest: 0, lambda a, b=0, *rest: 1, False),
        (lambda a, b, *rest: 0, lambda a, *rest: 1, False),
        (lambda *rest: 0, lambda a, *rest: 1, False),
        (lambda a, b: 0, lambda x, y: 1, True),
        (lambda a, b: 0, lambda a, b, c=0: 1, True),
        (lambda a, b, c=0, d=0: 0, lambda a, b, d=0, c=0: 1, True),
        (lambda a, *rest: 0, lambda x, *others, b=0: 1, True),
        (lambda a, b: 0, lambda *args, **kwargs: 1, True),
        (lambda *args, **kwargs: 0, lambda a, b: 1, True),
    ],
)
def test_job_runs_only_if_no_argument_has_moved(before, after, runs):
    with deploy(before) as task:
        task.dispatch(7, 8)
    with deploy(after):
        reasons = [each.reason for each in find_argument_mismatches("default")]
        assert run_all() == ([1] if runs else reasons)
        assert ["would now go to" in each for each in reasons] == [True] * (not runs)


def test_keyword_follows_its_parameter():
    with deploy("first") as task:
        task.dispatch(7, dry_run=True)
    with deploy("inserted"):
        assert run_all() == [True]


def test_failed_job_runs_once_the_order_is_restored():
    with deploy("first") as task:
        task.dispatch(7, True)
    with deploy("inserted"):
        assert MOVED in run_all()[0]
        Job.objects.all().retry()
        assert MOVED in run_all()[0]
    with deploy("renamed"):
        Job.objects.all().retry()
        assert run_jobs()[0].job.result is True


@pytest.mark.parametrize("context", [None, {"parameters": ["?"]}])
def test_job_of_an_earlier_release_runs(context):
    with deploy("first") as task:
        task.dispatch(7, True)
        Job.objects.update(trace_context=context)
        assert run_all() == [True]


@pytest.mark.server
@pytest.mark.parametrize("is_series", [True, False])
def test_each_job_of_a_batch_has_its_parameters(is_series):
    with (
        deploy("first") as task,
        temporary_task(lambda: None, name="idle") as idle,
        transaction.atomic(),
    ):
        specs = [task.spec(number, True) for number in range(200)]
        specs += [] if is_series else [idle.spec(), add.spec(1, 2)]
        jobs = [job for job, _ in Job.objects.dispatch_many(specs)]
    stored = Job.objects.order_by("pk").values_list("trace_context", flat=True)
    assert [job.trace_context for job in jobs] == [*stored]
    with deploy("inserted"):
        [mismatch] = find_argument_mismatches("default")
    assert mismatch.job_count == 200 and MOVED in mismatch.reason


# --- New arguments


@pytest.mark.parametrize(
    "values",
    [{"args": [8]}, {"args": [8, False]}, {"kwargs": {"drafts": False}}],
    ids=str,
)
def test_change_keeps_no_moved_argument(values):
    with deploy("first") as task:
        task.dispatch(7, True)
    with deploy("inserted"):
        with pytest.raises(TypeError, match=MOVED):
            Job.objects.all().change(**values)
        Job.objects.all().change(args=[7, False, True], kwargs={})
        assert run_all() == [True]


def test_moved_argument_fills_in_no_key():
    with deploy("first") as task:
        job = task.dispatch(7, True).job
    with deploy("inserted", concurrency="{drafts}"):
        Job.objects.all().change(limits="update")
    assert row(job)["concurrency_key"] is None


@pytest.mark.parametrize("redact", [None, "dry_run"])
@pytest.mark.parametrize("last", ["renamed", "renamed and inserted"])
def test_changed_job_records_the_new_parameters(redact, last):
    with deploy("first", redact=redact) as task:
        task.dispatch(7, True)
    with deploy("renamed", redact=redact):
        Job.objects.all().change(args=[8])
    with deploy(last, redact=redact):
        [result] = run_all()
    assert result is True if last == "renamed" else MOVED in result


@pytest.mark.server
def test_replacing_duplicate_brings_its_parameters():
    dedup = Dedup("purge", replace=True)
    with deploy("first", dedup=dedup) as task:
        task.dispatch(7, True)
    with deploy("inserted", dedup=dedup) as task:
        task.dispatch(7, True)
        assert run_all() == [False]


@pytest.mark.server
@pytest.mark.parametrize("rerun", [True, False])
def test_rerun_is_refused_beside_moved_arguments(rerun):
    dedup = Dedup("purge", replace=True, rerun=rerun)
    with deploy("first", dedup=dedup) as task:
        job = task.dispatch(7, True).job
        claim()
    before = row(job)
    with (
        deploy("inserted", dedup=dedup) as task,
        pytest.raises(TypeError, match=f"{MOVED}. Dispatch again once job {job.pk}"),
    ):
        task.dispatch(7, True)
    assert row(job) == before


def test_steps_are_not_kept_beside_moved_arguments_of_a_rerun():
    with deploy("first") as task:
        task.dispatch(7, True)
    Job.objects.update(rerun=True, next_args=[8, True], next_kwargs={})
    with deploy("inserted"), pytest.raises(TypeError, match=f"{MOVED}.*start over"):
        Job.objects.all().change(args=[7, False, True], kwargs={}, keep_steps=True)


# --- Schedules


@pytest.mark.server
def test_stored_schedule_is_broken_until_it_is_stored_again():
    with deploy("first") as task:
        Schedule.objects.put("hourly", task, every(hours=1, args=[7, True]))
    with deploy("inserted") as task:
        [(_, problem)] = _iter_schedule_problems("default")
        assert MOVED in problem
        for run in (fire, Schedule.objects.all().run_now):
            with pytest.raises(TypeError, match=MOVED):
                run()
        Schedule.objects.put("hourly", task, every(hours=1, args=[7, False, True]))
        fire()
        assert run_all() == [True]


def test_stored_schedule_survives_a_rename():
    with deploy("first") as task:
        Schedule.objects.put("hourly", task, every(hours=1, args=[7, True]))
    with deploy("renamed"):
        fire()
        assert run_all() == [True]


def test_declared_schedule_fires_only_with_the_code_that_declares_its_arguments():
    old, new = (every(hours=1, args=args) for args in ([7, True], [7, False]))
    with deploy("first", schedule=old):
        declare("default")
    with deploy("inserted", schedule=old):
        fire()
        assert run_all() == [False]
    with deploy("inserted", schedule=new):
        declare("default")
    with (
        deploy("first", schedule=old),
        pytest.raises(TypeError, match="for 'drafts' of purge would now go to"),
    ):
        fire()
