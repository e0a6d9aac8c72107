"""Tests that the examples and the defaults in docs/reference/celery.md are right."""

import re

import pytest
from celery import _state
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
from tests.support import documents
from tests.support.processes import ROOT

TEXT = (ROOT / "docs/reference/celery.md").read_text()
app, manual = fresh_app.app, conftest.manual


def test_settings_of_the_page_are_those_of_these_tests():
    names = {"INSTALLED_APPS": []}
    exec(documents.snippets(documents.SETTINGS, text=TEXT)[-1].code, names)

    assert set(names["INSTALLED_APPS"]) <= set(settings.INSTALLED_APPS)
    # The tests of real workers run both without and with PRELOAD.
    assert names["LEASEQUEUE"].keys() == {*settings.LEASEQUEUE, "PRELOAD"}
    for name in ("CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"):
        assert names[name] == getattr(settings, name)


def test_sqlite_options_are_those_of_the_databases_page():
    def get_databases(text):
        [code] = [c for c in documents.blocks("python", text) if "journal_mode" in c]
        exec(code, names := {"DATABASES": {"default": {}}})
        return names["DATABASES"]

    recommended = get_databases((ROOT / "docs/reference/databases.md").read_text())
    assert get_databases(TEXT) == recommended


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
        for names, default, _ in documents.table("setting", TEXT)
        for name in re.findall(r"`(\w+)`", names)
    }
    assert documented == {name: get_setting(name) for name in DEFAULTS}


@pytest.fixture
def page(app, manual, monkeypatch):
    """Return the page, with its first tasks and its settings in a new Celery app."""
    # Keep later apps from getting the shared tasks.
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    monkeypatch.setattr(_state, "_apps", {app})
    monkeypatch.setattr(registration, "_tasks_by_name", {})
    app.set_current()
    page = manual("reference/celery.md")
    tasks, before, *_ = page.blocks("Set it up")
    exec(before.code, old := {})
    app.conf.worker_concurrency = old["CELERY_WORKER_CONCURRENCY"]
    app.conf.beat_schedule = old["CELERY_BEAT_SCHEDULE"]
    tasks.run()
    fresh_app.load()
    return page


def test_steps_print_what_the_page_shows(page, monkeypatch):
    # Other checks would report on the test project, and query its second database.
    bridge_checks = {
        c for c in check_registry.get_checks() if ".celery." in c.__module__
    }
    monkeypatch.setattr(check_registry, "registered_checks", bridge_checks)
    page.run("2. Check your configuration", "3. Send a task", "4. Start a worker")
    # A real worker does this when it starts.
    call_command("syncschedules")
    page.run("5. Check the periodic tasks", "A send is part of the transaction")
    page.shop.tasks.build_sales_report.delay()
    assert run_all() == ["succeeded"]


def test_example_of_dedup_ids_and_concurrency_keys(page):
    page.run("Dedup ids, concurrency keys and rates")
    jobs = Job.objects.order_by("pk").values_list("dedup_id", "concurrency_key")
    assert list(jobs) == [("sync:1", "seller:1"), ("sync:nightly", "seller:1")]
    assert run_all() == ["succeeded"] * 2


def test_converted_task_runs_waiting_jobs(page, app):
    result = page.shop.tasks.send_receipt.delay(42)
    for tasks in (app.tasks, registry._tasks_by_name, registration._tasks_by_name):
        del tasks["shop.tasks.send_receipt"]
    page.run("Convert one task at a time")
    page.shop.tasks.send_receipt.dispatch(42)
    assert run_all() == ["succeeded"] * 2
    assert result.get(timeout=10) == "ann@example.com"
    assert set(Job.objects.values_list("queue", "max_attempts")) == {("celery", 4)}
