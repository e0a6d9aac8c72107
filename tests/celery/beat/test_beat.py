"""Entries of `beat_schedule` as schedules."""

from datetime import UTC, date, datetime, timedelta
from itertools import count, pairwise
from unittest import mock

import pytest
from celery import Task, signals
from celery.beat import BeatLazyFunc, Service
from celery.schedules import BaseSchedule, crontab, schedule
from kombu import Exchange, Queue

from django_leasequeue.contrib.celery import beat
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules.declarations import declare
from django_leasequeue.testing import moving_clock, run_jobs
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
