"""Helpers for the tests of `runjobs --for` and RunJobsView."""

import json

from django.test import RequestFactory

from django_leasequeue import db
from django_leasequeue.jobs.timed_workers import record_start
from django_leasequeue.models import TimedWorker
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.views import RunJobsView

TOKEN = "a token of the cron service"
HEADERS = {"Authorization": f"Bearer {TOKEN}"}
# A test whose job must start before the time is up tries these durations in turn, so that
# it also passes on a slow machine.
DURATIONS = (0.5, 1.5, 4, 10, 30)


def call_view(**options):
    """Send a request to a RunJobsView with these options; return the nonzero values of its JSON."""
    view = RunJobsView.as_view(
        **{"token": TOKEN, "duration": 60, "threads": 2, **options}
    )
    response = view(RequestFactory().post("/", headers=HEADERS))
    data = json.loads(response.content)
    assert response.status_code == (503 if data["status"] == "error" else 200)
    return {name: value for name, value in data.items() if value}


def record_starts(*minutes_ago, queues="*"):
    """Record past starts of a timed worker, oldest first."""
    record_start("default", QueueSelection.parse(queues, ""))
    now = db.database_now("default").timestamp()
    row = TimedWorker.objects.latest("last_started_at")
    row.recent_starts = [now - 60 * minutes for minutes in minutes_ago]
    row.last_started_at = db.DatabaseNow(-60 * minutes_ago[-1])
    row.save()
