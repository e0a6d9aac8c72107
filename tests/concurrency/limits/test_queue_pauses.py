"""Tests for timed pauses that race with other calls, and with real workers."""

from datetime import UTC, datetime
from functools import partial

import pytest

from django_leasequeue.models import Queue
from django_leasequeue.states import Status
from tests.support.helpers import DEADLINE, eventually
from tests.support.interleavings import Actor, explore
from tests.support.job_rows import row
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


def test_idle_worker_wakes_when_the_pause_of_its_task_ends(worker_process, settings):
    settings.LEASEQUEUE = {"TASK_MODULES": [pausing.__name__]}
    job = pausing.throttled.dispatch(1).job
    modules = [pausing.__name__, "tests.support.tasks.no_other_wakeups"]
    worker_process(
        "--in-process",
        settings={"TASK_MODULES": modules, "POLL_INTERVAL": 10 * DEADLINE},
    )
    eventually(lambda: row(job)["status"] == Status.SUCCEEDED)
    assert row(job)["last_attempted_at"] >= Queue.objects.get().resumes_at
