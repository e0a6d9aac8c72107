"""The Change page repeats a job's finished steps only if the user says so."""

import pytest

from django_leasequeue.backoff import Fixed
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.admin.action_requests import hidden_fields, log_entries, request_action
from tests.admin.pages import JOBS, page
from tests.support.job_rows import row, temporary_task

pytestmark = pytest.mark.server

CORRECTED = {"args": '[7, "right"]'}


@pytest.fixture
def payments():
    return []


@pytest.fixture
def keys():
    return []


@pytest.fixture
def job(payments, keys):
    """Yield a pending job whose payment succeeds, and whose label fails."""

    def print_label(address):
        if address != "right":
            raise OSError

    def ship(context, order, address):
        keys.append(context.idempotency_key)
        context.step("payment", payments.append, order)
        context.step("label", print_label, address)

    with temporary_task(
        ship, takes_context=True, max_attempts=5, backoff=Fixed(3600)
    ) as task:
        yield task.dispatch(7, "wrong").job


def run():
    Job.objects.all().run_now()
    run_jobs(raises=False)


def open_form(client, job, place="page"):
    """Return the page's HTML, and a function that submits values and returns the next page."""
    url = f"{JOBS}{job.pk}/modify/" if place == "page" else JOBS
    html = request_action(client, "modify", job) if url == JOBS else page(client, url)
    fields = hidden_fields(html)
    return html, lambda **values: client.post(url, fields | values, follow=True).text


@pytest.mark.parametrize("place", ["page", "list"])
@pytest.mark.parametrize(
    ("answer", "paid", "logged"),
    [("True", [7], "Kept"), ("False", [7, 7], "Discarded")],
)
def test_page_names_the_steps_and_asks(
    admin_client, job, payments, place, answer, paid, logged
):
    run()
    html, submit = open_form(admin_client, job, place)
    assert "The finished steps include: payment</p>" in html
    assert html.count('name="keep_steps"') == 2 and " checked" not in html
    before = row(job)
    assert "Choose whether to keep the finished steps." in submit(**CORRECTED)
    assert row(job) == before
    assert "1 job was changed." in submit(**CORRECTED, keep_steps=answer)
    run()
    assert (row(job)["status"], payments) == ("succeeded", paid)
    assert log_entries()[0][1].endswith(f". {logged} any steps.")


@pytest.mark.parametrize(
    "values",
    [
        {"args": "[7]", "kwargs": '{"address": "wrong"}'},
        {"args": "[7]", "kwargs": '{"address": "wrong"}', "keep_steps": "False"},
        {"keep_steps": "False"},
    ],
    ids=["moved", "moved and answered", "answered"],
)
def test_same_values_lose_nothing(admin_client, job, payments, keys, values):
    run()
    _, submit = open_form(admin_client, job)
    assert "1 job was changed." in submit(**values, priority="5")
    run()
    assert payments == [7]
    assert keys[0] == keys[1]


@pytest.mark.parametrize("action", ["retry", "resume"])
def test_late_retry_does_not_repeat_a_corrected_job(
    admin_client, job, payments, action
):
    run()
    Job.objects.update(status="failed", finished_at=DatabaseNow())
    html = request_action(admin_client, action, job)
    Job.objects.all().retry()
    Job.objects.all().change(args=[7, "right"], keep_steps=True)
    run()
    # Not even a form without the shown states repeats it.
    for fields in hidden_fields(html), hidden_fields(html.replace('"states"', '"x"')):
        admin_client.post(JOBS, fields)
        assert (row(job)["status"], payments) == ("succeeded", [7])


def test_job_without_steps_gets_no_question(admin_client, job):
    html, submit = open_form(admin_client, job)
    assert "keep_steps" not in html and "finished steps" not in html
    assert "1 job was changed." in submit(**CORRECTED)


def test_steps_that_the_page_did_not_show_are_kept(admin_client, job):
    _, submit = open_form(admin_client, job)
    run()
    before = row(job)
    assert "Choose whether to keep" in submit(**CORRECTED)
    assert "no longer as the confirmation" in submit(**CORRECTED, keep_steps="False")
    assert row(job) == before
