"""Tests for pausing and resuming queues in the admin."""

import re
from html import unescape

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.urls import reverse_lazy
from django.utils.html import strip_tags

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Queue
from django_leasequeue.tasks import registry
from django_leasequeue.testing import moving_clock
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import (
    JOBS,
    QUEUES,
    WORKERS,
    field_text,
    listed_ids,
    page,
    page_queries,
    patch_monitoring_limits,
)
from tests.support.factories import JobFactory, make_worker

DASHBOARD = reverse_lazy("admin:leasequeue_dashboard")


def run_action(client, action, *names):
    """Run an action on the named queues and return the HTML of the next page."""
    data = {"action": action, "_selected_action": names, "reason": "As planned."}
    return client.post(QUEUES, data, follow=True).content.decode()


def paused_queue_names():
    return set(Queue.objects.paused().values_list("name", flat=True))


def log_entries():
    return list(
        LogEntry.objects.order_by("pk").values_list("object_id", "change_message")
    )


@pytest.fixture
def user(client, django_user_model):
    """Log in a staff user who has no permissions."""
    staff_user = django_user_model.objects.create_user(
        "ann", password="x", is_staff=True
    )
    client.force_login(staff_user)
    return staff_user


def test_list_and_detail_page(admin_client):
    """The pages show who paused a queue, when and why, or who resumed it."""
    for name in ("mail", "post"):
        Queue.objects.pause(name, by="ann", reason="The server is down.")
    Queue.objects.resume("post", by="bob")
    make_worker(queues=["*"])
    html = page(admin_client, QUEUES)
    rows = [
        re.sub(r"<[^>]+>|\s+", " ", row).split()
        for row in re.findall(r'<tr><td class="action.*?</tr>', html, re.S)
    ]
    rows = [row for row in rows if row[0] in ("mail", "post")]
    assert [row[:2] for row in rows] == [["mail", "paused"], ["post", "open"]]
    assert "ann," in rows[0] and "bob," not in rows[0] and "bob," in rows[1]
    html = page(admin_client, f"{QUEUES}mail/change/")
    assert field_text(html, "paused_by") == "ann"
    assert re.match(r"\d{4}-\d\d-\d\d ", field_text(html, "paused_at"))
    assert "field-resumed_at" not in html
    assert '<input type="submit"' not in html


def get_cells(client, queue):
    """Return the HTML of each cell in a queue's row, by column."""
    html = page(client, f"{QUEUES}?q={queue}")
    return dict(re.findall(r'<td class="field-(\w+)">(.*?)</td>', html))


def test_counts_link_to_their_jobs(admin_client):
    ready, later, blocked, running = (
        JobFactory(queue="mail", **values).pk
        for values in (
            {},
            {"scheduled": True},
            {"blocked": 1, "concurrency_key": "key"},
            {"leased": True},
        )
    )
    JobFactory(queue="other")
    cells = get_cells(admin_client, "mail")
    html = page(admin_client, f"{QUEUES}mail/change/")
    for name, ids in {
        "ready": [ready],
        "waiting": [later, ready],
        "blocked": [blocked],
        "running": [running],
    }.items():
        assert strip_tags(cells[name]) == field_text(html, name) == str(len(ids))
        url = unescape(re.search(r'href="(.*?)"', cells[name])[1])
        assert listed_ids(admin_client, url.removeprefix(JOBS)) == ids


def test_counts_are_bounded(admin_client, monkeypatch):
    patch_monitoring_limits(monkeypatch, MAX_JOB_COUNT=2)
    monkeypatch.setattr("django_leasequeue.admin.queues.queue_rows.MAX_JOB_COUNT", 2)
    JobFactory.create_batch(4, queue="mail")
    assert strip_tags(get_cells(admin_client, "mail")["ready"]) == "2 or more"
    few = len(page_queries(admin_client, QUEUES))
    for number in range(20):
        JobFactory(queue=f"mail {number}")
    assert len(page_queries(admin_client, QUEUES)) == few


def test_counts_require_view_job_permission(client, user):
    grant_permissions(user, "view_queue")
    JobFactory(queue="mail")
    for url in (QUEUES, f"{QUEUES}mail/change/"):
        assert "field-ready" not in page(client, url)
    grant_permissions(user, "view_job")
    for url in (QUEUES, f"{QUEUES}mail/change/"):
        assert "field-ready" in page(client, url)


