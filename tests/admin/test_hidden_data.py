"""Values that `redact` hides stay hidden after the task has changed."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_leasequeue import every
from django_leasequeue.admin.schedules.schedule_admin import ScheduleAdmin
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS, page
from tests.support.job_rows import temporary_task
from tests.support.scheduling import create_schedule

SECRET = "swordfish"


def sign_in(context, user, token):
    context.step("visible", lambda: "tea cosy")
    return context.step("link", lambda: f"/login/{token}/")


def declare_task():
    return temporary_task(sign_in, name="sign_in", takes_context=True, redact="token")


def get_reports(client, job):
    yield page(client, f"{JOBS}{job.pk}/change/")
    for options in ([], ["--json"]):
        call_command("jobs", "show", str(job.pk), *options, stdout=(out := StringIO()))
        yield " ".join(out.getvalue().split())


def test_results_that_quote_a_hidden_argument(admin_client):
    with declare_task() as task:
        task.dispatch("ann", SECRET)
        for text in get_reports(admin_client, run_jobs()[0].job):
            assert "tea cosy" in text
            assert SECRET not in text and "are hidden, because" not in text


@pytest.mark.parametrize(
    "args, kwargs, name, function, reason",
    [
        ([SECRET], {}, "other", lambda key: None, "import the task"),
        ([], {"token": SECRET}, "sign_in", lambda user, key: None, "no longer fit"),
        ([SECRET], {}, "sign_in", lambda shop, user, key: None, "no longer fit"),
    ],
    ids=["removed task", "renamed parameter", "inserted parameter"],
)
def test_job_of_changed_task(admin_client, args, kwargs, name, function, reason):
    with declare_task() as task:
        task.dispatch("ann", *args, **kwargs)
        job = run_jobs()[0].job
    with temporary_task(function, name=name, redact="key"):
        assert SECRET not in page(admin_client, JOBS)
        for text in get_reports(admin_client, job):
            assert SECRET not in text and reason in text


def test_schedule_of_removed_task(admin_client, monkeypatch):
    schedule = create_schedule(every(hours=1, args=[1, SECRET]))
    type(schedule).objects.update(task="removed")
    monkeypatch.setattr(ScheduleAdmin, "has_change_permission", lambda *args: False)
    text = page(admin_client, f"/admin/leasequeue/schedule/{schedule.pk}/change/")
    assert SECRET not in text and "import the task" in text
