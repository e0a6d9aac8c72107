"""Tests for refusing to pause or override a mistyped key."""

import re

import pytest

from django_leasequeue import Rate
from django_leasequeue.limits.live import periods
from django_leasequeue.models import Job, LimitKey
from tests.support.job_rows import capture_statements, temporary_task
from tests.support.live_limits import dispatch, start
from tests.tasks import add

pytestmark = pytest.mark.server

limits = LimitKey.objects
MISTAKES = {
    "seller:{seller_id}": "one value in place of {seller_id}",
    "seller:{}": "one value in place of {}",
    "seller:*": "one value in place of *",
    "seller:7 ": "it is 'seller:7'",
    " seller:7": "it is 'seller:7'",
    "seller:7\n": "it is 'seller:7'",
    "task:add": f"Did you mean 'task:{add.name}'?",
    f"task:{add.name} ": f"Did you mean 'task:{add.name}'?",
    f"Task:{add.name}": f"write 'task:{add.name}'",
    f"tasks:{add.name}": f"write 'task:{add.name}'",
    "Seller:7": "case-sensitive, and the code has 'seller:{seller_id}'",
    '"seller:7"': "it is 'seller:7'",
    "“seller:7”": "it is 'seller:7'",
    "task:*": "a task's full name",
    "queue:default": "Pause the queue itself",
}


@pytest.fixture(autouse=True)
def declared_keys():
    def sync(seller_id): ...

    rate = Rate("api:*", 5, per=60)
    with temporary_task(sync, concurrency="seller:{seller_id}", rate=rate):
        yield


@pytest.mark.parametrize(("key", "advice"), MISTAKES.items())
def test_mistyped_key_is_refused_unless_a_job_has_it(key, advice):
    with pytest.raises(ValueError, match=re.escape(advice)):
        limits.pause(key)
    with pytest.raises(ValueError, match=re.escape(advice)):
        limits.override(key, 2, per=0)
    assert not limits.exists()
    dispatch(concurrency=key)
    assert limits.override(key, 2)
    assert limits.pause(key)
    assert start() == []
    Job.objects.all().remove()
    assert limits.resume(key)
    assert limits.reset(key)


@pytest.mark.parametrize(
    "key", ["seller:7", "seller:A & B", "api:*", "undeclared", "sellers:7"]
)
def test_real_key_is_paused_before_its_first_job(key):
    assert limits.pause(key)
    dispatch(concurrency=key)
    assert start() == []


def test_key_is_known_from_an_old_job_that_waits_for_it(monkeypatch):
    dispatch(concurrency="search:a*")
    limits.pause("search:a*", until=60)
    assert start() == []
    monkeypatch.setattr(periods, "_MAX_JOBS_TO_READ", 0)
    assert limits.pause("search:a*")


def test_declared_key_is_paused_without_reading_the_jobs():
    with capture_statements() as statements:
        assert limits.pause("seller:7")
    assert statements
    assert [sql for sql in statements if "concurrency_key" in sql] == []
