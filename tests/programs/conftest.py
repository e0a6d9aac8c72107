from math import inf

import pytest

from django_leasequeue.worker.steps import loops
from tests.programs.execution import MAX_RUNS


@pytest.fixture(autouse=True)
def reproducible_runs(settings, monkeypatch):
    settings.LEASEQUEUE = {"MAX_RECOVERIES": MAX_RUNS}
    # The items that a crash repeats must not depend on the machine's speed.
    monkeypatch.setattr(loops, "SAVE_INTERVAL_SECONDS", inf)
