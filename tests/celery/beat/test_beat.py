"""Entries of `beat_schedule` as schedules."""

import json
import logging
from datetime import UTC, date, datetime, timedelta
from itertools import count, pairwise
from unittest import mock

import pytest
from celery import Task, signals
from celery.beat import BeatLazyFunc, Service
from celery.schedules import BaseSchedule, crontab, schedule
from django.core.management import call_command
from django.urls import reverse
from kombu import Exchange, Queue

from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.beat import ticks as tick_rules
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.jobs.schedules.firing import ScheduledTick
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import lines
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.testing import moving_clock, run_jobs
from django_leasequeue.worker.chores.scheduler import Scheduler
from tests.celery import fresh_app
from tests.celery.fresh_app import load
from tests.support.scheduling import fire_schedule

pytestmark = pytest.mark.django_db
app = fresh_app.app
HOUR = 3600


@pytest.fixture
def requests(app):
    """Define the task "report", and return the list of its requests."""
    seen = []

    @app.task(name="report", bind=True, shared=False)
    def report(self, *args, retries=0, **kwargs):
        seen.append(self.request)
        if self.request.retries < retries:
            raise self.retry(countdown=0)
        return "done"

    return seen


def start(app, **entry):
    """Declare an hourly entry, and return its schedule."""
    # Otherwise the cleanup would run in some tests, depending on the time of day.
    app.conf.result_expires = None
    app.conf.beat_schedule = {"entry": {"task": "report", "schedule": HOUR, **entry}}
    load()
    declare("default")
    return Schedule.objects.get(name="entry")


def fire(row, ago=HOUR + 60):
    """Move a new schedule into the past, and create the jobs that are then due."""
    since = row.since - timedelta(seconds=ago)
    Schedule.objects.filter(pk=row.pk).update(
        created_at=since, since=since, next_tick=since
    )
    return fire_schedule(row).jobs


def test_tick_is_a_job_of_the_task_and_has_a_result(app, requests):
    app.conf.task_routes = {"rep*": {"queue": "slow"}}
    options = {"priority": 3, "headers": {"tenant": 7}}
    fire(start(app, args=(1,), kwargs={"retries": 1}, options=options))
    run_jobs(raises=False)

    job = Job.objects.get()
    assert (job.task, job.queue, job.priority) == ("report", "slow", -3)
    assert (job.schedule, job.attempts) == ("entry", 2)
    for request in requests:
        assert (list(request.args), request.tenant) == ([1], 7)
        assert request.delivery_info["priority"] == 3
        assert app.AsyncResult(request.id).result == "done"


def test_ticks_overlap_and_have_their_own_ids(app, requests):
    start(app)
    run_jobs(schedules=True, through=2.5 * HOUR, exclude=["celery"])
    first, second = Job.objects.order_by("tick")
    app.control.revoke(first.group.removeprefix("celery:"))
    run_jobs(through=2.5 * HOUR)
    assert [f"celery:{request.id}" for request in requests] == [second.group]


def test_run_now_works_without_a_tick(app, requests):
    start(app, args=[1], options={"expires": 60})
    Schedule.objects.filter(name="entry").run_now()
    run_jobs()
    assert [list(request.args) for request in requests] == [[1]]
    assert app.AsyncResult(requests[0].id).result == "done"


def test_beat_refuses_to_send_the_entries_a_second_time(app):
    def start_beat():
        signals.beat_init.send(sender=Service(app))

    app.conf.beat_schedule = {}
    start_beat()
    start(app)
    with pytest.raises(SystemExit, match="twice"):
        start_beat()


@pytest.mark.parametrize("options", [{}, {"shadow": "through the sender"}])
def test_missed_ticks_run_once_and_expire_from_then(app, requests, options):
    row = start(app, options={"expires": 600, **options})
    before = datetime.now(UTC)
    assert len(fire(row, ago=5.5 * HOUR)) == 1
    run_jobs()
    [request] = requests
    assert datetime.fromisoformat(request.expires) > before + timedelta(seconds=599)


def test_waiting_tick_expires(app, requests):
    fire(start(app, options={"expire_seconds": 1e-6}))
    run_jobs()
    assert (requests, Job.objects.get().status) == ([], "cancelled")


@pytest.mark.parametrize(("deadline", "jobs"), [(None, 1), (2 * 24 * HOUR, 1), (60, 0)])
def test_cron_starting_deadline(app, requests, deadline, jobs):
    app.conf.beat_cron_starting_deadline = deadline
    row = start(app, schedule=crontab(0, (datetime.now(UTC).hour + 12) % 24))
    assert len(fire(row, ago=3 * 24 * HOUR)) == jobs


@pytest.mark.parametrize(
    ("interval", "seconds"),
    [(90, "90"), (timedelta(days=1), "86400"), (schedule(2.6), "3"), (0.1, "1")],
)
def test_intervals(app, requests, interval, seconds):
    row = start(app, schedule=interval)
    assert (row.kind, row.expression) == ("every", seconds)


