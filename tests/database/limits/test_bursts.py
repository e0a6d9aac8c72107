"""Tests for claims that put the jobs of many customers into waiting lines."""

from unittest import mock

import pytest

from django_leasequeue import Concurrency, Rate, db
from django_leasequeue.limits import line_entries, slots, waiting_lines
from django_leasequeue.limits.shares.sweep import Sweeper
from django_leasequeue.models import Job, WaitingJob, WaitingLine
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.testing import moving_clock
from tests.support.job_rows import claim, count_statements, ids
from tests.tasks import add

pytestmark = pytest.mark.server

HOUR = 3600
CHECKS_PER_BATCH = 2


@pytest.fixture(autouse=True)
def clock(monkeypatch, settings):
    """Make batches small, and disable the periodic check, which would hide a lost wake-up."""
    monkeypatch.setattr(waiting_lines, "_WAITING_LINE_BATCH_SIZE", CHECKS_PER_BATCH)
    for name in ("MIN_POLL_INTERVAL", "MAX_POLL_INTERVAL"):
        interval = 100 * HOUR * waiting_lines.MICROS_PER_SECOND
        monkeypatch.setattr(waiting_lines, name, interval)
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def rate(name, limit=1):
    return {"rate": Rate(name, limit, per=HOUR)}


def two_keys(name, limit=1):
    return {"concurrency": [Concurrency(name, limit), Concurrency(f"{name}:2", 99)]}


def rate_and_two_keys(name):
    return rate(name) | two_keys(name)


def rate_and_share(name):
    return rate(name) | {"share": name}


def dispatch(get_options, customers, **arguments):
    """Dispatch a job for each item in `customers`, and return their ids."""
    specs = [add.using(**get_options(c, **arguments)).spec(1, 2) for c in customers]
    return [result.job.pk for result in Job.objects.dispatch_many(specs)]


def settle(jobs):
    Job.objects.settle([(job, Succeeded("3")) for job in jobs])


def claim_all():
    """Claim until no check of a line is due, and return the jobs in the order of their ids."""
    jobs = []
    for _ in range(20):
        jobs += claim()
        if not WaitingLine.objects.filter(wake_at__lte=db.DatabaseNow()).exists():
            return sorted(jobs + claim(), key=lambda job: job.id)
    raise AssertionError("A check stays due.")


def get_woken_ids():
    jobs = Job.objects.pending().filter(blocked=Blocked.NOT_BLOCKED_WITH_LIMITS)
    return sorted(ids(jobs))


def count_statements_to_block_all():
    started, count = count_statements(claim, 200, expired=False)
    assert started == get_woken_ids() == []
    return count


# --- Statements


@pytest.mark.parametrize("customers", ["a" * 10, "abcdefghij"])
@pytest.mark.parametrize(
    ("get_options", "expected"),
    [(rate, 8), (rate_and_share, 8), (rate_and_two_keys, 11)],
)
def test_statements_do_not_grow_with_the_used_up_rates(
    customers, get_options, expected
):
    dispatch(get_options, set(customers))
    settle(claim())
    # The first claim writes the lines. The second instead looks for its jobs in them.
    for _ in range(2):
        dispatch(get_options, customers * 2)
        assert count_statements_to_block_all() == expected


def test_joining_a_long_line_takes_no_more_statements():
    dispatch(rate, "ab" * 2 * line_entries.MAX_WOKEN_JOBS)
    claim(500)
    dispatch(rate, "ab")
    assert count_statements_to_block_all() == 8


@pytest.mark.parametrize("customers", ["abc", "abcdefghij"])
def test_statements_do_not_grow_with_the_full_keys(customers):
    dispatch(two_keys, customers)
    claim()
    dispatch(two_keys, customers)
    assert count_statements_to_block_all() == 13 + CHECKS_PER_BATCH


@pytest.mark.parametrize("customers", ["abc", "abcdefghij"])
def test_statements_do_not_grow_with_the_jobs_that_got_a_turn(customers):
    dispatch(rate_and_share, customers * 2)
    settle(claim())
    Sweeper(Job.objects.all()).sweep()
    assert count_statements_to_block_all() == 10 + 2 * CHECKS_PER_BATCH


