import pytest

from django_leasequeue.tasks import registry
from tests.model import driver


@pytest.fixture(autouse=True)
def modelled_project(settings, monkeypatch):
    settings.LEASEQUEUE = driver.SETTINGS
    registry.names()  # imports the project's tasks, which are to stay registered
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    driver.register_tasks()
