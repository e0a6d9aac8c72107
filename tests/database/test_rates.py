"""Rates and several limits: which jobs start, when, in which order, and what people are told."""

import io
import uuid
from datetime import timedelta

import pytest
from django.core.management import call_command

from django_leasequeue import Concurrency, Dedup, Rate, every, run_job
from django_leasequeue.exceptions import JobNotRunnable
from django_leasequeue.jobs.queues import QueueSelection
from django_leasequeue.models import Job, Queue, Schedule, WaitingJob, WaitingLine
from django_leasequeue.monitoring import current
from django_leasequeue.monitoring.health import Limits, health
from django_leasequeue.outcomes import Released, RetryLater, Snoozed, Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import WORKER, claim, ids, row, statements, temporary_task
from tests.support.workers import end_leases
from tests.tasks import add

# Windows are so long that the time which a test takes does not matter.
HOUR = 3600
ONE, TWO = Rate("k", 1, per=HOUR), Rate("k", 2, per=HOUR)


@pytest.fixture
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def dispatch(count=1, rate=ONE, **options):
    spec = add.using(rate=rate, **options).spec(1, 2)
    return [one.job.pk for one in Job.objects.dispatch_many([spec] * count)]


def started(*args, **options):
    return ids(claim(*args, **options))


def jobs(pks):
    return Job.objects.filter(pk__in=pks)


def settle(job, outcome=None):
    [settled] = Job.objects.settle([(job, outcome or Succeeded("3"))])
    assert settled.verdict.value == "written"


# --- The rule


def test_the_window_slides(clock):
    assert dispatch(1, TWO) == started()
    clock.move(HOUR / 2)
    made = dispatch(4, TWO)
    for pk in made:
        assert (started(), started()) == ([pk], [])
        clock.move(HOUR / 4)
        assert started() == []
        clock.move(HOUR / 4)
    assert not WaitingJob.objects.exists()


def test_waiting_jobs_cost_a_claim_nothing_and_tell_it_how_long_to_sleep():
    _, *waiting = dispatch(30)
    claim()
    with statements() as sent:
        found = Job.objects.claim(
            QueueSelection(), 5, uuid.uuid4(), WORKER, expired=False
        )
    assert len([sql for sql in sent if "leasequeue" in sql]) == 1
    assert HOUR / 2 < found.due_in <= HOUR + 0.001
    states = jobs(waiting).values_list("blocked", "attempts", "claims")
    assert set(states) == {(Blocked.AWAITS_TURN, 0, 0)}


def test_jobs_start_in_order(clock):
    _, second, third = dispatch(3)
    claim()
    [urgent] = dispatch(priority=5)
    claim()
    jobs([third]).change(priority=9)
    for pk in (third, urgent, second):
        clock.move(HOUR)
        dispatch()
        assert started() == [pk]


def test_a_newcomer_leaves_room_for_a_job_that_is_not_awake_yet(clock):
    _, second = dispatch(2)
    claim()
    clock.move(HOUR)
    line = WaitingLine.objects.get()
    WaitingLine.objects.update(wake_at=line.wake_at + timedelta(days=1))
    dispatch()
    assert started() == [second]


def test_a_clock_that_is_set_back_allows_no_more(clock):
    assert dispatch(2, TWO) == started()
    made = dispatch(2, TWO)
    clock.move(2 * HOUR)
    assert started(1) == made[:1]
    clock.ahead = timedelta(0)
    assert started() == []
    clock.move(2 * HOUR)
    assert started() == made[1:]


def test_starts_count_again_when_the_clock_is_set_back_before_the_next(clock):
    dispatch(2)
    claim()
    clock.move(2 * HOUR)
    assert started(queues="other") == []  # which advances the line
    clock.ahead = timedelta(0)
    assert started() == []


AGAIN = {
    "retry": lambda job: settle(job, RetryLater(timedelta(0), {"message": "x"})),
    "snooze": lambda job: settle(job, Snoozed(timedelta(0))),
    "stop": lambda job: settle(job, Released()),
    "death": lambda job: Job.objects.release(job.token, death="killed"),
    "lease": lambda job: end_leases(jobs([job.id])),
    "forced": lambda job: jobs([job.id]).force_release(),
    "by hand": lambda job: (settle(job), jobs([job.id]).retry()),
}


@pytest.mark.parametrize("way", AGAIN)
def test_each_run_is_a_start(clock, way):
    made = dispatch()
    [job] = claim()
    AGAIN[way](job)
    assert jobs(made).get().blocked == Blocked.NO_BUT_LIMITED
    assert started() == []
    clock.move(HOUR)
    assert started() == made


def test_limits_hold_for_a_job_that_an_old_release_has_unblocked():
    made = dispatch(3)
    jobs(made).update(blocked=0)
    assert started() == made[:1]
    assert not Job.objects.filter(blocked=0).exists()


