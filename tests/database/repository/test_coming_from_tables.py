"""Tests that a task ported by the tables of coming_from.md behaves like the original.

Both sides of a row are read from the page. Celery's side runs on the real Celery. The
other queues aren't installed, so their tests state what the page's versions do.
"""

import contextlib
import functools
import re
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo

import celery
import pytest
from celery import states as celery_states
from celery.exceptions import SoftTimeLimitExceeded
from celery.schedules import crontab
from celery.signals import task_retry
from django.apps import apps
from django.db import transaction
from kombu.utils import json as celery_json

from django_leasequeue import Cancel, Dedup, Retry, Snooze, chain, clock, cron, every
from django_leasequeue.backoff import Exponential, Fixed
from django_leasequeue.conf.schedule_times import CronTimes
from django_leasequeue.models import Job, Schedule
from django_leasequeue.states import Status
from django_leasequeue.testing import moving_clock, run_jobs, simulate_crash
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db
DOC_TEXT = (ROOT / "docs/reference/coming_from.md").read_text()
NAMES = {
    item.__name__: item
    for item in (Cancel, Dedup, Exponential, Fixed, Retry, Schedule, Snooze)
} | {"chain": chain, "cron": cron, "crontab": crontab, "every": every}
DAY = timedelta(days=1)
YEAR_START = datetime(2027, 1, 1, tzinfo=UTC)


def get_port(original):
    """Return the code that the page gives for the row that begins with the code `original`."""
    [port] = re.findall(
        rf"^\| `{re.escape(original)}`[^|]*\| \[?`([^`]+)`", DOC_TEXT, re.M
    )
    return port


def parse_options(*codes):
    """Evaluate keyword arguments. Later ones override earlier ones."""
    options = {}
    for code in codes:
        options |= eval(f"dict({code})", dict(NAMES))
    return options


def get_port_options(*originals):
    return parse_options(*map(get_port, originals))


@pytest.fixture
def celery_task():
    """Return the task decorator of a Celery app that no other test sees."""
    app = celery.Celery(set_as_current=False, fixups=[], broker="memory://")

    def decorate(function, **options):
        function.__name__ = "original"  # Celery can't compile the name of a lambda.
        return app.task(function, shared=False, **options)

    return decorate


def get_celery_waits(task):
    """Run a Celery task with its retries, and return the seconds that each asked to wait."""
    waits = []

    def record(reason, **kwargs):
        waits.append(reason.when)

    task_retry.connect(record, weak=False)
    try:
        task.apply()
    finally:
        task_retry.disconnect(record)
    return waits


def get_port_waits(function, options, through=DAY):
    """Run a job with its retries, and return the seconds that it waited before each."""
    with temporary_task(function, name="port", **options) as task:
        task.dispatch()
        runs = run_jobs(through=through, raises=False)
    return [
        round((run.job.run_at - run.job.last_attempted_at).total_seconds(), -1)
        for run, _ in pairwise(runs)
    ]


def raising(error):
    def function():
        raise error

    return function


def get_fire_times(schedule):
    times = CronTimes(schedule.text, schedule.zone).after(YEAR_START)
    return list(takewhile(lambda at: at.year == YEAR_START.year, times))


def get_delay(job):
    return round((job.run_at - job.created_at).total_seconds())


# --- Any queue


def test_job_has_no_time_limit_unless_one_is_set(settings):
    def has_deadline(context):
        return context.deadline is not None

    with temporary_task(has_deadline, name="limit", takes_context=True) as task:
        task.dispatch()
        assert run_jobs()[0].job.result is False
        settings.LEASEQUEUE = {"TIMEOUT": 180}
        task.dispatch()
        assert run_jobs()[0].job.result is True


def test_options_of_other_queues_are_arguments_of_dispatch():
    options = {"timeout": 5, "hook": "shop.done", "sync": True, "schedule": 60}
    with temporary_task(lambda **kwargs: kwargs, name="echo") as task:
        task.dispatch(**options)
        assert run_jobs()[0].job.result == options


def test_job_skips_a_decorator_above_the_task():
    def shout(function):
        return functools.wraps(function)(lambda: function().upper())

    with temporary_task(lambda: "above", name="above") as task:
        assert shout(task)() == "ABOVE"
        Job.objects.dispatch("above")
        assert run_jobs()[0].job.result == "above"
    with temporary_task(shout(lambda: "below"), name="below"):
        Job.objects.dispatch("below")
        assert run_jobs()[0].job.result == "BELOW"


