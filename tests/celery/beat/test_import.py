"""`manage.py importcelerybeat`, with the real django-celery-beat."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from io import StringIO

import pytest
from django.apps import apps
from django.contrib import admin
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import modify_settings
from kombu.utils.json import dumps

from django_leasequeue import every
from django_leasequeue.contrib.celery import checks
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.celery import fresh_app
from tests.celery.fresh_app import load
from tests.manual.pages import Page

pytest.importorskip(
    "django_celery_beat", reason="`python3 -m tests` installs django-celery-beat"
)
pytestmark = pytest.mark.django_db
app = fresh_app.app
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


@pytest.fixture(scope="module", autouse=True)
def models(django_db_setup, django_db_blocker):
    """Install django-celery-beat for this module only, since the checks warn about it."""
    with modify_settings(INSTALLED_APPS={"append": "django_celery_beat"}):
        config = apps.get_app_config("django_celery_beat")
        # The admin has just discovered the app, and would keep its models for later tests.
        admin.site.unregister(
            list(filter(admin.site.is_registered, config.get_models()))
        )
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in config.get_models():
                editor.create_model(model)
        yield config.models_module
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in reversed(list(config.get_models())):
                editor.delete_model(model)


@pytest.fixture(autouse=True)
def requests(app):
    """Define the task "report", and return the list of its requests."""
    seen = []
    app.conf.result_expires = None

    @app.task(name="report", bind=True, shared=False)
    def report(self, *args, **kwargs):
        seen.append(self.request)

    load()
    return seen


@pytest.fixture
def create_row(models):
    def create(name="row", *, at=None, **fields):
        if at is not None:
            clocked = models.ClockedSchedule.objects.create(clocked_time=at)
            fields |= {"clocked": clocked, "one_off": True}
        elif not fields.keys() & {"interval", "crontab", "solar"}:
            hourly = models.IntervalSchedule.objects.create(every=1, period="hours")
            fields["interval"] = hourly
        return models.PeriodicTask.objects.create(name=name, task="report", **fields)

    return create


def now():
    return datetime.now(UTC).replace(microsecond=0)


def run_import(*arguments):
    output = StringIO()
    call_command("importcelerybeat", *arguments, stdout=output, stderr=output)
    return output.getvalue()


def test_documented_output(create_row, settings):
    create_row("Sales report")
    Page("reference/commands.md", None, settings).run("importcelerybeat")


def test_interval_keeps_its_times_and_options(create_row, requests):
    last_run_at = now() - HOUR / 2
    create_row(
        args="[1]",
        kwargs='{"a": 2}',
        headers='{"tenant": 7}',
        queue="slow",
        priority=4,
        expire_seconds=60,
        last_run_at=last_run_at,
    )
    assert run_import() == "'row': imported.\n"
    run_jobs(schedules=True, through=HOUR)

    job, [request] = Job.objects.get(), requests
    assert (job.task, job.queue, job.priority) == ("report", "slow", -4)
    assert job.tick == last_run_at + HOUR
    assert (list(request.args), request.kwargs) == ([1], {"a": 2})
    assert (request.tenant, request.periodic_task_name) == (7, "row")
    assert datetime.fromisoformat(request.expires) == job.tick + timedelta(seconds=60)


def test_expiry_survives_the_conversion_of_the_task(app, create_row):
    create_row(expire_seconds=60)
    run_import()
    app.tasks.unregister("report")
    run_jobs(schedules=True, through=1.5 * HOUR, exclude=["celery"])
    job = Job.objects.get()
    assert job.expires_at == job.tick + timedelta(seconds=60)


def test_crontab_keeps_its_time_zone_and_start(create_row, models):
    crontab = models.CrontabSchedule.objects.create(
        minute="0",
        hour="9",
        day_of_month="13",
        day_of_week="fri",
        timezone="Asia/Tokyo",
    )
    create_row(crontab=crontab, start_time=datetime(2049, 1, 1, tzinfo=UTC))
    run_import()
    assert Schedule.objects.get().next_tick == datetime(2049, 8, 13, tzinfo=UTC)


def test_row_ends_when_it_expires(create_row, requests):
    starts = now() + HOUR
    expires = starts + 1.5 * HOUR
    create_row(start_time=starts, expires=expires, args=dumps([Decimal("1.10")]))
    run_import()
    run_jobs(schedules=True, through=DAY)
    senders = Job.objects.filter(task=SENDER_TASK_NAME).order_by("tick")
    assert [job.tick for job in senders] == [starts, starts + HOUR]
    assert [list(request.args) for request in requests] == [[Decimal("1.10")]] * 2
    assert datetime.fromisoformat(requests[0].expires) == expires


def test_one_off_rows_run_once_however_often_they_are_imported(create_row):
    clocked_time = now() + HOUR
    create_row("future", at=clocked_time)
    create_row("overdue", at=now() - HOUR)
    create_row("interval", one_off=True)
    for _ in range(2):
        run_import()
        run_jobs(schedules=True, through=3 * HOUR)
    names = sorted(Job.objects.values_list("schedule", flat=True))
    assert names == ["future", "interval", "overdue"]
    assert Job.objects.get(schedule="future").tick == clocked_time


def test_rows_that_have_ended_are_skipped(create_row):
    create_row("clocked", at=now() - HOUR, enabled=False)
    create_row("expired", expires=now() - HOUR)
    row = create_row("one off", one_off=True)
    run_import()
    row.total_run_count = 1
    row.save()
    assert run_import().count("skipped, because it has ended") == 3
    assert not Schedule.objects.exists()


def test_repeated_import_follows_enabled_but_keeps_other_pauses(create_row):
    row = create_row(enabled=False)
    assert "imported and paused" in run_import()
    assert Schedule.objects.get().state == "paused"
    row.enabled = True
    row.save()
    run_import()
    assert Schedule.objects.get().state == "active"
    Schedule.objects.all().pause(by="ann")
    before = list(Schedule.objects.values())
    run_import()
    assert list(Schedule.objects.values()) == before


def test_dry_run_changes_nothing(create_row):
    create_row()
    assert run_import("--dry-run").startswith("'row': imported.\nThis was a dry run.")
    assert not Schedule.objects.exists()


def test_rows_of_beat_schedule_do_not_fire_twice(app, models):
    from django_celery_beat.schedulers import ModelEntry

    entry = {"task": "report", "schedule": 3600}
    app.conf.beat_schedule = {"on": entry, "off": entry}
    load()
    for name in ("on", "off", "celery.backend_cleanup"):
        ModelEntry.from_entry(name, app=app, **entry)
    models.PeriodicTask.objects.filter(name="off").update(enabled=False)
    run_import()
    run_jobs(schedules=True, through=1.5 * HOUR)
    assert list(Job.objects.values_list("schedule", flat=True)) == ["on"]


def test_each_row_that_cannot_be_imported_is_named(create_row, models):
    solar = models.SolarSchedule.objects.create(event="sunset", latitude=1, longitude=2)
    brief = models.IntervalSchedule.objects.create(every=5, period="microseconds")
    Schedule.objects.put("taken", "report", every(days=1))
    bad_rows = {
        "solar": {"solar": solar},
        "brief": {"interval": brief},
        "json": {"args": "[1,"},
        "type": {"kwargs": "[1]"},
        "crontab": {"crontab": models.CrontabSchedule.objects.create(minute="61")},
        "queue": {"queue": "a,b"},
        "taken": {},
    }
    for name, fields in {**bad_rows, "valid": {}}.items():
        create_row(name, **fields)
    errors = StringIO()
    with pytest.raises(CommandError, match="7 of the rows"):
        call_command("importcelerybeat", stdout=StringIO(), stderr=errors)
    named = [line.split("'")[1] for line in errors.getvalue().splitlines()]
    assert named == sorted(bad_rows)
    assert [row.expression for row in Schedule.objects.all()] == ["86400", "3600"]


def test_e517_installed_app():
    assert [message.id for message in checks.check_celery_app()] == ["leasequeue.E517"]


def test_w518_rows_that_were_not_imported(create_row):
    create_row("new")
    create_row("disabled", enabled=False)
    create_row("expired", expires=now() - HOUR)
    create_row("celery.backend_cleanup")
    assert checks.check_celery_beat_rows(databases=None) == []
    [message] = checks.check_celery_beat_rows(databases=["default"])
    assert message.id == "leasequeue.W518" and message.msg.endswith(": 'new'.")
    run_import()
    assert checks.check_celery_beat_rows(databases=["default"]) == []
