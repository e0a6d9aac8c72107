"""Tests for the prediction that makes a timed worker wait for a rate limit."""

from dataclasses import replace

import pytest

from django_leasequeue import Rate
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import LimitKey, Queue
from django_leasequeue.models.line import WaitingLine
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.child.rate_forecast import will_rate_allow_a_job
from tests import tasks
from tests.database.jobs.why.test_obstacles import WORKER_OPTIONS

pytestmark = pytest.mark.server

HOUR = 3600


def test_counts_only_jobs_that_the_worker_can_start_in_time():
    for _ in range(2):
        tasks.add.using(rate=Rate("api", 1, per=HOUR)).dispatch(1, 2)
    run_jobs()
    assert will_rate_allow_a_job(WORKER_OPTIONS, 2 * HOUR)
    # A long line is polled this soon.
    WaitingLine.objects.update(wake_at=DatabaseNow(1))
    assert not will_rate_allow_a_job(WORKER_OPTIONS, HOUR / 2)
    assert not will_rate_allow_a_job(replace(WORKER_OPTIONS, queues="mail"), 2 * HOUR)
    Queue.objects.pause("default")
    assert not will_rate_allow_a_job(WORKER_OPTIONS, 2 * HOUR)


def test_obeys_pauses_and_overrides():
    for cost in (2, 3):
        tasks.add.using(rate=Rate("api", 4, per=HOUR, cost=cost)).dispatch(1, 2)
    run_jobs()
    WaitingLine.objects.update(wake_at=DatabaseNow(1))
    LimitKey.objects.override("api", 5)
    assert will_rate_allow_a_job(WORKER_OPTIONS, HOUR / 2)
    # The job now costs more than the limit, so it needs an empty window.
    LimitKey.objects.override("api", 2)
    assert not will_rate_allow_a_job(WORKER_OPTIONS, HOUR / 2)
    assert will_rate_allow_a_job(WORKER_OPTIONS, 2 * HOUR)
    LimitKey.objects.pause("api")
    assert not will_rate_allow_a_job(WORKER_OPTIONS, 2 * HOUR)
