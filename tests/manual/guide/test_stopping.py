"""Stop jobs in each way that docs/guide/stopping.md shows."""

from collections import Counter
from unittest import mock

import pytest
from django.conf import settings as django_settings
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection, transaction
from django.urls import clear_url_caches

from django_leasequeue.managers import JobQuerySet
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests import tasks
from tests.manual.shop import append_to_module
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread
from tests.support.processes import is_alive

INDEX_PRODUCT, LABEL_COUNT = "shop.tasks.index_product", 5
URLS = """\
from django.urls import path
from shop import views

urlpatterns = [path("<int:batch_id>/", views.cancel_batch)]
"""
MAIL_TASKS = """\
from django_leasequeue import task

@task(queue="mail", max_attempts=2)
def send_newsletter(customer_id):
    raise OSError("No reply, although the mail was sent.")

@task(queue="mail")
def send_receipt():
    pass
"""
UPLOAD_TASKS = """\
from tests.tasks import announce_then_wait as import_upload, record_effect as delete_upload
"""
WORKER_SETTINGS = """\
from tests.settings import *

INSTALLED_APPS = ["django_leasequeue", "tests", "shop"]
del MIDDLEWARE, TEMPLATES, ROOT_URLCONF
"""
SHIPPING = """\
from tests.tasks import announce_then_wait

def create_label(order_id):
    announce_then_wait({path!r}, "buying")
"""
# Only the fan-out task runs in a transaction.
HOLD_FAN_OUT = """
from django.db import connection
from tests.tasks import announce_then_wait

def {function}(*args, original={function}):
    result = original(*args)
    if connection.in_atomic_block:
        announce_then_wait({path!r}, "dispatching")
    return result
"""

# A worker's system checks connect to every database.
uses_worker = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def page(manual):
    return manual("guide/stopping.md")


def count_statuses(jobs):
    return Counter(jobs.values_list("status", flat=True))


def test_one_job(page):
    JobFactory(pk=40)
    page.run("One job")


@uses_worker
@pytest.mark.linux
def test_runaway_job(page, worker_process, announcement):
    JobFactory(pk=41, task="tests.tasks.announce_then_wait", args=[announcement.path])
    worker_process()
    pid = int(announcement.wait())
    page.run("A runaway job")
    eventually(lambda: Job.objects.get().status == "cancelled")
    assert not is_alive(pid)


@uses_worker
def test_cleanup_and_new_dispatch_after_a_termination(
    page, worker_process, announcement
):
    append_to_module("tasks", UPLOAD_TASKS)
    page.run("Cleaning up after a cancel")
    upload = page.shell["job"]
    Job.objects.filter(pk=upload.pk).update(args=[announcement.path])
    task = tasks.announce_then_wait
    holder = task.using(dedup="k").dispatch(announcement.path).job
    worker_process()
    pid, _ = announcement.wait(), announcement.wait()

    with transaction.atomic():
        upload.cancel(terminate=True)
        holder.cancel(terminate=True)
        assert task.using(dedup="k").dispatch(announcement.path).outcome == "rerun"

    assert announcement.wait() != pid
    statuses = Job.objects.order_by("pk").values_list("status", flat=True)
    eventually(lambda: [*statuses.all()] == ["cancelled", "succeeded", "running"])


def test_backlog_of_a_task(page):
    Job.objects.bulk_create(JobFactory.build_batch(196, task=INDEX_PRODUCT))
    other = JobFactory()
    page.run("A task's backlog")
    assert list(Job.objects.pending()) == [other]


def test_wrong_mailing(page):
    append_to_module("tasks", MAIL_TASKS)
    tasks = page.shop.tasks
    tasks.send_newsletter.dispatch(7)
    run_jobs(raises=False)
    pause, cancel_and_resume, list_unsent = page.blocks("A wrong mailing")
    pause.run()
    Job.objects.dispatch_many([tasks.send_newsletter.spec(pk) for pk in (8, 9)])
    tasks.send_receipt.dispatch()
    assert [run.task for run in run_jobs()] == [tasks.send_receipt.name]
    cancel_and_resume.run()
    assert not run_jobs()
    list_unsent.run()
    retry_unsent = page.text.partition("never started, call\n`")[2].partition("`")[0]
    exec(retry_unsent, page.shell)
    assert sorted(job.args for job in Job.objects.pending()) == [[8], [9]]
    Job.objects.pending().cancel()
    assert not Job.objects.pending().exists()
    undo = page.text.partition("too much, `")[2].partition("`")[0]
    arguments = undo.replace("NAME", tasks.send_newsletter.name).split()
    call_command(*arguments, "--yes", verbosity=0)
    assert Job.objects.pending().count() == 3


class Button:
    """A batch whose fan-out task is pending, and a user who may cancel the batch."""

    def __init__(self, page, client):
        page.run("A cancel button for a workflow")
        append_to_module("urls", URLS)
        page.settings.ROOT_URLCONF = "shop.urls"
        clear_url_caches()
        self.client = client
        client.force_login(User.objects.create_user("ann"))
        models = page.shop.models
        for _ in range(LABEL_COUNT):
            models.Order.objects.create(product_id=7, status="paid")
        self.batch = models.Batch.objects.create()
        self.url = f"/{self.batch.pk}/"
        self.fan_out = page.shop.tasks.start_batch.dispatch(self.batch.pk).job
        self.jobs = Job.objects.group(f"batch:{self.batch.pk}")

    def press(self):
        return self.client.post(self.url).json()["status"]

    def get_status(self):
        return type(self.batch).objects.get().status


