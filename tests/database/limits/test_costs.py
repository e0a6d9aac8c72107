"""Tests for rates that count the costs of jobs instead of their starts."""

import random
from datetime import timedelta

import pytest
from django.db import transaction

from django_leasequeue import Concurrency, Dedup, Rate, every
from django_leasequeue.models import Job, Queue, Schedule, WaitingJob, WaitingLine
from django_leasequeue.monitoring.health import Limits, health
from django_leasequeue.outcomes import Snoozed, Succeeded
from django_leasequeue.testing import moving_clock, run_jobs
from django_leasequeue.utils.validation import MAX_INTEGER
from django_leasequeue.worker.child.rate_forecast import will_rate_allow_a_job
from tests.database.jobs.why.test_obstacles import WORKER_OPTIONS
from tests.support.job_rows import capture_statements, claim, ids, temporary_task
from tests.support.shares import sweep
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.spread]

HOUR = 3600


@pytest.fixture(autouse=True)
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def tokens(cost, key="tokens"):
    return Rate(key, 100, per=HOUR, cost=cost)


def dispatch(*costs, also=(), **options):
    """Dispatch a job for each cost, and return their ids. `also` has further rates."""
    specs = [add.using(rate=[tokens(c), *also], **options).spec(1, 2) for c in costs]
    return [result.job.pk for result in Job.objects.dispatch_many(specs)]


def run(**options):
    """Start and finish all jobs that can start, and return their ids."""
    started = []
    while jobs := claim(**options) + claim(**options):
        Job.objects.settle([(job, Succeeded("3")) for job in jobs])
        started += ids(jobs)
    return started


def get_cause(pk, kind):
    [cause] = [cause for cause in Job.objects.get(pk=pk).why() if cause.kind == kind]
    return cause


def test_job_starts_once_its_cost_fits(clock):
    assert dispatch(30) == run()
    clock.move(HOUR / 2)
    *fitting, first, second = dispatch(69, 1, 30, 70)
    assert run() == fitting
    clock.move(HOUR / 4)
    assert run() == []
    clock.move(HOUR / 4)
    assert run() == [first]
    clock.move(HOUR / 2)
    assert run() == [second]
    assert not WaitingJob.objects.exists()


def test_every_start_is_charged(clock):
    [pk] = dispatch(60)
    Job.objects.settle([(job, Snoozed(timedelta(0))) for job in claim()])
    assert run() == []
    clock.move(HOUR)
    assert run() == [pk]


def test_only_jobs_that_fit_are_woken(clock):
    _, *waiting = dispatch(100, *[30] * 8)
    run()
    clock.move(HOUR)
    assert claim(queues="other") == []
    woken = Job.objects.pending().filter(unblocked_at__isnull=False)
    assert sorted(woken.values_list("pk", flat=True)) == waiting[:3]


def test_cheap_job_does_not_overtake_in_the_same_claim():
    first, _, _ = dispatch(50, 60, 1)
    assert run() == [first]


def test_higher_priority_overtakes():
    dispatch(50, 60)
    run()
    assert dispatch(10, priority=1) == run()


def test_cheap_job_starts_when_the_dear_job_is_cancelled(clock):
    _, dear, cheap = dispatch(50, 60, 1)
    run()
    Job.objects.filter(pk=dear).cancel()
    clock.move(30)
    assert run() == [cheap]


REQUESTS = [Rate("requests", 12, per=HOUR)]


