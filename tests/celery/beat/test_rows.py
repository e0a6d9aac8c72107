"""CELERY_DATABASE_SCHEDULER, with the real django-celery-beat."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from celery import signals
from celery.beat import Service
from django.contrib import admin
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, connections, transaction

from django_leasequeue import every
from django_leasequeue.contrib.celery import checks
from django_leasequeue.contrib.celery.beat.database_scheduler import RowPoller
from django_leasequeue.contrib.celery.beat.jobs import SENDER_TASK_NAME
from django_leasequeue.extensions import get_setting
from django_leasequeue.jobs.schedules import firing
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.chores.scheduler import Scheduler
from tests.celery.beat import test_import as shared
from tests.celery.fresh_app import load
from tests.support.helpers import eventually

pytest.importorskip("django_celery_beat", reason="`python3 -m tests` installs it.")

pytestmark = [pytest.mark.server, pytest.mark.django_db]
commits = pytest.mark.django_db(transaction=True, databases=["default", "other"])
DAY, HOUR, now, run_import = shared.DAY, shared.HOUR, shared.now, shared.run_import
app, models = shared.app, shared.models
create_row, requests = shared.create_row, shared.requests
ON, OFF = {"CELERY_DATABASE_SCHEDULER": True}, {"CELERY_DATABASE_SCHEDULER": False}


@pytest.fixture
def poll(app, settings, requests):
    """Return a function that polls, runs the jobs, and returns the names of their rows."""
    poller = RowPoller(app)

    def poll():
        settings.LEASEQUEUE = settings.LEASEQUEUE | ON
        requests.clear()
        poller.poll_at = 0
        finish(poller)
        run_jobs()
        return sorted(request.periodic_task_name for request in requests)

    return poll


def finish(poller):
    while copy_context().run(poller) <= 0:
        pass


def get_progress(row):
    row.refresh_from_db()
    return row.enabled, row.total_run_count


def test_due_row_is_sent_and_saved(create_row, models, poll, requests):
    fields = {"args": "[1]", "kwargs": '{"a": 2}', "headers": '{"tenant": 7}'}
    fields |= {"queue": "slow", "priority": 4, "expire_seconds": 600}
    before = now()
    row = create_row(last_run_at=before - DAY, **fields)
    last_change = models.PeriodicTasks.last_change()
    assert poll() == ["row"]
    job, [request] = Job.objects.get(), requests
    assert (job.task, job.queue, job.priority) == ("report", "slow", -4)
    assert (list(request.args), request.kwargs, request.tenant) == ([1], {"a": 2}, 7)
    assert request.expires
    assert get_progress(row) == (True, 1) and row.last_run_at >= before
    assert models.PeriodicTasks.last_change() == last_change
    row.save()
    assert poll() == []


def test_rows_without_use_tz(create_row, poll, settings):
    settings.USE_TZ = settings.DJANGO_CELERY_BEAT_TZ_AWARE = False
    row = create_row(last_run_at=(now() - DAY).replace(tzinfo=None))
    create_row("new")
    assert poll() == ["row"]
    row.refresh_from_db()
    row.save()
    assert poll() == []


def test_times_of_rows(create_row, models, poll):
    hour = now().astimezone(ZoneInfo("Asia/Tokyo")).hour
    for zone in ("Asia/Tokyo", "UTC"):
        crontab = models.CrontabSchedule.objects.create(hour=hour, timezone=zone)
        create_row(zone, crontab=crontab, last_run_at=now() - 2 * HOUR)
    create_row("new")
    create_row("future", at=now() + HOUR)
    create_row("not started", start_time=now() + HOUR)
    create_row("started", start_time=now())
    ended = [
        create_row("clocked", at=now()),
        create_row("once", one_off=True, last_run_at=now() - DAY),
        create_row("expired", expires=now(), last_run_at=now() - DAY),
    ]
    assert poll() == ["Asia/Tokyo", "clocked", "once", "started"]
    assert [get_progress(row) for row in ended] == [(False, 0)] * 3


def test_changes_and_admin_actions_take_effect(app, create_row, models, poll):
    from django_celery_beat.admin import PeriodicTaskAdmin

    page = PeriodicTaskAdmin(models.PeriodicTask, admin.site)
    page.message_user, page.celery_app = mock.Mock(), app
    interval = models.IntervalSchedule.objects.create(every=2, period="days")
    renamed, deleted, _ = (
        create_row(name, interval=interval, last_run_at=now() - DAY) for name in "abc"
    )
    assert poll() == []
    selected = models.PeriodicTask.objects.filter(name="c")
    page.toggle_tasks(None, selected)
    renamed.name, interval.period = "renamed", "hours"
    renamed.save()
    interval.save()
    deleted.delete()
    assert poll() == ["renamed"]
    for action in (page.enable_tasks, page.run_tasks):
        action(None, selected)
        assert poll() == ["c"]


def test_bad_rows_are_reported_once(create_row, models, poll, caplog):
    Schedule.objects.put("taken", "report", every(days=1))
    on_mars = models.CrontabSchedule.objects.create()
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE {on_mars._meta.db_table} SET timezone = 'Mars'")
    bad_rows = {
        "crontab": {"crontab": models.CrontabSchedule.objects.create(minute="61")},
        "headers": {"headers": "{"},
        "queue": {"queue": "a,b"},
        "taken": {},
        "zone": {"crontab": on_mars},
    }
    for name, fields in {**bad_rows, "json": {"args": "["}, "valid": {}}.items():
        create_row(name, last_run_at=now() - DAY, **fields)
    assert poll() == ["valid"]
    models.PeriodicTasks.update_changed()
    assert poll() == []
    logged = [item.args[0] for item in caplog.records if "can't be sent" in item.msg]
    assert sorted(logged) == list(bad_rows)
    assert models.PeriodicTask.objects.get(enabled=False).name == "json"


def test_idle_poll_is_one_query(app, create_row, django_assert_num_queries):
    create_row()
    finish(poller := RowPoller(app))
    poller.poll_at = 0
    with django_assert_num_queries(1):
        finish(poller)


def test_copies_of_entries_count_and_disable_them(app, create_row, poll):
    entry = {"task": "report", "schedule": 3600}
    app.conf.beat_schedule = dict.fromkeys(["on", "off", "no row"], entry)
    load()
    on, off = create_row("on", enabled=False), create_row("off", enabled=False)
    create_row("celery.backend_cleanup", last_run_at=now() - DAY)
    run_import()
    on.enabled, on.last_run_at = True, now() - DAY
    on.save()
    assert poll() == []
    run_jobs(schedules=True, through=1.5 * HOUR)
    assert sorted(job.schedule for job in Job.objects.all()) == ["no row", "on"]
    assert [get_progress(on), get_progress(off)] == [(True, 1), (False, 0)]
    assert "beat_schedule" in on.description


def test_imported_rows_continue_where_their_schedules_were(create_row, poll, settings):
    hourly = create_row("hourly", last_run_at=now() - 1.5 * HOUR, total_run_count=5)
    once = create_row("once", at=now() - HOUR)
    paused = create_row("paused", last_run_at=now() - DAY)
    create_row("disabled", enabled=False)
    run_import()
    Schedule.objects.filter(name="paused").pause(by="ann")
    run_jobs(schedules=True, through=HOUR)
    assert Job.objects.count() == 2
    assert poll() == []
    progress = [get_progress(row) for row in (hourly, once, paused)]
    assert progress == [(True, 6), (False, 0), (False, 0)]
    assert "Nothing was imported" in run_import()
    assert not Schedule.objects.exists()

    settings.LEASEQUEUE = settings.LEASEQUEUE | OFF
    assert "'hourly'" in checks.check_celery_beat_rows(databases=["default"])[0].msg
    run_import()
    active = Schedule.objects.get(next_tick__isnull=False)
    assert active.next_tick == hourly.last_run_at + HOUR


def test_checks_point_to_the_setting(create_row, settings):
    [error] = checks.check_celery_app()
    assert error.is_serious() and "CELERY_DATABASE_SCHEDULER" in error.hint
    settings.LEASEQUEUE = settings.LEASEQUEUE | OFF
    assert checks.check_celery_app() == []
    create_row()
    settings.LEASEQUEUE = settings.LEASEQUEUE | ON
    assert checks.check_celery_app() == []
    assert checks.check_celery_beat_rows(databases=["default"]) == []


@pytest.mark.parametrize("module", ["django_celery_beat.schedulers", "tenants"])
def test_only_a_custom_scheduler_is_reported(app, settings, module):
    settings.LEASEQUEUE = settings.LEASEQUEUE | ON
    app.conf.beat_scheduler = f"{module}:DatabaseScheduler"
    ids = [message.id for message in checks.check_celery_app()]
    assert ids == (["leasequeue.E517"] if module == "tenants" else [])


def test_row_that_was_renamed_after_the_import_is_reported(create_row, settings):
    row, _ = create_row("old"), create_row("kept")
    run_import()
    row.name = "new"
    row.save()
    settings.LEASEQUEUE = settings.LEASEQUEUE | ON
    [warning] = checks.check_celery_beat_rows(databases=["default"])
    assert warning.msg.endswith(": 'old'.")


def test_setting_needs_the_app(settings):
    with mock.patch("django.apps.apps.is_installed", return_value=False):
        settings.LEASEQUEUE = settings.LEASEQUEUE | ON
        with pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
            get_setting("CELERY_DATABASE_SCHEDULER")


def test_celery_beat_is_refused(app, settings):
    settings.LEASEQUEUE = settings.LEASEQUEUE | ON
    with pytest.raises(SystemExit, match="twice"):
        signals.beat_init.send(sender=Service(app))


def in_threads(function, count=1):
    def call(_):
        try:
            function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(count) as pool:
        list(pool.map(call, range(count)))


@commits
def test_send_and_save_are_atomic(app, create_row, settings, receive):
    settings.LEASEQUEUE = settings.LEASEQUEUE | {"CELERY_SEND_IN_TRANSACTION": False}
    row = create_row(last_run_at=now() - DAY)
    receive(signals.after_task_publish, mock.Mock(side_effect=[SystemExit, None]))
    with pytest.raises(SystemExit):
        finish(RowPoller(app))
    assert (Job.objects.count(), get_progress(row)) == (0, (True, 0))
    finish(RowPoller(app))
    assert (Job.objects.count(), get_progress(row)) == (1, (True, 1))


@commits
def test_competing_pollers_send_each_row_once(app, create_row, caplog):
    for number in range(20):
        create_row(str(number), args=f"[{number}]", last_run_at=now() - DAY)
    in_threads(lambda: finish(RowPoller(app)), 4)
    assert sorted(job.args[0] for job in Job.objects.all()) == list(range(20))
    assert "can't be sent" not in caplog.text


@commits
@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_row_does_not_delay_the_others(app, create_row):
    locked, free = (create_row(name, last_run_at=now() - DAY) for name in "ab")
    with transaction.atomic():
        locked.save()
        in_threads(lambda: finish(RowPoller(app)))
    assert [get_progress(locked), get_progress(free)] == [(True, 0), (True, 1)]


@commits
@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_copy_does_not_delay_its_entry(app, create_row, settings):
    settings.LEASEQUEUE = settings.LEASEQUEUE | ON
    app.conf.beat_schedule = {"row": {"task": "report", "schedule": 1}}
    load()
    row, scheduler = create_row(), Scheduler("default")

    def fire():
        scheduler.run_once()
        return Job.objects.filter(schedule="row").exists()

    with transaction.atomic():
        row.save()
        in_threads(lambda: eventually(fire))


@commits
def test_error_of_a_poller_is_logged_and_not_raised(monkeypatch, caplog):
    monkeypatch.setattr(firing, "pollers", [lambda: 1 / 0])
    in_threads(Scheduler("default").run_once)
    assert "Cannot poll periodic tasks" in caplog.text


@commits
def test_worker_sends_rows_of_any_queue(celery_worker, create_row, models, settings):
    interval = models.IntervalSchedule.objects.create(every=1, period="seconds")
    row = create_row(interval=interval)
    apps = [name for name in settings.INSTALLED_APPS if "django.contrib" not in name]
    arguments = ("--processes", 1, "--queues", "unrelated")
    worker = celery_worker(*arguments, celery={"INSTALLED_APPS": apps}, settings=ON)
    eventually(lambda: Job.objects.count() >= 2)
    worker.stop()
    assert get_progress(row) == (True, Job.objects.count())


def test_copy_without_times_counts_its_entry(app, create_row, models, poll):
    """A project's subclass of PeriodicTask may store the times in its own table."""
    app.conf.beat_schedule = {"row": {"task": "report", "schedule": 3600}}
    load()
    row = create_row()
    models.PeriodicTask.objects.update(interval=None)
    assert poll() == []
    run_jobs(schedules=True, through=1.5 * HOUR)
    assert Job.objects.filter(schedule="row").count() == 1
    assert get_progress(row) == (True, 1)


def test_rows_that_fail_validation_are_run(create_row, models, poll):
    imported = create_row("imported")
    run_import()
    Schedule.objects.filter(name="imported").pause(by="ann")
    due = create_row("due", last_run_at=now() - DAY)
    models.PeriodicTask.objects.update(expires=now() + DAY, expire_seconds=600)
    assert poll() == ["due"]
    assert [get_progress(due), get_progress(imported)] == [(True, 1), (False, 0)]
    assert not Schedule.objects.filter(name="imported").exists()


def test_list_shows_the_task_of_an_imported_row(create_row, capsys):
    create_row(exchange="celery", routing_key="celery")
    run_import()
    assert Schedule.objects.get().task == SENDER_TASK_NAME
    call_command("jobs", "schedules")
    assert " report" in capsys.readouterr().out
