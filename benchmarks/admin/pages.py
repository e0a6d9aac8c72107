"""The admin URLs that the benchmark requests."""

from datetime import UTC, datetime, timedelta

from django_leasequeue.models import Job

_ADMIN_URL = "/admin/leasequeue/"
_JOB_LIST_QUERIES = {
    "plain": "",
    "second page": "p=2",
    "last page": "p={last}",
    "from the middle on": "from={middle}",
    "oldest first": "o=1",
    "oldest first, last page": "o=1&p={last}",
    "pending": "status__exact=pending",
    "running": "status__exact=running",
    "succeeded": "status__exact=succeeded",
    "succeeded, last page": "status__exact=succeeded&p={last_ended}",
    "failed": "status__exact=failed",
    "failed, oldest first": "status__exact=failed&o=1",
    "cancelled": "status__exact=cancelled",
    "of a queue": "queue=q1",
    "of a queue of one job": "queue=rare",
    "failed of a queue": "queue=q1&status__exact=failed",
    "of a task": "task=shop.tasks.task_1",
    "of a task of one job": "task=rare",
    "failed of a task": "status__exact=failed&task=shop.tasks.task_0",
    "of a group": "group=import-1",
    "failed of a group": "group=import-1&status__exact=failed",
    "of a group of one job": "group=small",
    "of a schedule": "schedule=nightly",
    "a month": "dispatched={month}",
    "a day": "dispatched={day}",
    "an hour": "dispatched={hour}",
    "failed of a day": "dispatched={day}&status__exact=failed",
    "a manual filter without matches": "attempts__gt=7",
    "an error": "error=KeyError",
    "text search: an error": "q=KeyError",
    "search: an id": "q={middle}",
    "search: a dedup id": "q=receipt:7",
    "search: a group": "q=small",
    "text search: a task": "q=rare",
    "text search: a part of a task": "q=task_1",
    "text search: arguments": "q=order-7",
    "text search: nothing": "q=nowhere",
    "search among failed": "q=task_1&status__exact=failed",
}


def get_page_urls() -> dict[str, str]:
    """Return the URLs by page name, with ids and page numbers from the current job table."""
    ids = Job.objects.order_by("pk")
    first, last = ids.first(), ids.last()
    count = min(Job.objects.count(), 10_000)
    ended = min(Job.objects.filter(status="succeeded").count(), 10_000)
    day = datetime.now(UTC) - timedelta(days=15)
    placeholders = {
        "last": count // 100,
        "last_ended": ended // 100,
        "middle": (first.pk + last.pk) // 2,
        "month": f"{day:%Y-%m}",
        "day": f"{day:%Y-%m-%d}",
        "hour": f"{day:%Y-%m-%dT%H}",
    }
    urls = {
        f"list: {name}": f"{_ADMIN_URL}job/?{query.format(**placeholders)}"
        for name, query in _JOB_LIST_QUERIES.items()
    }
    for status in ("succeeded", "failed", "pending", "running"):
        job = Job.objects.filter(status=status, pk__gt=first.pk + 3).first()
        urls[f"job: {status}"] = f"{_ADMIN_URL}job/{job.pk}/change/"
    urls["job: stack"] = f"{_ADMIN_URL}job/{job.pk}/stack/"
    return urls | {
        "start a task": f"{_ADMIN_URL}job/dispatch/",
        "tasks: day": f"{_ADMIN_URL}job/tasks/",
        "tasks: week": f"{_ADMIN_URL}job/tasks/?period=week",
        "task": f"{_ADMIN_URL}job/task/?name=shop.tasks.task_1",
        "errors": f"{_ADMIN_URL}job/errors/",
        "errors of a week": f"{_ADMIN_URL}job/errors/?since=week",
        "groups": f"{_ADMIN_URL}job/groups/",
        "groups: failed": f"{_ADMIN_URL}job/groups/?status=failed",
        "groups: unfinished": f"{_ADMIN_URL}job/groups/?status=active",
        "group: resume": f"{_ADMIN_URL}job/group/resume/?label=import-1",
        "group: large": f"{_ADMIN_URL}job/group/?label=import-1",
        "queues": f"{_ADMIN_URL}queue/",
        "queue: add": f"{_ADMIN_URL}queue/add/",
        "queue: paused": f"{_ADMIN_URL}queue/q3/change/",
        "workers": f"{_ADMIN_URL}worker/",
        "schedules": f"{_ADMIN_URL}schedule/",
    }
