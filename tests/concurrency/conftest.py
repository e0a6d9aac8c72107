"""Fixtures for the concurrency tests."""

import sys

import pytest

from tests.support.helpers import DEADLINE


@pytest.fixture(autouse=True)
def extend_time_limits(monkeypatch):
    """Raise retry and time limits so that a busy machine doesn't make threads give up.

    Tests that need a timeout set their own limit.
    """
    for name, module in list(sys.modules.items()):
        for limit in (
            "RETRY_SECONDS",
            "PROGRESS_RETRY_SECONDS",
            "DISPATCH_TIMEOUT_SECONDS",
        ):
            if name.startswith("django_leasequeue.") and hasattr(module, limit):
                monkeypatch.setattr(module, limit, DEADLINE)
