"""Tests that a freed slot goes to the earliest job, whichever claim reaches the slot first."""

import uuid
from unittest import mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_leasequeue import Concurrency, Rate, db, run_job
from django_leasequeue.clock import now
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.jobs.leases.claim import claim_job
from django_leasequeue.limits import slots, waiting_lines
from django_leasequeue.limits.admission import LimitEnforcer
from django_leasequeue.models import Job, Queue, Slots
from django_leasequeue.states import Blocked
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock
from django_leasequeue.worker.supervisor.child_pool import ChildPool
from tests.support.job_rows import WORKER, ids, settle_with_retry
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.spread]

HOUR = 3600
A, B = {"concurrency": "a"}, {"concurrency": "b"}
BOTH = {"concurrency": ["a", "b"]}
RATE, OTHER_RATE = Rate("r", 1, per=HOUR), Rate("s", 1, per=HOUR)
KINDS = [A, {"concurrency": ["b", "a"]}, {**A, "rate": Rate("r", 100, per=1)}]


@pytest.fixture(autouse=True)
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


@pytest.fixture
def dispatch(clock):
    def dispatch(**options):
        pk = add.using(**options).dispatch(1, 2).job.pk
        clock.move(0.01)
        return pk

    return dispatch


def claim_once(queues="*", **options):
    selection = QueueSelection.parse(queues, "")
    return Job.objects.claim(selection, 50, uuid.uuid4(), WORKER, **options)


def claim(queues="*", **options):
    """Claim until nothing is due, as a worker does."""
    jobs = []
    for _ in range(10):
        result = claim_once(queues, **options)
        jobs += result.jobs
        if result.seconds_until_due is None or result.seconds_until_due > 0:
            return jobs
    raise AssertionError("The worker would never become idle.")


def claim_before_lines_are_checked(queues="*"):
    with mock.patch.object(
        waiting_lines, "wake_jobs_in_waiting_lines", return_value=False
    ):
        return claim_once(queues).jobs


def settle_and_request_check(job):
    """Settle the job as if it couldn't wake the front of its waiting line itself."""
    with mock.patch.object(slots, "_wake_front_of_line", return_value=False):
        settle_with_retry(job)


def crash(job):
    Job.objects.release(job.token, [job.id], death="killed")


@pytest.mark.parametrize("queue", ["default", "other"])
@pytest.mark.parametrize("options", KINDS[1:])
def test_slot_is_kept_for_job_in_waiting_line(dispatch, options, queue):
    dispatch(**A)
    [running] = claim()
    earlier, later = dispatch(**options, queue=queue), dispatch(**A)
    assert claim() == []
    settle_and_request_check(running)
    assert claim_before_lines_are_checked() == []
    assert "kept for an earlier job" in str(Job.objects.get(pk=later).why()[0])
    for pk in (earlier, later):
        [running] = claim()
        assert running.id == pk
        settle_with_retry(running)


@pytest.mark.parametrize("queue", ["default", "other"])
@pytest.mark.parametrize("options", KINDS[1:])
@pytest.mark.parametrize("is_first", [True, False])
def test_earlier_of_two_woken_jobs_gets_the_slot(dispatch, options, queue, is_first):
    dispatch(**A)
    [running] = claim()
    kinds = [{**options, "queue": queue}, A]
    pks = [dispatch(**kind) for kind in (kinds if is_first else reversed(kinds))]
    assert claim() == []
    for pk in pks:
        settle_with_retry(running)
        [running] = claim_before_lines_are_checked()
        assert running.id == pk


@pytest.mark.parametrize("later_options", KINDS)
@pytest.mark.parametrize("options", KINDS)
def test_slot_is_kept_for_suspect(dispatch, options, later_options):
    suspect = dispatch(**options)
    [running] = claim()
    later = dispatch(**later_options)
    assert claim() == []
    crash(running)
    assert claim() == []
    [running] = claim(alone=True)
    assert running.id == suspect
    settle_with_retry(running)
    assert ids(claim()) == [later]


def test_slot_is_kept_for_suspect_recovered_after_the_poll(dispatch):
    dispatch(**A)
    [running] = claim()
    dispatch(**A)
    poll = db.poll_lanes(Job.objects.all(), None)
    crash(running)
    with mock.patch.object(db, "poll_lanes", return_value=poll):
        assert claim_once().jobs == []


