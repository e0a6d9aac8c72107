"""Tests that a page ends only the pause, and replaces only the override, that it showed."""

import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, connections

from django_leasequeue import db
from django_leasequeue.limits.live import changes
from django_leasequeue.models import LimitKey, Queue, Schedule
from tests.admin.pages import JOBS, QUEUES, page
from tests.support.callers import caller
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import isolation
from tests.support.scheduling import create_schedule
from tests.tasks import add

STALE = "no longer as the page showed it"
SCHEDULES = "/admin/leasequeue/schedule/"
LIMITS = f"{JOBS}limits/"
has_row_locks = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="Has only one writer"
)


def pause_key(by, key="api"):
    LimitKey.objects.resume(key)
    LimitKey.objects.pause(key, until=3600 if by == "ann" else None, by=by)


def override_key(by):
    LimitKey.objects.override("api", 5 if by == "ann" else 1, per=0, by=by)


def pause_queue(by):
    Queue.objects.resume("mail")
    Queue.objects.pause("mail", until=3600 if by == "ann" else None, by=by)


def pause_schedule(by):
    if not Schedule.objects.exists():
        create_schedule(id=7)
    Schedule.objects.all().resume()
    Schedule.objects.all().pause(by=by)


class Form(NamedTuple):
    # Gives the order of the user with this name.
    order: Callable
    url: str
    data: dict = {}
    post_url: str = ""

    def open(self, client):
        """Open the page, and return a function that submits it and returns the messages."""
        [states] = re.findall(r'name="states" value="(.*?)"', page(client, self.url))

        def submit():
            data = self.data | {"states": states}
            response = client.post(self.post_url or self.url, data)
            return " ".join(map(str, response.wsgi_request._messages))

        return submit


RESUME = {"action": "resume", "index": "0"}
FORMS = {
    "key": Form(pause_key, f"{LIMITS}resume/?key=api"),
    "task": Form(partial(pause_key, key=add), f"{LIMITS}resume/?key=task:{add.name}"),
    "reset": Form(override_key, f"{LIMITS}reset/?key=api&per=0"),
    "override": Form(override_key, f"{LIMITS}override/?key=api&per=0", {"limit": 9}),
    "queues": Form(pause_queue, QUEUES, RESUME | {"_selected_action": "mail"}),
    "dashboard": Form(
        pause_queue, f"{JOBS}dashboard/", {"verb": "resume", "queue": "mail"}
    ),
    "schedules": Form(pause_schedule, SCHEDULES, RESUME | {"_selected_action": 7}),
    "schedule": Form(
        pause_schedule,
        f"{SCHEDULES}7/change/",
        RESUME | {"_selected_action": 7},
        SCHEDULES,
    ),
}
every_form = pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)


def read_rows():
    return [list(model.objects.values()) for model in (LimitKey, Queue, Schedule)]


@every_form
def test_newer_order_stays(admin_client, form):
    form.order("ann")
    submit = form.open(admin_client)
    form.order("bob")
    rows = read_rows()
    assert STALE in submit()
    assert read_rows() == rows
    assert not LogEntry.objects.exists()
    assert STALE not in form.open(admin_client)()
    assert read_rows() != rows
    assert LogEntry.objects.count() == 1


@has_row_locks
@every_form
def test_order_that_commits_during_the_request_stays(admin_client, form, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    form.order("ann")
    submit = form.open(admin_client)
    # PostgreSQL's snapshots reject a write to a changed row anyway.
    level = "repeatable read" if connection.vendor == "mysql" else "read committed"

    def confirm():
        with isolation(level, read_past_snapshot=True):
            return submit()

    with caller() as other, caller() as user:
        other.begin()
        other.do(form.order, "bob")
        rows = other.do(read_rows)
        request = user.start(confirm)
        user.wait_until_sent("FOR UPDATE")
        other.commit()
        assert STALE in request.result()
    assert read_rows() == rows


@pytest.mark.parametrize("name", ["override", "queues"])
def test_order_stays_if_the_page_showed_none(admin_client, name):
    form = FORMS[name]
    add.using(queue="mail").dispatch(1, 2)
    submit = form.open(admin_client)
    form.order("bob")
    rows = read_rows()
    assert STALE in submit()
    assert read_rows() == rows


@has_row_locks
def test_first_override_of_a_key_waits_for_another_one(admin_client):
    submit = FORMS["override"].open(admin_client)
    with paused(changes, "_create_row") as pause, in_thread(submit) as request:
        pause.wait()
        override_key("bob")
        pause.resume()
    assert STALE in request.result()
    assert LimitKey.objects.get().overridden_by == "bob"


def test_override_does_not_keep_a_pause_from_being_ended(admin_client):
    pause_key("ann")
    submit = FORMS["key"].open(admin_client)
    override_key("bob")
    assert "was resumed" in submit()


def test_pause_that_has_ended_is_reported_as_such(admin_client):
    pause_key("ann")
    submit = FORMS["key"].open(admin_client)
    LimitKey.objects.update(paused_until=db.DatabaseNow(-1))
    assert "was not paused" in submit()


def test_invalid_form_keeps_the_state_that_it_first_showed(admin_client):
    url = FORMS["override"].url
    states = admin_client.get(url).context["states"]
    override_key("bob")
    response = admin_client.post(url, {"limit": "x", "states": states})
    assert response.context["states"] == states
