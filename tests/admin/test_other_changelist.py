"""The lists work with Django's own ChangeList, which a mixin's get_changelist() may return."""

from unittest import mock

import pytest
from django.contrib.admin.views.main import ChangeList

from django_leasequeue.admin import JobAdmin, QueueAdmin
from django_leasequeue.admin.job_list import job_filters
from django_leasequeue.admin.job_list.job_list import JobChangeList
from django_leasequeue.models import Job, Queue
from tests.admin.action_requests import confirm_action, job_statuses, request_action
from tests.admin.pages import JOBS, QUEUES, listed_ids, page
from tests.support.factories import JobFactory, make_worker


@pytest.fixture(autouse=True)
def plain_changelist(monkeypatch):
    for model_admin in JobAdmin, QueueAdmin:
        monkeypatch.setattr(model_admin, "get_changelist", lambda *args: ChangeList)


def create_failed_job(exception_class, message):
    error = {"exception_class": exception_class, "message": message}
    return JobFactory(failed=True, errors=[error])


def test_job_list_shows_its_columns(admin_client):
    JobFactory()
    JobFactory(leased=True, worker=make_worker(name="busy").name)
    create_failed_job("builtins.ValueError", "no stock")
    html = page(admin_client, JOBS)
    assert "busy (alive)" in html
    assert "ValueError: no stock" in html


def test_job_list_hides_messages_without_the_permission(client, user):
    create_failed_job("builtins.ValueError", "no stock")
    assert "no stock" not in page(client, JOBS)
    page(client, f"{JOBS}?message=stock", status=403)


def test_job_list_leaves_out_the_controls_of_our_changelist(admin_client):
    assert "leasequeue-shortcuts" not in page(admin_client, JOBS)


@pytest.mark.parametrize("query", ["?error=ValueError", "?message=stock", "?q=stock-7"])
def test_filters_and_search_select_only_their_jobs(admin_client, query):
    job = create_failed_job("builtins.ValueError", "no stock")
    Job.objects.update(group="stock-7")
    create_failed_job("builtins.KeyError", "price")
    assert listed_ids(admin_client, query) == [job.pk]


def test_action_skips_a_job_that_no_longer_matches(admin_client):
    jobs = JobFactory.create_batch(2, failed=True)
    url = f"{JOBS}?status__exact=failed"
    html = request_action(admin_client, "remove", *jobs, url=url)
    Job.objects.filter(pk=jobs[0].pk).retry()
    confirm_action(admin_client, html, url)
    assert job_statuses() == ["pending"]


def test_queue_list_shows_its_columns(admin_client):
    Queue.objects.pause("mail")
    JobFactory(queue="mail", leased=True)
    [queue] = admin_client.get(QUEUES).context["cl"].result_list
    assert str(queue.figures["running"]) == "1"


def test_our_changelist_keeps_the_filter_from_reading_every_error(admin_client):
    job = create_failed_job("builtins.ValueError", "no stock")
    create_failed_job("builtins.KeyError", "price")
    with (
        mock.patch.object(JobAdmin, "get_changelist", return_value=JobChangeList),
        mock.patch.object(job_filters, "ErrorFilter") as error_filter,
    ):
        assert listed_ids(admin_client, "?error=ValueError") == [job.pk]
    error_filter.assert_not_called()
