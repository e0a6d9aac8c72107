"""Use the task and the views of docs/guide/export.md."""

import csv
import json
from decimal import Decimal
from unittest import mock

import pytest
from django.contrib.auth.models import User

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_shutdown
from django_leasequeue.testing.context import InlineContext
from tests.support import documents


@pytest.fixture
def page(manual, settings, tmp_path):
    page = manual("guide/export.md")
    page.run("")
    settings.MEDIA_ROOT, settings.ROOT_URLCONF = tmp_path / "media", "shop.urls"
    Order = page.shop.models.Order
    Order.objects.bulk_create(
        Order(email="zoë@example.com", product_id=7) for _ in range(29)
    )
    return page


def assert_export_is_complete(page, client, url):
    text = client.get(f"{url}file/").getvalue().decode()
    assert list(csv.reader(text.splitlines())) == [
        [str(order.pk), order.email, str(order.total)]
        for order in page.shop.models.Order.objects.order_by("pk")
    ]
    assert Job.objects.get().result["total"] == Decimal("139.50")


def after_row_12(action):
    """Return a patch that calls `action(context)` once the task has reported that row."""

    def progress(context, done, total, text, report=InlineContext.progress):
        report(context, done, total, text)
        if done == 12:
            action(context)

    return mock.patch.object(InlineContext, "progress", progress)


@pytest.mark.parametrize(
    ("interrupt", "point", "words"),
    [
        (simulate_shutdown, "row", ["succeeded"]),
        # To the task, a deploy that can't wait for it is the same as a crash.
        (simulate_crash, "row", ["crashed", "succeeded"]),
        (simulate_crash, "run", ["crashed", "succeeded"]),
    ],
)
def test_download_has_every_row(page, admin_client, interrupt, point, words):
    url = admin_client.post("/exports/").url
    with (
        after_row_12(lambda context: context.inject_fault("row", raise_on_crash=True)),
        interrupt(after=point),
    ):
        assert [run.word for run in run_jobs()] == words
    assert_export_is_complete(page, admin_client, url)
    assert Job.objects.get().attempts == 1


def test_export_in_parts_saves_each_part_once(page, admin_client):
    page.text = page.text.replace("10_000", "25")
    page.run("Deploys and crashes")
    tasks, starts = page.shop.tasks, []
    page.shop.views.export_orders = tasks.export_orders.using(max_attempts=1)

    def fail_once(start, end, save_part=tasks.save_part):
        starts.append(start)
        if starts == [0, 25, 50]:
            raise OSError
        return save_part(start, end)

    url = admin_client.post("/exports/").url
    page.shop.views.export_orders, tasks.save_part = tasks.export_orders, fail_once
    with simulate_crash(after="part:25-50"):
        assert [run.word for run in run_jobs(raises=False)] == ["crashed", "failed"]
    Job.objects.get().retry()
    run_jobs()
    assert starts == [0, 25, 50, 50]
    assert_export_is_complete(page, admin_client, url)


def test_export_in_parts_is_complete_after_a_change_of_their_size(page, admin_client):
    page.text = page.text.replace("10_000", "25")
    page.run("Deploys and crashes")
    tasks = page.shop.tasks
    page.shop.views.export_orders = tasks.export_orders

    def deploy(start, end, save_part=tasks.save_part):
        if (start, end) == (50, 75):
            tasks.PART_SIZE = 50
            raise OSError
        return save_part(start, end)

    url = admin_client.post("/exports/").url
    tasks.save_part = deploy
    assert [run.word for run in run_jobs(through=3600)] == [
        "to be retried",
        "succeeded",
    ]
    assert_export_is_complete(page, admin_client, url)


def test_status_follows_the_job(page, admin_client):
    url = admin_client.post("/exports/").url
    assert admin_client.get(f"{url}file/").status_code == 404
    answers = [admin_client.get(url).json()]
    with after_row_12(lambda context: answers.append(admin_client.get(url).json())):
        run_jobs()
    [shown] = documents.blocks("json", page.text)
    assert answers == [{"status": "pending", "progress": None}, json.loads(shown)]
    assert admin_client.get(url).json() == {
        "status": "succeeded",
        "progress": {"done": 30, "total": 30, "text": "orders"},
    }


def test_only_its_user_sees_an_export(page, admin_client, client):
    url = admin_client.post("/exports/").url
    run_jobs()
    assert "login" in client.post("/exports/").url
    client.force_login(User.objects.create_superuser("ann"))
    assert [client.get(url + end).status_code for end in ("", "file/")] == [404, 404]


@pytest.mark.parametrize("text", ["=1+1", "+1", "-1", "@SUM(A1)", "\t=1+1"])
def test_text_does_not_become_a_formula(page, admin_client, text):
    page.shop.models.Order.objects.update(email=text)
    url = admin_client.post("/exports/").url
    run_jobs()
    lines = admin_client.get(f"{url}file/").getvalue().decode().splitlines()
    assert next(csv.reader(lines)) == ["42", f"'{text}", "9.00"]
