"""Tests for the page of errors, and for filtering and searching the job list by error."""

import re
from html import unescape

import pytest

from django_leasequeue.admin import JobAdmin, base
from django_leasequeue.admin.job_list import job_range
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.monitoring.errors import error_groups, known_errors
from tests.admin.action_requests import (
    confirm_action,
    grant_permissions,
    hidden_fields,
    log_entries,
    request_action,
)
from tests.admin.pages import JOBS, listed_ids, page, page_queries
from tests.support.errors import (
    TASK,
    build_error,
    create_failed,
    create_waiting,
    get_cause_id,
)
from tests.support.factories import JobFactory

ERRORS = f"{JOBS}errors/"
DECLINED = build_error("shop.Declined", "card declined, not a KeyError")


def get_cause(client, job, query=""):
    causes = client.get(ERRORS + query).context["causes"]
    [cause] = [cause for cause in causes if cause["id"] == get_cause_id(job)]
    return cause


def follow(client, url):
    return listed_ids(client, url.removeprefix(JOBS))


def press(client, job, label):
    """Press a button of the job's cause. Return (URL, HTML) of the confirmation page."""
    forms = re.findall(
        r'<form method="post" action="(.*?)">(.*?)</form>', page(client, ERRORS)
    )
    [(url, form)] = [f for f in forms if get_cause_id(job) in f[0] and label in f[1]]
    data = dict(re.findall(r'name="(\w+)" value="([^"]*)"', form))
    return unescape(url), client.post(unescape(url), data).content.decode()


def create_near_misses():
    for create in (create_failed, create_waiting):
        create(build_error(), DECLINED)
        create(build_error(function="tax"))
        create(task=TASK.upper())
    create_failed(ago=2 * 86_400)
    JobFactory(succeeded=True, task=TASK, errors=[build_error()])


def test_counts_link_to_exactly_their_jobs(admin_client):
    create_near_misses()
    failed = [create_failed(queue=queue) for queue in ("default", "mail")]
    waiting = create_waiting()
    cause = get_cause(admin_client, waiting)
    in_queue = get_cause(admin_client, waiting, "?queue=mail&since=hour")
    assert (cause["failed"], cause["waiting"], cause["is_new"]) == ("2", "1", False)
    create_failed(ago=0)
    assert follow(admin_client, cause["failed_url"]) == [failed[1].pk, failed[0].pk]
    assert follow(admin_client, cause["waiting_url"]) == [waiting.pk]
    assert follow(admin_client, in_queue["failed_url"]) == [failed[1].pk]
    assert get_cause(admin_client, waiting, "?since=week")["failed"] == "4"


def test_retry_these_and_cancel_these(admin_client):
    create_near_misses()
    failed, changed, waiting = create_failed(), create_failed(), create_waiting()
    url, html = press(admin_client, failed, "Retry these")
    assert "Retry: 2 jobs" in html
    Job.objects.filter(pk=changed.pk).update(errors=[DECLINED], claims=2)
    confirm_action(admin_client, html, url)
    url, html = press(admin_client, waiting, "Cancel these")
    confirm_action(admin_client, html, url)
    assert log_entries() == [(failed.pk, "Retried."), (waiting.pk, "Cancelled.")]
    assert Job.objects.get(pk=changed.pk).status == "failed"


def test_list_after_a_retry_shows_the_jobs_that_fail_again(admin_client):
    job = create_failed()
    url, html = press(admin_client, job, "Retry these")
    url = admin_client.post(url, hidden_fields(html))["Location"]
    assert follow(admin_client, url) == []
    Job.objects.update(status="failed", finished_at=DatabaseNow(1))
    assert follow(admin_client, url) == [job.pk]


def test_run_now(client, user):
    grant_permissions(user, "run_job")
    create_near_misses()
    waiting = create_waiting()
    url, html = press(client, waiting, "Run now")
    confirm_action(client, html, url)
    assert [pk for pk, _text in log_entries()] == [waiting.pk]


@pytest.mark.parametrize("action", ["retry", "resume"])
def test_confirmation_names_the_cause(client, user, action):
    grant_permissions(user, "retry_job")
    job, _other = create_failed(DECLINED), create_failed()
    url = f"{JOBS}?error={get_cause_id(job)}"
    html = request_action(client, action, job, url=url, select_across="1")
    assert "Declined" in html
    assert "shop/prices.py:3 in total" in html
    assert "card declined" not in html
    assert "KeyError" not in html
    grant_permissions(user, "view_job_arguments")
    assert "card declined" in request_action(client, action, job, url=url)


def test_most_frequent_messages_are_counted(client, user):
    for message in ("CH", "CH", "CH", "NO", "NO", "SE", "FI", "<i>"):
        create_failed(build_error(message=message))
    html = page(client, ERRORS)
    assert "<bdi>CH" not in html
    assert "other messages" not in html
    grant_permissions(user, "view_job_arguments")
    html = page(client, ERRORS)
    counts = re.findall(r"(\d+)&nbsp;. <bdi>(.*?)</bdi>", html)
    assert counts == [("3", "CH"), ("2", "NO"), ("1", "&lt;i&gt;")]
    assert "and 2 with other messages" in html


