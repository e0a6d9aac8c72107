"""`jobs change` and `jobs schedules` warn about arguments that `jobs dispatch` refuses."""

from datetime import date

import pytest

from django_leasequeue import every
from django_leasequeue.models import Job, Schedule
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
def test_value_of_another_type_is_stored_with_a_warning(jobs, command, flag, value):  # noqa: F811
    output = jobs(*command, flag, value)
    assert output.code == 0
    assert output.err.count("Argument 'everything' must be true or false.") == 1
    # The task may redact the value.
    assert "no!" not in output.err
    model = Schedule if command is PUT else Job
    assert "no!" in str([*model.objects.values_list("args", "kwargs")])


@COMMANDS
def test_values_that_fit_cause_no_warning(jobs, command):  # noqa: F811
    output = jobs(*command, "--args", '[false, date("2049-01-31")]')
    assert (output.code, output.err) == (0, "")


def test_arguments_in_the_options_of_a_schedule_are_checked(jobs):  # noqa: F811
    output = jobs(*PUT, "--options", '{"kwargs": {"before": "2049-01-31"}}')
    assert "Argument 'before' must be a date" in output.err


def test_job_of_an_unknown_task_is_changed_without_a_warning(jobs):  # noqa: F811
    output = jobs("change", JobFactory(task="gone").pk, "--priority", 1, "--yes")
    assert (output.code, output.err) == (0, "")
