"""Tests for recording steps while another worker takes over the job."""

import threading
import uuid

import pytest
from django.db import connection, transaction
from django.db.models import F

from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job, Step
from tests.support.factories import JobFactory
from tests.support.helpers import BackgroundCall, run_together
from tests.support.job_rows import claim

# The time within which another session's write completes unless it is blocked.
UNBLOCKED_WRITE_SECONDS = 0.5


def step_names(job):
    return set(Step.objects.filter(job_id=job.id).values_list("name", flat=True))


@pytest.mark.parametrize("first", [True, False])
def test_no_step_is_recorded_after_takeover(first):
    """Right after its claim, the new worker sees every step of the previous run."""
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    JobFactory(claims=1, recoveries=1, suspect=1)
    [job] = claim()
    taken, seen = threading.Event(), []

    def take():
        queryset = Job.objects.filter(pk=job.id)
        queryset.update(processing_token=uuid.uuid4(), claims=F("claims") + 1)
        seen.append(step_names(job))
        taken.set()

    taking = BackgroundCall(take)
    with transaction.atomic():
        assert records.record_step(Job.objects.all(), job, "a", "1", 0.1, first=first)
        taking.thread.start()
        # The takeover waits for the row lock, so it can't read before the step is committed.
        is_taken = taken.wait(UNBLOCKED_WRITE_SECONDS)
    taking.result()
    assert not is_taken
    assert seen == [step_names(job)] == [{"a"}]


def test_workers_record_steps_concurrently():
    """Recording a step locks no other job's row."""
    JobFactory.create_batch(4)
    jobs = claim()

    def record(job):
        for number in range(25):
            assert records.record_step(
                Job.objects.all(), job, f"s{number}", "1", 0.1, first=True
            )

    run_together([lambda job=job: record(job) for job in jobs])
    assert [len(step_names(job)) for job in jobs] == [25] * 4