@pytest.fixture
def permissions(monkeypatch):
    """Return the user's permissions. Rows for them would outlast the test's flush."""
    names = {"shop.change_batch"}
    monkeypatch.setattr(ModelBackend, "get_all_permissions", lambda *_, **__: names)
    return names


@pytest.fixture
def make_button(page, client, permissions, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    return lambda: Button(page, client)


@pytest.fixture
def button(make_button):
    return make_button()


@pytest.fixture
def start_worker(button, worker_process, announcement, tmp_path):
    """Return a function that drains the shop's jobs. Each purchase waits for the test."""
    (tmp_path / "shop_settings.py").write_text(WORKER_SETTINGS)
    (tmp_path / "shop/shipping.py").write_text(SHIPPING.format(path=announcement.path))
    env = {"DJANGO_SETTINGS_MODULE": "shop_settings", "PYTHONPATH": str(tmp_path)}
    return lambda: worker_process("--drain", "--threads", 2, "--no-prefetch", env=env)


@uses_worker
@pytest.mark.linux
@pytest.mark.server
@pytest.mark.skipif(
    django_settings.DATABASE == "sqlite", reason="The button waits for the fan-out"
)
@pytest.mark.parametrize(
    ("function", "fan_out_status", "job_count"),
    [("chain", "cancelled", 0), ("stop_if_cancelled", "succeeded", LABEL_COUNT + 1)],
    ids=["before its check", "between its check and its commit"],
)
def test_button_during_the_fan_out_buys_nothing(
    button, start_worker, announcement, function, fan_out_status, job_count
):
    hold = HOLD_FAN_OUT.format(function=function, path=announcement.path)
    append_to_module("tasks", hold)
    worker = start_worker()
    assert announcement.wait().endswith("dispatching")
    assert button.press() == "cancelled"
    assert not button.jobs.exists()
    announcement.release(1 + LABEL_COUNT)
    assert worker.wait() == 0
    assert announcement.is_silent(), "A label was bought."
    assert Job.objects.get(pk=button.fan_out.pk).status == fan_out_status
    assert count_statuses(button.jobs) == Counter(cancelled=job_count)
    assert button.get_status() == "cancelled"


@uses_worker
@pytest.mark.linux
@pytest.mark.server
def test_button_after_the_fan_out_spares_only_jobs_past_their_check(
    button, start_worker, announcement
):
    worker = start_worker()
    for _ in range(2):
        assert announcement.wait().endswith("buying")
    assert button.press() == "cancelled"
    # Both threads are busy, so these jobs can't have cancelled themselves.
    assert count_statuses(button.jobs) == {"running": 2, "cancelled": 4}
    announcement.release(LABEL_COUNT)
    assert worker.wait() == 0
    assert announcement.is_silent(), "Another label was bought."
    assert count_statuses(button.jobs) == {"succeeded": 2, "cancelled": 4}
    assert button.get_status() == "cancelled"


def test_workers_see_the_status_while_the_group_is_being_cancelled(button):
    seen = []

    def read_status(jobs):
        with in_thread(button.get_status) as call:
            seen.append(call.result())

    with mock.patch.object(JobQuerySet, "cancel", read_status):
        button.press()
    assert seen == ["cancelled"]


@pytest.mark.parametrize("option", ["", ", even_if_failed=True"])
def test_last_job_that_the_cancel_missed_reports_nothing(
    page, make_button, mailoutbox, option
):
    last_job = "finish_batch.using(group=group"
    page.text = page.text.replace(last_job, last_job + option)
    button = make_button()
    purchases = []

    def create_label(order_id):
        purchases.append(order_id)
        # A plain follower starts only if every purchase succeeds.
        if option or len(purchases) == LABEL_COUNT:
            with mock.patch.object(JobQuerySet, "cancel"):
                button.press()

    page.shop.shipping.create_label = create_label
    runs = run_jobs(raises=False)
    assert len(purchases) == (1 if option else LABEL_COUNT)
    last = button.jobs.of_task(page.shop.tasks.finish_batch).get()
    assert (runs[-1].job_id, last.status) == (last.pk, "cancelled")
    assert (button.get_status(), mailoutbox) == ("cancelled", [])


def test_button_is_too_late_once_the_last_job_has_set_the_status(page, button):
    answers = []
    page.shop.tasks.send_mail = lambda *args: answers.append(button.press())
    run_jobs()
    assert answers == ["done"]
    assert count_statuses(button.jobs) == {"succeeded": LABEL_COUNT + 1}
    assert not button.jobs.filter(cancel_requested_at__isnull=False).exists()


def test_refused_requests_leave_the_batch_to_finish(button, permissions, mailoutbox):
    assert button.client.get(button.url).status_code == 405
    assert button.client.post("/0/").status_code == 404
    permissions.clear()
    assert "login" in button.client.post(button.url).url
    run_jobs()
    assert (button.get_status(), len(mailoutbox)) == ("done", 1)
