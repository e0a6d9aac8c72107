"""Tests of the button "Show stack" and its page. The tests play the worker."""

import pytest
from django.db import connection, connections
from django.test import Client

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, StackRequest
from django_leasequeue.monitoring import stack_requests
from tests.admin.action_requests import grant_permissions
from tests.support.factories import JobFactory

JOBS = "/admin/leasequeue/job/"
HOSTILE = "<script>\u202e"
REPLY = {
    "stack": f"in charge {HOSTILE}",
    "keeps_log": True,
    "log": {
        "log": [{"level": "INFO", "logger": "shop", "message": f"Calling {HOSTILE}"}]
    },
}


@pytest.fixture
def job():
    return JobFactory(leased=True, worker=HOSTILE)


def ask(client, job):
    """Press the button, and return the URL of the page that waits for the reply."""
    response = client.post(f"{JOBS}{job.pk}/stack/")
    assert response.status_code == 302
    return response.url


def test_page_reloads_until_it_shows_the_escaped_reply(admin_client, job):
    url = ask(admin_client, job)
    assert admin_client.get(url)["Refresh"] == "1"
    StackRequest.objects.update(reply=REPLY)
    # The reply stays readable after the job has ended.
    Job.objects.update(processing_token=JobFactory(leased=True).processing_token)
    response = admin_client.get(url)
    assert not response.has_header("Refresh")
    for text in ("in charge ", "Calling ", "<bdi>"):
        assert f"{text}&lt;script&gt;\\u202e" in response.text
    StackRequest.objects.update(reply={**REPLY, "keeps_log": False, "log": {}})
    assert "Set LOG_RECORDS" in admin_client.get(url).text
    assert StackRequest.objects.count() == 1


@pytest.mark.parametrize(("age", "text"), [(11, "may be dead"), (601, "has expired")])
def test_page_stops_waiting(admin_client, job, age, text):
    url = ask(admin_client, job)
    StackRequest.objects.update(requested_at=DatabaseNow(-age))
    response = admin_client.get(url)
    assert not response.has_header("Refresh")
    assert text in response.text
    assert "Ask again" in response.text


def test_button_and_page_need_both_permissions(client, user, job):
    stack_url, job_url = f"{JOBS}{job.pk}/stack/", f"{JOBS}{job.pk}/change/"
    assert stack_url not in client.get(job_url).text
    assert (
        client.post(stack_url).status_code == client.get(stack_url).status_code == 403
    )
    grant_permissions(user, "view_job", "view_job_arguments")
    assert f'formaction="{stack_url}"' in client.get(job_url).text
    assert "Show stack" not in client.get(f"{JOBS}{JobFactory().pk}/change/").text
    url = ask(client, job)
    user.user_permissions.remove(user.user_permissions.get(codename="view_job"))
    assert client.get(url).status_code == 403


def test_only_a_post_with_a_csrf_token_asks(admin_client, admin_user, job):
    client = Client(enforce_csrf_checks=True)
    client.force_login(admin_user)
    assert client.post(f"{JOBS}{job.pk}/stack/").status_code == 403
    assert "Show stack" in client.get(f"{JOBS}{job.pk}/stack/").text
    assert not StackRequest.objects.exists()


def test_wrong_jobs_and_requests(admin_client, job):
    query = ask(admin_client, job).partition("?")[2]
    StackRequest.objects.update(reply=REPLY)
    other = f"{JOBS}{JobFactory().pk}/stack/"
    assert "has expired" in admin_client.get(f"{other}?{query}").text
    assert "has expired" in admin_client.get(f"{other}?request={10**30}").text
    assert admin_client.get(f"{other}?request=x").status_code == 400
    assert "is not running" in admin_client.post(other).text
    assert (
        "There is no job"
        in admin_client.post(f"{JOBS}{10**30}/stack/", follow=True).text
    )


@pytest.mark.django_db(transaction=True)
def test_atomic_requests_do_not_apply(admin_client, job, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    monkeypatch.setattr(
        stack_requests, "request_stack", lambda *_: int(connection.in_atomic_block)
    )
    assert ask(admin_client, job).endswith("?request=0")


class JobsInOtherDatabase:
    """A router whose replica, "default", has none of the queue's rows."""

    def db_for_write(self, model, **hints):
        return "other" if model._meta.app_label == "leasequeue" else None

    def db_for_read(self, model, **hints):
        return "default"


@pytest.mark.django_db(databases=["default", "other"])
def test_request_and_reply_use_the_primary_database_of_the_jobs(
    admin_client, job, settings
):
    Job.objects.using("other").bulk_create([job])
    Job.objects.using("default").update(
        processing_token=JobFactory(leased=True).processing_token
    )
    settings.DATABASE_ROUTERS = [JobsInOtherDatabase()]
    url = ask(admin_client, job)
    assert admin_client.get(url).has_header("Refresh")
    assert StackRequest.objects.using("other").update(reply=REPLY) == 1
    assert "in charge" in admin_client.get(url).text