@pytest.mark.parametrize("later_options", KINDS)
@pytest.mark.parametrize("options", KINDS)
def test_slot_is_kept_for_recovered_job_that_is_not_isolated(
    settings, dispatch, options, later_options
):
    """The job is recovered after a claim has locked a later job with its key."""
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "ISOLATE_AFTER": 2}
    recovered = dispatch(**options)
    [running] = claim()
    later = dispatch(**later_options)
    lock_due_jobs = db.lock_due_jobs

    def lock_and_recover(*args):
        locked = lock_due_jobs(*args)
        crash(running)
        return locked

    with mock.patch.object(db, "lock_due_jobs", lock_and_recover):
        claimed = claim()
    assert ids(claimed) == [recovered]
    settle_with_retry(*claimed)
    assert ids(claim()) == [later]


def test_suspect_keeps_one_slot_and_none_from_higher_priority(dispatch):
    key = Concurrency("a", 3)
    dispatch(concurrency=key)
    crash(*claim())
    later = [dispatch(concurrency=key) for _ in range(3)]
    assert ids(claim()) == later[:2]
    assert [dispatch(concurrency=key, priority=1)] == ids(claim())


def test_slot_is_kept_for_suspect_after_another_job_has_started(dispatch):
    """That start removes the suspect from the key's holders, so only the poll finds it."""
    key = Concurrency("a", 2)
    suspect = dispatch(concurrency=key)
    crash(*claim())
    assert [dispatch(concurrency=key)] == ids(claim())
    dispatch(concurrency=key)
    assert claim() == []
    assert ids(claim(alone=True)) == [suspect]


def test_draining_worker_becomes_idle_while_slot_is_kept(dispatch):
    dispatch(**A)
    crash(*claim())
    dispatch(**A)
    for _ in range(2):
        assert claim() == []
        Job.objects.call_forgotten()
    assert claim_once().seconds_until_due is None


WAYS_TO_DROP_OUT = {
    "cancelled": lambda jobs: jobs.cancel(),
    "deleted": lambda jobs: jobs.delete(),
    "delayed": lambda jobs: jobs.change(delay=HOUR),
    "expired": lambda jobs: jobs.update(expires_at=db.DatabaseNow(-1)),
    "paused": lambda jobs: Queue.objects.pause("other"),
}


@pytest.fixture
def rivals(dispatch):
    """A job in the waiting line of a free key, and a later job in another queue."""
    dispatch(**A)
    [running] = claim()
    pks = dispatch(**BOTH, queue="other"), dispatch(**A)
    assert claim() == []
    settle_and_request_check(running)
    return pks


@pytest.mark.parametrize("way", WAYS_TO_DROP_OUT)
def test_no_slot_is_kept_for_job_that_cannot_be_claimed(rivals, way):
    assert claim_before_lines_are_checked() == []
    WAYS_TO_DROP_OUT[way](Job.objects.filter(pk=rivals[0]))
    Job.objects.call_forgotten()
    assert ids(claim_before_lines_are_checked()) == [rivals[1]]


@pytest.mark.parametrize("queues", ["default", "default,other"])
def test_no_slot_is_kept_for_unserved_or_less_preferred_queue(rivals, queues):
    assert ids(claim_before_lines_are_checked(queues)) == [rivals[1]]


@pytest.mark.parametrize(
    ("other", "options"), [(B, BOTH), ({"rate": RATE}, {**A, "rate": RATE})]
)
@pytest.mark.parametrize("settle", [settle_with_retry, settle_and_request_check])
def test_slot_passes_on_if_earlier_job_needs_another_limit(
    dispatch, other, options, settle
):
    dispatch(**A)
    [running] = claim()
    dispatch(**options)
    later = dispatch(**A)
    assert claim() == []
    assert [dispatch(**other, priority=1)] == ids(claim())
    settle(running)
    if settle is settle_and_request_check:
        assert claim_before_lines_are_checked() == []
    assert ids(claim()) == [later]


@pytest.mark.parametrize(
    ("first", "second", "options"),
    [
        (A, B, BOTH),
        ({"concurrency": ["a", "x"]}, {"concurrency": ["b", "y"]}, BOTH),
        (A, {"rate": RATE}, {**A, "rate": RATE}),
        ({"rate": RATE}, {"rate": OTHER_RATE}, {"rate": [RATE, OTHER_RATE]}),
    ],
)
def test_job_starts_although_its_limits_are_never_free_together(
    dispatch, clock, first, second, options
):
    batches = []
    for stream in (first, second):
        clock.move(HOUR / 2 + 1)
        dispatch(**stream)
        batches.append(claim())
    pk = dispatch(**options)
    for stream in (first, second) * 8:
        dispatch(**stream)
    assert claim() == []
    for _ in range(10):
        clock.move(HOUR / 4)
        Job.objects.call_forgotten()
        batches[-1] += claim()
        clock.move(HOUR / 4 + 1)
        for job in batches.pop(0):
            settle_with_retry(job)
        batches.append(claim())
    assert Job.objects.get(pk=pk).claims == 1


