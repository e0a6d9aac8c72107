"""Tests for timed pauses that race with other calls, and with real workers."""

from datetime import UTC, datetime
from functools import partial
from uuid import uuid4

import pytest
from django.db import connection, transaction

from django_leasequeue.db import DatabaseNow
from django_leasequeue.limits.queue_pauses import clear_ended_pauses
from django_leasequeue.models import Job, Queue
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually, in_thread
from tests.support.interleavings import Actor, explore
from tests.support.job_rows import WORKER, ids, row
from tests.support.tasks import pausing

SOONER, LATER = datetime(2049, 1, 1, tzinfo=UTC), datetime(2050, 1, 1, tzinfo=UTC)


@pytest.fixture
def actors():
    both = [
        Actor(
            name,
            should_skip_stop=lambda sql: (
                "leasequeue_queue" not in sql and sql.startswith("SELECT")
            ),
        )
        for name in ("first", "second")
    ]
    yield both
    for actor in both:
        actor.close()


def create_ended_pause(name="mail"):
    Queue.objects.create(
        name=name, paused_at=DatabaseNow(-20), paused_until=DatabaseNow(-10)
    )


def pause_until(end):
    return partial(Queue.objects.pause, "mail", until=end, by=str(end))


@pytest.mark.parametrize("end", [LATER, None], ids=["timed", "open-ended"])
def test_longer_pause_wins_in_every_interleaving(actors, end):
    def prepare():
        Queue.objects.all().delete()
        return pause_until(SOONER), pause_until(end)

    seen = set()
    for outcomes, schedule in explore(actors, prepare):
        queue = Queue.objects.paused().get()
        assert (queue.resumes_at, queue.paused_by) == (end, str(end)), schedule
        seen.add(tuple(outcomes))
    assert seen == {(True, True), (False, True)}


@pytest.mark.parametrize("end", [LATER, None], ids=["timed", "open-ended"])
def test_clearing_an_ended_pause_never_ends_a_new_one(actors, end):
    def prepare():
        Queue.objects.all().delete()
        create_ended_pause()
        return partial(clear_ended_pauses, Job.objects.all()), pause_until(end)

    for outcomes, schedule in explore(actors, prepare):
        assert tuple(outcomes) == (None, True), schedule
        assert [queue.resumes_at for queue in Queue.objects.paused()] == [end], schedule


def test_claim_does_not_wait_for_the_locked_row_of_an_ended_pause():
    if connection.vendor == "sqlite":
        pytest.skip("SQLite allows one writer at a time")

    def claim_twice():
        return [
            Job.objects.claim(QueueSelection(), 5, uuid4(), WORKER) for _ in range(2)
        ]

    job = JobFactory(queue="mail")
    for name in ("mail", "post"):
        create_ended_pause(name)
    with transaction.atomic():
        Queue.objects.pause("mail")
        with in_thread(claim_twice) as call:
            first, second = call.result()
    assert ids(first.jobs) == [job.pk]
    # Otherwise a worker would poll in a tight loop, and a drain would not end.
    assert second.seconds_until_due > 0
    assert Queue.objects.get(paused_at__isnull=False).name == "mail"


def test_idle_worker_wakes_when_the_pause_of_its_task_ends(worker_process, settings):
    settings.LEASEQUEUE = {"TASK_MODULES": [pausing.__name__]}
    job = pausing.throttled.dispatch(1).job
    modules = [pausing.__name__, "tests.support.tasks.no_other_wakeups"]
    worker_process(
        "--in-process",
        settings={"TASK_MODULES": modules, "POLL_INTERVAL": 10 * DEADLINE},
    )
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    queue = Queue.objects.get()
    assert queue.paused_at is None
    assert row(job)["last_attempted_at"] >= queue.resumed_at
