"""Tests for pausing and resuming queues concurrently and with real workers."""

import threading
import uuid

import pytest

from django_leasequeue import clock
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, run_together, together
from tests.support.job_rows import table
from tests.support.workers import SETTINGS, status_counts, with_worker_tasks

TURNS = 6


@pytest.fixture(autouse=True)
def registered_worker_tasks():
    with with_worker_tasks():
        yield


# --- Concurrent pauses and resumes


def test_only_one_concurrent_pause_or_resume_takes_effect():
    """Exactly one caller gets True and is recorded, even if the row doesn't exist yet."""
    for turn in range(TURNS):
        results = together(6, lambda n: Queue.objects.pause("mail", by=f"{n}"))
        assert sorted(results) == [False] * 5 + [True], results
        assert Queue.objects.get().paused_by == str(results.index(True))
        results = together(6, lambda n: Queue.objects.resume("mail", by=f"{n}"))
        assert sorted(results) == [False] * 5 + [True], results
        assert Queue.objects.get().resumed_by == str(results.index(True))
        if turn % 2:
            Queue.objects.all().delete()


def test_effective_pauses_and_resumes_alternate():
    """Among the calls that return True, pauses and resumes strictly alternate."""

    def work(number):
        verb = Queue.objects.resume if number % 2 else Queue.objects.pause
        return sum(verb("mail") for _ in range(TURNS))

    for _ in range(3):
        Queue.objects.all().delete()
        counts = together(6, work)
        surplus = sum(counts[::2]) - sum(counts[1::2])
        assert surplus == Queue.objects.get().is_paused


# --- Claims


def test_claim_started_after_pause_skips_queue():
    """No claim that starts after a pause takes the queue's jobs; other queues continue."""
    for name in ("mail", "post"):
        JobFactory.create_batch(5, queue=name)
    done = threading.Event()
    # For each claim, this holds its start time (clock.now()) and the queues of its jobs.
    claim_log = []

    def since(instant):
        return [queues for began, queues in list(claim_log) if began > instant]

    def toggle():
        try:
            for _ in range(TURNS):
                assert Queue.objects.pause("mail")
                paused_at = clock.now()
                eventually(lambda instant=paused_at: len(since(instant)) >= 4)
                assert "mail" not in set().union(*since(paused_at))
                assert Queue.objects.resume("mail")
                resumed_at = clock.now()
                eventually(
                    lambda instant=resumed_at: {"mail", "post"} in since(instant)
                )
        finally:
            done.set()

    def work():
        while not done.is_set():
            token, began = uuid.uuid4(), clock.now()
            claim = Job.objects.claim(QueueSelection(), 100, token, "host:1")
            claim_log.append((began, {job.queue for job in claim.jobs}))
            held = {job.id for job in claim.jobs}
            while held:  # release() skips rows that another session has locked.
                held -= Job.objects.release(token)

    run_together([toggle, work, work])
    assert status_counts() == {Status.PENDING: 10}


# --- Workers


def wait_for_success(jobs, process):
    def all_have():
        assert process.is_running, process.output
        seen = {row["status"] for pk, row in table().items() if pk in jobs}
        assert seen == {Status.SUCCEEDED}, seen
        return True

    eventually(all_have)


def dispatch_jobs(queue, count):
    """Dispatch `count` fast jobs and return their ids."""
    specs = [tasks.add.using(queue=queue).spec(1, number) for number in range(count)]
    return {dispatch.job.pk for dispatch in Job.objects.dispatch_many(specs)}


@pytest.mark.spread
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_workers_start_no_job_of_paused_queue(worker_process, announcement, mode):
    """Running jobs and other queues continue; resuming starts the waiting jobs."""
    process = worker_process(mode, settings=SETTINGS)
    Job.objects.dispatch(
        tasks.announce_then_wait, args=[announcement.path], queue="mail"
    )
    announcement.wait()
    assert Queue.objects.pause("mail", by="ann")
    # Once this job has run, any claim that started before the pause has finished.
    wait_for_success(dispatch_jobs("post", 1), process)
    held = dispatch_jobs("mail", 20)
    wait_for_success(dispatch_jobs("post", 20), process)
    announcement.release()
    eventually(lambda: status_counts()[Status.SUCCEEDED] == 22)
    wait_for_success(dispatch_jobs("post", 20), process)
    assert {table()[pk]["claims"] for pk in held} == {0}
    assert Queue.objects.resume("mail", by="ann")
    wait_for_success(held, process)


def test_jobs_claimed_ahead_are_released_after_pause(
    worker_process, announcement, tmp_path
):
    """A job claimed ahead may start for one second; once released it isn't claimed again."""
    modules = [*SETTINGS["TASK_MODULES"], "tests.support.tasks.claim_far_ahead"]
    process = worker_process("--threads=1", settings={"TASK_MODULES": modules})
    # Run fast jobs first so that the worker starts claiming ahead.
    wait_for_success(dispatch_jobs("mail", 50), process)
    path = tmp_path / "runs"
    first = tasks.announce_then_wait.using(queue="mail", priority=1)
    behind = tasks.record_run.using(queue="mail")
    specs = [behind.spec(str(path), f"{number}") for number in range(5)]
    done = Job.objects.dispatch_many([first.spec(announcement.path), *specs])
    blocking, *held = [dispatch.job.pk for dispatch in done]
    announcement.wait()

    def claimed_ahead():
        return {table()[pk]["claims"] for pk in held} == {1}

    eventually(claimed_ahead)
    assert Queue.objects.pause("mail")
    eventually(lambda: {table()[pk]["status"] for pk in held} == {Status.PENDING})
    announcement.release()
    wait_for_success({blocking, *dispatch_jobs("post", 20)}, process)
    assert claimed_ahead()
    assert not path.exists()
    assert Queue.objects.resume("mail")
    wait_for_success(set(held), process)
    assert len(path.read_text().split()) == 5
