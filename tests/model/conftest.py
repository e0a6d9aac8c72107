import pytest

from django_leasequeue.tasks import registry
from tests.model import driver


@pytest.fixture(autouse=True)
def modelled_project(settings, monkeypatch):
    settings.LEASEQUEUE = driver.SETTINGS
    # Import the project's tasks before the registry is patched, so that they stay
    # registered afterwards.
    registry.get_task_names()
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    driver.register_tasks()
