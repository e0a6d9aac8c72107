from math import inf

import pytest

from django_leasequeue.tasks import registry
from django_leasequeue.worker.steps import loops
from tests.model import driver


@pytest.fixture(autouse=True)
def modelled_project(settings, monkeypatch):
    settings.LEASEQUEUE = driver.SETTINGS
    # On a busy machine, a loop would otherwise store its position in the middle of a batch.
    monkeypatch.setattr(loops, "SAVE_INTERVAL_SECONDS", inf)
    # Import the project's tasks before the registry is patched, so that they stay
    # registered afterwards.
    registry.get_task_names()
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    driver.register_tasks()
