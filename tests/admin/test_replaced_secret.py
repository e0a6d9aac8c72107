"""A hidden argument is neither revealed nor lost when a job gets new arguments."""

from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue import Dedup, every
from django_leasequeue.backoff import Fixed
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS, page
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.server

SECRET = "k7Qx92mfZr41pLw8"
OPTIONS = {"max_attempts": 2, "backoff": Fixed(3600), "dedup": Dedup("a", replace=True)}


def sign_in(user, token):
    raise ConnectionError(f"GET /login?token={token} was refused")


@pytest.mark.parametrize(
    "replace",
    [
        lambda task: Job.objects.all().change(kwargs={"token": "another"}),
        lambda task: task.dispatch(1, "another"),
    ],
    ids=["change", "duplicate"],
)
def test_error_from_before_redact_keeps_the_old_value_hidden(replace, admin_client):
    with temporary_task(sign_in, **OPTIONS) as task:
        job, _ = task.dispatch(1, SECRET)
        run_jobs(raises=False)
    with temporary_task(sign_in, redact="token", **OPTIONS) as task:
        replace(task)
        html = page(admin_client, f"{JOBS}{job.pk}/change/")
    assert Job.objects.get().args == [1, "another"]
    assert "token=[hidden] was refused" in html
    assert SECRET not in html


def test_copied_placeholder_is_refused(admin_client):
    copied, advice = '[7, "[hidden]"]', "Give the value itself"
    with temporary_task(sign_in, name="sign_in", redact="token") as task:
        job, _ = task.dispatch(1, SECRET)
        Schedule.objects.put("hourly", task, every(hours=1, args=[1, SECRET]))
        for command in (
            ["change", job.pk, "--yes"],
            ["dispatch", "sign_in"],
            ["schedules", "run", "hourly"],
        ):
            with pytest.raises(CommandError, match=advice):
                call_command("jobs", *command, "--args", copied)
        for change in (Job.objects.all().change, Schedule.objects.all().run_now):
            with pytest.raises(ValueError, match=advice):
                change(kwargs={"token": "[hidden]"})
        data = {"token": uuid4(), "arg-user": "7", "arg-token": '"[hidden]"'}
        response = admin_client.post(f"{JOBS}dispatch/?task=sign_in", data)
        assert "This hidden value is not valid" in response.text
    assert Job.objects.get().args == [1, SECRET]
