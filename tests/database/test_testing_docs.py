"""Tests that the example tests in docs/testing.md pass as written."""

import sys
import unittest
from types import ModuleType

import django
import pytest

from django_leasequeue.tasks import registry
from django_leasequeue.testing import capture_jobs, run_jobs
from tests.support import documents
from tests.support.processes import ROOT

TEXT = (ROOT / "docs/testing.md").read_text()


@pytest.fixture
def module(monkeypatch, settings):
    """Execute the page's examples in a module that workers would discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    if django.VERSION >= (6, 1):
        backend = "django.core.mail.backends.locmem.EmailBackend"
        settings.MAILERS = {"default": {"BACKEND": backend}}
    settings.DEFAULT_FROM_EMAIL = "shop@example.com"
    module = ModuleType("tests.tasks.testing_docs")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    shop = ModuleType("shop")
    shop.tasks = module
    monkeypatch.setitem(sys.modules, "shop", shop)
    monkeypatch.setitem(sys.modules, "shop.tasks", module)
    for code in documents.blocks("python", TEXT):
        exec(code, vars(module))
    return module


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["OrderTests", "EagerTests", "FulfilTests"])
def test_testcase_examples(module, name):
    suite = unittest.defaultTestLoader.loadTestsFromTestCase(getattr(module, name))
    result = unittest.TestResult()
    suite.run(result)
    assert result.testsRun == suite.countTestCases() > 0
    assert result.errors == result.failures == []


def test_pytest_fixture_example(module):
    module.test_a_receipt(run_jobs, capture_jobs)
