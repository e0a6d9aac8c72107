"""Fixtures for the tests of the Celery bridge, which need their own settings."""

import json

import pytest
from django.apps import apps

if not apps.is_installed("django_leasequeue.contrib.celery"):
    collect_ignore_glob = ["*"]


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
