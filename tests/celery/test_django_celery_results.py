"""The real django-celery-results as the result backend.

The expected rows are those that Celery's own worker stores.
"""

import sys
from datetime import UTC, datetime, timedelta

import pytest
from celery import chord, group
from celery.utils.nodenames import default_nodename
from django.apps import apps
from django.contrib import admin
from django.db import connection
from django.test import modify_settings

from django_leasequeue.contrib.celery.run import limits
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_lost_lease
from tests.celery import fresh_app
from tests.celery.checks.test_checks import ADD, check
from tests.celery.fresh_app import load
from tests.celery.helpers import run_all

pytest.importorskip(
    "django_celery_results", reason="`python3 -m tests` installs django-celery-results"
)
pytestmark = pytest.mark.django_db
app = fresh_app.app
WORKER = default_nodename(None)


@pytest.fixture(scope="module", autouse=True)
def models(django_db_setup, django_db_blocker):
    """Install the app for this module only, since the checks warn about it."""
    with modify_settings(INSTALLED_APPS={"append": "django_celery_results"}):
        config = apps.get_app_config("django_celery_results")
        admin.site.unregister([*filter(admin.site.is_registered, config.get_models())])
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in config.get_models():
                editor.create_model(model)
        yield config.models_module
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in config.get_models():
                editor.delete_model(model)


@pytest.fixture(autouse=True)
def use_backend(app):
    app.backend_cls = "django-db"
    app.conf.update(result_extended=True, task_track_started=True)


def terminate():
    raise limits.Terminated


@pytest.mark.parametrize(
    ("end", "status", "result"),
    [
        (lambda: 3, "SUCCESS", "3"),
        (lambda: 1 / 0, "FAILURE", "ZeroDivisionError"),
        (sys.exit, "FAILURE", "WorkerLostError"),
        (terminate, "REVOKED", "terminated"),
    ],
)
def test_row_of_a_task(app, models, end, status, result):
    @app.task(name="export", shared=False)
    def export(number, kind):
        assert models.TaskResult.objects.get().status == "STARTED"
        return end()

    task_id = export.delay(1, kind="a").id
    run_all()
    row = models.TaskResult.objects.get(task_id=task_id)
    assert (row.status, row.task_name, row.worker) == (status, "export", WORKER)
    assert (row.task_args, row.task_kwargs) == ('"(1,)"', "\"{'kind': 'a'}\"")
    assert result in row.result and row.date_started


def test_row_of_a_periodic_task(app, models):
    options = {"headers": {"periodic_task_name": "sum"}}
    entry = {"task": ADD, "schedule": 3600, "args": ("a", "b"), "options": options}
    app.conf.beat_schedule = {"sum": entry}
    load()
    run_jobs(schedules=True, through=3700)
    row = models.TaskResult.objects.filter(periodic_task_name="sum").first()
    assert (row.task_args, row.task_kwargs) == ("\"['a', 'b']\"", '"{}"')


@pytest.mark.parametrize("backend", ["django-db", "django-cache"])
def test_chord_saved_group_and_revoke(app, backend):
    app.backend_cls = backend
    add = app.tasks[ADD]
    joined = chord([add.s(1, 1), add.s(2, 2)], add.s([6])).delay()
    saved, revoked = group(add.s(1, 2), add.s(3, 4))(), add.delay(0, 0)
    saved.save()
    revoked.revoke()
    run_all(through=30)
    assert (joined.result, revoked.state) == ([2, 4, 6], "REVOKED")
    assert app.GroupResult.restore(saved.id, app=app).get(timeout=1) == [3, 7]


@pytest.mark.parametrize("simulate", [simulate_crash, simulate_lost_lease])
@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("divisor", [0, 1])
def test_interrupted_task_counts_once_in_its_chord(app, simulate, acks_late, divisor):
    @app.task(name="invert", shared=False, acks_late=acks_late)
    def invert(number):
        return 1 / number

    @app.task(name="say", shared=False)
    def say(word):
        pass

    header = [invert.s(divisor), invert.s(1).set(countdown=600)]
    chord(header, say.si("body").on_error(say.si("errback"))).delay()
    with simulate(after="run"):
        run_all(through=3600)
    sent = [job.args[0] for job in Job.objects.filter(task="say")]
    assert sent == ["body" if divisor else "errback"]


def test_cleanup_schedule_deletes_expired_rows(app, models):
    for task_id in ("old", "new"):
        app.backend.mark_as_done(task_id, 1)
    rows = models.TaskResult.objects.filter(task_id__in=["old", "new"])
    rows.filter(task_id="old").update(date_done=datetime.now(UTC) - timedelta(days=2))
    load()
    run_jobs(schedules=True, through=timedelta(days=1))
    assert [row.task_id for row in rows] == ["new"]


def test_w520_tables_would_stay_empty(app):
    app.backend_cls = "leasequeue://"
    assert '"django-db"' in check("W520")


def test_its_own_backend_gets_no_message():
    check()
