"""Tests that the health check reports due jobs blocked for no reason, but no legitimate waits."""

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import Concurrency, Group, Rate
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Queue, Slots, WaitingJob, WaitingLine
from django_leasequeue.models.job import GroupWait
from django_leasequeue.monitoring import Limits, health, overview
from django_leasequeue.monitoring.problems import stuck
from django_leasequeue.testing import moving_clock
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import capture_statements, claim
from tests.tasks import add

HOUR, MAX_AGE = 3600, 300
RATE = Rate("k", 1, per=HOUR)
# For each type of wait, a function that returns the options of a job that waits for `first`.
WAITS = {
    "key": lambda first: {"concurrency": "k"},
    "keys": lambda first: {"concurrency": ["k", "other"]},
    "after": lambda first: {"after": first},
    "after a Group": lambda first: {"after": Group("g")},
    "after_group": lambda first: {"after_group": "g"},
}


@pytest.fixture(autouse=True)
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


def dispatch(**options):
    return add.using(**options).dispatch(1, 2).job


def reported_stuck_ids(**limits):
    problems = health("default", Limits(**limits)).problems
    return [
        pk
        for problem in problems
        if problem.kind == "stuck"
        for pk in problem.data["jobs"]
    ]


def end_silently(job):
    """End a job without unblocking others, as when its worker dies right after the commit."""
    Job.objects.filter(pk=job.pk).update(
        status="succeeded",
        finished_at=DatabaseNow(),
        processing_token=None,
        processing_until=None,
    )


def start_wait(wait="key"):
    """Return a running job and a job that is blocked by it."""
    first = dispatch(concurrency="k", group="g")
    waiting = dispatch(**WAITS[wait](first))
    assert [job.id for job in claim() + claim()] == [first.pk]
    return first, waiting


@pytest.mark.parametrize("wait", WAITS)
def test_job_is_stuck_max_age_after_its_blocker_has_ended(clock, wait):
    first, waiting = start_wait(wait)
    clock.move(HOUR)
    assert reported_stuck_ids() == []
    end_silently(first)
    clock.move(MAX_AGE - 100)
    assert reported_stuck_ids() == []
    clock.move(101)
    assert reported_stuck_ids() == [waiting.pk]
    Job.objects.call_forgotten("")
    Job.objects.start_after_groups()
    assert [job.id for job in claim()] == [waiting.pk]
    assert reported_stuck_ids() == []


def test_first_job_of_an_unattended_waiting_line_is_stuck(clock):
    _, second, _ = (dispatch(rate=RATE) for _ in range(3))
    claim()
    clock.move(HOUR + MAX_AGE - 100)
    assert reported_stuck_ids() == []
    clock.move(101)
    assert reported_stuck_ids() == [second.pk]


def test_a_job_behind_one_with_a_lower_rate(clock):
    _, old = dispatch(rate=RATE), dispatch(rate=RATE)
    claim()
    new = dispatch(rate=Rate("k", 100, per=HOUR))
    claim()
    clock.move(HOUR / 2)
    assert (claim(), reported_stuck_ids()) == ([], [])
    old.cancel()
    assert reported_stuck_ids() == []
    # An earlier release leaves the waiting line asleep until the cancelled job's turn.
    WaitingLine.objects.update(wake_at=DatabaseNow(HOUR / 2))
    assert reported_stuck_ids() == [new.pk]


def test_a_job_behind_one_with_a_lower_concurrency_limit(clock):
    _, old = start_wait()
    new = dispatch(concurrency=Concurrency("k", 2))
    claim()
    clock.move(HOUR)
    Job.objects.filter(pk=old.pk).update(blocked=1)
    assert Job.objects.get(pk=new.pk).blocked
    assert reported_stuck_ids() == []
    Job.objects.filter(pk=old.pk).delete()
    assert reported_stuck_ids() == [new.pk]


def test_job_held_by_one_of_several_limits_is_not_stuck(clock):
    dispatch(rate=RATE, concurrency="k")
    dispatch(rate=RATE, concurrency="k")
    claim()
    clock.move(10 * HOUR)
    assert reported_stuck_ids() == []