@pytest.mark.parametrize("values", [{}, {"scheduled": True}])
def test_queue_that_no_live_worker_serves_is_not_open(admin_client, values):
    JobFactory(queue="exports", **values)
    make_worker(name="picky", queues=["*"], exclude=["exports", "video"])
    make_worker(name="dead", queues=["*"], last_seen_at=DatabaseNow(-3600))
    dashboard = f"{JOBS}dashboard/"
    for url in (f"{QUEUES}?q=exports", f"{QUEUES}exports/change/", dashboard):
        html = page(admin_client, url)
        assert ">no worker<" in html and ">open<" not in html
    for url in (WORKERS, dashboard):
        assert ">* except exports, video<" in page(admin_client, url)
    make_worker(name="new", queues=["exports"])
    assert strip_tags(get_cells(admin_client, "exports")["state"]) == "open"


def test_pause_and_resume_actions(admin_client):
    """Only queues whose state changes are counted and logged, under the user's name."""
    for name in ("mail", "po/st", "other"):
        Queue.objects.pause(name)
        Queue.objects.resume(name)
    html = run_action(admin_client, "pause", "mail", "po/st")
    assert "Paused “mail”, “po/st”." in html
    assert paused_queue_names() == {"mail", "po/st"}
    assert Queue.objects.get(name="mail").paused_by == "admin"
    assert "1 queue resumed." in run_action(admin_client, "resume", "mail", "other")
    assert paused_queue_names() == {"po/st"}
    assert Queue.objects.get(name="mail").resumed_by == "admin"
    assert "0 queues resumed." in run_action(admin_client, "resume", "mail")
    assert sorted(log_entries()) == [
        ("mail", "Paused. Reason: As planned."),
        ("mail", "Resumed."),
        ("po/st", "Paused. Reason: As planned."),
    ]
    html = page(admin_client, f"{QUEUES}po_2Fst/history/")
    assert "Paused." in html


def test_queues_without_row_are_listed_and_can_be_paused(admin_client, settings):
    """Queues named by jobs, tasks or settings are listed; pausing them asks for a reason."""
    settings.LEASEQUEUE = {"QUEUES": {"of-setting": {}}}
    JobFactory(queue="of-job", succeeded=True)
    make_worker(queues=["*"])
    for name in ("of-job", "of-setting", "default"):
        assert f'href="{QUEUES}{name}/change/"' in page(admin_client, QUEUES)
    assert field_text(page(admin_client, f"{QUEUES}of-job/change/"), "state") == "open"
    search_url = f"{QUEUES}?q=OF-"
    data = {"action": "pause", "_selected_action": "of-job", "select_across": 1}
    response = admin_client.post(search_url, data)
    assert b'name="reason"' in response.content and not paused_queue_names()
    admin_client.post(
        search_url, dict(response.context["hidden_fields"], reason="Upgrade.")
    )
    reasons = dict(Queue.objects.paused().values_list("name", "reason"))
    assert reasons == {"of-job": "Upgrade.", "of-setting": "Upgrade."}


def test_add_view_is_labelled_pause_a_queue(admin_client):
    assert f"{QUEUES}add/" not in page(admin_client, "/admin/")
    for url in (QUEUES, f"{QUEUES}add/"):
        html = page(admin_client, url)
        assert "Pause a queue" in html and "Add queue" not in html
    assert '<option value="default">' in html


def test_pause_queue_by_name(admin_client):
    JobFactory(queue="MAIL")
    data = {"name": "MAIL", "reason": "The server is down."}
    html = admin_client.post(f"{QUEUES}add/", data, follow=True).content.decode()
    assert "Paused “MAIL”." in html
    assert "Check the spelling." not in html
    row = Queue.objects.get()
    assert (row.name, row.paused_by, row.reason) == (
        "MAIL",
        "admin",
        "The server is down.",
    )
    html = admin_client.post(f"{QUEUES}add/", data, follow=True).content.decode()
    assert "Already paused" in html
    Queue.objects.resume("MAIL")
    admin_client.post(f"{QUEUES}add/", data)
    assert paused_queue_names() == {"MAIL"}
    assert log_entries() == [("MAIL", "Paused. Reason: The server is down.")] * 2


def test_only_unpaused_queue_can_be_deleted(admin_client):
    """A paused queue can't be deleted, even if it was paused after the page was loaded."""
    Queue.objects.pause("mail")
    delete = f"{QUEUES}mail/delete/"
    assert admin_client.post(delete, {"post": "yes"}).status_code == 403
    assert "delete_selected" not in page(admin_client, QUEUES)
    Queue.objects.resume("mail")
    assert admin_client.post(delete, {"post": "yes"}, follow=True).status_code == 200
    assert not Queue.objects.exists()
    Queue.objects.pause("mail")
    stale = Queue(name="mail")
    stale._state.db = "default"
    admin.site.get_model_admin(Queue).delete_model(None, stale)
    assert paused_queue_names() == {"mail"}