def test_they_are_not_claimed_ahead_nor_overtaken_by_jobs_that_are():
    made = dispatch(3, Rate("k", 100, per=HOUR), priority=1)
    plain = dispatch(3, [])
    assert started(at_once=0) == []
    assert started(at_once=2) == made[:2]
    assert started(at_once=2) == made[2:] + plain


# --- Jobs that leave the line


@pytest.mark.parametrize("awake", [False, True])
@pytest.mark.parametrize("verb", ["cancel", "delete", "delay"])
def test_the_turn_of_a_job_that_has_left_goes_to_the_next(clock, verb, awake):
    _, leaving, last = dispatch(3)
    claim()
    clock.move(HOUR)
    if awake:
        assert started(queues="other") == []
    if verb == "delay":
        jobs([leaving]).change(delay=10 * HOUR)
    else:
        getattr(jobs([leaving]), verb)()
    assert [one.job_id for one in run_jobs(through=2 if awake else 0)] == [last]
    assert not WaitingJob.objects.exists()


def test_jobs_that_expire_in_line_use_no_start(clock):
    dispatch(5, expires=HOUR / 2)
    last = dispatch()
    claim()
    clock.move(HOUR)
    assert [one.job_id for one in run_jobs()] == last


def test_a_paused_queue_does_not_hold_up_another(clock):
    dispatch(3, queue="a")
    claim()
    Queue.objects.pause("a")
    for pk in dispatch(2, queue="b"):
        assert started() == []
        clock.move(HOUR)
        assert started() == [pk]


def test_only_lines_without_jobs_and_starts_are_pruned(clock):
    dispatch(2)
    dispatch(1, Rate("long", 1, per=10 * HOUR))
    dispatch(1, Rate("over", 1, per=HOUR))
    claim()
    clock.move(3 * HOUR)
    assert Job.objects.prune_slots() == 1
    assert {line.key for line in WaitingLine.objects.all()} == {"k", "long"}


# --- Several limits


def test_a_job_that_waits_takes_nothing_of_its_other_limits():
    dispatch()
    claim()
    other = Rate("other", 1, per=HOUR)
    dispatch(1, [ONE, other], concurrency="c")
    assert dispatch(1, other, concurrency="c") == started()


@pytest.mark.parametrize("first", ["b", ["a", "b"]])
@pytest.mark.parametrize("second", ["b", ["c", "b"], ["b", "a"]])
def test_each_key_is_shared_and_handed_on(first, second):
    dispatch(1, [], concurrency=first)
    [job] = claim()
    waiting = dispatch(1, [], concurrency=second)
    assert started() == []
    settle(job)
    assert started() == waiting


def test_jobs_with_and_without_a_rate_take_turns_at_their_key(clock):
    rates = [[], Rate("k", 100, per=HOUR)] * 3
    made = []
    for rate in rates:
        made += dispatch(1, rate, concurrency="c")
        clock.move(1)
    for pk in made:
        [job] = claim()
        assert job.id == pk
        settle(job)


def test_jobs_with_the_same_limits_do_not_wander_between_their_lines(clock):
    made = dispatch(20, concurrency="c")
    [job] = claim()
    place = WaitingJob.objects.get(job=made[-1])
    for pk in made[1:4]:
        clock.move(HOUR)
        assert started() == started() == []
        settle(job)
        [job] = claim()
        assert job.id == pk
    assert WaitingJob.objects.get(job=made[-1]) == place


def test_a_customer_at_its_limit_does_not_hold_up_the_others(clock):
    dispatch()
    dispatch(30, [ONE, Rate("busy", 1, per=100 * HOUR)])
    [other] = dispatch(1, [ONE, Rate("calm", 1, per=100 * HOUR)])
    ran = run_jobs(through=2.5 * HOUR)
    assert (len(ran), ran[-1].job_id) == (3, other)


def test_the_first_key_supersedes():
    keys = [Concurrency("a", supersedes=True), "b"]
    dispatch(1, concurrency=keys)
    assert dispatch(1, concurrency=keys) == started()


# --- Where limits come from


def test_a_queue_s_rate_is_added_and_stays_with_the_queue(settings):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RATE": {"limit": 1, "per": HOUR}}}}
    made = dispatch(2, [], queue="mail") + dispatch(2, queue="mail")
    assert started() == made[:1]
    jobs(made).change(queue="other")
    assert sorted(started()) == made[1:3]
    assert jobs(made[1:2]).values_list("limits", "blocked").get() == (None, 0)
    jobs(dispatch(1, [])).change(queue="mail")
    assert started() == []


@pytest.mark.parametrize("verb", ["change", "replace"])
def test_new_arguments_make_new_keys(verb):
    rate = Rate("api:{customer}", 1, per=HOUR)
    with temporary_task(lambda customer: None, name="call", rate=rate) as call:
        call.dispatch(1)
        once = call.using(dedup=Dedup("d", replace=True))
        job = once.dispatch(1).job
        claim()
        if verb == "change":
            jobs([job.pk]).change(args=[2])
        else:
            once.dispatch(2)
    assert row(job)["limits"] == [{"key": "api:2", "limit": 1, "per": HOUR}]
    assert started() == [job.pk]