def test_permissions(client, user):
    job = create_failed(DECLINED)
    create_waiting(DECLINED)
    html = page(client, ERRORS)
    assert "Declined" in html
    assert "shop/prices.py:3 in total" in html
    for text in ("card declined", "Retry these", "Cancel these", "Run now"):
        assert text not in html
    assert listed_ids(client, "?q=Declined&status__exact=failed") == [job.pk]
    assert listed_ids(client, "?q=card") == []
    page(client, f"{JOBS}?message=card", 403)
    grant_permissions(user, "view_job_arguments", "retry_job")
    html = page(client, ERRORS)
    assert "card declined" in html
    assert "Retry these" in html
    assert "Cancel these" not in html
    assert "Run now" not in html
    assert len(listed_ids(client, "?q=card")) == 2
    assert len(listed_ids(client, "?message=card")) == 2
    user.user_permissions.clear()
    page(client, ERRORS, 403)


@pytest.mark.parametrize("method", ["has_see_arguments_permission", "get_queryset"])
def test_subclass_can_hide_messages(admin_client, monkeypatch, method):
    create_failed(DECLINED)
    monkeypatch.setattr(JobAdmin, "has_summary_permission", lambda *args: True)
    monkeypatch.setattr(JobAdmin, method, lambda self, request: Job.objects.none())
    assert "card declined" not in page(admin_client, ERRORS)


def test_filter_and_search_by_error(admin_client):
    failed, waiting, declined = (
        create_failed(),
        create_waiting(),
        create_failed(DECLINED),
    )
    grouped = create_failed(DECLINED, group="import")
    known_errors.record_known_errors(Job.objects.order_by())
    assert 'href="?error=KeyError"' in page(admin_client, JOBS)
    assert listed_ids(admin_client, "?error=KeyError") == [waiting.pk, failed.pk]
    assert listed_ids(admin_client, "?error=KeyError&o=1") == [failed.pk, waiting.pk]
    assert listed_ids(admin_client, "?q=currency&state=retrying") == [waiting.pk]
    assert listed_ids(admin_client, "?q=charge&error=Declined") == [
        grouped.pk,
        declined.pk,
    ]
    assert listed_ids(admin_client, "?q=import&error=KeyError") == []
    assert listed_ids(admin_client, "?group=import&message=CARD") == [grouped.pk]
    assert listed_ids(admin_client, "?error=%00") == []


@pytest.mark.parametrize("query", ["?error=KeyError", "?q=currency"])
def test_list_continues_after_its_limit(admin_client, monkeypatch, query):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    monkeypatch.setattr(job_range, "MAX_INDEX_ENTRIES_READ", 1)
    jobs = [
        create_failed(e) for e in (build_error(), DECLINED, DECLINED, build_error())
    ]
    changelist = admin_client.get(JOBS + query).context["cl"]
    assert list(changelist.result_list) == [jobs[3]]
    assert listed_ids(admin_client, changelist.continue_search_url) == [jobs[0].pk]


@pytest.mark.parametrize("max_entries", [4, 20])
def test_link_finds_an_old_job_that_failed_during_a_mass_failure(
    admin_client, monkeypatch, max_entries
):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    monkeypatch.setattr(error_groups, "MAX_EXAMINED_JOBS", 2)
    monkeypatch.setattr(job_range, "MAX_INDEX_ENTRIES_READ", max_entries)
    rare = create_failed(DECLINED)
    for _ in range(6):
        create_failed(ago=60)
    assert follow(admin_client, get_cause(admin_client, rare)["failed_url"]) == [
        rare.pk
    ]


def test_page_says_when_it_stopped(admin_client, monkeypatch):
    monkeypatch.setattr(error_groups, "MAX_EXAMINED_JOBS", 2)
    for _ in range(4):
        create_failed()
        JobFactory()
    html = page(admin_client, ERRORS)
    for text in (
        "3 or more",
        "or earlier",
        "Only the latest failures",
        "Not all pending jobs",
    ):
        assert text in html


def test_queries_do_not_grow_with_the_causes(admin_client):
    create_failed()
    few = len(page_queries(admin_client, ERRORS))
    for number in range(8):
        create_failed(build_error(function=f"f{number}"), task=f"task{number}")
    assert len(page_queries(admin_client, ERRORS)) == few


def test_hostile_text_is_escaped(admin_client):
    text = '"><i>\u202e'
    error = build_error(text, text + "\ud800", function=text)
    job = create_failed(error, task=text, queue=text)
    html = page(admin_client, ERRORS)
    assert "<i>" not in html
    assert follow(admin_client, get_cause(admin_client, job)["failed_url"]) == [job.pk]


@pytest.mark.parametrize(
    "query", ["since=soon", "since=2999-01-01", "until=0001-01-01T12:00", "until=x"]
)
def test_invalid_period(admin_client, query):
    response = admin_client.get(f"{ERRORS}?{query}", follow=True)
    assert response.redirect_chain == [(ERRORS, 302)]
    assert 'class="error"' in response.content.decode()


def test_dashboard_links_to_the_page(admin_client):
    create_failed()
    assert f'href="{ERRORS}?since=hour"' in page(admin_client, f"{JOBS}dashboard/")