@pytest.mark.parametrize(
    ("wait", "model"),
    [
        ("key", Slots),
        ("keys", WaitingJob),
        ("keys", WaitingLine),
        ("after", GroupWait),
        ("after_group", GroupWait),
    ],
)
def test_job_whose_bookkeeping_rows_are_missing_is_stuck(clock, wait, model):
    first, waiting = start_wait(wait)
    model.objects.all().delete()
    end_silently(first)
    clock.move(HOUR)
    assert reported_stuck_ids() == [waiting.pk]


def test_every_blocked_value_without_a_cause_is_stuck(clock):
    jobs = [JobFactory(blocked=value) for value in range(1, 8)]
    JobFactory(blocked=1, run_at=DatabaseNow(2 * HOUR))
    JobFactory(blocked=1, expires_at=DatabaseNow(60))
    assert reported_stuck_ids() == []
    clock.move(HOUR)
    assert reported_stuck_ids() == [job.pk for job in jobs]
    # Cancelling and retrying is the documented remedy.
    marked = Job.objects.filter(pk__in=[job.pk for job in jobs])
    marked.cancel()
    marked.retry()
    assert len(claim()) == len(jobs)


def test_unrecovered_job_of_a_lost_worker_is_stuck(clock):
    lost = JobFactory(expired=True, worker="lost")
    JobFactory(expired=True, worker="live")
    assert reported_stuck_ids() == []
    clock.move(HOUR)
    make_worker(name="live")
    assert reported_stuck_ids() == [lost.pk]


def test_check_respects_paused_queues_and_its_options(clock):
    job = JobFactory(blocked=1)
    clock.move(HOUR)
    assert reported_stuck_ids(max_age=None) == reported_stuck_ids(max_age=1e18) == []
    assert reported_stuck_ids(queues=("other",)) == []
    Queue.objects.pause("default")
    assert reported_stuck_ids() == []
    Queue.objects.resume("default")
    assert reported_stuck_ids() == []
    clock.move(HOUR)
    assert reported_stuck_ids(queues=("default",)) == [job.pk]


def test_check_counts_from_the_end_of_a_timed_pause(clock):
    job = JobFactory(blocked=1)
    Queue.objects.pause("default", until=2 * HOUR)
    for expected in ([], [], [job.pk]):
        clock.move(HOUR)
        assert reported_stuck_ids() == expected


def test_a_job_that_is_unblocked_during_the_check(clock, monkeypatch):
    JobFactory(blocked=1)
    clock.move(HOUR)
    without_reason = stuck._find_needlessly_blocked_ids

    def unblock_first(*args):
        Job.objects.update(blocked=0)
        return without_reason(*args)

    monkeypatch.setattr(stuck, "_find_needlessly_blocked_ids", unblock_first)
    assert reported_stuck_ids() == []


def test_long_waits_neither_hide_a_stuck_job_nor_add_queries(clock, monkeypatch):
    monkeypatch.setattr(stuck, "PAGE_SIZE", 2)
    monkeypatch.setattr(stuck, "OLDEST_AND_NEWEST_SAMPLE_SIZE", 1)
    dispatch(concurrency="a", group="a")
    first, waiting = dispatch(concurrency="k"), dispatch(concurrency="k")
    claim()
    end_silently(first)
    counts = set()
    for _ in range(2):
        for _ in range(5):
            dispatch(concurrency="a")
            dispatch(after_group="a")
        claim()
        clock.move(HOUR)
        with capture_statements() as sent:
            assert stuck.find_stuck_jobs("default", MAX_AGE) == {
                "default": [waiting.pk]
            }
        counts.add(len(sent))
    assert len(counts) == 1


def test_checkjobs_and_dashboard_report_stuck_job(clock, capsys):
    job = JobFactory(blocked=1)
    clock.move(HOUR)
    make_worker()
    with pytest.raises(CommandError, match="1 problem found"):
        call_command("checkjobs")
    [problem] = overview("default").health.problems
    assert problem.sentence == (
        f"Queue 'default': job {job.pk} is stuck. Nothing has held it back for over 5 minutes, "
        "but no worker has made it ready."
    )
    assert problem.sentence in " ".join(capsys.readouterr().out.split())
