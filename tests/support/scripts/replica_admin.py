"""Open every admin page and run its actions. test_replica.py runs this script."""

import re

import django
from django.db import connections
from django.test import Client
from django.test.utils import setup_test_environment

ADMIN_URL = "/admin/leasequeue"


def main():
    from django.contrib.auth import get_user_model

    from django_leasequeue import every
    from django_leasequeue.models import Job, Queue, Schedule
    from tests.admin.action_requests import hidden_fields
    from tests.admin.pages import NOON
    from tests.admin.schedules.test_schedule_admin import schedule_form_data
    from tests.support.factories import JobFactory, make_worker
    from tests.tasks import add

    client = Client()
    client.force_login(get_user_model().objects.create_superuser("root", password="x"))

    def fetch_page(path, data=None):
        url = f"{ADMIN_URL}{path}"
        response = client.post(url, data) if data is not None else client.get(url)
        while response.status_code == 302:
            response = client.get(response.url)
        assert response.status_code == 200, (path, response.status_code)
        return response.content.decode()

    def run_action(action, job, expected_message):
        html = fetch_page("/job/", {"action": action, "_selected_action": job.pk})
        assert expected_message in fetch_page("/job/", hidden_fields(html)), action

    make_worker(using="other")
    options = {"group": "g", "concurrency": "k", "dedup": "d"}
    job = Job.objects.dispatch(add, [1, 2], delay=600, **options).job
    follower = Job.objects.dispatch(add, [1, 2], after_group="g").job
    running_job = JobFactory(using="other", leased=True, worker="host:7:abc")
    failed_job = JobFactory(
        using="other", failed=True, group="g", released_dedup_id="d"
    )
    fetch_page("/queue/add/", {"name": "mail", "reason": "none"})
    queue = Queue.objects.using("other").get()
    schedule = Schedule.objects.using("other").create(
        name="nightly",
        **every(minutes=10).columns(add.name),
        **dict.fromkeys(["created_at", "since", "last_tick"], NOON),
    )
    scheduled_job = JobFactory(using="other", schedule=schedule.name, tick=NOON)

    for path in ("/", "/job/", "/queue/", "/worker/", "/schedule/", "/schedule/add/"):
        fetch_page(path)
    fetch_page("/job/?q=mail")
    fetch_page("/job/?status__exact=failed&task=x&group=g")
    for shown_job in (job, follower, running_job, failed_job, scheduled_job):
        fetch_page(f"/job/{shown_job.pk}/change/")
    for model in ("queue", "worker", "schedule"):
        url = re.findall(rf"/{model}/[^/\"?]+/change/", fetch_page(f"/{model}/"))[0]
        fetch_page(url)
    run_action("run", job, "1 job is due now.")
    run_action("release", running_job, "was released from its worker.")
    run_action("cancel", job, "1 job was cancelled.")
    run_action("retry", failed_job, "will be retried.")
    run_action("remove", failed_job, "1 job was deleted.")
    for action in ("cancel", "retry", "remove"):
        html = fetch_page(f"/job/{running_job.pk}/{action}/")
        fetch_page(f"/job/{running_job.pk}/{action}/", hidden_fields(html))
    assert not Job.objects.using("other").filter(pk=running_job.pk).exists()
    for action in ("resume", "pause"):
        fetch_page(
            "/queue/", {"action": action, "_selected_action": queue.pk, "reason": ""}
        )
    fetch_page("/job/dashboard/", {"queue": "mail", "verb": "resume"})
    fetch_page(f"/queue/{queue.pk}/delete/", {"post": "yes"})
    assert not Queue.objects.using("other").exists()
    for action in ("pause", "resume", "run_now"):
        fetch_page("/schedule/", {"action": action, "_selected_action": schedule.pk})
    fetch_page("/schedule/add/", schedule_form_data(name="mine"))
    assert Schedule.objects.using("other").count() == 2


if __name__ == "__main__":
    django.setup()
    setup_test_environment()
    main()
    connections.close_all()
    print("done")
