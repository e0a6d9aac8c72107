"""Tests for rate limits and combined limits: start times, order and diagnostics."""

import io
import uuid
from datetime import timedelta

import pytest
from django.core.management import call_command

from django_leasequeue import Concurrency, Dedup, Rate, every, run_job
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.models import Job, Queue, Schedule, WaitingJob, WaitingLine
from django_leasequeue.monitoring import current
from django_leasequeue.monitoring.health import Limits, health
from django_leasequeue.outcomes import Released, RetryLater, Snoozed, Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import (
    WORKER,
    capture_statements,
    claim,
    ids,
    row,
    temporary_task,
)
from tests.support.workers import expire_leases
from tests.tasks import add

pytestmark = pytest.mark.server

# Rate windows are an hour long, so that the test's own duration doesn't matter.
HOUR = 3600
ONE_PER_HOUR, TWO_PER_HOUR = Rate("k", 1, per=HOUR), Rate("k", 2, per=HOUR)


@pytest.fixture
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def dispatch(count=1, rate=ONE_PER_HOUR, **options):
    spec = add.using(rate=rate, **options).spec(1, 2)
    return [result.job.pk for result in Job.objects.dispatch_many([spec] * count)]


def claim_ids(*args, **options):
    return ids(claim(*args, **options))


def jobs_with_ids(pks):
    return Job.objects.filter(pk__in=pks)


def settle(job, outcome=None):
    [settled] = Job.objects.settle([(job, outcome or Succeeded("3"))])
    assert settled.write_status.value == "written"


# --- Rate limiting


def test_rate_uses_sliding_window(clock):
    assert dispatch(1, TWO_PER_HOUR) == claim_ids()
    clock.move(HOUR / 2)
    job_ids = dispatch(4, TWO_PER_HOUR)
    for pk in job_ids:
        assert (claim_ids(), claim_ids()) == ([pk], [])
        clock.move(HOUR / 4)
        assert claim_ids() == []
        clock.move(HOUR / 4)
    assert not WaitingJob.objects.exists()


def test_waiting_jobs_add_no_queries_and_set_due_in():
    _, *waiting = dispatch(30)
    claim()
    with capture_statements() as sent:
        result = Job.objects.claim(
            QueueSelection(), 5, uuid.uuid4(), WORKER, expired=False
        )
    assert len([sql for sql in sent if "leasequeue" in sql]) == 1
    assert HOUR / 2 < result.seconds_until_due <= HOUR + 0.001
    states = jobs_with_ids(waiting).values_list("blocked", "attempts", "claims")
    assert set(states) == {(Blocked.AWAITS_TURN_IN_LINE, 0, 0)}


def test_waiting_jobs_start_in_priority_order(clock):
    _, second, third = dispatch(3)
    claim()
    [urgent] = dispatch(priority=5)
    claim()
    jobs_with_ids([third]).change(priority=9)
    for pk in (third, urgent, second):
        clock.move(HOUR)
        dispatch()
        assert claim_ids() == [pk]


def test_new_job_does_not_overtake_waiting_job(clock):
    _, second = dispatch(2)
    claim()
    clock.move(HOUR)
    line = WaitingLine.objects.get()
    WaitingLine.objects.update(wake_at=line.wake_at + timedelta(days=1))
    dispatch()
    assert claim_ids() == [second]


def test_setting_clock_back_allows_no_extra_starts(clock):
    assert dispatch(2, TWO_PER_HOUR) == claim_ids()
    job_ids = dispatch(2, TWO_PER_HOUR)
    clock.move(2 * HOUR)
    assert claim_ids(1) == job_ids[:1]
    clock.ahead = timedelta(0)
    assert claim_ids() == []
    clock.move(2 * HOUR)
    assert claim_ids() == job_ids[1:]


def test_old_starts_count_again_after_clock_is_set_back(clock):
    dispatch(2)
    claim()
    clock.move(2 * HOUR)
    assert claim_ids(queues="other") == []  # this claim wakes the waiting job
    clock.ahead = timedelta(0)
    assert claim_ids() == []


