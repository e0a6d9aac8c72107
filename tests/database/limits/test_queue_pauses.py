"""Tests for pauses that end by themselves."""

from datetime import UTC, date, datetime, timedelta, timezone
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import connection

from django_leasequeue import Rate, db
from django_leasequeue.models import Job, Queue
from django_leasequeue.monitoring.current import read_queues
from django_leasequeue.monitoring.health import PAUSED_JOBS_THRESHOLD, Limits, health
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import WORKER, capture_statements, claim, ids
from tests.support.tasks import pausing
from tests.tasks import add

pytestmark = pytest.mark.server

HOUR = 3600
END = datetime(2049, 7, 1, 8, 0, 0, 123456, tzinfo=timezone(timedelta(hours=2)))


@pytest.fixture
def clock():
    with moving_clock() as clock:
        yield clock


@pytest.fixture
def pausing_tasks(settings):
    settings.LEASEQUEUE = {"TASK_MODULES": ["tests.tasks", pausing.__name__]}


def get_queue():
    return Queue.objects.get(name="mail")


def is_paused():
    """Return whether "mail" is paused, and check that all readers agree."""
    paused = Queue.objects.paused().filter(name="mail").exists()
    assert get_queue().is_paused == paused
    job = JobFactory(queue="mail")
    assert bool(db.get_pending_lanes(Job.objects.all(), ["mail"])) != paused
    assert read_queues("default", [], ["mail"]).queues[0].paused == paused
    assert ("queue_paused" in [cause.kind for cause in job.why()]) == paused
    job.delete()
    return paused


# --- The end of a pause


@pytest.mark.parametrize("until", [HOUR, timedelta(hours=1)])
def test_pause_ends_by_the_database_clock_without_a_worker(clock, until):
    clock.move(24 * HOUR)
    assert Queue.objects.pause("mail", until=until)
    clock.move(HOUR / 2)
    assert is_paused()
    clock.move(HOUR / 2)
    assert not is_paused()


def test_until_a_datetime():
    assert Queue.objects.pause("mail", until=END)
    assert get_queue().resumes_at == END
    assert not Queue.objects.pause("mail", until=END)


@pytest.mark.parametrize("until", [0, END.replace(year=1)])
def test_end_in_the_past_changes_nothing(until):
    assert not Queue.objects.pause("mail", until=until)
    assert not Queue.objects.exists()


@pytest.mark.parametrize(
    ("until", "error", "message"),
    [
        ("30", TypeError, "until must be a datetime, seconds"),
        (date(2049, 1, 1), TypeError, "not date"),
        (True, TypeError, "not bool"),
        (float("nan"), ValueError, "finite"),
        (float("inf"), ValueError, "finite"),
        pytest.param(datetime.now(UTC).timestamp(), ValueError, "Unix", id="timestamp"),
        (END.replace(tzinfo=None), ValueError, "aware"),
        (datetime.max.replace(tzinfo=UTC), ValueError, "century"),
    ],
)
def test_invalid_until(until, error, message):
    with pytest.raises(error, match=message):
        Queue.objects.pause("mail", until=until)
    assert not Queue.objects.exists()


def test_async_methods():
    async def pause_and_resume():
        assert await Queue.objects.apause("mail", until=END, by="ann", reason="429")
        queue = await Queue.objects.aget()
        assert queue.is_paused
        assert (queue.resumes_at, queue.paused_by, queue.reason) == (END, "ann", "429")
        assert await Queue.objects.aresume("mail", by="bob")

    async_to_sync(pause_and_resume)()
    assert not is_paused()
    assert (get_queue().paused_until, get_queue().resumed_by) == (None, "bob")


# --- Several pauses


def test_later_end_wins(clock):
    Queue.objects.pause("mail", until=2 * HOUR, by="ann")
    first = Queue.objects.values().get()
    assert not Queue.objects.pause("mail", until=HOUR, by="bob")
    assert Queue.objects.values().get() == first
    clock.move(HOUR)
    assert Queue.objects.pause("mail", until=END, by="cy")
    extended = {**first, "paused_until": END, "paused_by": "cy"}
    assert Queue.objects.values().get() == extended


@pytest.mark.parametrize("is_timed_first", [False, True])
def test_pause_without_an_end_wins(clock, is_timed_first):
    if is_timed_first:
        Queue.objects.pause("mail", until=HOUR)
    assert Queue.objects.pause("mail", by="ann")
    assert not Queue.objects.pause("mail", until=HOUR)
    clock.move(2 * HOUR)
    claim()
    assert is_paused()
    assert get_queue().paused_by == "ann"


def test_pause_after_an_ended_one_starts_anew(clock):
    Queue.objects.pause("mail", until=HOUR)
    end = get_queue().resumes_at
    clock.move(2 * HOUR)
    assert Queue.objects.pause("mail", until=HOUR)
    assert is_paused()
    assert get_queue().paused_at > end
    clock.move(HOUR)
    assert not is_paused()


# --- Claims


@pytest.mark.parametrize("queues", ["*", "mail"])
@pytest.mark.parametrize("tracks_lanes", [False, True])
def test_claim_reports_the_end_and_then_takes_the_job(clock, queues, tracks_lanes):
    memory, selection = db.ClaimMemory(), QueueSelection.parse(queues)
    if tracks_lanes:
        memory.lanes.activate()

    def claim_once():
        return Job.objects.claim(selection, 1, uuid4(), WORKER, memory=memory)

    job = JobFactory(queue="mail")
    Queue.objects.pause("mail", until=HOUR)
    for _ in range(2):
        result = claim_once()
        assert result.jobs == []
        assert HOUR / 2 < result.seconds_until_due <= HOUR + 0.001
    clock.move(HOUR)
    assert ids(claim_once().jobs) == [job.pk]
    assert claim_once().seconds_until_due is None


