"""Helpers that submit admin actions on jobs and parse the resulting pages."""

import re
from html import unescape

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission

from django_leasequeue.models import Job
from tests.admin.pages import JOBS
from tests.support.factories import JobFactory

STATES = ("pending", "leased", "succeeded", "failed", "cancelled")


def create_job_per_state():
    """Create one job in each state and return a dict of state to job."""
    return {
        state: JobFactory(**({} if state == "pending" else {state: True}))
        for state in STATES
    }


def request_action(client, action, *jobs, url=JOBS, **extra):
    """Submit a changelist action and return the HTML of its confirmation page."""
    data = {"action": action, "index": "0", "_selected_action": [j.pk for j in jobs]}
    response = client.post(url, {**data, **extra})
    assert response.status_code == 200, response
    return response.content.decode()


def hidden_fields(html):
    """Return the hidden fields of the confirmation form as a dict."""
    form = html[html.index("leasequeue-confirm") :]
    fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)
    return {name: unescape(value) for name, value in fields}


def confirm_action(client, html, url=JOBS):
    """Submit the confirmation form and return the HTML of the next page."""
    assert '<input type="submit"' in html
    return client.post(url, hidden_fields(html), follow=True).content.decode()


def perform_action(client, action, *jobs, **extra):
    """Submit an action, confirm it and return the HTML of the next page."""
    return confirm_action(client, request_action(client, action, *jobs, **extra))


def confirmation_rows(html):
    """Return the cell texts of each row in the confirmation page's table."""
    body = html[html.index("leasequeue-confirm") :]
    rows = re.findall(r"<tr><td>(.*?)</td><td>(.*?)</td><td>(.*?)</td></tr>", body)
    return [[re.sub(r"<[^>]+>", "", cell) for cell in row] for row in rows]


def job_statuses():
    return list(Job.objects.order_by("pk").values_list("status", flat=True))


def log_entries():
    # LogEntry stores object_id as a string.
    entries = LogEntry.objects.values_list("object_id", "change_message")
    return sorted((int(pk), text) for pk, text in entries)


def grant_permissions(user, *names):
    user.user_permissions.add(*Permission.objects.filter(codename__in=names))