WAYS_TO_REQUEUE = {
    "retry": lambda job: settle(job, RetryLater(timedelta(0), {"message": "x"})),
    "snooze": lambda job: settle(job, Snoozed(timedelta(0))),
    "stop": lambda job: settle(job, Released()),
    "death": lambda job: Job.objects.release(job.token, death="killed"),
    "lease": lambda job: expire_leases(jobs_with_ids([job.id])),
    "forced": lambda job: jobs_with_ids([job.id]).force_release(),
    "manual retry": lambda job: (
        settle(job),
        jobs_with_ids([job.id]).retry(keep_steps=False),
    ),
}


@pytest.mark.parametrize("way", WAYS_TO_REQUEUE)
def test_every_run_counts_against_rate(clock, way):
    job_ids = dispatch()
    [job] = claim()
    WAYS_TO_REQUEUE[way](job)
    assert jobs_with_ids(job_ids).get().blocked == Blocked.NOT_BLOCKED_WITH_LIMITS
    assert claim_ids() == []
    clock.move(HOUR)
    assert claim_ids() == job_ids


def test_rate_limited_jobs_are_not_prefetched_or_overtaken():
    job_ids = dispatch(3, Rate("k", 100, per=HOUR), priority=1)
    plain = dispatch(3, [])
    assert claim_ids(at_once=0) == []
    assert claim_ids(at_once=2) == job_ids[:2]
    assert claim_ids(at_once=2) == job_ids[2:] + plain


# --- Jobs that stop waiting for the rate limit


@pytest.mark.parametrize("awake", [False, True])
@pytest.mark.parametrize("verb", ["cancel", "delete", "delay"])
def test_next_job_takes_turn_of_job_that_stopped_waiting(clock, verb, awake):
    _, leaving, last = dispatch(3)
    claim()
    clock.move(HOUR)
    if awake:
        assert claim_ids(queues="other") == []
    if verb == "delay":
        jobs_with_ids([leaving]).change(delay=10 * HOUR)
    else:
        getattr(jobs_with_ids([leaving]), verb)()
    assert [result.job_id for result in run_jobs(through=2 if awake else 0)] == [last]
    assert not WaitingJob.objects.exists()


def test_jobs_that_expire_while_waiting_do_not_count_against_rate(clock):
    dispatch(5, expires=HOUR / 2)
    last = dispatch()
    claim()
    clock.move(HOUR)
    assert [result.job_id for result in run_jobs()] == last


def test_paused_queue_does_not_block_others_with_same_rate_key(clock):
    dispatch(3, queue="a")
    claim()
    Queue.objects.pause("a")
    for pk in dispatch(2, queue="b"):
        assert claim_ids() == []
        clock.move(HOUR)
        assert claim_ids() == [pk]


def test_only_waiting_lines_without_jobs_or_recent_starts_are_pruned(clock):
    dispatch(2)
    dispatch(1, Rate("long", 1, per=10 * HOUR))
    dispatch(1, Rate("over", 1, per=HOUR))
    claim()
    clock.move(3 * HOUR)
    assert Job.objects.prune_slots() == 1
    assert {line.key for line in WaitingLine.objects.all()} == {"k", "long"}


# --- Multiple limits


def test_waiting_job_does_not_consume_its_other_limits():
    dispatch()
    claim()
    other = Rate("other", 1, per=HOUR)
    dispatch(1, [ONE_PER_HOUR, other], concurrency="c")
    assert dispatch(1, other, concurrency="c") == claim_ids()


@pytest.mark.parametrize("first", ["b", ["a", "b"]])
@pytest.mark.parametrize("second", ["b", ["c", "b"], ["b", "a"]])
def test_any_shared_concurrency_key_blocks_until_released(first, second):
    dispatch(1, [], concurrency=first)
    [job] = claim()
    waiting = dispatch(1, [], concurrency=second)
    assert claim_ids() == []
    settle(job)
    assert claim_ids() == waiting


def test_jobs_with_and_without_rate_share_concurrency_key_in_order(clock):
    rates = [[], Rate("k", 100, per=HOUR)] * 3
    job_ids = []
    for rate in rates:
        job_ids += dispatch(1, rate, concurrency="c")
        clock.move(1)
    for pk in job_ids:
        [job] = claim()
        assert job.id == pk
        settle(job)


