"""Costs with real workers, which compete for one rate from two queues."""

import random
from datetime import timedelta

import pytest

from django_leasequeue import Rate
from django_leasequeue.models import Job
from tests.support.helpers import eventually
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

LIMIT, PERIOD = 100_000, timedelta(seconds=1)


def test_no_window_exceeds_the_limit(worker_process):
    rng = random.Random(1)
    costs = [rng.randint(1, 4_000) for _ in range(200)]
    costs[50::50] = [LIMIT, LIMIT // 2, LIMIT // 2]
    Job.objects.dispatch_many(
        add.using(
            rate=[
                Rate("tokens", LIMIT, PERIOD, cost=cost),
                Rate("requests", 60, PERIOD),
            ],
            queue=rng.choice("ab"),
        ).spec(cost, 0)
        for cost in costs
    )
    for queues in ("a", "b", "a,b"):
        worker_process("--in-process", "--threads=8", f"--queues={queues}")
    eventually(lambda: Job.objects.filter(status="succeeded").count() == len(costs))

    starts = list(Job.objects.values_list("last_attempted_at", "result"))
    for end, _ in starts:
        window = [cost for at, cost in starts if end - PERIOD < at <= end]
        assert sum(window) <= LIMIT
        assert len(window) <= 60
    # Waiting takes no claims.
    assert set(Job.objects.values_list("claims", flat=True)) == {1}
