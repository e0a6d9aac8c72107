"""Whatever an operator changes has a history, to which its page links."""

import re
from html import unescape

import pytest

from django_leasequeue import Rate
from django_leasequeue.models import LimitKey, Queue
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.pages import JOBS, QUEUES, page
from tests.support.job_rows import claim
from tests.support.scheduling import create_schedule
from tests.tasks import add

pytestmark = pytest.mark.server

LIMITS = f"{JOBS}limits/"
SCHEDULES = "/admin/leasequeue/schedule/"
PAUSE = {"until": "10m", "duration": "10m", "reason": "Outage"}
PAUSED = "Paused until {end}. Reason: Outage"


def change_limit(key, override):
    return [
        (f"{LIMITS}pause/", {"key": key, **PAUSE}, PAUSED),
        (f"{LIMITS}override/", {"key": key, "limit": 7}, override),
        (f"{LIMITS}resume/", {"key": key}, "Resumed."),
        (f"{LIMITS}reset/", {"key": key}, "Reset the limit."),
    ]


def change_rate():
    add.using(rate=Rate("api", 5, per=3600)).dispatch(1, 2)
    claim()
    return LIMITS, change_limit("api", "Set the limit to 7. Period: 3600 s.")


def change_idle_key():
    add.using(concurrency="a&b").dispatch(1, 2)
    return f"{LIMITS}?q=a%26b", change_limit("a&b", "Set the limit to 7.")


def change_task():
    changes = change_limit(f"task:{add.name}", "Set the limit to 7.")
    return f"{JOBS}task/?name={add.name}", changes


def change_queue():
    selected = {"_selected_action": "default"}
    return f"{QUEUES}default/change/", [
        (QUEUES, {"action": "pause", **selected, **PAUSE}, PAUSED),
        (QUEUES, {"action": "resume", **selected}, "Resumed."),
        (f"{JOBS}dashboard/", {"verb": "pause", "queue": "default", **PAUSE}, PAUSED),
        (f"{JOBS}dashboard/", {"verb": "resume", "queue": "default"}, "Resumed."),
        (f"{QUEUES}add/", {"name": "default", **PAUSE}, PAUSED),
    ]


def change_schedule():
    selected = {"_selected_action": create_schedule(name="nightly").pk}
    return f"{SCHEDULES}{selected['_selected_action']}/change/", [
        (SCHEDULES, {"action": "pause", **selected}, "Paused."),
        (SCHEDULES, {"action": "resume", **selected}, "Resumed."),
        (SCHEDULES, {"action": "run_now", **selected}, "Run now: job"),
    ]


@pytest.mark.parametrize(
    "prepare",
    [change_rate, change_idle_key, change_task, change_queue, change_schedule],
)
def test_each_change_can_be_read_in_a_history(admin_client, prepare):
    start_url, changes = prepare()
    expected = []
    for url, data, entry in changes:
        assert admin_client.post(url, data).status_code == 302
        pause = LimitKey.objects.paused().first() or Queue.objects.paused().first()
        expected.append(entry.format(end=pause and format_local_time(pause.resumes_at)))
    [link] = re.findall(r'href="([^"]*/history/[^"]*)"', page(admin_client, start_url))
    history = page(admin_client, unescape(link))
    for entry in expected:
        assert history.count(entry) == expected.count(entry)
