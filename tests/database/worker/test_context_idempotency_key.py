"""Tests that JobContext.idempotency_key is equal only for repeats of the same work."""

from datetime import UTC, datetime, timedelta

import pytest

from django_leasequeue import Dedup, Retry, Snooze
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Released, Succeeded
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, temporary_task
from tests.support.task_runs import make_claimed_job, make_context
from tests.tasks import add

pytestmark = pytest.mark.django_db
CREATED = datetime(2026, 1, 2, 3, 4, 5, 678_000, tzinfo=UTC)


def next_key(outcome=None):
    [job] = claim()
    Job.objects.settle([(job, outcome or Released())])
    return make_context(job).idempotency_key


def test_key_is_stable_across_crash_snooze_and_retry():
    keys = []

    async def work(context):
        keys.append(context.idempotency_key)
        if len(keys) in (2, 3):
            raise (Snooze if len(keys) == 2 else Retry)(0)

    with temporary_task(work, name="tests.work", takes_context=True) as task:
        task.using(max_attempts=2).dispatch()
        with simulate_crash():
            run_jobs(through=1)
    assert keys == keys[:1] * 4


def test_key_differs_per_job_and_per_round():
    Job.objects.dispatch_many([add.spec(1, 2), add.spec(1, 2)])
    jobs = claim()
    Job.objects.settle([(job, Succeeded()) for job in jobs])
    Job.objects.filter(pk=jobs[0].id).retry(keep_steps=False)
    assert len({next_key(), *[job.idempotency_key for job in jobs]}) == 3


def test_only_new_arguments_change_key_within_round():
    replacing = add.using(dedup=Dedup("sum", replace=True))
    replacing.dispatch(1, 2)
    first = next_key()
    replacing.dispatch(1, 2)
    Job.objects.all().change(priority=5, queue="night")
    assert next_key() == first
    Job.objects.all().change(queue="default")
    replacing.dispatch(1, 3)
    replaced = next_key()
    Job.objects.all().change(args=[1, 4])
    assert len({first, replaced, next_key()}) == 3
    assert Job.objects.get().round == 1


def test_key_ignores_keyword_argument_order():
    one, other = (
        make_claimed_job(kwargs='{"a":1,"b":2}'),
        make_claimed_job(kwargs='{"b": 2, "a": 1}'),
    )
    assert one.idempotency_key == other.idempotency_key


def test_key_differs_for_jobs_with_reused_id():
    keys, later = set(), CREATED + timedelta(milliseconds=1)
    for nonce, at in (1, CREATED), (2, CREATED), (None, CREATED), (None, later):
        Job.objects.all().delete()
        JobFactory(id=41, nonce=nonce, created_at=at)
        keys.add(next_key())
    assert len(keys) == 4


@pytest.mark.parametrize("limit", [1, 60])
@pytest.mark.parametrize(
    "nonce, key",
    [
        (2**53 - 1, "f5f2ce6508698d200886e2e919492546"),
        (None, "20407f5b02c80e3ad36225fd04f808b2"),
    ],
)
def test_key_is_stable_across_releases_and_databases(nonce, key, limit):
    JobFactory(id=41, nonce=nonce, created_at=CREATED)
    [job] = claim(limit)
    assert job.idempotency_key == key
