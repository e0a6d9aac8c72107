"""A fixture that replaces the project's Celery app with one that a test configures."""

import sys
from unittest import mock

import pytest
from celery import Celery
from celery.app.trace import setup_worker_optimizations

from django_leasequeue.contrib.celery import conf, registration, tasks
from django_leasequeue.tasks import registry


@pytest.fixture
def app(settings):
    """Yield a new app with the bridge's URLs. Call load() once it is configured."""
    registry.autodiscover()
    original = conf.get_app()
    new = Celery(
        "fresh",
        broker="leasequeue://",
        backend="leasequeue://",
        fixups=[],
        set_as_current=False,
    )
    settings.LEASEQUEUE = {"CELERY_APP": f"{__name__}.current"}
    conf._import_app.cache_clear()
    with (
        mock.patch.object(sys.modules[__name__], "current", new, create=True),
        mock.patch.dict(registry._tasks_by_name),
        mock.patch.dict(registration._tasks_by_name),
    ):
        new.set_current()
        yield new
    conf._import_app.cache_clear()
    # Running a task has made the new app Celery's current one.
    setup_worker_optimizations(original)


def load():
    """Register the app's tasks and schedules, as a process does when it starts."""
    with mock.patch.object(tasks, "import_celery_tasks", Celery.finalize):
        tasks.register_celery_tasks()