@pytest.mark.parametrize("cheap_cost", [1, 10])
@pytest.mark.parametrize(
    ("dear_options", "cheap_options"),
    [
        ({}, {}),
        ({"queue": "z"}, {}),
        ({"queue": "a"}, {}),
        ({"also": REQUESTS}, {"also": REQUESTS}),
        ({"also": REQUESTS, "queue": "z"}, {"also": REQUESTS}),
        ({"concurrency": "k"}, {"concurrency": Concurrency("k", 2)}),
        ({"share": "dear"}, {"share": "cheap"}),
    ],
    ids=[
        "alike",
        "later queue",
        "earlier queue",
        "rates",
        "rates and queue",
        "key",
        "share",
    ],
)
def test_cheap_jobs_do_not_starve_a_dear_job(
    clock, dear_options, cheap_options, cheap_cost
):
    """Without the dear job, the stream of cheap jobs would never leave enough room."""

    def run_for(minutes):
        started = []
        for _ in range(minutes // 10):
            clock.move(600)
            dispatch(cheap_cost, **cheap_options)
            sweep()
            started += run()
        return started

    run_for(60)
    [dear] = dispatch(98, **dear_options)
    assert dear in run_for(130 if "queue" in dear_options else 70)
    for _ in range(2):
        clock.move(HOUR)
        run()
    assert not Job.objects.pending().exists()


def reserve(clock, cost):
    """Let a job of the queue z wait until its reservation takes effect, and return its id."""
    dispatch(50)
    [dear] = dispatch(cost, queue="z")
    run(queues="default,z")
    clock.move(HOUR * 0.9)
    dispatch(50)
    assert len(run()) == 1
    clock.move(HOUR * 0.2)
    assert run() == []
    return dear


def test_other_queues_use_the_room_that_a_reservation_leaves(clock):
    dear = reserve(clock, 60)
    fitting, _ = dispatch(40, 1, priority=1)
    assert run() == []
    clock.move(HOUR * 0.9)
    assert run(queues="default") == [fitting]
    assert run() == [dear]


@pytest.mark.parametrize(
    ("bulk_cost", "chat_cost"), [(10, 2), (10, 10), (2, 10), (1, 90), (2, 90)]
)
def test_backlog_does_not_shut_out_another_queue(clock, bulk_cost, chat_cost):
    def run_for(steps):
        started = []
        for _ in range(steps):
            clock.move(HOUR / 10 + 1)
            started += run(queues="chat,bulk")
        return started

    # Spread the starts over the period, so that room appears only in small parts.
    for _ in range(10):
        dispatch(10, queue="bulk")
        run_for(1)
    dispatch(*[bulk_cost] * (300 // bulk_cost), queue="bulk")
    run()
    [chat] = dispatch(chat_cost, queue="chat")
    assert chat in run_for(1 if chat_cost <= 10 else 23)
    assert Job.objects.pending().exists()


def test_queue_without_a_worker_holds_up_other_queues_only_for_a_while(clock):
    reserve(clock, 100)
    [cheap] = dispatch(1)
    clock.move(HOUR * 0.9)
    assert run(queues="default") == []
    clock.move(HOUR * 0.6)
    assert run(queues="default") == [cheap]


@pytest.mark.parametrize("cost", [1, 30])
def test_paused_queue_reserves_nothing(clock, cost):
    reserve(clock, 100)
    Queue.objects.pause("z")
    assert dispatch(cost) == run()


def test_reservation_ends_if_the_job_finds_no_room(clock):
    reserve(clock, 100)
    [cheap] = dispatch(1)
    started = []
    for _ in range(5):
        clock.move(HOUR / 2)
        dispatch(1, queue="z", priority=1)
        started += run()
    assert cheap in started


def test_reservations_in_two_rates_do_not_deadlock(clock):
    rates = {"a": [tokens(60), tokens(41, "out")], "b": [tokens(41), tokens(60, "out")]}
    dispatch(100, also=[tokens(100, "out")])
    run()
    for queue in "abab":
        add.using(rate=rates[queue], queue=queue).dispatch(1, 2)
    for _ in range(24):
        run()
        clock.move(HOUR / 2)
    assert not Job.objects.pending().exists()


@pytest.mark.parametrize("queue", ["default", "z"])
def test_waiting_for_a_cost_is_no_problem_and_no_busy_loop(clock, queue):
    reserve(clock, 60)
    [cheap] = dispatch(1, queue=queue)
    run()
    clock.move(HOUR / 2)
    run()
    assert "stuck" not in {p.kind for p in health("default", Limits()).problems}
    assert str(get_cause(cheap, "in_line")) == (
        "It is waiting in line for its rate limit “tokens”, which other jobs need first."
    )
    with capture_statements() as sent:
        assert claim() == []
    assert not [sql for sql in sent if "UPDATE leasequeue_waitingline" in sql]


def test_reservation_that_an_earlier_release_left_behind_is_dropped(clock):
    dear = reserve(clock, 100)
    Job.objects.filter(pk=dear).delete()
    WaitingJob.objects.all().delete()
    WaitingLine.objects.update(wake_at=None)
    assert dispatch(1) == run()


def test_second_rate_limits_the_requests(clock):
    pks = dispatch(1, 1, 1, 99, 2, also=[Rate("requests", 2, per=HOUR)])
    for expected in (pks[:2], pks[2:4], pks[4:]):
        assert run() == expected
        clock.move(HOUR)


def test_two_hundred_jobs_keep_their_order_and_use_the_limit(clock):
    costs = random.Random(1).choices(range(1, 12), k=200)
    with transaction.atomic():
        waiting = list(zip(dispatch(*costs), costs, strict=True))
    while waiting:
        expected, room = [], 100
        while waiting and (room := room - waiting[0][1]) >= 0:
            expected.append(waiting.pop(0)[0])
        assert run() == expected
        clock.move(HOUR)


def test_size_of_a_cost_changes_neither_work_nor_storage():
    def count_statements(key, limit, cost):
        for _ in range(3):
            add.using(rate=Rate(key, limit, per=HOUR, cost=cost)).dispatch(1, 2)
        with capture_statements() as sent:
            assert len(claim()) == 2
        assert len(WaitingLine.objects.get(key=key).starts) == 1
        return len(sent)

    count_statements("warm-up", 4, 2)
    large = count_statements("large", MAX_INTEGER, MAX_INTEGER // 2)
    assert large == count_statements("small", 4, 2)


def test_default_cost_is_not_stored():
    stored = {"key": "tokens", "limit": 100, "per": HOUR}
    for cost, expected in (1, stored), (2, stored | {"cost": 2}):
        assert Job.objects.get(pk__in=dispatch(cost)).limits == [expected]
        assert every(hours=1, rate=tokens(cost)).options["rate"] == expected


def test_entry_of_an_earlier_release_costs_one(clock):
    _, *waiting = dispatch(100, 1, 1)
    run()
    WaitingJob.objects.update(cost=None)
    clock.move(HOUR)
    assert run() == waiting


@pytest.mark.parametrize(("cost", "expected"), [(9, 9), (99, 10)])
def test_cost_counts_against_the_rate_of_a_queue(settings, cost, expected):
    queues = {"default": {"RATE": {"limit": 10, "per": HOUR}}}
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": queues}
    job = add.using(rate=tokens(cost, "queue:default")).dispatch(1, 2).job
    assert job.limits == [
        {"key": "queue:default", "limit": 10, "per": HOUR, "cost": expected}
    ]


@pytest.mark.parametrize(
    "lower_cost",
    [
        lambda task: Job.objects.pending().change(args=[40]),
        lambda task: Job.objects.pending().change(rate=tokens(40)),
        lambda task: task.using(dedup=Dedup("d", replace=True)).dispatch(40),
    ],
    ids=["arguments", "rate", "duplicate"],
)
def test_waiting_job_gets_a_new_cost(lower_cost):
    def embed(size):
        pass

    dispatch(60)
    with temporary_task(embed, rate=tokens) as task:
        job = task.using(dedup="d").dispatch(60).job
        assert job.pk not in run()
        lower_cost(task)
        assert run() == [job.pk]
    assert sum(cost for _, cost in WaitingLine.objects.get().starts) == 100


def test_schedule_keeps_the_cost():
    Schedule.objects.put("s", add, every(minutes=1, args=[1, 2], rate=tokens(60)))
    run_jobs(through=200, schedules=True)
    assert Job.objects.filter(status="succeeded").count() == 1
    assert Job.objects.pending().get().limits[0]["cost"] == 60


def test_why_names_the_cost_and_when_it_fits():
    _, dear = dispatch(50, 60)
    run()
    cause = get_cause(dear, "rate_limited")
    assert "it costs 60 of the 100 that jobs may use in 3600 s" in str(cause)
    started_at = Job.objects.get(status="succeeded").started_at
    assert (cause.data["cost"], cause.data["at"]) == (
        60,
        started_at + timedelta(hours=1),
    )


@pytest.mark.parametrize(
    "costs", [[30] * 9, [60] * 4, [100, 1, 99, 50, 25, 25, 1]], ids=str
)
def test_jobs_start_at_the_estimated_times(clock, costs):
    dispatch(100)
    _, *pks = dispatch(*costs)
    run()
    causes = [get_cause(pk, "rate_backlog") for pk in pks]
    for _ in costs:
        clock.move(HOUR)
        run()
    for ahead, (pk, cause) in enumerate(zip(pks, causes, strict=True), 1):
        late = Job.objects.get(pk=pk).started_at - cause.data["at"]
        assert cause.data["ahead"] == ahead
        assert timedelta() <= late < timedelta(minutes=30)


def test_estimate_counts_the_costs_of_other_shares():
    dispatch(100)
    run()
    dispatch(*[50] * 10, share="dear")
    *_, last = dispatch(*[10] * 5, share="cheap")
    cause = get_cause(last, "rate_backlog")
    started_at = Job.objects.get(status="succeeded").started_at
    assert cause.data["ahead"] == 4 + 4
    assert cause.data["at"] == started_at + timedelta(hours=3)


def test_timed_worker_does_not_wait_for_a_cost_that_cannot_fit():
    dispatch(50, 60, 1)
    run()
    assert will_rate_allow_a_job(WORKER_OPTIONS, 2 * HOUR)
    assert not will_rate_allow_a_job(WORKER_OPTIONS, HOUR / 2)
