"""resume() for a Celery canvas, whose jobs aren't linked by `after`."""

from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from celery import chain, chord, shared_task
from django.core.management import call_command
from django.urls import reverse

from django_leasequeue.contrib.celery.messages import is_in_chord_header
from django_leasequeue.models import Job
from tests.celery.helpers import run_all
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
    run_all()
    assert result.state == "FAILURE"
    assert Job.objects.filter(status="failed").resume().retried
    run_all()
    return result


def test_chain_continues():
    result = fail_and_resume(chain(add.s(1, 2), fail_during_outage.s(), add.s(4)))
    assert result.app.AsyncResult(result.id).get(timeout=0.1) == 7


def test_body_of_failed_chord_does_not_run():
    with pytest.warns(RuntimeWarning, match=r"header of a chord: job \d+"):
        result = fail_and_resume(
            chord([add.s(1, 2), fail_during_outage.s(3)], total.s())
        )
    assert result.app.AsyncResult(result.id).state == "FAILURE"
    assert not Job.objects.filter(task=total.name).exists()


def test_aresume_warns_before_it_writes_and_retry_does_not_warn():
    outages[:] = ["down"]
    chord([fail_during_outage.s(3), add.s(1, 2)], total.s()).delay()
    run_all()
    failed = Job.objects.filter(status="failed")
    with pytest.raises(RuntimeWarning, match="header of a chord"):
        async_to_sync(failed.aresume)(keep_steps=True)
    assert failed.retry().retried


@pytest.mark.parametrize(
    ("build_canvas", "is_warned"),
    [
        (lambda task: chord([add.s(1, 2), task.s(3)], total.s()), True),
        (lambda task: chord([add.s(1, 2), task.s(3) | add.s(1)], total.s()), True),
        (lambda task: chord([add.s(1, 2), task.s(b"\xff")], total.s()), True),
        (lambda task: task.s(3) | chord([add.s(1), add.s(2)], total.s()), False),
        (lambda task: chord([add.s(1, 2), add.s(3, 4)], task.s()), False),
    ],
    ids=["header", "chain in header", "serialized", "before the chord", "body"],
)
def test_resume_warns_about_the_header_of_a_chord(
    admin_client, build_canvas, is_warned
):
    outages[:] = ["down"]
    build_canvas(fail_during_outage).delay()
    run_all()
    pk = Job.objects.get(status="failed").pk
    page = admin_client.get(reverse("admin:leasequeue_job_resume", args=[pk]))
    errors = StringIO()
    call_command("jobs", "resume", pk, "--yes", stdout=StringIO(), stderr=errors)
    assert ("header of a chord:" in page.text) is is_warned
    assert (
        f"header of a chord: {pk}" in " ".join(errors.getvalue().split())
    ) is is_warned


@pytest.mark.parametrize("meta", [None, {}, {"celery": "yes"}, {"celery": True}])
def test_foreign_meta_is_no_chord(meta):
    assert not is_in_chord_header(meta)
