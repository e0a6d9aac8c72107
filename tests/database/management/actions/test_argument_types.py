"""The other commands and the admin refuse the arguments that `jobs dispatch` refuses."""

from datetime import date
from enum import Enum

import pytest

from django_leasequeue import every
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.admin.schedules.test_schedule_admin import schedule_form_data
from tests.database.management.commands.test_jobs import jobs  # noqa: F401
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task

PUT = ["schedules", "put", "daily", "--task", "purge", "--every", "1d"]
COMMANDS = pytest.mark.parametrize(
    "command",
    [["change", "--task", "purge", "--yes"], PUT, ["schedules", "run", "weekly"]],
    ids=["change", "put", "run"],
)


@pytest.fixture(autouse=True)
def purge(db):
    def purge(context, everything: bool = False, before: date | None = None):
        pass

    with temporary_task(purge, name="purge", takes_context=True) as task:
        Job.objects.dispatch_many([task.spec(), task.spec()])
        Schedule.objects.put("weekly", task, every(weeks=1))
        yield task


@COMMANDS
@pytest.mark.parametrize(
    "flag, value", [("--args", '["no!"]'), ("--kwargs", '{"everything": "no!"}')]
)
def test_value_of_another_type_is_refused(jobs, command, flag, value):  # noqa: F811
    output = jobs(*command, flag, value)
    assert output.code
    assert output.err.count("Argument 'everything' must be true or false.") == 1
    # The task may redact the value.
    assert "no!" not in output.err
    for model in Schedule, Job:
        assert "no!" not in str([*model.objects.values_list("args", "kwargs")])


def test_admin_refuses_a_value_of_another_type(admin_client):
    schedule = "/admin/leasequeue/schedule/add/"
    data = schedule_form_data(task="purge", args="", kwargs='{"everything": "false"}')
    for url in f"/admin/leasequeue/job/{Job.objects.first().pk}/modify/", schedule:
        assert "must be true or false" in admin_client.post(url, data).text


class Action(Enum):
    KEEP = 1
    DELETE = 2


@pytest.mark.parametrize(
    "option", ["--args=[Action(2)]", '--kwargs={"action": Action(2)}']
)
def test_schedule_takes_an_enum_member(jobs, option):  # noqa: F811
    def act(action: Action):
        return action.name

    with temporary_task(act, name="act"):
        put = "schedules", "put", "daily", "--task=act", "--every=1d"
        assert "Action(1) or Action(2)" in jobs(*put, option.replace("2", "7")).err
        assert jobs(*put, option).code == 0
        [(job, _)] = Schedule.objects.filter(name="daily").run_now()
        run_jobs()
        assert job.wait(0) == "DELETE"


@COMMANDS
def test_values_that_fit_are_accepted(jobs, command):  # noqa: F811
    output = jobs(*command, "--args", '[false, date("2049-01-31")]')
    assert (output.code, output.err) == (0, "")


def test_arguments_in_the_options_of_a_schedule_are_checked(jobs):  # noqa: F811
    output = jobs(*PUT, "--options", '{"kwargs": {"before": "2049-01-31"}}')
    assert "Argument 'before' must be a date" in output.err


def test_job_of_an_unknown_task_is_changed(jobs):  # noqa: F811
    output = jobs("change", JobFactory(task="gone").pk, "--priority", 1, "--yes")
    assert (output.code, output.err) == (0, "")