def test_entries_of_receivers_and_long_names(app):
    @app.on_after_configure.connect
    def configure(sender, **kwargs):
        sender.add_periodic_task(5, sender.signature("a"), name="configured")

    @app.on_after_finalize.connect
    def finalize(sender, **kwargs):
        for last in "12":
            sender.add_periodic_task(5, sender.signature("a", ["x" * 300 + last]))

    app.conf.result_expires = None
    names = [rule.name for rule in beat.get_schedules(app)[SENDER_TASK_NAME]]
    assert [len(name) for name in names] == [len("configured"), 255, 255]
    assert len(set(names)) == 3


def test_backend_cleanup_is_added_as_by_beat(app):
    [rule] = beat.get_schedules(app)["celery.backend_cleanup"]
    assert (rule.text, rule.expires) == ("0 4 * * *", 12 * HOUR)
    load()
    with mock.patch.object(type(app.backend), "cleanup") as cleanup:
        run_jobs(schedules=True, through=24 * HOUR)
    cleanup.assert_called_once()
    with mock.patch.object(app.backend, "supports_autoexpire", True):
        assert beat.get_schedules(app) == {}
    app.conf.result_expires = None
    assert beat.get_schedules(app) == {}


# --- Entries that need apply_async()


def send(app, **entry):
    """Fire an entry that goes through the sender, and run all jobs."""
    [job] = fire(start(app, **entry))
    assert job.task == SENDER_TASK_NAME
    run_jobs()
    return Job.objects.exclude(pk=job.pk).order_by("pk")


@pytest.mark.parametrize("value", [date(2027, 1, 2), b"\xff", "a\0b", float("inf")])
def test_arguments_that_only_celery_can_serialize(app, requests, value):
    send(app, args=[value])
    assert [list(request.args) for request in requests] == [[value]]


def test_headers_that_are_too_deep_for_a_jobs_meta(app, requests):
    deep = json.loads("[" * 29 + "]" * 29)
    send(app, options={"headers": {"deep": deep}})
    assert [request.deep for request in requests] == [deep]


def test_lazy_arguments_are_evaluated_for_each_tick(app, requests):
    start(app, kwargs={"number": BeatLazyFunc(next, count())})
    run_jobs(schedules=True, through=2.5 * HOUR)
    assert [request.kwargs for request in requests] == [{"number": 0}, {"number": 1}]


def test_link_and_queue(app, requests):
    jobs = send(app, options={"link": app.signature("report"), "queue": "slow"})
    assert [list(request.args) for request in requests] == [[], ["done"]]
    assert jobs[0].queue == Job.objects.get(task=SENDER_TASK_NAME).queue == "slow"


def test_override_of_apply_async(app):
    class TenantTask(Task):
        def apply_async(self, args, kwargs, **options):
            return super().apply_async([*args, "tenant"], kwargs, **options)

    @app.task(name="report", base=TenantTask, shared=False)
    def report(*args):
        return args

    assert send(app, args=[1]).get().result == [1, "tenant"]


def test_routing_function_is_called_for_each_send(app, requests):
    queues = iter(["first"])
    app.conf.task_routes = [lambda name, *args, **kwargs: {"queue": next(queues)}]
    assert send(app).get().queue == "first"


def test_topic_exchange(app, requests):
    exchange = Exchange("news", "topic")
    app.conf.task_queues = [Queue(name, exchange, "a.#") for name in ("celery", "copy")]
    assert sorted(job.queue for job in send(app)) == ["celery", "copy"]


def test_receiver_of_publish_signal(app, requests, receive):
    def add_header(headers, **kwargs):
        headers["trace"] = "abc"

    receive(signals.before_task_publish, add_header)
    send(app)
    assert [request.trace for request in requests] == ["abc"]


def test_converted_task(app):
    assert send(app, task="tests.tasks.add", args=[1, 2]).get().result == 3


def get_page(admin_client, row):
    return admin_client.get(
        reverse("admin:leasequeue_schedule_change", args=[row.pk])
    ).text


def test_people_see_the_task_that_the_sender_sends(app, requests, admin_client, capsys):
    def list_schedules(*arguments):
        call_command("jobs", "schedules", *arguments)
        return capsys.readouterr().out

    row = start(app, options={"shadow": "through the sender"})
    assert " report" in list_schedules() and SENDER_TASK_NAME not in list_schedules()
    assert ">report<" in get_page(admin_client, row)
    assert json.loads(list_schedules("--json"))[0]["task"] == SENDER_TASK_NAME
    app.conf.beat_schedule = {}
    assert SENDER_TASK_NAME in list_schedules()


def test_people_see_the_task_of_an_entry_that_beat_adds(app, monkeypatch):
    monkeypatch.setattr(type(app.backend), "supports_autoexpire", False)
    row = Schedule(name="celery.backend_cleanup", task=SENDER_TASK_NAME, kwargs={})
    assert beat.get_sent_task_name(row) == "celery.backend_cleanup"