def test_pausing_unknown_queue_warns(admin_client, monkeypatch):
    """An unknown queue is paused with a warning, unless the tasks can't be imported."""
    html = admin_client.post(f"{QUEUES}add/", {"name": "mial"}, follow=True)
    assert "uses the queue “mial”. Check the spelling." in html.content.decode()

    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    html = admin_client.post(f"{QUEUES}add/", {"name": "liam"}, follow=True)
    assert "Check the spelling." not in html.content.decode()
    assert paused_queue_names() == {"mial", "liam"}


@pytest.mark.parametrize("name", ["", "*", "a,b", "x" * 101, "a\0"])
def test_invalid_queue_name_is_rejected(admin_client, name):
    html = page_after_adding(admin_client, name)
    assert "errorlist" in html
    assert not Queue.objects.exists()


def page_after_adding(client, name):
    response = client.post(f"{QUEUES}add/", {"name": name})
    assert response.status_code == 200
    return response.content.decode()


def test_view_permission_does_not_allow_pausing(client, user):
    Queue.objects.pause("mail")
    assert client.get(QUEUES).status_code == 403
    user.user_permissions.add(Permission.objects.get(codename="view_queue"))
    html = page(client, QUEUES)
    assert "mail" in html
    assert "action-checkbox-column" not in html and f"{QUEUES}add/" not in html
    run_action(client, "resume", "mail")
    assert client.post(f"{QUEUES}add/", {"name": "post"}).status_code == 403
    assert paused_queue_names() == {"mail"}


def test_pause_permission_allows_viewing_but_not_editing(client, user):
    Queue.objects.pause("mail", by="bob")
    user.user_permissions.add(Permission.objects.get(codename="pause_queue"))
    html = page(client, QUEUES)
    assert "action-checkbox-column" in html and f"{QUEUES}add/" in html
    assert "delete_selected" not in html
    run_action(client, "resume", "mail")
    assert Queue.objects.get().resumed_by == "ann"
    for verb in ("delete", "change"):
        assert client.post(f"{QUEUES}mail/{verb}/", {"post": 1}).status_code == 403
    assert Queue.objects.count() == 1


def test_list_query_count_is_constant(admin_client):
    Queue.objects.pause("mail")
    few = page_queries(admin_client, QUEUES)
    for number in range(20):
        Queue.objects.pause(f"queue {number}")
    assert len(page_queries(admin_client, QUEUES)) == len(few)


@pytest.mark.parametrize(
    ("url", "data"),
    [
        (f"{QUEUES}add/", {"name": "mail"}),
        (QUEUES, {"action": "pause", "_selected_action": "mail", "reason": ""}),
        (DASHBOARD, {"verb": "pause", "queue": "mail"}),
    ],
    ids=["form", "action", "dashboard"],
)
def test_pause_for_a_duration(admin_client, url, data):
    JobFactory(queue="mail")
    for text, error in [("soon", "write 15m or 2h"), ("2001-01-01", "in the future")]:
        assert error in admin_client.post(url, {**data, "duration": text}).text
    assert paused_queue_names() == set()
    html = admin_client.post(url, {**data, "duration": "10 minutes"}, follow=True).text
    queue = Queue.objects.get()
    assert 300 < (queue.resumes_at - queue.paused_at).total_seconds() <= 600
    assert f"Paused “mail” until {format_local_time(queue.resumes_at)}." in html
    html = admin_client.post(url, {**data, "duration": "1m"}, follow=True).text
    assert "To shorten a pause or to change its reason" in html
    assert Queue.objects.get().resumes_at == queue.resumes_at


def test_pages_show_a_timed_pause_until_it_ends(admin_client):
    def read(url):
        return admin_client.get(url).content.decode()

    assert 'name="duration"' in read(f"{QUEUES}add/")
    Queue.objects.pause("mail", until=3600)
    end = format_local_time(Queue.objects.get().resumes_at)
    detail = f"{QUEUES}mail/change/"
    assert f"until {end}" in read(QUEUES)
    assert f"until {end}" in read(DASHBOARD)
    assert "field-paused_until" in read(detail)
    with moving_clock() as clock:
        clock.move(3600)
        assert end not in read(QUEUES)
        assert "field-paused_until" not in read(detail)
        admin_client.post(f"{QUEUES}mail/delete/", {"post": "yes"})
    assert not Queue.objects.exists()