def test_overtaken_jobs_keep_one_slot_for_a_limited_time(dispatch, clock):
    key = Concurrency("a", 2)
    for _ in range(2):
        dispatch(concurrency=key)
    running = claim()
    for _ in range(2):
        dispatch(concurrency=[key, "b"])
    later = [dispatch(concurrency=key) for _ in range(2)]
    assert claim() == []
    assert [dispatch(**B)] == ids(claim())
    clock.move(HOUR)
    for job in running:
        settle_with_retry(job)
    assert ids(claim()) == later[:1]
    clock.move(HOUR / 2)
    assert ids(claim()) == later[1:]


@pytest.mark.parametrize(
    "change", [{"has_started_any_job": True}, {"started_at": -HOUR}]
)
def test_second_child_that_gets_no_suspect_waits_for_one(change):
    options = mock.Mock(stop_after=None, processes=1, has_one_job_per_process=False)
    pool = ChildPool(options, mock.Mock())
    for is_stopped in (True, False):
        child = pool._isolated_job_slot.child = mock.Mock(
            stop_requested=False, has_started_any_job=False, started_at=now()
        )
        pool.stop_idle_isolated_child()
        assert child.stop_requested == is_stopped
    child.configure_mock(**change)
    pool.stop_idle_isolated_child()
    assert child.stop_requested


def test_job_in_line_does_not_keep_waking_job_with_smaller_limit(dispatch):
    dispatch(**A)
    [running] = claim()
    earlier = dispatch(**A)
    assert claim() == []
    dispatch(concurrency=[Concurrency("a", 2), "b"])
    assert claim() == []
    settle_with_retry(running)
    assert earlier in ids(claim())


def test_job_does_not_keep_waking_job_with_smaller_limit(dispatch):
    """One claim blocks the earlier job, and then finds it waiting ahead of the later job."""
    dispatch(**A)
    [running] = claim()
    earlier = dispatch(**A, priority=1)
    dispatch(concurrency=Concurrency("a", 2))
    dispatch(**A, queue="other")
    assert claim("other,default") == []
    settle_with_retry(running)
    assert earlier in ids(claim("default"))


def test_backlog_is_not_starved_by_jobs_with_a_raised_limit(dispatch):
    backlog = [dispatch(**A) for _ in range(10)]
    [running] = claim()
    for pk in backlog[1:6]:
        dispatch(concurrency=Concurrency("a", 3))
        assert claim() == []
        settle_with_retry(running)
        [running] = claim()
        assert running.id == pk


@pytest.mark.parametrize("rate", [None, Rate("r", 100, per=1)])
@pytest.mark.parametrize(("size", "priority"), [(1, 0), (50, 1)])
def test_backlog_is_not_starved_by_overlapping_jobs(dispatch, size, priority, rate):
    """A claim blocks the backlog's first job, and finds a newer job in a later read."""
    key, selection = Concurrency("a", 3), QueueSelection.parse("*", "")
    for _ in range(2):
        dispatch(concurrency=key)
    running = claim()
    backlog = [dispatch(**A, priority=priority) for _ in range(10)]
    assert claim() == []
    for _ in range(2):
        dispatch(concurrency=key, rate=rate)
        settle_with_retry(running.pop(0))
        running += Job.objects.claim(selection, size, uuid.uuid4(), WORKER).jobs
    assert ids(running) == backlog[:1]


def test_claim_reads_backlog_once_for_all_newer_jobs(dispatch):
    for _ in range(10):
        dispatch(**A)
    claim()
    for _ in range(20):
        dispatch(concurrency=Concurrency("a", 7), rate=Rate("r", 100, per=1))
    with CaptureQueriesContext(connection) as queries:
        assert claim_once().jobs == []
    assert sum(query["sql"].endswith("LIMIT 7") for query in queries) == 1