# --- Schedules that are polled


class EveryOtherPoll(BaseSchedule):
    def is_due(self, last_run_at):
        return self.now() - last_run_at > timedelta(seconds=15), 5


def test_custom_schedule_gets_the_time_of_its_last_run(app, requests):
    start(app, schedule=EveryOtherPoll())
    ticks = []
    with moving_clock() as clock:
        for _ in range(10):
            clock.move(10)
            ticks += [run.job.tick for run in run_jobs(schedules=True)]
            # The time of the last run must outlive its job.
            Job.objects.all().remove()
    assert len(ticks) >= 4
    # Real time passes too, which can merge two polls and lengthen a gap.
    gaps = [later - earlier for earlier, later in pairwise(ticks)]
    assert min(gaps) == timedelta(seconds=20)


def test_relative_interval_runs_on_the_full_minute(app, requests):
    start(app, schedule=60, relative=True)
    run_jobs(schedules=True, through=125)
    ticks = list(Job.objects.filter(task="report").values_list("tick", flat=True))
    assert len(ticks) >= 2
    assert {tick.second for tick in ticks} == {0}


def test_process_that_lacks_a_polled_entry_creates_no_job(app, requests):
    row = start(app, schedule=EveryOtherPoll())
    app.conf.beat_schedule = {}
    assert fire(row) == []


class Answers(BaseSchedule):
    """Gives these answers in turn, and then repeats the last."""

    def __init__(self, *answers):
        super().__init__()
        self.answers, self.calls = list(answers), []

    def is_due(self, last_run_at):
        self.calls.append((last_run_at, self.now()))
        return self.answers.pop(0) if self.answers[1:] else self.answers[0]


@pytest.fixture
def poll_at():
    """Return a function that sends the polls at these seconds, and returns those that fire."""

    def poll_at(*all_seconds):
        fired = []
        for seconds in all_seconds:
            row = Schedule.objects.get(name="entry")
            tick = ScheduledTick(row, row.created_at + timedelta(seconds=seconds))
            tick_rules.prepare_tick(row, tick)
            row.last_tick = tick.at
            if tick.decline_reason is None:
                fired.append(seconds)
            else:
                row.skipped_tick, row.skipped_why = tick.at, tick.decline_reason
            row.save()
        return fired

    return poll_at


@pytest.mark.parametrize(
    ("answers", "fired"),
    [
        ([(True, 30)], [10, 40, 70]),
        ([(True, 25.5)], [10, 40, 70]),
        ([(True, 50), (True, None)], [10, 60, 70]),
        ([(False, 600), (False, 600), (True, 600)], [30]),
    ],
)
def test_returned_seconds_are_waited_only_after_a_run(
    app, requests, poll_at, answers, fired
):
    start(app, schedule=Answers(*answers))
    assert poll_at(*range(10, 80, 10)) == fired


def test_wait_ends_after_a_day_or_a_pause(app, requests, poll_at):
    row = start(app, schedule=Answers((True, float("inf"))))
    day = 24 * HOUR
    assert poll_at(10, day, day + 10, day + 20) == [10, day + 10]
    Schedule.objects.update(since=row.created_at + timedelta(seconds=day + 25))
    assert poll_at(day + 30) == [day + 30]


def test_new_interval_ends_the_wait(app, requests, poll_at):
    class Interval(schedule):
        def is_due(self, last_run_at):
            return True, self.seconds

    start(app, schedule=Interval(HOUR))
    assert poll_at(10, 20) == [10]
    app.conf.beat_schedule["entry"]["schedule"] = Interval(20)
    assert poll_at(30, 40, 50) == [30, 50]


def test_waiting_schedule_is_not_asked_and_keeps_its_last_run(app, requests):
    start(app, schedule=(answers := Answers((True, 600))))
    run_jobs(schedules=True, through=45)
    job, row = Job.objects.get(), Schedule.objects.get()
    assert len(answers.calls) == 1
    # Released workers read these columns.
    assert row.skipped_tick == row.last_tick
    assert row.skipped_why == f"Not due. Waiting since {job.tick.isoformat()}"


@pytest.mark.django_db(transaction=True)
def test_poll_that_is_not_due_is_no_skipped_tick(app, requests, admin_client, caplog):
    caplog.set_level(logging.INFO, "django_leasequeue")
    row = start(app, schedule=Answers((False, 5)))
    since = row.since - timedelta(hours=1)
    Schedule.objects.update(created_at=since, since=since, next_tick=since)
    Scheduler("default").run_once()
    assert Schedule.objects.get().skipped_why.startswith("Not due.")
    assert "skipped" not in caplog.text
    assert "skipped" not in get_page(admin_client, row).lower()
    assert [(one.skipped_tick, one.skipped_why) for one in lines("default")] == [
        (None, "")
    ]

    Schedule.objects.update(skipped_why="The task is disabled.")
    assert "The task is disabled." in get_page(admin_client, row)