def test_every_status_is_translated():
    section = DOC_TEXT.partition("### Statuses")[2].partition("\n#")[0]
    rows = re.findall(r'^\| `"(\w+)"` \|(.+?)\|', section, re.M)
    assert [status for status, _ in rows] == Status.values
    names = {name for _, cell in rows for name in re.findall(r"\w+", cell)}
    # Celery only uses RECEIVED in events.
    assert names == celery_states.ALL_STATES - {celery_states.RECEIVED}


def test_old_functions_are_not_forwarded_to_new_tasks():
    """Neither way to forward a job gives the old worker the job's outcome."""
    steps = " ".join(re.findall(r"^(?:\d\.|  ) (.+)", DOC_TEXT, re.M))
    assert "Leave the old function and its decorator in place" in steps
    assert "its body" not in steps
    with temporary_task(raising(Retry()), name="charge") as charge:
        assert charge.dispatch().job.status == "pending"
        with pytest.raises(Retry) as caught:
            charge()
    assert isinstance(caught.value, Exception)


def test_task_sees_the_row_as_it_is_when_it_runs():
    def get_names(row: Effect, rows: list[Effect], label):
        found = apps.get_model(label).objects.get()
        return [row.name, *(each.name for each in rows), found.name]

    row = Effect.objects.create(name="dispatched")
    with temporary_task(get_names, name="names") as task:
        row.name = "unsaved"
        task.dispatch(row, list(Effect.objects.all()), Effect._meta.label)
        Effect.objects.update(name="changed")
        assert run_jobs()[0].job.result == ["changed"] * 3
        for refused in [Effect.objects.all(), Effect, get_delay]:
            with pytest.raises(TypeError):
                task.dispatch(row, refused, Effect._meta.label)


# --- Celery


@pytest.mark.parametrize(
    ("options", "error", "expected"),
    [
        ([], OSError, [180] * 3),
        ([], KeyError, []),
        (["max_retries=5"], OSError, [180] * 5),
        (["default_retry_delay=30"], OSError, [30] * 3),
    ],
)
def test_autoretry(celery_task, options, error, expected):
    options = ["autoretry_for=(OSError,)", *options]
    original = celery_task(raising(error), **parse_options(*options))
    assert get_celery_waits(original) == expected
    assert get_port_waits(raising(error), get_port_options(*options)) == expected


def test_manual_retry(celery_task):
    options = get_port_options("self.retry()")
    original = celery_task(lambda self: self.retry(), name="default", bind=True)
    assert get_celery_waits(original) == [180] * 3
    assert get_port_waits(raising(Retry()), options) == [180] * 3

    original = celery_task(lambda self: self.retry(countdown=60), name="60", bind=True)
    port = get_port("self.retry(countdown=60)")
    assert get_celery_waits(original) == [60] * 3
    assert get_port_waits(lambda: exec(port, dict(NAMES)), options) == [60] * 3

    original = celery_task(raising(KeyError), max_retries=3)
    assert get_celery_waits(original) == []
    assert get_port_waits(raising(KeyError), options) == []


def test_unlimited_retries(celery_task):
    def fail_twelve_times():
        errors = [OSError] * 12

        def function():
            if errors:
                raise errors.pop()

        return function

    options = ["autoretry_for=(OSError,)", "max_retries=None"]
    original = celery_task(fail_twelve_times(), **parse_options(*options))
    assert get_celery_waits(original) == [180] * 12
    assert get_port_waits(fail_twelve_times(), get_port_options(*options)) == [180] * 12


def test_exponential_backoff(celery_task):
    original = celery_task(
        raising(OSError),
        autoretry_for=(OSError,),
        max_retries=12,
        retry_backoff=True,
        retry_jitter=False,
    )
    port = get_port_options("retry_backoff=True")["backoff"]
    without_jitter = Exponential(port.base, port.factor, port.max, jitter=0)
    assert get_celery_waits(original) == [without_jitter(n) for n in range(1, 13)]


def test_timeout_is_not_retried(celery_task):
    autoretry = "autoretry_for=(OSError,)"
    original = celery_task(raising(SoftTimeLimitExceeded), **parse_options(autoretry))
    assert get_celery_waits(original) == []
    options = get_port_options(autoretry, "soft_time_limit=60") | {"timeout": 0.001}

    def wait_for_deadline(context):
        while clock.now() <= context.deadline:
            pass

    assert get_port_waits(wait_for_deadline, options | {"takes_context": True}) == []
    assert Job.objects.get().status == "failed"