def test_new_arguments_do_not_loosen_a_limit_whose_key_stays():
    rate = Rate("api:{customer}", 100, per=HOUR)
    with temporary_task(lambda customer, page: None, name="call", rate=rate) as call:
        slow = call.using(rate=Rate("api:7", 1, per=HOUR))
        made = [slow.dispatch(7, page).job.pk for page in (1, 2)]
        assert jobs(made).change(args=[7, 3]).changed == set(made)
    assert started() == made[:1]


def test_after_a_group():
    dispatch(1, [], group="g")
    made = dispatch(2, after_group="g")
    assert jobs(made).first().after_group == "g"
    Job.objects.start_left_behind()
    [job] = claim()
    settle(job)
    Job.objects.start_after_groups()
    assert {job.blocked for job in jobs(made)} == {Blocked.NO_BUT_LIMITED}
    assert started() == made[:1]


def test_followers():
    made = dispatch(2, after=dispatch(1, []))
    [job] = claim()
    settle(job)
    Job.objects.start_after_groups()
    assert {job.blocked for job in jobs(made)} == {Blocked.NO_BUT_LIMITED}
    assert [one.job_id for one in run_jobs()] == made[:1]
    assert [one.job_id for one in run_jobs(through=HOUR + 1)] == made[1:]


# --- What people see


def test_why_show_and_figures(clock):
    first, second = dispatch(2, concurrency="c")
    claim()
    rate, slot, *_ = Job.objects.why(second)
    opens = jobs([first]).get().last_attempted_at + timedelta(hours=1)
    assert rate.data == {"key": "k", "limit": 1, "per": HOUR, "at": opens}
    assert "rate limit “k”: at most 1 job starts in 3600 s" in rate.sentence
    assert slot.data == {"key": "c", "limit": 1, "jobs": [first]}
    call_command("jobs", "show", str(second), stdout=(out := io.StringIO()))
    assert '"per": 3600' in out.getvalue()
    end_leases(jobs([first]))
    clock.move(HOUR)
    assert Job.objects.why(second)[0].kind == "in_line"
    [queue] = current.queues("default", []).queues
    assert (queue.blocked, queue.ready, queue.oldest_ready) == (1, 0, None)
    claim(queues="other")  # wakes it
    [queue] = current.queues("default", []).queues
    assert (queue.blocked, queue.ready) == (0, 1) and queue.oldest_ready < 600


def test_the_health_check_asks_for_a_worker_once_a_job_could_start(clock):
    def problems():
        return [one.kind for one in health("default", Limits()).problems]

    dispatch(2)
    assert problems() == ["workers"]
    claim()
    assert problems() == []
    clock.move(HOUR + 1)
    assert problems() == ["workers"]
    Queue.objects.pause("default")
    assert problems() == []


def test_the_admin_shows_limits_and_the_wait(admin_client):
    _, second = dispatch(2)
    claim()
    assert "waiting for a limit" in admin_client.get("/admin/leasequeue/job/").text
    page = admin_client.get(f"/admin/leasequeue/job/{second}/change/").text
    assert "rate limit “k”" in page
    assert "&quot;per&quot;: 3600" in page


@pytest.mark.django_db(transaction=True)
def test_run_job_counts_and_keeps_the_limit():
    first, second = dispatch(2)
    assert run_job(second) == "succeeded"
    with pytest.raises(JobNotRunnable, match="“k”: at most 1 job starts in 3600 s"):
        run_job(first)


@pytest.mark.parametrize(
    ("given", "keys"),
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
def test_a_schedule_gives_its_jobs_limits(given, keys):
    def report():
        pass

    with temporary_task(report, rate=Rate("task", 1, per=1)) as made:
        Schedule.objects.put("report", made, every(hours=1), **given)
        run_jobs(schedules=True, through=1.5 * HOUR)
        [job] = Job.objects.of_task(made)
    assert sorted(one["key"] for one in job.limits or ()) == keys


def test_a_schedule_checks_its_rate_at_once():
    with pytest.raises(TypeError, match="rate must be a Rate"):
        every(hours=1, rate="10/m")


def test_usual_mistakes_get_a_hint():
    with pytest.raises(TypeError, match=r"Concurrency\('key', limit=3\)"):
        add.using(concurrency=3).dispatch(1, 2)
    with pytest.raises(TypeError, match=r"rate_limit.*'rate'"):
        add.using(rate_limit="10/m")
    with pytest.raises(
        TypeError, match=r"add.using\(...\) is not a task. Pass the task"
    ):
        Schedule.objects.put("sum", add.using(queue="slow"), every(hours=1))
