"""Each count that is a link equals the number of rows in the list behind it."""

import re
from html import unescape

import pytest
from django.utils.html import strip_tags

from django_leasequeue import Concurrency, Rate
from django_leasequeue.admin import base
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, LimitKey, Queue
from django_leasequeue.monitoring import figures
from tests.admin.pages import (
    JOBS,
    QUEUES,
    WORKERS,
    create_step,
    listed_ids,
    page,
    patch_monitoring_limits,
)
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import claim, expire
from tests.support.live_limits import HOUR, dispatch, start
from tests.support.scheduling import create_schedule
from tests.tasks import add, fail, record_run

pytestmark = [pytest.mark.server, pytest.mark.spread]

DASHBOARD = f"{JOBS}dashboard/"
# A link whose text is a number, perhaps after a label as in "Failed: 3".
LINKED_COUNT_RE = re.compile(
    r'<a href="([^"]*\?[^"]*)"[^>]*>(?:<span[^>]*>\w+: )?(\d+)(?:</span>)?</a>'
)
PAUSED_TASK = record_run
LIMITS = [
    {},
    {"concurrency": "one"},
    {"concurrency": [Concurrency("all", 100), "second"]},
    {"rate": Rate("slow", 1, per=HOUR)},
    {"concurrency": "paused key"},
    {"concurrency": ["first", "paused key"]},
    {"rate": Rate("paused rate", 9, per=HOUR)},
    {"share": "seller:1"},
]


def dispatch_all_kinds(queue):
    """Dispatch jobs with each of the LIMITS, for a task that is paused and one that isn't."""
    specs = [
        task.using(queue=queue, group="all", **limits, **timing).spec(1, 2)
        for task in (add, PAUSED_TASK)
        for limits in LIMITS
        for timing in ({}, {}, {"delay": HOUR})
    ]
    return [job for job, _ in Job.objects.dispatch_many(specs)]


def create_other_states(queue, worker):
    """Create the jobs that have run, and return one that is still running."""
    common = {"queue": queue, "group": "all", "schedule": "nightly"}
    for trait in ("succeeded", "cancelled", "failed", "failed", "expired"):
        JobFactory(**common, **{trait: True})
    old = JobFactory(**common, failed=True, finished_at=DatabaseNow(-2 * HOUR))
    for task in (add, fail, PAUSED_TASK):
        retry = {"task": task.name, "attempts": 1, "claims": 1, "errors": old.errors}
        JobFactory(**common, **retry)
        JobFactory(**common, **retry, scheduled=True)
        for kind in ("sleep", "signal"):
            job = JobFactory(**common, **retry, scheduled=True)
            values = {"result": None, "wake_at": job.run_at}
            create_step(job, kind=kind, name=f"{kind}:wait", **values)
    return JobFactory(**common, leased=True, worker=worker.name)


def fill_table(is_claimed):
    """Create jobs in every state. Unless `is_claimed`, no worker has met the pauses yet."""
    # These workers stay live even if the test takes more than a minute.
    worker = make_worker(last_seen_at=DatabaseNow(HOUR))
    make_worker(name="mail only", queues=["mail"], last_seen_at=DatabaseNow(HOUR))
    make_worker(name="vanished", last_seen_at=DatabaseNow(-HOUR))
    queues = ("default", "mail", "stopped")
    for queue in queues:
        dispatch_all_kinds(queue)
    start()
    for queue in queues:
        jobs = dispatch_all_kinds(queue)
        for task in (add, PAUSED_TASK):
            for limits in (LIMITS[0], LIMITS[3]):
                dispatch(2, task, queue=queue, after=jobs[2], group="late", **limits)
                dispatch(2, task, queue=queue, after_group="all", **limits)
    Queue.objects.pause("stopped")
    for key in (PAUSED_TASK, "paused key", "paused rate"):
        LimitKey.objects.pause(key)
    if is_claimed:
        start()
    for queue in queues:
        create_other_states(queue, worker)
        expire(*(Job(pk=pk) for pk in dispatch(queue=queue, expires=HOUR)))
    # A queue in which every job is paused.
    dispatch(2, queue="held", **LIMITS[6])
    dispatch(2, PAUSED_TASK, queue="held")
    # A cancelled job may leave entries in the tables of waiting jobs.
    for blocked in set(Job.objects.pending().values_list("blocked", flat=True)):
        Job.objects.pending().filter(blocked=blocked).latest("pk").cancel()
    return worker


def get_linked_counts(client, url):
    found = LINKED_COUNT_RE.findall(page(client, url))
    return {(unescape(link), int(count)) for link, count in found}


def count_rows(client, url):
    context = client.get(url).context
    # The page of a workflow has its own list of jobs.
    return context["cl" if "cl" in context else "page"].paginator.count


@pytest.mark.parametrize("is_claimed", [False, True], ids=["unclaimed", "blocked"])
def test_each_count_equals_the_rows_behind_its_link(
    admin_client, monkeypatch, is_claimed
):
    monkeypatch.setattr(
        "django_leasequeue.admin.tasks.task_pages.MAX_SHOWN_ENTRIES", 99
    )
    monkeypatch.setattr("django_leasequeue.admin.JobAdmin.list_per_page", 1)
    worker, schedule = fill_table(is_claimed), create_schedule(name="nightly")
    counts = set()
    for url in (
        DASHBOARD,
        QUEUES,
        f"{QUEUES}mail/change/",
        f"{JOBS}tasks/",
        f"{JOBS}errors/",
        f"{JOBS}errors/?since=hour&queue=mail",
        f"{JOBS}groups/",
        f"{JOBS}group/?label=all",
    ):
        found = get_linked_counts(admin_client, url)
        assert found, url
        counts |= found
    # These pages link to their jobs without a count. A count that they gain is checked too.
    for url in (
        WORKERS,
        f"{WORKERS}{worker.pk}/change/",
        "/admin/leasequeue/schedule/",
        f"/admin/leasequeue/schedule/{schedule.pk}/change/",
    ):
        counts |= get_linked_counts(admin_client, url)
    assert {(url, count_rows(admin_client, url)) for url, _ in counts} == counts


@pytest.mark.parametrize("url", [DASHBOARD, QUEUES])
def test_blocked_leads_to_a_paused_task_behind_a_backlog(
    admin_client, monkeypatch, url
):
    paused = dispatch(8)
    LimitKey.objects.pause(add)
    assert not claim()
    dispatch(200, PAUSED_TASK)
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 20)
    monkeypatch.setattr(
        "django_leasequeue.admin.job_list.job_range.MAX_SCANNED_ROWS", 20
    )
    links = [link for link, count in get_linked_counts(admin_client, url) if count == 8]
    assert links
    for link in links:
        assert listed_ids(admin_client, link.removeprefix(JOBS)) == paused[::-1]
        assert "Blocked, even if paused" in strip_tags(page(admin_client, link))


def test_ready_is_a_lower_bound_behind_a_paused_backlog(monkeypatch):
    patch_monitoring_limits(monkeypatch, MAX_JOB_COUNT=4)
    dispatch(2), dispatch(9, PAUSED_TASK)
    LimitKey.objects.pause(PAUSED_TASK)
    [queue] = figures("default").queues
    assert queue.ready == 2
    assert "ready" in queue.more
