"""Tests for the options that a duplicate with `replace` passes on."""

from math import inf

import pytest
from django.db import transaction

from django_leasequeue import Dedup, Rate, every
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import moving_clock
from tests.support.job_rows import claim, row, settle_with_retry
from tests.tasks import add

OPTIONS = {"priority": 5, "max_attempts": 7, "timeout": 9, "meta": {"user": 2}}
newest = add.using(dedup=Dedup("id", replace=True, rerun=True))


@pytest.mark.parametrize("outcome", ["replaced", "rerun"])
def test_passed_options_are_replaced_and_omitted_ones_kept(outcome):
    newest.using(priority=1, meta={"old": 1}).dispatch(1, 1)
    running = claim() if outcome == "rerun" else []
    with transaction.atomic():
        assert newest.using(**OPTIONS).dispatch(2, 2).outcome == outcome
    newest.dispatch(3, 3)
    for job in running:
        settle_with_retry(job)
    assert Job.objects.pending().values("args", *OPTIONS).get() == {
        "args": [3, 3],
        **OPTIONS,
    }


def test_batch_can_restore_the_defaults():
    plain = newest.using(priority=0, timeout=inf)
    Job.objects.dispatch_many([newest.using(**OPTIONS).spec(1, 1), plain.spec(2, 2)])
    assert Job.objects.values_list("priority", "timeout").get() == (0, 0)


def test_new_priority_moves_the_job_up_in_its_waiting_line():
    rate = Rate("api", 1, per=60)
    with moving_clock() as clock:
        for task in (add, add, newest):
            task.using(rate=rate).dispatch(1, 1)
        assert len(claim()) == 1
        job, _ = newest.using(rate=rate, priority=9).dispatch(2, 2)
        assert not claim()
        clock.move(61)
        assert [claimed.id for claimed in claim()] == [job.pk]


@pytest.mark.parametrize(
    "options", [{"concurrency": "other"}, {"rate": Rate("other", 1, per=1)}]
)
def test_rerun_with_another_key_is_refused(options):
    usual = newest.using(group="g", concurrency="k", priority=3)
    job, _ = usual.dispatch(1, 1)
    claim()
    usual.dispatch(2, 2)
    before = row(job)
    with pytest.raises(DedupConflict, match="key part of the dedup id"):
        usual.using(**options).dispatch(3, 3)
    assert row(job) == before
    assert usual.using(**options).dispatch(1, 1).outcome == "rerun"


def test_only_a_different_predecessor_is_refused():
    first, second = (add.using(group="g").dispatch(1, 1).job for _ in range(2))
    follower = newest.using(after=first)
    Job.objects.dispatch_many([follower.spec(1, 1), follower.spec(2, 2)])
    follower.dispatch(3, 3)
    for options in ({"after": second}, {"after_group": "g"}):
        with pytest.raises(DedupConflict, match="wouldn't wait"):
            newest.using(**options).dispatch(4, 4)


def test_rerun_without_replace_keeps_the_options():
    dedup = Dedup("id", rerun=True)
    Schedule.objects.put("s", add, every(hours=1, args=[1, 1], dedup=dedup))
    add.using(dedup=dedup).dispatch(1, 1)
    claim()
    [(_, outcome)] = Schedule.objects.filter(name="s").run_now(by="ann")
    assert outcome == "rerun"
    assert add.using(dedup=dedup, **OPTIONS).dispatch(1, 1).outcome == "rerun"
    assert Job.objects.values_list("priority", "meta").get() == (0, {})