def test_task_without_acks_late_runs_once_despite_a_crash():
    [code] = re.findall(r"^\| no `acks_late` \| `(.+?)`", DOC_TEXT, re.M)
    calls = []
    with simulate_crash():
        get_port_waits(lambda: calls.append(1), parse_options(code))
    assert calls == [1]


def test_chain_passes_the_result_through_the_context(celery_task):
    tasks = {
        "a": celery_task(lambda x: [x], name="a"),
        "b": celery_task(lambda ids=None: f"deleting {ids}", name="b"),
        "chain": celery.chain,
    }
    original = "chain(a.s(7), b.s())"
    expected = eval(original, tasks).apply().get()
    with (
        temporary_task(lambda x: [x], name="a") as a,
        temporary_task(
            lambda context: f"deleting {context.results()[0]}",
            name="b",
            takes_context=True,
        ) as b,
    ):
        Job.objects.dispatch_many(eval(get_port(original), {**NAMES, "a": a, "b": b}))
        assert run_jobs()[-1].job.result == expected == "deleting [7]"


def test_redis_priorities_keep_their_order():
    """On Redis, a task without a priority has 0, which runs first."""
    with temporary_task(lambda label: label, name="label") as task:
        task.using(**get_port_options("priority=9")).dispatch("last")
        task.dispatch("first")
        assert [run.job.result for run in run_jobs()] == ["first", "last"]


def test_dispatch_is_dropped_by_a_rollback():
    with (
        temporary_task(lambda: None, name="dropped") as task,
        contextlib.suppress(OSError),
        transaction.atomic(),
    ):
        task.dispatch()
        raise OSError
    assert not Job.objects.exists()


def test_arguments_and_results():
    values = [uuid.uuid4(), YEAR_START, date(2027, 1, 2), time(8), Decimal("1.50")]
    with temporary_task(lambda value: (value, 3), name="pair") as task:
        task.dispatch(values)
        [run] = run_jobs()
        assert run.job.result == celery_json.loads(celery_json.dumps((values, 3)))
        for refused in [b"bytes", {1: 2}, (1, 2)]:
            celery_json.dumps(refused)
            with pytest.raises(TypeError):
                task.dispatch(refused)


@pytest.mark.parametrize(
    ("original", "count"),
    [('crontab(0, 8, "mon")', 52), ('crontab(0, 8, "mon", "1-7")', 12)],
)
def test_crontab(settings, original, count):
    settings.TIME_ZONE = "UTC"
    tab = eval(original, dict(NAMES))
    days = (YEAR_START + timedelta(days=n, hours=8) for n in range(365))
    expected = [
        day
        for day in days
        if day.day in tab.day_of_month and day.isoweekday() % 7 in tab.day_of_week
    ]
    assert (tab.minute, tab.hour, len(expected)) == ({0}, {8}, count)
    assert get_fire_times(eval(get_port(original), dict(NAMES))) == expected


# --- huey


def test_plain_call_runs_in_the_caller():
    calls = []
    with temporary_task(lambda pk: calls.append(pk), name="send") as send:
        eval("send(7)")
        assert (calls, Job.objects.count()) == ([7], 0)
        eval(get_port("send(7)"), {"send": send})
        assert (calls, Job.objects.count()) == ([7], 1)


@pytest.mark.parametrize(
    ("options", "expected"),
    [([], [0, 0, 0]), (["retry_delay=10, retry_backoff=2"], [10, 20, 40])],
)
def test_huey_retries(options, expected):
    options = get_port_options("retries=3", *options)
    assert get_port_waits(raising(KeyError), options) == expected


def test_retry_task_needs_no_attempts():
    codes = [get_port("raise RetryTask(delay=60)")] * 3

    def function():
        if codes:
            exec(codes.pop(), dict(NAMES))

    assert get_port_waits(function, {}) == [60] * 3


def test_huey_crontab(settings):
    settings.TIME_ZONE = "Europe/Paris"
    port = get_port('@periodic_task(crontab(0, 8, "1-7", "*", 1))')
    times = get_fire_times(eval(port, dict(NAMES)))
    assert len(times) == 12
    assert {(at.astimezone(UTC).hour, at.weekday()) for at in times} == {(8, 0)}


# --- RQ


def test_rq_retries():
    options = get_port_options("retry=Retry(max=3, interval=30)")
    assert get_port_waits(raising(KeyError), options) == [30] * 3


