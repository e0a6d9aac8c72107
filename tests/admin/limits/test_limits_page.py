"""Tests for the page of limits, its forms, and the pause of a task on other pages."""

import re

import pytest
from django.contrib.admin.models import LogEntry
from django.utils.html import escape

from django_leasequeue import Rate
from django_leasequeue.admin import JobAdmin
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.testing import run_jobs
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import JOBS, page
from tests.support.factories import make_worker
from tests.support.job_rows import claim
from tests.tasks import add

LIMITS = f"{JOBS}limits/"


@pytest.fixture
def operator(user):
    grant_permissions(user, "view_job", "change_limits")


@pytest.fixture
def backlog():
    # The period is that of Celery's "7/m".
    rates = [Rate("api", 1, per=7200), Rate("api", 1500, per=60 / 7)]
    Job.objects.dispatch_many([add.using(rate=rates).spec(1, 2)] * 3)
    claim()


def get_links(client):
    """Return the links of the first row, by label."""
    return dict(client.get(LIMITS).context["limits"][0]["links"])


def confirm(client, url, **data):
    hidden = re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page(client, url))
    return client.post(url, dict(hidden) | data, follow=True)


def test_list_shows_figures_and_escapes(client, user, backlog):
    LimitKey.objects.pause("<b>key", by="<b>ann", reason="<b>why")
    LimitKey.objects.override("api", 2500, per=60 / 7)
    html = page(client, LIMITS)
    for text in ("rate per 8.571 s", "2,500", "instead of 1,500", "4 hours</time>"):
        assert text in html
    assert "<b>" not in html
    assert all(escape(text) in html for text in ("<b>key", "<b>ann", "<b>why"))
    assert f"{LIMITS}pause/" not in html
    assert "rate per" not in page(client, f"{LIMITS}?q=key")
    assert "rate per 7200 s" not in page(client, f"{LIMITS}?changed=1")
    assert "No limit matches" in page(client, f"{LIMITS}?q=%00")


def test_permissions(client, user, monkeypatch):
    assert client.post(f"{LIMITS}pause/", {"key": "a"}).status_code == 403
    grant_permissions(user, "view_job", "change_limits")
    page(client, f"{LIMITS}delete/", 404)
    page(client, f"{LIMITS}pause/?key=a")
    monkeypatch.setattr(JobAdmin, "has_summary_permission", lambda *_: False)
    page(client, LIMITS, 403)
    assert client.post(f"{LIMITS}pause/", {"key": "a"}).status_code == 403
    assert not LimitKey.objects.exists()


def test_links_change_the_limit_of_their_row_and_are_logged(client, operator, backlog):
    url = get_links(client)["Override"]
    html = page(client, url)
    assert "ends mutual exclusion" in html
    assert f'<a href="{JOBS}?"' in html  # The sidebar highlights only "Limits".
    assert "rate per 8.571 s" in html
    assert "rate per 7200 s" not in html
    confirm(client, url, limit=9, reason="New plan")
    row = LimitKey.objects.get()
    assert (row.per, row.limit, row.overridden_by) == (60 / 7, 9, "ann")
    confirm(client, get_links(client)["Pause"], until=300, reason="429")
    assert (
        LimitKey.objects.paused().get(paused_until__lte=DatabaseNow(300)).reason
        == "429"
    )
    url = get_links(client)["End the pause"]
    confirm(client, url)
    assert "Nothing was changed" in confirm(client, url).text
    confirm(client, get_links(client)["Reset"])
    assert not (LimitKey.objects.paused() | LimitKey.objects.overridden()).exists()
    log = LogEntry.objects.filter(object_repr="api").order_by("pk")
    assert [entry.change_message for entry in log] == [
        "Set the limit to 9. Period: 8.571 s. Reason: New plan",
        "Paused. Reason: 429",
        "Resumed.",
        "Reset the limit. Period: 8.571 s.",
    ]
    page(client, "/admin/")  # The index lists these entries.


def test_key_without_jobs_is_paused_with_a_warning(client, operator):
    assert "Check the spelling" in confirm(client, f"{LIMITS}pause/", key="apo").text
    assert LimitKey.objects.paused().get().key == "apo"


def test_key_of_a_link_is_taken_exactly(client, operator):
    confirm(client, f"{LIMITS}pause/?key=+a%E2%80%AEb%26")
    assert LimitKey.objects.paused().get().key == " a\u202eb&"


@pytest.mark.parametrize(
    ("data", "error"),
    [
        ({"key": "api", "limit": 5}, "several limits"),
        ({"key": "api", "limit": 0}, "greater than or equal to 1"),
        ({"key": "x" * 256, "limit": 5}, "255"),
    ],
)
def test_invalid_override_is_reported(client, operator, backlog, data, error):
    assert error in str(
        confirm(client, f"{LIMITS}override/", **data).context["form"].errors
    )
    assert not LimitKey.objects.exists()


def test_worker_of_an_earlier_release_gets_a_warning(client, operator):
    make_worker(name="old", versions={"protocol": 4})
    for url in (LIMITS, f"{LIMITS}pause/"):
        assert "and tasks: old" in page(client, url)


def test_pages_of_tasks_and_errors_offer_and_show_a_pause(client, user):
    add.dispatch(1, "two")
    run_jobs(raises=False)
    urls = [f"{JOBS}task/?name={add.name}", f"{JOBS}errors/"]
    assert not any("Pause this task" in page(client, url) for url in urls)
    grant_permissions(user, "view_job", "change_limits")
    link = f"{LIMITS}pause/?key=task%3A{add.name}"
    for url in urls:
        assert f'{link}">Pause this task' in page(client, url)
        assert ">paused</span></a>" not in page(client, url)
    assert "Check the spelling" not in confirm(client, link).text
    LimitKey.objects.override(add, 2)
    for url in urls:
        assert f'resume/?key=task%3A{add.name}">Resume this task' in page(client, url)
    for url in [*urls, f"{JOBS}tasks/"]:
        html = page(client, url)
        assert (
            html.count(">paused</span></a>")
            == html.count(">at most 2 at once</span>")
            == 1
        )