def test_jobs_with_same_limits_do_not_move_between_waiting_lines(clock):
    job_ids = dispatch(20, concurrency="c")
    [job] = claim()
    waiting_entry = WaitingJob.objects.get(job=job_ids[-1])
    for pk in job_ids[1:4]:
        clock.move(HOUR)
        assert claim_ids() == claim_ids() == []
        settle(job)
        [job] = claim()
        assert job.id == pk
    assert WaitingJob.objects.get(job=job_ids[-1]) == waiting_entry


def test_customer_at_limit_does_not_block_other_customers(clock):
    dispatch()
    dispatch(30, [ONE_PER_HOUR, Rate("busy", 1, per=100 * HOUR)])
    [other] = dispatch(1, [ONE_PER_HOUR, Rate("calm", 1, per=100 * HOUR)])
    ran = run_jobs(through=2.5 * HOUR)
    assert (len(ran), ran[-1].job_id) == (3, other)


def test_first_concurrency_key_supersedes():
    keys = [Concurrency("a", supersedes=True), "b"]
    dispatch(1, concurrency=keys)
    assert dispatch(1, concurrency=keys) == claim_ids()


# --- Sources of limits


def test_queue_rate_only_applies_while_job_is_in_queue(settings):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RATE": {"limit": 1, "per": HOUR}}}}
    job_ids = dispatch(2, [], queue="mail") + dispatch(2, queue="mail")
    assert claim_ids() == job_ids[:1]
    jobs_with_ids(job_ids).change(queue="other")
    assert sorted(claim_ids()) == job_ids[1:3]
    assert jobs_with_ids(job_ids[1:2]).values_list("limits", "blocked").get() == (
        None,
        0,
    )
    jobs_with_ids(dispatch(1, [])).change(queue="mail")
    assert claim_ids() == []


@pytest.mark.parametrize("verb", ["change", "replace"])
def test_changing_arguments_recomputes_rate_key(verb):
    rate = Rate("api:{customer}", 1, per=HOUR)
    with temporary_task(lambda customer: None, name="call", rate=rate) as call:
        call.dispatch(1)
        once = call.using(dedup=Dedup("d", replace=True))
        job = once.dispatch(1).job
        claim()
        if verb == "change":
            jobs_with_ids([job.pk]).change(args=[2])
        else:
            once.dispatch(2)
    assert row(job)["limits"] == [{"key": "api:2", "limit": 1, "per": HOUR}]
    assert claim_ids() == [job.pk]


def test_changing_arguments_keeps_limit_if_key_is_unchanged():
    rate = Rate("api:{customer}", 100, per=HOUR)
    with temporary_task(lambda customer, page: None, name="call", rate=rate) as call:
        slow = call.using(rate=Rate("api:7", 1, per=HOUR))
        job_ids = [slow.dispatch(7, page).job.pk for page in (1, 2)]
        assert jobs_with_ids(job_ids).change(args=[7, 3]).changed == set(job_ids)
    assert claim_ids() == job_ids[:1]


def test_job_that_waits_for_a_group_does_not_hide_other_jobs_with_limits():
    dispatch(1, [], group="g", delay=HOUR)
    dispatch(1, after_group="g")
    job_ids = dispatch(1)
    assert claim_ids() == job_ids


def test_rate_applies_to_jobs_waiting_for_group():
    dispatch(1, [], group="g")
    job_ids = dispatch(2, after_group="g")
    assert jobs_with_ids(job_ids).first().after_group == "g"
    [job] = claim()
    settle(job)
    Job.objects.start_after_groups()
    assert {job.blocked for job in jobs_with_ids(job_ids)} == {
        Blocked.NOT_BLOCKED_WITH_LIMITS
    }
    assert claim_ids() == job_ids[:1]


def test_rate_applies_to_followers():
    job_ids = dispatch(2, after=dispatch(1, []))
    [job] = claim()
    settle(job)
    Job.objects.start_after_groups()
    assert {job.blocked for job in jobs_with_ids(job_ids)} == {
        Blocked.NOT_BLOCKED_WITH_LIMITS
    }
    assert [result.job_id for result in run_jobs()] == job_ids[:1]
    assert [result.job_id for result in run_jobs(through=HOUR + 1)] == job_ids[1:]


