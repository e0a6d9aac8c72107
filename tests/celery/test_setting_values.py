"""Settings, task attributes and options in the forms that Celery accepts, such as text."""

from datetime import timedelta

import pytest
from celery import chord
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.schedules import crontab

from django_leasequeue.contrib.celery import registration
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.celery import fresh_app
from tests.celery.checks.test_checks import ADD, check
from tests.celery.fresh_app import load
from tests.celery.helpers import get_job, run_all
from tests.celery.run import test_limits

pytestmark = pytest.mark.django_db
app, work_for = fresh_app.app, test_limits.work_for


def define(app, function=lambda: None, **options):
    @app.task(name="export", shared=False, lazy=False, **options)
    def export():
        function()

    return export


@pytest.mark.parametrize("source", ["setting", "old setting", "task", "call"])
@pytest.mark.parametrize(
    ("name", "error"),
    [("soft_time_limit", SoftTimeLimitExceeded), ("time_limit", TimeLimitExceeded)],
)
def test_time_limit_as_text_is_enforced(app, work_for, source, name, error):
    names = {"setting": f"task_{name}", "old setting": f"CELERYD_TASK_{name.upper()}"}
    if source in names:
        app.config_from_object({names[source]: "600"})
    options = {source: {name: "600"}}
    export = define(app, lambda: work_for(600), **options.get("task", {}))
    result = export.apply_async(**options.get("call", {}))
    assert (run_all(), type(result.result)) == (["failed"], error)


@pytest.mark.parametrize("value", [None, 0, "", "0"])
def test_empty_time_limit_is_no_limit(app, value):
    app.conf.update(task_time_limit=value, task_soft_time_limit=value)
    assert get_job(define(app).delay()).timeout is None
    assert run_all() == ["succeeded"]


@pytest.mark.parametrize("name", ["soft_time_limit", "time_limit"])
def test_send_refuses_a_limit_that_is_no_number(app, name):
    with pytest.raises(ValueError, match=f"Celery's {name} must be a number, not '5m'"):
        define(app).apply_async(**{name: "5m"})
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    "name", ["task_soft_time_limit", "task_time_limit", "result_expires"]
)
def test_loading_names_a_setting_that_is_no_number(app, name):
    app.conf[name] = "5m"
    with pytest.raises(ValueError, match=f"{name.removeprefix('task_')} must be"):
        load()


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("60", 60), (timedelta(minutes=1), 60), ("0", None), (0, None), (None, None)],
)
def test_result_expires(app, value, seconds):
    app.conf.result_expires = value
    options = registration._convert_options(define(app))
    assert options["retention"] == {"succeeded": seconds}
    assert app.backend.expires == seconds


@pytest.mark.parametrize(("value", "priority"), [("3", -3), ("high", 0), ("", 0)])
def test_priority_as_text_is_read_as_on_redis(app, value, priority):
    assert get_job(define(app).apply_async(priority=value)).priority == priority


@pytest.mark.parametrize("name", ["max_retries", "default_retry_delay"])
def test_e511_task_with_a_retry_option_as_text_runs_but_cannot_retry(app, name):
    define(app, **{name: "5"}).delay()
    assert run_all() == ["succeeded"]
    assert name in check("E511")


def test_starting_deadline_as_text(app):
    app.conf.beat_cron_starting_deadline = "3600"
    app.conf.beat_schedule = {"tick": {"task": "export", "schedule": crontab()}}
    define(app)
    load()
    run_jobs(schedules=True, through=90)
    assert Job.objects.filter(task="export", group__startswith="celery:").exists()


def test_e514_interval_as_text(app):
    app.conf.beat_schedule = {"sum": {"task": ADD, "schedule": "30"}}
    check("E514")


def test_chord_interval_as_text(app):
    app.conf.result_chord_retry_interval = "1"
    export = define(app)
    header = [export.si().set(countdown=3), export.si()]
    result = chord(header, export.si(), app=app).delay()
    run_all(through=30)
    assert result.state == "SUCCESS"
