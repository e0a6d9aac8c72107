"""Fixtures for the tests of the Celery bridge, which need their own settings."""

import json
import os
from importlib.metadata import version
from pathlib import Path

import pytest
from django.apps import apps

_HAS_BRIDGE = apps.is_installed("django_leasequeue.contrib.celery")
_HINT = "Run tests/celery separately, with `--ds tests.celery.settings`."
if not _HAS_BRIDGE:
    collect_ignore_glob = ["*"]


def pytest_configure(config):
    paths = [Path(argument.partition("::")[0]).resolve() for argument in config.args]
    directory = Path(__file__).parent.resolve()
    if not _HAS_BRIDGE and any(path.is_relative_to(directory) for path in paths):
        raise pytest.UsageError(_HINT)
    expected = os.environ.get("LEASEQUEUE_TEST_CELERY_VERSION")
    if expected not in (None, version("celery")):
        raise pytest.UsageError(f"Expected Celery {expected}, not {version('celery')}.")


def pytest_terminal_summary(terminalreporter):
    terminalreporter.line(f"Celery {version('celery')}" if _HAS_BRIDGE else _HINT)


@pytest.fixture
def app():
    """Return the project's Celery app."""
    from tests.celery.shop.celery import app

    return app


@pytest.fixture
def celery_worker(worker_process):
    """Return a function that starts `runjobs`. `celery` holds further Django settings."""

    def start(*arguments, celery=None, env=None, **options):
        env = {
            "DJANGO_SETTINGS_MODULE": "tests.celery.settings",
            "LEASEQUEUE_TEST_CELERY": json.dumps(celery or {}),
            **(env or {}),
        }
        return worker_process(*arguments, env=env, **options)

    return start