def test_ended_pause_does_not_hide_the_end_of_another(clock):
    Queue.objects.pause("mail", until=HOUR)
    Queue.objects.pause("post", until=3 * HOUR)
    clock.move(2 * HOUR)
    assert not Queue.objects.resume("mail")
    poll = db.poll_lanes(Job.objects.all(), None)
    assert HOUR / 2 < poll.next_resume_in_seconds <= HOUR + 0.001


@pytest.mark.skipif(connection.vendor != "sqlite", reason="Needs SQLite's clock.")
def test_pause_that_ends_between_the_rows_of_a_poll_is_reported():
    def wait_after_first_row(execute, sql, *args):
        result = execute(sql, *args)
        if "has_limited_jobs" in sql:
            eventually(lambda: not Queue.objects.paused().exists())
        return result

    for queue in ("mail", "post"):
        JobFactory(queue=queue)
    Queue.objects.pause("mail", until=0.2)
    with connection.execute_wrapper(wait_after_first_row):
        poll = db.poll_lanes(Job.objects.all(), None)
    assert len(poll.lanes) == 2 or poll.next_resume_in_seconds is not None


def test_poll_is_one_statement_before_during_and_after_a_pause(clock):
    def count_statements():
        with capture_statements() as statements:
            claim(expired=False)
        return len(statements)

    assert count_statements() == 1
    Queue.objects.pause("mail", until=HOUR)
    assert count_statements() == 1
    clock.move(HOUR)
    assert count_statements() == 1


@pytest.mark.django_db(transaction=True)
def test_drain_does_not_wait_for_the_end(capsys):
    add.using(queue="mail").dispatch(1, 2)
    Queue.objects.pause("mail", until=HOUR)
    call_command("runjobs", "--in-process", "--drain")
    assert "1 in paused queues (mail)" in capsys.readouterr().err


# --- Tasks


@pytest.mark.parametrize("name", ["throttled", "throttled_async"])
def test_task_holds_its_queue(clock, pausing_tasks, name):
    getattr(pausing, name).using(queue="mail", priority=1).dispatch(HOUR)
    add.using(queue="mail").dispatch(1, 2)
    add.using(queue="mail", rate=Rate("api", 1, per=60)).dispatch(1, 2)
    assert [run.word for run in run_jobs(through=HOUR / 2)] == ["snoozed"]
    assert [run.word for run in run_jobs(through=HOUR)] == ["succeeded"] * 3


def test_pause_that_ends_in_simulated_time_stays_ended():
    Queue.objects.pause("mail", until=60)
    Queue.objects.pause("video", until=HOUR)
    add.using(queue="mail").dispatch(1, 2)
    assert len(run_jobs(through=61)) == 1
    assert Queue.objects.paused().get().name == "video"
    add.using(queue="mail").dispatch(3, 4)
    assert len(run_jobs()) == 1


def test_atomic_task_pauses_from_its_callback(pausing_tasks):
    pausing.throttled_atomic.using(queue="mail").dispatch()
    assert [run.word for run in run_jobs(through=HOUR / 2, raises=False)] == [
        "to be retried"
    ]
    assert Queue.objects.paused().get().name == "mail"


# --- Monitoring


def test_wait_is_counted_from_the_end_of_the_pause(clock):
    JobFactory(queue="mail")
    Queue.objects.pause("mail", until=5 * HOUR)
    [figures] = read_queues("default", []).queues
    assert figures.paused_until == get_queue().paused_until
    clock.move(6 * HOUR)
    [figures] = read_queues("default", []).queues
    assert (figures.ready, figures.paused_until) == (1, None)
    assert HOUR <= figures.oldest_ready < 2 * HOUR


def test_health_warns_only_once_a_pause_has_become_long(clock):
    def is_reported():
        return "paused" in [w.kind for w in health("default", Limits()).warnings]

    JobFactory.create_batch(PAUSED_JOBS_THRESHOLD, queue="mail")
    Queue.objects.pause("mail", until=HOUR / 4)
    assert not is_reported()
    clock.move(HOUR / 8)
    Queue.objects.pause("mail", until=HOUR / 4)
    assert is_reported()


# --- pausequeue --until


def test_command(clock, capsys):
    call_command("pausequeue", "mail", until="1h")
    assert is_paused()
    clock.move(HOUR)
    assert not is_paused()
    call_command("pausequeue", "mail", f"--until={END.isoformat()}", "--by=ann")
    assert "Paused queue 'mail' until 2049-0" in capsys.readouterr().out
    call_command("pausequeue", "mail", "--until=1h")
    output = capsys.readouterr().out
    assert "has already been paused" in output
    assert "until 2049-0" in output
    assert get_queue().resumes_at == END


@pytest.mark.parametrize(
    ("until", "message"),
    [
        ("2020-01-01", "--until has passed"),
        ("0", "--until has passed"),
        ("1830", "could be a time of day"),
        ("soon", "For a duration, write 15m"),
        ("", "not a valid time"),
        ("9999-01-01", "century"),
    ],
)
def test_command_rejects_invalid_until(until, message):
    with pytest.raises(CommandError, match=message):
        call_command("pausequeue", "mail", f"--until={until}")
    assert not Queue.objects.exists()
