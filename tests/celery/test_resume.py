"""resume() for a Celery canvas, whose jobs aren't linked by `after`."""

import pytest
from celery import chain, chord, shared_task

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.celery.shop.tasks import add, total

pytestmark = pytest.mark.django_db
outages = []


@shared_task
def fail_during_outage(value):
    if outages:
        raise ValueError(outages.pop())
    return value


def fail_and_resume(canvas):
    outages[:] = ["down"]
    result = canvas.delay()
    run_jobs(raises=False)
    assert result.state == "FAILURE"
    assert Job.objects.filter(status="failed").resume().retried
    run_jobs(raises=False)
    return result


def test_chain_continues():
    result = fail_and_resume(chain(add.s(1, 2), fail_during_outage.s(), add.s(4)))
    assert result.app.AsyncResult(result.id).get(timeout=0.1) == 7


def test_body_of_failed_chord_does_not_run():
    result = fail_and_resume(chord([add.s(1, 2), fail_during_outage.s(3)], total.s()))
    assert result.app.AsyncResult(result.id).state == "FAILURE"
    assert not Job.objects.filter(task=total.name).exists()
