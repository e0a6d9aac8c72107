"""Tests for pausing and resuming queues in the admin."""

import re

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission

from django_leasequeue.models import Queue
from django_leasequeue.tasks import registry
from tests.admin.pages import QUEUES, field_text, page, page_queries
from tests.support.factories import JobFactory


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
    html = page(admin_client, QUEUES)
    rows = [
        re.sub(r"<[^>]+>|\s+", " ", row).split()
        for row in re.findall(r'<tr><td class="action.*?</tr>', html, re.S)
    ]
    rows = [row for row in rows if row[0] in ("mail", "post")]
    assert [row[:2] for row in rows] == [["mail", "paused"], ["post", "open"]]
    assert "ann" in rows[0] and "bob" not in rows[0] and "bob" in rows[1]
    html = page(admin_client, f"{QUEUES}mail/change/")
    assert field_text(html, "paused_by") == "ann"
    assert re.match(r"\d{4}-\d\d-\d\d ", field_text(html, "paused_at"))
    assert field_text(html, "resumed_at") == "-"
    assert '<input type="submit"' not in html


def test_pause_and_resume_actions(admin_client):
    """Only queues whose state changes are counted and logged, under the user's name."""
    for name in ("mail", "po/st", "other"):
        Queue.objects.pause(name)
        Queue.objects.resume(name)
    assert "2 queues paused." in run_action(admin_client, "pause", "mail", "po/st")
    assert paused_queue_names() == {"mail", "po/st"}
    assert Queue.objects.get(name="mail").paused_by == "admin"
    assert "1 queue resumed." in run_action(admin_client, "resume", "mail", "other")
    assert paused_queue_names() == {"po/st"}
    assert Queue.objects.get(name="mail").resumed_by == "admin"
    assert "0 queues resumed." in run_action(admin_client, "resume", "mail")
    assert sorted(log_entries()) == [
        ("mail", "Paused."),
        ("mail", "Resumed."),
        ("po/st", "Paused."),
    ]
    html = page(admin_client, f"{QUEUES}po_2Fst/history/")
    assert "Paused." in html


def test_queues_without_row_are_listed_and_can_be_paused(admin_client, settings):
    """Queues named by jobs, tasks or settings are listed; pausing them asks for a reason."""
    settings.LEASEQUEUE = {"QUEUES": {"of-setting": {}}}
    JobFactory(queue="of-job", succeeded=True)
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
    assert "The queue “MAIL” was paused." in html
    assert "Check the spelling." not in html
    row = Queue.objects.get()
    assert (row.name, row.paused_by, row.reason) == (
        "MAIL",
        "admin",
        "The server is down.",
    )
    html = admin_client.post(f"{QUEUES}add/", data, follow=True).content.decode()
    assert "was already paused" in html
    Queue.objects.resume("MAIL")
    admin_client.post(f"{QUEUES}add/", data)
    assert paused_queue_names() == {"MAIL"}
    assert log_entries() == [("MAIL", "Paused.")] * 2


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