def test_rq_list_of_intervals(caplog):
    options = get_port_options("retry=Retry(max=3, interval=[10, 30, 60])")
    assert get_port_waits(raising(KeyError), options) == [10, 30, 60]
    with temporary_task(raising(KeyError), name="port", **options):
        Job.objects.get().retry()
        assert len(run_jobs(through=DAY, raises=False)) == 4
    assert "IndexError" not in caplog.text


def test_rq_failure_callback_gets_the_exception_of_every_attempt():
    error, seen = KeyError("card"), []
    [cell] = re.findall(r"^\| `on_failure`.*\|(.*`traceback`.*)\|$", DOC_TEXT, re.M)
    [attribute] = re.findall(r"`ended\.(\w+)`", cell)
    options = dict.fromkeys(
        re.findall(r"`(on_\w+)`", cell),
        lambda ended: seen.append(getattr(ended, attribute)),
    )
    get_port_waits(raising(error), options | {"max_attempts": 3})
    assert seen == [error] * 3


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_requeue_runs_the_follower_after_its_last_dependency(order):
    errors = [OSError] * 2

    def fail_twice():
        if errors:
            raise errors.pop()

    with (
        temporary_task(fail_twice, name="build") as build,
        temporary_task(lambda: None, name="send") as send,
    ):
        jobs = [build.dispatch().job for _ in order]
        send.using(**{get_port("depends_on"): jobs}).dispatch()
        run_jobs(raises=False)
        tasks = []
        for index in order:
            eval(get_port("requeue()"), {"job": jobs[index]})
            tasks.append([run.job.task for run in run_jobs()])
    assert tasks == [["build"], ["build", "send"]]


@pytest.mark.parametrize("error", [OSError, Cancel])
def test_dependency_that_allows_failure(error):
    port = get_port("Dependency(jobs, allow_failure=True)")
    with (
        temporary_task(raising(error), name="build") as build,
        temporary_task(lambda: "sent", name="send") as send,
    ):
        jobs = [build.dispatch().job]
        send.using(**eval(f"dict({port})", {"jobs": jobs})).dispatch()
        assert run_jobs(raises=False)[-1].job.result == "sent"


def test_first_argument_of_a_classmethod_arrives_as_cls():
    with temporary_task(lambda cls, pk=None: [cls, pk], name="build") as task:

        class Report:
            build = classmethod(task)

        Report.build.dispatch(7)
        assert run_jobs()[0].job.result == [7, None]


# --- django-q2


def test_async_chain_goes_on_after_a_failure():
    with (
        temporary_task(raising(OSError), name="a") as a,
        temporary_task(lambda: None, name="b") as b,
    ):
        port = get_port("async_chain([a, b])")
        Job.objects.dispatch_many(eval(port, {**NAMES, "a": a, "b": b}))
        runs = run_jobs(raises=False)
    assert [run.job.status for run in runs] == ["failed", "succeeded"]


def test_hourly_schedule_first_runs_after_an_hour():
    hourly = eval(get_port("Schedule.HOURLY"), dict(NAMES))
    with temporary_task(lambda: None, name="hourly") as task, moving_clock():
        Schedule.objects.put("hourly", task, hourly)
        assert run_jobs(through=timedelta(minutes=59), schedules=True) == []
        assert len(run_jobs(through=timedelta(minutes=2), schedules=True)) == 1


@pytest.mark.parametrize(
    ("original", "count"),
    [("Schedule.DAILY", 365), ("Schedule.WEEKLY", 52), ("Schedule.MONTHLY", 12)],
)
def test_schedule_keeps_its_local_time(settings, original, count):
    settings.TIME_ZONE = "Europe/Paris"
    times = get_fire_times(eval(get_port(original), dict(NAMES)))
    assert len(times) == count
    paris = ZoneInfo(settings.TIME_ZONE)
    assert {at.astimezone(paris).time() for at in times} == {time(8)}


@pytest.mark.parametrize(
    ("originals", "days", "count"),
    [([], 3, 1), (["catch_up"], 3, 3), (["catch_up"], 101, 100)],
)
def test_catch_up(originals, days, count):
    daily = every(days=1, **get_port_options(*originals))
    with temporary_task(lambda: None, name="daily") as task, moving_clock():
        Schedule.objects.put("daily", task, daily)
        assert run_jobs(schedules=True) == []
        run_jobs(through=DAY * (days + 0.5))  # No worker fires the schedule.
        assert len(run_jobs(schedules=True)) == count