# --- Diagnostics


def test_why_show_and_statistics_report_rate_limit(clock):
    first, second = dispatch(2, concurrency="c")
    claim()
    rate, slot, *_ = Job.objects.why(second)
    opens = jobs_with_ids([first]).get().last_attempted_at + timedelta(hours=1)
    assert rate.data == {"key": "k", "limit": 1, "per": HOUR, "at": opens}
    assert "rate limit “k”: at most 1 job starts in 3600 s" in rate.sentence
    assert slot.data == {"key": "c", "limit": 1, "jobs": [first]}
    call_command("jobs", "show", str(second), stdout=(out := io.StringIO()))
    assert '"per": 3600' in out.getvalue()
    expire_leases(jobs_with_ids([first]))
    clock.move(HOUR)
    assert Job.objects.why(second)[0].kind == "in_line"
    [queue] = current.read_queues("default", []).queues
    assert (queue.blocked, queue.ready, queue.oldest_ready) == (1, 0, None)
    claim(queues="other")  # wakes the second job
    [queue] = current.read_queues("default", []).queues
    assert (queue.blocked, queue.ready) == (0, 1) and queue.oldest_ready < 600


def test_health_check_only_needs_worker_once_job_could_start(clock):
    def problems():
        return [result.kind for result in health("default", Limits()).problems]

    dispatch(2)
    assert problems() == ["workers"]
    claim()
    assert problems() == []
    clock.move(HOUR + 1)
    assert problems() == ["workers"]
    Queue.objects.pause("default")
    assert problems() == []


def test_admin_shows_limits_and_waiting_state(admin_client):
    _, second = dispatch(2)
    claim()
    assert "waiting for a limit" in admin_client.get("/admin/leasequeue/job/").text
    page = admin_client.get(f"/admin/leasequeue/job/{second}/change/").text
    assert "rate limit “k”" in page
    assert "&quot;per&quot;: 3600" in page


def test_job_whose_limits_were_removed_by_hand_counts_towards_claim_size():
    # These jobs are held back, so the claim reads again, and more jobs than it may start.
    assert dispatch() == claim_ids()
    dispatch(2)
    pks = dispatch(3, Rate("other", 100, per=HOUR))
    jobs_with_ids(pks[:1]).update(limits=[])
    assert claim_ids(2) == pks[:2]


@pytest.mark.django_db(transaction=True)
def test_run_job_counts_against_and_respects_rate():
    first, second = dispatch(2)
    assert run_job(second) == "succeeded"
    with pytest.raises(JobNotRunnable, match="“k”: at most 1 job starts in 3600 s"):
        run_job(first)


@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ({}, ["task"]),
        ({"rate": []}, []),
        ({"rate": Rate("a", 1, per=timedelta(hours=1))}, ["a"]),
        ({"rate": {"key": "a", "limit": 1, "per": 60}}, ["a"]),
        (
            {"rate": [Rate(key, 1, per=1) for key in "ab"], "concurrency": ["c", "d"]},
            ["a", "b", "c", "d"],
        ),
    ],
)
def test_schedule_passes_limits_to_its_jobs(options, keys):
    def report():
        pass

    with temporary_task(report, rate=Rate("task", 1, per=1)) as task:
        Schedule.objects.put("report", task, every(hours=1), **options)
        run_jobs(schedules=True, through=1.5 * HOUR)
        [job] = Job.objects.of_task(task)
    assert sorted(limit["key"] for limit in job.limits or ()) == keys


def test_schedule_validates_rate_immediately():
    with pytest.raises(TypeError, match="rate must be a Rate"):
        every(hours=1, rate="10/m")


def test_common_mistakes_get_hints():
    with pytest.raises(TypeError, match=r"Concurrency\('key', limit=3\)"):
        add.using(concurrency=3).dispatch(1, 2)
    with pytest.raises(TypeError, match=r"rate_limit.*'rate'"):
        add.using(rate_limit="10/m")
    with pytest.raises(
        TypeError, match=r"add.using\(...\) is not a task. Pass the task"
    ):
        Schedule.objects.put("sum", add.using(queue="slow"), every(hours=1))
