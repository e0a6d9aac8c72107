"""Tests that the examples and the defaults in docs/celery.md are right."""

import re
from types import ModuleType

import pytest
from celery import _state
from django.conf import settings

from django_leasequeue.contrib.celery.conf import DEFAULTS
from django_leasequeue.extensions import get_setting
from django_leasequeue.models import Job
from tests.celery.helpers import run_all
from tests.support import documents
from tests.support.processes import ROOT

TEXT = (ROOT / "docs/celery.md").read_text()


def test_settings_of_the_page_are_those_of_these_tests():
    names = {"INSTALLED_APPS": []}
    exec(documents.snippets(documents.SETTINGS, text=TEXT)[0].code, names)

    assert set(names["INSTALLED_APPS"]) <= set(settings.INSTALLED_APPS)
    assert names["LEASEQUEUE"].keys() == settings.LEASEQUEUE.keys()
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
        for names, default, _ in documents.table("setting", TEXT)
        for name in re.findall(r"`(\w+)`", names)
    }
    assert documented == {name: get_setting(name) for name in DEFAULTS}


@pytest.mark.django_db
def test_example_of_dedup_ids_and_concurrency_keys(celery_task, monkeypatch):
    # Keep later apps from getting the shared task.
    monkeypatch.setattr(_state, "_on_app_finalizers", set())
    [snippet] = documents.snippets(documents.TASKS, text=TEXT)
    module = ModuleType("example")
    exec(snippet.code, vars(module))
    module.synchronise.delay(7)

    jobs = Job.objects.order_by("pk").values_list("dedup_id", "concurrency_key")
    assert list(jobs) == [("sync:7", "tenant:7"), ("sync:all", "tenant:7")]
    assert run_all() == ["succeeded"] * 2