def test_cron_with_six_fields(settings):
    settings.TIME_ZONE = "UTC"
    times = get_fire_times(eval(get_port('cron="0 3 * * * 0"'), dict(NAMES)))
    assert times == [YEAR_START + timedelta(days=n, hours=3) for n in range(365)]
    times = get_fire_times(cron("0 3 * * * 0"))
    assert (len(times), {at.isoweekday() for at in times}) == (52 * 24, {7})


# --- Dramatiq and django-background-tasks


@pytest.mark.parametrize(
    ("original", "delay", "priority"),
    [
        ("notify.send(7)", 0, 0),
        ("notify.send_with_options(args=(7,), delay=60000)", 60, 0),
        ("remind(7)", 0, 0),
        ("remind(7, schedule=60, priority=5)", 60, 5),
    ],
)
def test_calls(original, delay, priority):
    with temporary_task(lambda pk: None, name="port") as task:
        job, _ = eval(get_port(original), {"notify": task, "remind": task})
    job.refresh_from_db()
    assert (job.args, get_delay(job), job.priority) == ([7], delay, priority)


@pytest.mark.parametrize(
    ("originals", "minimum", "maximum"),
    [([], 15, 7 * 86400), (["min_backoff=5000, max_backoff=60000"], 5, 60)],
)
def test_dramatiq_retries(originals, minimum, maximum):
    """Dramatiq doubles its minimum for each retry, and waits up to twice that long."""
    options = get_port_options("max_retries=20", *originals)
    assert len(get_port_waits(raising(KeyError), options, through=DAY * 100)) == 20
    for retries in range(20):
        longest = min(2 * minimum * 2**retries, maximum)
        for _ in range(20):
            assert longest / 2 <= options["backoff"](retries + 1) <= longest


def test_dramatiq_exceptions():
    options = get_port_options("max_retries=20", "throws=(KeyError,)")
    assert get_port_waits(raising(KeyError), options) == []
    port = get_port("raise Retry(delay=60000)")
    assert get_port_waits(lambda: exec(port, dict(NAMES)), options) == [60] * 20


def test_dramatiq_time_limits():
    options = get_port_options("time_limit=600000", "max_age=60000")
    options |= {"max_attempts": 2, "backoff": Fixed(120)}
    assert get_port_waits(raising(KeyError), options) == []
    with temporary_task(lambda: None, name="late", **options) as task, moving_clock():
        assert task.options.get_timeout("default") == 600
        job, _ = task.dispatch()
        run_jobs(through=61, exclude="default")
        run_jobs()
    job.refresh_from_db()
    assert (job.status, job.attempts) == ("cancelled", 0)


def test_dramatiq_priorities_keep_their_order():
    with temporary_task(lambda label: label, name="label") as task:
        task.using(**get_port_options("priority=10")).dispatch("last")
        task.dispatch("first")
        assert [run.job.result for run in run_jobs()] == ["first", "last"]


def test_two_callbacks_see_every_failed_attempt():
    retried, failed = [], []
    options = {
        "max_attempts": 3,
        "on_retry": lambda ended: retried.append(ended.attempt),
        "on_failure": lambda ended: failed.append(ended.attempt),
    }
    get_port_waits(raising(KeyError), options)
    assert (retried, failed) == ([1, 2], [3])


def test_background_task_retries():
    options = get_port_options("MAX_ATTEMPTS = 25")
    waits = get_port_waits(raising(KeyError), options, through=DAY * 30)
    assert len(waits) == 24
    assert waits == pytest.approx([n**4 + 5 for n in range(1, 25)], abs=10)


def test_remove_existing_tasks():
    options = get_port_options("remove_existing_tasks=True")
    with temporary_task(lambda pk: None, name="remind", **options) as task:
        for pk, delay in [(7, 600), (8, 600), (7, 3600)]:
            task.using(delay=delay).dispatch(pk)
    delays = [
        (job.args, round(get_delay(job), -2)) for job in Job.objects.order_by("pk")
    ]
    assert delays == [([7], 3600), ([8], 600)]


def test_repeat_until():
    port = get_port("remind(7, repeat=Task.DAILY, repeat_until=end)")
    with temporary_task(lambda pk: pk, name="remind") as task, moving_clock():
        eval(port, {**NAMES, "remind": task, "end": datetime.now(UTC) + DAY * 2.5})
        runs = run_jobs(through=DAY * 5, schedules=True)
    assert [run.job.result for run in runs] == [7, 7]