@pytest.mark.parametrize("customers", ["a", "abcdefghij"])
def test_periodic_check_counts_the_slots_of_all_keys_together(
    clock, monkeypatch, customers
):
    monkeypatch.setattr(waiting_lines, "_WAITING_LINE_BATCH_SIZE", 10)
    dispatch(two_keys, customers * 2)
    claim()
    clock.move(200 * HOUR)
    check = waiting_lines.wake_jobs_in_waiting_lines
    assert count_statements(check, Job.objects.all()) == (True, 7 + 2 * len(customers))


# --- Wake-ups


@pytest.mark.parametrize("get_options", [rate, rate_and_two_keys])
def test_all_customers_go_on_once_their_rates_have_room(clock, get_options):
    dispatch(get_options, "abcde")
    settle(claim())
    rounds = [dispatch(get_options, "abcde") for _ in range(2)]
    for pks in rounds:
        assert claim_all() == []
        clock.move(HOUR)
        settle(jobs := claim_all())
        assert ids(jobs) == pks


def test_job_with_higher_limit_brings_the_check_forward(clock):
    for _ in range(2):
        clock.move(HOUR / 2)
        assert dispatch(rate, "a", limit=2) == ids(claim())
    cancelled = dispatch(rate, "a")
    assert claim() == []
    pks = dispatch(rate, "a", limit=2)
    assert claim() == []
    Job.objects.filter(pk__in=cancelled).cancel()
    clock.move(HOUR / 2)
    assert ids(claim_all()) == pks


def test_job_with_lower_limit_does_not_postpone_the_check(clock):
    for _ in range(2):
        clock.move(HOUR / 2)
        assert dispatch(rate, "a", limit=2) == ids(claim())
    pks = dispatch(rate, "a", limit=2)
    assert claim() == []
    dispatch(rate, "a")
    assert claim() == []
    clock.move(HOUR / 2)
    assert ids(claim_all()) == pks


def test_job_starts_behind_more_cancelled_jobs_than_a_check_reads(clock, monkeypatch):
    monkeypatch.setattr(line_entries, "MAX_WOKEN_JOBS", 2)
    dispatch(rate, "a" * 6)
    claim()
    Job.objects.pending().cancel()
    pks = dispatch(rate, "a")
    assert claim() == []
    clock.move(HOUR)
    assert ids(claim_all()) == pks
    assert not WaitingJob.objects.exists()


def test_job_with_room_does_not_wait_behind_a_cancelled_job():
    dispatch(rate, "abcde" * 2)
    claim()
    Job.objects.pending().cancel()
    assert dispatch(rate, "abcde", limit=2) == ids(claim_all())


@pytest.mark.parametrize("limit", [1, 2])
def test_slots_that_were_freed_while_the_lines_were_locked_are_passed_on(limit):
    """With a limit of 1, the keys are still full for the jobs that join their lines."""
    pks = dispatch(two_keys, "abcde" * 3, limit=2)
    running = claim_all()
    with mock.patch.object(slots, "wake_waiting_jobs"):
        settle(running[:5])
    dispatch(two_keys, "abcde", limit=limit)
    assert ids(claim_all()) == pks[10:]


def test_each_start_wakes_the_next_job_in_the_same_claim(monkeypatch):
    monkeypatch.setattr(slots, "_MAX_LINES_WOKEN_DIRECTLY", 5)
    dispatch(two_keys, "abcde")
    running = claim()
    first = dispatch(two_keys, "abcde")
    assert claim_all() == []
    second = dispatch(two_keys, "abcde", limit=2)
    assert claim_all() == []
    settle(running)
    assert ids(claim(5)) == first
    assert get_woken_ids() == second


def test_each_move_to_another_line_wakes_the_next_job_in_the_same_claim(clock):
    dispatch(rate, "abcde")
    settle(claim())
    dispatch(rate_and_two_keys, "abcde")
    pks = dispatch(rate, "abcde")
    assert claim_all() == []
    add.using(priority=1, concurrency=list("abcde")).dispatch(1, 2)
    assert len(claim_all()) == 1
    clock.move(HOUR)
    while waiting_lines.wake_jobs_in_waiting_lines(Job.objects.all()):
        pass
    assert ids(claim()) == pks


def test_place_is_not_saved_ahead_of_a_job_that_joined_with_fewer_limits(clock):
    dispatch(rate, "a")
    settle(claim())
    dispatch(rate_and_two_keys, "a")
    assert claim() == []
    pks = dispatch(rate, "a")
    add.using(priority=1, concurrency="a").dispatch(1, 2)
    assert len(claim()) == 1
    clock.move(HOUR)
    assert ids(claim_all()) == pks
