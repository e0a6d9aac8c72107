"""Exercise the project. Each command line argument names a function to call."""

import contextlib
import io
import sys

import django
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core import checks
from django.core.management import call_command
from django.db import connection
from django.test import Client

from tests.support.helpers import DEADLINE, eventually


def get_logged_in_client():
    client = Client()
    client.force_login(get_user_model().objects.get())
    return client


def set_up():
    # Migrate in two steps, because the app without migrations has foreign keys to apps
    # that have them.
    call_command("migrate", verbosity=0)
    call_command("migrate", run_syncdb=True, verbosity=0)
    if settings.HAS_PGHISTORY:
        call_command("pgtrigger", "install")
    call_command("makemigrations", "leasequeue", check=True, verbosity=0)
    messages = checks.run_checks(databases=["default"])
    ids = [message.id for message in messages if message.id.startswith("leasequeue")]
    # This warning is expected because the project doesn't exclude jobs from auditlog.
    assert ids == ["leasequeue.W303"]
    get_user_model().objects.create_superuser("root")


def alone():
    """Run the tour of the package's features while no worker is running."""
    from tests.support import tour

    with contextlib.ExitStack() as stack:
        if settings.HAS_PGHISTORY:
            import pghistory
            import pgtrigger

            stack.enter_context(pghistory.context(user="root"))
            stack.enter_context(pgtrigger.ignore("other_apps.Order:kept"))
        tour.exercise_all_features(get_logged_in_client())


def beside_a_worker():
    """Dispatch jobs for a running worker, and check that no query returns stale rows."""
    from django_leasequeue.models import Job, Queue, Worker
    from tests.other_apps.models import Order
    from tests.other_apps.tasks import tick

    client = get_logged_in_client()
    Queue.objects.pause("default")
    responses = []
    for _ in range(2):
        connection.close()
        responses.append(client.post("/order/").json())
    # Read the jobs before the worker changes them, so that an ORM cache would store stale results.
    jobs = Job.objects.filter(pk__in=[response["job"] for response in responses])
    assert [job.status for job in jobs.all()] == ["pending", "pending"]
    first = jobs.first()
    first.refresh_from_db()
    Queue.objects.resume("default")
    assert first.wait(DEADLINE) is True
    assert jobs.wait(DEADLINE)["succeeded"] == 2
    assert [job.status for job in jobs.all()] == ["succeeded", "succeeded"]

    # cachalot invalidates a table only after the commit that also finishes the job.
    order_id = responses[0]["order"]
    eventually(lambda: Order.objects.get(pk=order_id).state == "shipped")
    order = Order.objects.get(pk=order_id)
    assert order.state == order.history.latest().state == "shipped"
    if settings.HAS_PGHISTORY:
        event = order.events.get(state="shipped")
        assert event.pgh_context.metadata == {"job": order.job_id}

    ticks = Job.objects.of_task(tick).filter(status="succeeded")
    before = ticks.count()
    eventually(lambda: ticks.count() >= before + 2, interval=0.2)
    assert Worker.objects.live().exists()
    assert client.get("/queue/health/").status_code == 200
    assert "djDebug" in client.get("/admin/leasequeue/job/dashboard/").text
    call_command("checkjobs", stdout=io.StringIO())

    jobs.remove()
    assert not jobs.exists()


if __name__ == "__main__":
    django.setup()
    for name in sys.argv[1:]:
        globals()[name]()