def test_backlog_includes_jobs_that_the_claim_has_just_blocked(dispatch):
    """The claim reads the backlog for the first newer job, and then adds a job to it."""
    newer = {"concurrency": Concurrency("a", 4), "rate": Rate("r", 100, per=1)}
    for _ in range(2):
        dispatch(**A, priority=2)
    claim()
    first = dispatch(**newer, priority=1)
    dispatch(**A)
    dispatch(**newer)
    assert ids(claim_once().jobs) == [first]


def test_backlog_omits_job_that_the_claim_has_woken_and_started(dispatch):
    """Counting that job as both running and waiting would block the last job."""
    key, rate = Concurrency("a", 7), Rate("r", 100, per=1)
    dispatch(**A)
    claim()
    dispatch(**A, priority=2)
    woken = dispatch(concurrency=key)
    Job.objects.pending().update(blocked=Blocked.AWAITS_SLOT)
    first = dispatch(concurrency=key, rate=rate, priority=1)
    waker = dispatch(concurrency=key)
    Job.objects.filter(pk=dispatch(**A)).update(blocked=Blocked.AWAITS_SLOT)
    last = dispatch(concurrency=key, rate=rate)
    assert sorted(ids(claim_once().jobs)) == [woken, first, waker, last]


def test_job_that_yields_to_rivals_is_not_woken_by_its_own_claim(dispatch):
    """The later job has two rivals. The claim ends with the earlier job, which has one."""
    dispatch(**A)
    [running] = claim()
    earlier = dispatch(**BOTH)
    assert claim() == []
    run_at = Job.objects.get(pk=earlier).run_at
    later = dispatch(concurrency=Concurrency("a", 2), run_at=run_at)
    crash(running)
    assert claim() == []
    settle_with_retry(*claim(alone=True))
    assert later in ids(claim())


def test_job_with_most_rivals_is_not_woken_by_its_own_claim(dispatch):
    """The claim ends with the other queue's job, which has only one rival ahead of it."""
    dispatch(**A)
    [running] = claim()
    dispatch(**A, queue="other")
    dispatch(**BOTH)
    assert claim("default") == []
    dispatch(concurrency=Concurrency("a", 2))
    crash(running)
    assert claim("default,other") == []


def test_slot_passes_on_if_all_rivals_need_another_limit(dispatch):
    """The claim blocks the later job for two rivals, and then checks only the first one."""
    dispatch(**A)
    [running] = claim()
    run_at = Job.objects.get(pk=dispatch(**A, rate=RATE)).run_at
    dispatch(**A, rate=RATE, run_at=run_at)
    later = dispatch(**A, run_at=run_at)
    assert claim() == []
    assert [dispatch(rate=RATE, priority=1)] == ids(claim())
    settle_with_retry(running)
    assert ids(claim()) == [later]


def test_no_slot_is_kept_for_rival_that_has_started(dispatch):
    """A job ends before the claim's commit, so only the claim can wake the later job."""
    key = Concurrency("a", 2)
    for _ in range(2):
        dispatch(concurrency=key)
    first, second = claim()
    rival = dispatch(concurrency=[key, "b"])
    later = dispatch(concurrency=key, run_at=Job.objects.get(pk=rival).run_at)
    assert claim() == []
    settle_with_retry(first)
    wake = LimitEnforcer.wake_jobs_if_slots_freed

    def settle_and_wake(enforcer):
        with mock.patch.object(slots, "wake_waiting_jobs"):
            settle_with_retry(second)
        wake(enforcer)

    with mock.patch.object(LimitEnforcer, "wake_jobs_if_slots_freed", settle_and_wake):
        assert ids(claim_once().jobs) == [rival]
    assert ids(claim()) == [later]


@pytest.fixture
def missed_wakeup(dispatch):
    """Leave a job waiting for the key "a", whose slot is free."""
    dispatch(**A)
    dispatch(**A)
    [running] = claim()
    with mock.patch.object(slots, "wake_waiting_jobs"):
        settle_with_retry(running)
    assert claim() == []


@pytest.mark.parametrize("options", KINDS)
def test_job_claimed_by_id_overtakes_waiting_job(dispatch, missed_wakeup, options):
    assert claim_job(Job.objects.all(), dispatch(**options), uuid.uuid4(), WORKER)


@pytest.mark.django_db(transaction=True)
def test_refused_run_job_keeps_time_of_last_wakeup(dispatch):
    """Clearing the time would let the periodic check wake further jobs at once."""
    dispatch(**A)
    claim()
    Slots.objects.update(called_at=db.DatabaseNow())
    with pytest.raises(JobNotRunnable):
        run_job(dispatch(**A))
    assert Slots.objects.get().called_at is not None
