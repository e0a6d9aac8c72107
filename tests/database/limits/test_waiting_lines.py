"""Tests that a job that frees a slot passes it on to the jobs in the key's waiting line."""

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, Dedup, Rate, db
from django_leasequeue.jobs import expiry
from django_leasequeue.limits import line_entries, waiting_lines
from django_leasequeue.models import Job, Queue, WaitingLine
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from tests.support.job_rows import capture_statements, claim, ids
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.spread]

HOUR = 3600
RATE = Rate("api", 1000, per=HOUR)


@pytest.fixture(autouse=True)
def no_periodic_check(monkeypatch):
    """Disable the periodic check of waiting lines, which would hide a lost wake-up."""
    for name in ("MIN_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        monkeypatch.setattr(waiting_lines, name, HOUR * waiting_lines.MICROS_PER_SECOND)


def dispatch(count=1, concurrency="a", rate=RATE, **options):
    task = add.using(concurrency=concurrency, rate=rate, **options)
    return [task.dispatch(1, 2).job.pk for _ in range(count)]


def settle(jobs):
    Job.objects.settle([(job, Succeeded("3")) for job in jobs])


def claim_all(queues="*"):
    """Claim twice, since a check that deletes outdated entries requests another check."""
    return claim(queues=queues) + claim(queues=queues)


def get_woken_ids():
    jobs = Job.objects.pending().filter(blocked=Blocked.NOT_BLOCKED_WITH_LIMITS)
    return sorted(jobs.values_list("pk", flat=True))


def is_check_due():
    return WaitingLine.objects.filter(wake_at__lte=db.DatabaseNow()).exists()


@pytest.mark.parametrize("limit", [1, 3])
@pytest.mark.parametrize("others", [[], ["b"]], ids=["rate", "two keys"])
def test_ended_jobs_wake_as_many_jobs_without_check_of_line(limit, others):
    keys = [Concurrency(key, limit) for key in ["a", *others]]
    pks = dispatch(3 * limit, keys, [] if others else RATE)
    running = claim()
    for start in (limit, 2 * limit):
        settle(running)
        assert get_woken_ids() == pks[start : start + limit]
        assert not is_check_due()
        running = claim()
        assert ids(running) == pks[start : start + limit]


def test_job_with_highest_priority_is_woken():
    dispatch(2)
    running = claim()
    urgent = dispatch(priority=1)
    assert claim() == []
    settle(running)
    assert get_woken_ids() == urgent


def test_each_key_gets_a_wake_up_or_a_check():
    _, cancelled, after_cancelled = dispatch(3, "a")
    _, second = dispatch(2, "b")
    running = claim()
    Job.objects.filter(pk=cancelled).cancel()
    settle(running)
    assert get_woken_ids() == [second]
    assert sorted(ids(claim_all())) == [after_cancelled, second]


def test_woken_job_still_waits_for_its_rate():
    rate = Rate("api", 2, per=HOUR)
    dispatch(2, rate=rate)
    with_other_rate = dispatch(rate=Rate("other", 1, per=HOUR))
    running = claim()
    assert dispatch(concurrency="b", rate=rate) == ids(claim())
    settle(running)
    assert ids(claim_all()) == with_other_rate


def move_to_busy_key(jobs):
    dispatch(concurrency="b", priority=1)
    jobs.change(concurrency="b")
    assert len(claim()) == 1


def move_to_rate_of_same_name(jobs):
    rate = Rate("a", 1, per=HOUR)
    dispatch(concurrency=[], rate=rate, priority=1)
    jobs.change(concurrency=[], rate=rate)
    assert len(claim()) == 1


WAYS_TO_DROP_OUT = {
    "cancelled": lambda jobs: jobs.cancel(),
    "deleted": lambda jobs: jobs.delete(),
    "delayed": lambda jobs: jobs.change(delay=HOUR),
    "delayed by update()": lambda jobs: jobs.update(run_at=db.DatabaseNow(HOUR)),
    "expired": lambda jobs: jobs.update(expires_at=db.DatabaseNow(-1)),
    "moved": lambda jobs: jobs.change(queue="unserved"),
    "moved by update()": lambda jobs: jobs.update(queue="unserved"),
    "waits for another key": move_to_busy_key,
    "waits for a rate": move_to_rate_of_same_name,
}


@pytest.mark.parametrize("way", WAYS_TO_DROP_OUT)
def test_slot_passes_over_first_job_that_has_dropped_out(way):
    _, first, second = dispatch(3)
    running = claim()
    WAYS_TO_DROP_OUT[way](Job.objects.filter(pk=first))
    settle(running)
    assert ids(claim_all("default")) == [second]


def expire_and_sweep(jobs):
    jobs.update(expires_at=db.DatabaseNow(-1))
    expiry.cancel_expired(Job.objects.all(), ids(jobs))


def supersede(jobs):
    key = Concurrency(jobs.get().concurrency_key, supersedes=True)
    dispatch(concurrency=key, delay=HOUR)


WAYS_TO_GIVE_UP_A_TURN = {
    **{way: WAYS_TO_DROP_OUT[way] for way in ("cancelled", "delayed", "moved")},
    "removed": lambda jobs: jobs.remove(),
    "expired": expire_and_sweep,
    "superseded": supersede,
    "postponed by a duplicate": lambda jobs: dispatch(
        concurrency=[], dedup=Dedup("next", replace=True, postpone=True), delay=HOUR
    ),
}


@pytest.mark.parametrize("way", WAYS_TO_GIVE_UP_A_TURN)
@pytest.mark.parametrize("keys", [["a"], ["own", "a"]], ids=["first key", "second key"])
def test_slot_passes_on_if_woken_job_drops_out(
    way, keys, django_capture_on_commit_callbacks
):
    dispatch()
    first = dispatch(concurrency=keys, dedup="next")
    second = dispatch(concurrency=["other", "a"])
    settle(claim())
    assert get_woken_ids() == first
    with django_capture_on_commit_callbacks(execute=True):
        WAYS_TO_GIVE_UP_A_TURN[way](Job.objects.filter(pk__in=first))
    assert ids(claim_all("default")) == second


def test_slot_passes_on_if_job_is_woken_before_its_cancel_request_is_written(
    django_capture_on_commit_callbacks,
):
    first = dispatch(concurrency=["own", "a"])
    second = dispatch(concurrency=["other", "a"])
    [job] = claim()
    with django_capture_on_commit_callbacks() as callbacks:
        assert Job.objects.filter(pk__in=first).cancel().requested == set(first)
    # The job is released while the caller's transaction is open, and waits for the key.
    dispatch(priority=1)
    Job.objects.release(job.token)
    settle(claim_all())
    assert get_woken_ids() == first
    with django_capture_on_commit_callbacks(execute=True):
        for callback in callbacks:
            callback()
    assert ids(claim_all()) == second


def test_statements_of_a_wake_up_do_not_grow_with_the_number_of_lines():
    def count_statements(keys):
        waiting = [dispatch(2, key)[1] for key in keys]
        running = claim(100)
        with capture_statements() as seen:
            settle(running)
        successors = claim(100) + claim(100)
        assert sorted(ids(successors)) == waiting
        settle(successors)
        return len(seen)

    assert count_statements("abcde") == count_statements("fghijklmno")


@pytest.mark.parametrize("other", ["a", "z"])
@pytest.mark.parametrize("is_paused", [False, True])
def test_queue_that_is_not_served_does_not_hold_up_another(other, is_paused):
    dispatch()
    running = claim()
    dispatch(queue=other)
    served = dispatch()
    assert claim() == []
    if is_paused:
        Queue.objects.pause(other)
    settle(running)
    assert ids(claim_all("*" if is_paused else "default")) == served


def test_job_woken_in_paused_queue_starts_first_after_resume():
    _, first, _ = dispatch(3)
    running = claim()
    Queue.objects.pause("default")
    settle(running)
    assert claim_all() == []
    Queue.objects.resume("default")
    assert ids(claim()) == [first]


def test_job_that_only_saves_its_place_is_not_woken():
    """Its wake-up would be in vain, and would prolong a turn that it keeps."""
    rate = Rate("api", 2, per=HOUR)
    dispatch(3, rate=rate)
    running = claim()
    dispatch(concurrency="b", rate=rate)
    assert len(claim()) == 1
    settle(running)
    assert claim_all() == []
    # The first job now waits for the rate, and keeps its entry in the key's line.
    dispatch(rate=[], priority=1)
    [running] = claim_all()
    settle([running])
    assert get_woken_ids() == []


def test_no_job_is_woken_while_key_is_full(django_capture_on_commit_callbacks):
    *_, last = dispatch(3)
    claim()
    with django_capture_on_commit_callbacks(execute=True):
        Job.objects.filter(pk=last).cancel()
    assert get_woken_ids() == []


def test_claim_of_woken_job_wakes_jobs_with_higher_limit():
    dispatch(2)
    running = claim()
    others = dispatch(2, Concurrency("a", 3))
    assert claim() == []
    settle(running)
    assert ids(claim_all())[1:] == others


def test_outdated_entry_does_not_hold_up_job_with_higher_limit():
    _, first, cancelled = dispatch(3)
    running = claim()
    [last] = dispatch(1, Concurrency("a", 2))
    assert claim() == []
    Job.objects.filter(pk=cancelled).cancel()
    settle(running)
    assert ids(claim() + claim_all()) == [first, last]


def test_periodic_check_looks_past_the_entries_that_a_claim_reads(monkeypatch):
    monkeypatch.setattr(line_entries, "MAX_WOKEN_JOBS", 2)
    _, first, *cancelled = dispatch(4)
    running = claim()
    [last] = dispatch(1, Concurrency("a", 2))
    assert claim() == []
    Job.objects.filter(pk__in=cancelled).cancel()
    settle(running)
    assert ids(claim()) == [first]
    WaitingLine.objects.exclude(wake_at=None).update(
        wake_at=db.DatabaseNow(-1), used_at=db.DatabaseNow(-HOUR)
    )
    assert ids(claim_all()) == [last]


@pytest.mark.django_db(transaction=True)
def test_outcome_in_transaction_wakes_job_after_commit():
    _, first, _ = dispatch(3)
    [running] = claim()
    with transaction.atomic():
        Job.objects.settle([(running, Succeeded("3"))], with_writes=True)
        assert get_woken_ids() == []
    assert get_woken_ids() == [first]


def test_claim_does_not_read_again_the_holders_that_it_has_started():
    dispatch(3)
    settle(claim())
    with capture_statements() as seen:
        assert len(claim(expired=False)) == 1
    assert sum("holders" in sql for sql in seen if sql.startswith("SELECT")) == 1
