import pytest

from tests.model import driver


@pytest.fixture(autouse=True)
def modelled_project(settings):
    settings.LEASEQUEUE = driver.SETTINGS
