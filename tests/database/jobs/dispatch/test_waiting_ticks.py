"""With overlap="skip", a job that has never started takes its schedule's latest tick."""

import pytest
from django.db import connection
from django.db.models import QuerySet

from django_leasequeue import Dedup, every, signals
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.outcomes import Released, Snoozed
from django_leasequeue.testing import moving_clock
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import claim, row
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    job_ticks,
    nth_tick,
)
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.fixture
def fire_next():
    """Return a function that fires a schedule an interval later."""

    def fire_next(schedule):
        clock.move(INTERVAL)
        return fire_schedule(schedule)

    with moving_clock() as clock:
        yield fire_next


@pytest.fixture
def options_by_tick():
    def adjust(tick, **kwargs):
        tick.args = [tick.at.hour, 0]
        tick.options |= {"group": str(tick.at), "meta": {"hour": tick.at.hour}}

    signals.before_schedule.connect(adjust)
    yield
    signals.before_schedule.disconnect(adjust)


def create_hourly(name="s", **options):
    return create_schedule(every(hours=1, args=[1, 2], **options), name=name)


def test_job_takes_the_latest_tick_and_keeps_its_place(fire_next):
    schedule = create_hourly(expires=2 * INTERVAL, limit=2)
    [job] = fire_next(schedule).jobs
    Job.objects.all().change(priority=7)
    before = row(job)
    for _ in range(3):
        fired = fire_next(schedule)
        assert fired.jobs == [] and "took this tick" in fired.skipped_why
    after, tick = row(job), nth_tick(schedule, 4)
    assert (after["run_at"], after["priority"]) == (before["run_at"], 7)
    assert after["expires_at"] == tick + 2 * INTERVAL
    assert [(claimed.id, claimed.tick) for claimed in claim()] == [(job.pk, tick)]
    schedule.refresh_from_db()
    assert (schedule.fired, schedule.last_job, schedule.state) == (1, job.pk, "active")


def test_job_takes_the_arguments_and_options_of_the_tick(fire_next, options_by_tick):
    schedule = create_hourly()
    fire_next(schedule)
    fire_next(schedule)
    job, tick = Job.objects.get(), nth_tick(schedule, 2)
    assert (job.tick, job.group) == (tick, str(tick))
    assert (job.args, job.meta) == ([tick.hour, 0], {"hour": tick.hour})


def test_job_keeps_arguments_that_were_corrected(fire_next):
    schedule = create_hourly()
    [job] = fire_next(schedule).jobs
    Job.objects.all().change(args=[3, 4])
    fire_next(schedule)
    assert (row(job)["tick"], row(job)["args"]) == (job.tick, [3, 4])


def test_job_joins_a_group_that_is_awaited(fire_next, options_by_tick):
    schedule = create_hourly()
    [job] = fire_next(schedule).jobs
    group = str(nth_tick(schedule, 2))
    add.using(group=group).dispatch(1, 2)
    add.using(after_group=group).dispatch(1, 2)
    fire_next(schedule)
    assert row(job)["group"] == group


def test_job_stays_in_a_group_that_is_awaited(fire_next, options_by_tick):
    schedule = create_hourly()
    [job] = fire_next(schedule).jobs
    add.using(after_group=job.group).dispatch(1, 2)
    fire_next(schedule)
    assert (row(job)["tick"], row(job)["group"]) == (job.tick, job.group)


@pytest.mark.parametrize(
    "outcome, number", [(None, 1), (Snoozed(9 * INTERVAL), 1), (Released(), 2)]
)
def test_job_keeps_its_tick_once_it_has_started(fire_next, outcome, number):
    schedule = create_hourly()
    fire_next(schedule)
    [claimed] = claim()
    if outcome is not None:
        Job.objects.settle([(claimed, outcome)])
    fire_next(schedule)
    assert job_ticks() == [nth_tick(schedule, number)]


def test_manual_run_neither_replaces_nor_is_replaced(fire_next):
    manual, ticked = create_hourly("manual"), create_hourly("ticked")
    fire_next(ticked)
    Schedule.objects.all().run_now(args=[5, 5])
    fire_next(manual)
    jobs = Job.objects.order_by("schedule")
    assert [(job.tick, job.args) for job in jobs] == [
        (None, [5, 5]),
        (nth_tick(ticked, 1), [1, 2]),
    ]


def test_own_dedup_id_keeps_the_first_tick(fire_next):
    schedule = create_hourly(dedup=Dedup("mine"))
    fire_next(schedule)
    fire_next(schedule)
    assert job_ticks() == [nth_tick(schedule, 1)]


def test_jobs_of_a_batch_take_their_ticks():
    schedules = [create_hourly(f"s{number}") for number in range(200)]
    ids = [schedule.pk for schedule in schedules]
    with moving_clock() as clock:
        for _ in range(2):
            clock.move(INTERVAL)
            firing.create_due_jobs_in_batch(QuerySet(Schedule), QuerySet(Job), ids)
    assert job_ticks() == [nth_tick(schedule, 2) for schedule in schedules]


@pytest.mark.django_db(transaction=True)
def test_job_that_is_claimed_during_the_tick_keeps_its_own():
    if not connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    schedule = create_schedule(ago=2 * INTERVAL + HALF_INTERVAL)
    fire_schedule(schedule)
    first = nth_tick(schedule, 1)
    Job.objects.update(tick=first)
    Schedule.objects.update(last_tick=first, next_tick=nth_tick(schedule, 2))
    with (
        paused(duplicates, "lock_existing_jobs") as pause,
        in_thread(lambda: fire_schedule(schedule)) as background,
    ):
        pause.wait()
        [claimed] = claim()
        pause.resume()
        assert "holds the dedup id" in background.result().skipped_why
    assert job_ticks() == [claimed.tick] == [first]
