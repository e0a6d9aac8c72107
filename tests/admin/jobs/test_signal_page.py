"""Tests for sending signals in the admin, and for the pages of jobs that sleep or wait."""

from decimal import Decimal
from unittest import mock

import pytest
from django.db import DatabaseError, connection, connections
from django.test import Client

from django_leasequeue.admin.jobs import signal_page
from django_leasequeue.models import Job
from tests.admin.action_requests import (
    confirm_action,
    grant_permissions,
    log_entries,
    request_action,
)
from tests.admin.jobs.test_stack_page import JobsInOtherDatabase
from tests.admin.pages import JOBS, field_text, get_job_page, page
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements, in_thread, paused
from tests.support.long_work import job_of
from tests.support.long_work_reports import (
    DAY,
    SECRET,
    advance,
    ask_every_other_day,
    make_sleeping_job,
    make_waiting_job,
    order_task_fixture,  # noqa: F401
)

pytestmark = pytest.mark.django_db


def get_url(job):
    return f"{JOBS}{job.pk}/signal/"


def send(client, job, **values):
    data = {"name": "approval", "value": "", "round": 1, **values}
    return client.post(get_url(job), data, follow=True)


def test_signal_needs_the_permission_and_is_sent_once(order_task, client, user):
    job = make_waiting_job(order_task)
    assert get_url(job) not in get_job_page(client, job)
    assert send(client, job).status_code == 403
    grant_permissions(user, "signal_job")
    assert get_url(job) in get_job_page(client, job)
    form = page(client, get_url(job))
    assert 'name="name" value="approval"' in form
    assert "that the task expects" in form

    html = send(client, job, value='Decimal("1.10")').text
    assert "The signal “approval” was sent." in html
    assert "sent by admin: ann" in field_text(html, "timeline")
    assert get_url(job) not in html
    assert "keeps its first value" in send(client, job, value="false").text
    assert log_entries() == [(job.pk, "Sent the signal “approval”.")]
    assert advance(job, through=15 * DAY).result == Decimal("1.10")

    assert "keeps its first value" in send(client, job).text
    job.retry(keep_steps=False)
    assert "restarted after this form was opened" in send(client, advance(job)).text
    assert job.why()[0].kind == "awaits_signal"


def test_page_of_job_without_open_steps_does_not_query_signals(admin_client):
    with mock.patch.object(signal_page, "load_awaited_signals") as load:
        get_job_page(admin_client, JobFactory())
    load.assert_not_called()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("rival", ["form", "restart"])
def test_form_that_is_overtaken_sends_nothing(admin_client, admin_user, rival):
    job, other_client, responses = JobFactory(), Client(), []
    other_client.force_login(admin_user)
    with (
        paused(signal_page, "load_awaited_signals", after=True) as pause,
        in_thread(lambda: responses.append(send(other_client, job, value="1"))),
    ):
        pause.wait()
        if rival == "form":
            send(admin_client, job, value="2")
        else:
            job.cancel()
            job.retry(keep_steps=False)
        pause.resume()
    values, message = (
        ([2], "keeps its first value") if rival == "form" else ([], "was restarted")
    )
    assert message in responses[0].text
    assert [step.result for step in job.steps.all()] == values
    assert len(log_entries()) == len(values)


def test_signal_before_the_first_run(admin_client):
    job = JobFactory()
    html = send(admin_client, job, name="<b>", value='""').text
    assert "not waiting for that name now" in html
    assert "not received" in field_text(html, "long_steps")
    assert "<b>" not in html
    assert job.steps.get().result == ""


def test_late_signal_is_refused(admin_client):
    with job_of(ask_every_other_day) as job:
        advance(job, through=1.5 * DAY)
        html = send(admin_client, job, value="7").text
        assert "not sent, since the wait for it has timed out" in html
        assert log_entries() == []
        advance(job, through=2.5 * DAY)
        assert "“approval” was sent" in send(admin_client, job, value="8").text
        assert advance(job).result == 8


def test_refusals(order_task, admin_client):
    job = make_waiting_job(order_task)
    for field, value in [
        ("name", ""),
        ("name", "a\0"),
        ("value", "yes"),
        ("value", "NaN"),
    ]:
        assert [*send(admin_client, job, **{field: value}).context["form"].errors] == [
            field
        ]
    job.steps.update(kind=None)
    assert "Rename one of them" in send(admin_client, job).text
    job.cancel()
    assert "The job has finished" in send(admin_client, job).text
    assert "The job has finished" in admin_client.get(get_url(job), follow=True).text
    Job.objects.all().remove()
    assert "no longer exists" in send(admin_client, job).text
    assert log_entries() == []


@pytest.mark.django_db(transaction=True)
def test_signal_and_log_entry_have_their_own_transaction(admin_client, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    job, in_transaction = JobFactory(), []
    with failing_statements(DatabaseError("disk full"), match="django_admin_log"):
        assert "safe to send it again" in send(admin_client, job).text
    assert not job.steps.exists()
    monkeypatch.setattr(
        signal_page,
        "continue_if_immediate",
        lambda *_: in_transaction.append(connection.in_atomic_block),
    )
    send(admin_client, job)
    assert (job.steps.count(), len(log_entries()), in_transaction) == (1, 1, [False])


def test_signal_continues_an_eager_job(order_task, admin_client, settings):
    job = make_waiting_job(order_task)
    settings.LEASEQUEUE = {"IMMEDIATE": "eager"}
    assert "received at" in field_text(send(admin_client, job).text, "long_steps")


@pytest.mark.django_db(databases=["default", "other"])
def test_router_chooses_the_database(admin_client, settings):
    job = JobFactory(using="other")
    settings.DATABASE_ROUTERS = [JobsInOtherDatabase()]
    assert "is stored until" in field_text(send(admin_client, job).text, "why")


@pytest.mark.parametrize(
    ("order_task", "permissions", "is_shown"),
    [
        ({}, ["view_job_arguments"], True),
        ({}, [], False),
        ({"redact": ["return"]}, ["view_job_arguments"], False),
    ],
    indirect=["order_task"],
)
def test_job_page_hides_values_like_step_results(
    order_task, client, user, permissions, is_shown
):
    grant_permissions(user, *permissions)
    html = get_job_page(client, make_sleeping_job(order_task))
    assert (SECRET in html, "last_key" in html) == (is_shown, is_shown)
    assert "trial" not in field_text(html, "steps")
    assert "loop items 5 done" in field_text(html, "long_steps")
    assert "sleep trial sleeping until" in field_text(html, "long_steps")


def test_run_now_warns_that_it_ends_no_sleep(order_task, admin_client):
    job, delayed = make_sleeping_job(order_task), JobFactory(scheduled=True)
    assert f"{job.pk}/run/" not in get_job_page(admin_client, job)
    warning = f"go back to waiting: {job.pk}."
    html = request_action(admin_client, "run", job, delayed)
    assert warning in html
    assert warning in confirm_action(admin_client, html)
