"""Tests for raising or lowering a key's limit while jobs are waiting on it."""

from datetime import timedelta

import pytest

from django_leasequeue import Concurrency, Dedup, Rate
from django_leasequeue.limits import line_entries
from django_leasequeue.models import Job, Queue, WaitingLine
from django_leasequeue.testing import moving_clock
from tests.support.job_rows import claim, ids
from tests.tasks import add

HOUR = 3600
# For each type of limit, a function that returns the dispatch options for a given limit
# on the key "k".
OPTIONS_BY_LIMIT_TYPE = {
    "rate": lambda limit: {"rate": Rate("k", limit, per=HOUR)},
    "two rates": lambda limit: {
        "rate": [Rate("all", 1000, per=HOUR), Rate("k", limit, per=HOUR)]
    },
    "two keys": lambda limit: {
        "concurrency": [Concurrency("all", 1000), Concurrency("k", limit)]
    },
    "key": lambda limit: {"concurrency": Concurrency("k", limit)},
}
REMOVAL_ACTIONS = {
    "cancel": lambda jobs: jobs.cancel(),
    "delete": lambda jobs: jobs.delete(),
    "delay": lambda jobs: jobs.change(delay=5 * 60),
    "pause": lambda jobs: (Queue.objects.pause("other"), jobs.change(queue="other")),
    "replace": lambda jobs: [
        add.using(dedup=Dedup(job.dedup_id, replace=True)).dispatch(3, 4)
        for job in jobs
    ],
}


@pytest.fixture
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def dispatch(kind, limit, **options):
    return (
        add.using(**OPTIONS_BY_LIMIT_TYPE[kind](limit), **options).dispatch(1, 2).job.pk
    )


def poll():
    """Poll like an idle worker and return the ids of the claimed jobs."""
    started = []
    for _ in range(4):
        started += ids(claim())
        Job.objects.call_forgotten("")
    return started


def raise_limit(kind, waiting, **options):
    """Exhaust a limit of 1, queue `waiting` jobs, then queue a job with a limit of 2.

    Return a queryset of the waiting jobs and the id of the last job.
    """
    assert [dispatch(kind, 1)] == poll()
    old = [dispatch(kind, 1, dedup=str(n), **options) for n in range(waiting)]
    assert poll() == []
    new = dispatch(kind, 2)
    assert poll() == []
    return Job.objects.filter(pk__in=old), new


@pytest.mark.parametrize("way", REMOVAL_ACTIONS)
@pytest.mark.parametrize("kind", OPTIONS_BY_LIMIT_TYPE)
def test_raised_limit_applies_after_older_jobs_leave(clock, kind, way):
    old, new = raise_limit(kind, waiting=2)
    REMOVAL_ACTIONS[way](old)
    clock.move(31)
    assert new in poll()


@pytest.mark.parametrize("kind", OPTIONS_BY_LIMIT_TYPE)
def test_raised_limit_applies_after_older_jobs_expire(clock, kind):
    _, new = raise_limit(kind, waiting=2, expires=600)
    clock.move(631)
    assert poll() == [new]


def test_raised_limit_behind_more_jobs_than_one_claim_reads(clock, monkeypatch):
    monkeypatch.setattr(line_entries, "MAX_WOKEN_JOBS", 2)
    old, new = raise_limit("rate", waiting=3)
    old.cancel()
    clock.move(31)
    assert poll() == [new]


def test_raised_rate_does_not_starve_older_job(clock):
    old, new = raise_limit("rate", waiting=1)
    clock.move(HOUR / 2)
    assert poll() == []
    clock.move(HOUR / 2)
    assert poll() == [old.get().pk, new]


def test_lowered_rate_counts_starts_of_older_jobs(clock):
    assert [dispatch("rate", 5), dispatch("rate", 5)] == poll()
    first, second = dispatch("rate", 2), dispatch("rate", 1)
    assert poll() == []
    # No waiting job can start any sooner, so the key's waiting line isn't polled until then.
    line = WaitingLine.objects.get()
    assert line.wake_at - line.used_at > timedelta(minutes=30)
    for pk in (first, second):
        clock.move(HOUR)
        assert poll() == [pk]
