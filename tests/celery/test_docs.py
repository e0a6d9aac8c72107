"""Tests that the examples and the defaults on the manual's two Celery pages are right."""

import re

import pytest
from celery import _state
from celery.schedules import crontab
from django.conf import settings
from django.core.checks.registry import registry as check_registry
from django.core.management import call_command

from django_leasequeue.contrib.celery import registration
from django_leasequeue.contrib.celery.conf import DEFAULTS
from django_leasequeue.extensions import get_setting
from django_leasequeue.models import Job
from django_leasequeue.tasks import registry
from tests.celery import fresh_app
from tests.celery.helpers import run_all
from tests.manual import conftest
from tests.manual.pages import run_command
from tests.support import documents
from tests.support.processes import ROOT

pytestmark = pytest.mark.core

GUIDE = (ROOT / "docs/guide/celery.md").read_text()
REFERENCE = (ROOT / "docs/reference/celery.md").read_text()
app, manual = fresh_app.app, conftest.manual


def test_settings_of_the_page_are_those_of_these_tests():
    names = {"INSTALLED_APPS": []}
    exec(documents.snippets(documents.SETTINGS, text=GUIDE)[-1].code, names)

    assert set(names["INSTALLED_APPS"]) <= set(settings.INSTALLED_APPS)
    # The tests of real workers run both without and with PRELOAD.
    assert names["LEASEQUEUE"].keys() == {*settings.LEASEQUEUE, "PRELOAD"}
    for name in ("CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"):
        assert names[name] == getattr(settings, name)


def test_table_lists_the_changed_defaults():
    values = {
        "1": 1,
        "4": 4,
        "`False`": False,
        "`True`": True,
        "a day": 86400,
        "12 MiB": 12 * 2**20,
    }
    documented = {
        name: values[default]
        for names, default, _ in documents.table("setting", REFERENCE)
        for name in re.findall(r"`(\w+)`", names)
    }
    assert documented == {name: get_setting(name) for name in DEFAULTS}


@pytest.fixture
def page(app, manual, monkeypatch):
    """Return the guide's page, with its task in a new Celery app."""
    # Keep later apps from getting the shared tasks.
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    monkeypatch.setattr(_state, "_apps", {app})
    monkeypatch.setattr(registration, "_tasks_by_name", {})
    app.set_current()
    page = manual("guide/celery.md")
    app.conf.worker_concurrency = 8
    app.conf.beat_schedule = {
        "daily-receipt": {
            "task": "shop.tasks.send_receipt",
            "args": [42],
            "schedule": crontab(minute=0, hour=6),
        }
    }
    page.blocks("Run a task")[0].run()
    fresh_app.load()
    return page


def test_steps_print_what_the_page_shows(page, monkeypatch):
    # Other checks would report on the test project, and query its second database.
    bridge_checks = {
        c for c in check_registry.get_checks() if ".celery." in c.__module__
    }
    monkeypatch.setattr(check_registry, "registered_checks", bridge_checks)
    _settings, check, _task, send, work = page.blocks()
    for block in (check, send, work):
        block.run()
    assert page.shell["result"].get(timeout=10) == "ann@example.com"
    # A real worker does this when it starts.
    call_command("syncschedules")
    _, schedules = run_command("python manage.py jobs schedules")
    assert "daily-receipt" in schedules and "celery.backend_cleanup" in schedules


def test_example_of_dedup_ids_and_concurrency_keys(page, manual):
    manual("reference/celery.md").run("Dedup ids, concurrency keys and rates")
    sync_seller = page.shop.tasks.sync_seller
    sync_seller.delay(1)
    sync_seller.delay(1)
    sync_seller.apply_async((1,), leasequeue={"dedup": "sync:nightly"})
    jobs = Job.objects.order_by("pk").values_list("dedup_id", "concurrency_key")
    assert list(jobs) == [("sync:1", "seller:1"), ("sync:nightly", "seller:1")]
    assert run_all() == ["succeeded"] * 2


def test_converted_task_runs_waiting_jobs(page, app, manual):
    result = page.shop.tasks.send_receipt.delay(42)
    for tasks in (app.tasks, registry._tasks_by_name, registration._tasks_by_name):
        del tasks["shop.tasks.send_receipt"]
    manual("reference/celery.md").run("Convert one task at a time")
    page.shop.tasks.send_receipt.dispatch(42)
    assert run_all() == ["succeeded"] * 2
    assert result.get(timeout=10) == "ann@example.com"
    assert set(Job.objects.values_list("queue", "max_attempts")) == {("celery", 4)}
