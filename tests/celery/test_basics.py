"""A first example of each thing that a Celery project does, through the bridge."""

from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import uuid4

import pytest
from celery import chain, chord

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.celery.shop.tasks import add, echo, fail, retry_until, total

pytestmark = pytest.mark.django_db


def test_delay_stores_a_job_under_the_name_of_the_task():
    result = add.delay(1, y=2)

    job = Job.objects.get()
    assert (job.task, job.args, job.kwargs) == (add.name, [1], {"y": 2})
    assert (job.queue, job.group) == ("celery", f"celery:{result.id}")
    assert result.state == "PENDING"
    run_jobs()
    assert result.get() == Job.objects.get().result == 3


@pytest.mark.parametrize(
    "value",
    [
        uuid4(),
        datetime(2027, 1, 2, 3, tzinfo=UTC),
        {"due": [date(2027, 1, 2), Decimal("1.10")]},
        b"\xff\x00",
        "a\x00b",
        float("inf"),
        2**70,
    ],
    ids=lambda value: type(value).__name__,
)
def test_values_of_celerys_json_survive_as_arguments_and_results(value):
    result = echo.delay(value)
    run_jobs()
    assert result.get() == value


def test_failure_is_raised_with_its_arguments():
    result = fail.delay()
    run_jobs(raises=False)
    with pytest.raises(KeyError) as caught:
        result.get()
    assert caught.value.args == ("sku", 7)
    assert Job.objects.get().errors[0]["exception_class"] == "builtins.KeyError"


def test_retry_is_another_attempt_of_the_same_job():
    result = retry_until.delay(2)
    run_jobs(raises=False)
    assert result.state == "RETRY"
    run_jobs(through=600, raises=False)
    assert result.get() == 2
    assert Job.objects.get().attempts == 3


def test_chain_passes_results_on():
    result = chain(add.s(1, 2), add.s(3), add.s(4)).delay()
    run_jobs()
    assert (result.get(), result.parent.get()) == (10, 6)


def test_chord_gets_the_results_of_its_header():
    result = chord([add.s(1, 1), add.s(2, 2) | add.s(1)], total.s()).delay()
    run_jobs(through=10)
    assert result.get() == 7


def test_revoke_cancels_a_pending_job():
    result = add.delay(1, 2)
    result.revoke()
    assert (result.state, Job.objects.get().status) == ("REVOKED", "cancelled")
