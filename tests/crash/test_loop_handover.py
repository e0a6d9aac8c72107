"""Loops that release their jobs, to continue in another process or with a new time limit."""

import pytest

from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.worker.supervisor.child_process import can_measure_memory
from tests.support.helpers import DEADLINE
from tests.support.tasks import moving_tasks as tasks


@pytest.fixture
def worker(worker_process, settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    return lambda *arguments: worker_process(*arguments, settings=tasks.SETTINGS)


def finish(process, job, announcement, items="ab"):
    """Assert that each item runs once. Return the number of processes, and the releases."""
    announcement.release(len(items))
    assert process.wait() == 0
    job.refresh_from_db()
    assert (job.status, job.attempts, job.errors) == ("succeeded", 1, [])
    pids, seen = zip(*(announcement.wait().split() for _ in items), strict=True)
    assert "".join(seen) == items and announcement.is_silent()
    return len(set(pids)), [entry["why"] for entry in events.parse_events(job.events)]


def test_loop_moves_after_max_jobs(worker, announcement):
    job = tasks.move.dispatch(announcement.path).job
    tasks.do_nothing.dispatch()
    process = worker("--drain", "--threads=2", "--max-jobs=2")
    assert finish(process, job, announcement) == (2, ["process_replaced"])


@pytest.mark.slow
@pytest.mark.skipif(not can_measure_memory(), reason="Needs /proc")
def test_first_job_of_process_moves_after_max_memory(worker, announcement):
    job = tasks.move.dispatch(announcement.path).job
    process = worker("--drain", "--max-memory=1")
    assert finish(process, job, announcement) == (2, ["process_replaced"])


@pytest.mark.parametrize(
    "end", ["--drain", pytest.param("--stop-after=1", marks=pytest.mark.slow)]
)
def test_worker_finishes_loop_that_left_isolation(worker, announcement, end):
    job = tasks.move.dispatch(announcement.path).job
    Job.objects.update(suspect=1, recoveries=1)
    assert finish(worker(end), job, announcement) == (2, ["isolation"])


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["--in-process"]])
def test_next_suspect_does_not_wait_for_loop(worker, announcement, arguments):
    job = tasks.move.dispatch(announcement.path).job
    other = tasks.do_nothing.dispatch().job
    Job.objects.update(suspect=1, recoveries=1)
    process = worker("--drain", *arguments)
    announcement.release()
    other.wait(DEADLINE)
    assert finish(process, job, announcement)[1] == ["isolation"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "suspect"),
    [("--job={}", 1), ("--in-process --stop-after=1", 1), ("--drain --max-jobs=1", 0)],
)
def test_loop_stays_without_a_better_process(worker, announcement, arguments, suspect):
    job = tasks.move.dispatch(announcement.path, wait_for_reason=False).job
    Job.objects.update(suspect=suspect)
    process = worker(*arguments.format(job.pk).split())
    assert finish(process, job, announcement) == (1, [])


@pytest.mark.parametrize(
    "argument", ["--job={}", pytest.param("--drain", marks=pytest.mark.slow)]
)
def test_loop_continues_with_new_time_limit(worker, announcement, argument):
    job = tasks.approach_time_limit.dispatch(announcement.path).job
    process = worker(argument.format(job.pk))
    assert finish(process, job, announcement, "abc") == (1, ["timeout_near"])
    assert job.claims == 3
