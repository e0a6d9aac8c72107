"""Tests for the attributes of JobContext that come from the job's row."""

import pytest

from django_leasequeue import every
from django_leasequeue.models import Schedule
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db


def test_context_has_the_priority_schedule_and_tick():
    def describe(context):
        return [context.priority, context.schedule, context.tick]

    with temporary_task(describe, takes_context=True, priority=7) as task:
        job = task.using(priority=-3).dispatch().job
        Schedule.objects.put("report", task, every(hours=1))
        scheduled = run_jobs(through=3601, schedules=True)[-1].job
        assert job.wait() == [-3, None, None]
    assert scheduled.tick and scheduled.result == [7, "report", scheduled.tick]
