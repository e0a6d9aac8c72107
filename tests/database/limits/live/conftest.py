import pytest

from django_leasequeue.limits import waiting_lines
from django_leasequeue.testing import moving_clock
from tests.support.live_limits import HOUR


@pytest.fixture(autouse=True)
def clock(settings, monkeypatch):
    """Move the clock at will, without the polls that would hide a missed wake-up."""
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    for name in ("MIN_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        monkeypatch.setattr(waiting_lines, name, 1000 * HOUR * 1_000_000)
    with moving_clock() as clock:
        yield clock
