"""Tests that the examples in docs/schedules.md behave as documented."""

import shlex
import sys
from types import ModuleType

import pytest
from django.core.management import call_command

from django_leasequeue import cron, every
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import declare, lines
from django_leasequeue.signals import before_schedule
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.recurrence import Recurrence
from tests.support import documents
from tests.support.processes import ROOT
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    nth_tick,
)

TEXT = (ROOT / "docs/schedules.md").read_text()
TASKS, PUT, REMOVE, HOOK, ACTIONS = documents.blocks("python", TEXT)


@pytest.fixture
def module(monkeypatch):
    """Execute the page's task definitions in a module that workers would discover."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    module = ModuleType("tests.tasks.schedules")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(TASKS, vars(module))
    return module


def test_task_examples(module):
    name = "tests.tasks.schedules.fetch_prices"
    added = declare("default").added
    assert {name, "all prices", "of 2050"} <= {*added}
    of_2050 = Schedule.objects.get(name="of 2050")
    fire_schedule(of_2050)
    assert Schedule.objects.get(name="of 2050").next_tick.year == 2050
    fire_schedule(Schedule.objects.get(name=name))
    assert {line.state for line in lines("default")} == {"active"}


def test_put_and_remove_examples(module):
    exec(PUT, vars(module))
    assert Schedule.objects.get(name="report:42").args == [42]
    exec(REMOVE, vars(module))
    assert not Schedule.objects.exists()


def test_command_examples(module):
    exec(PUT, vars(module))
    [block] = documents.blocks("console", TEXT)
    for line in block.replace("shop.tasks", module.__name__).splitlines():
        call_command(*shlex.split(line)[3:])
    assert (Job.objects.get().args, Schedule.objects.get().name) == ([8], "report:42")


def test_receiver_example(module):
    exec(HOOK, namespace := vars(module))
    try:
        rule = every(hours=1, args=["all"])
        task = "tests.tasks.schedules.fetch_prices"
        schedule = create_schedule(
            rule, name="all prices", task=task, ago=INTERVAL + HALF_INTERVAL
        )
        fired = fire_schedule(schedule)
    finally:
        before_schedule.disconnect(namespace["look_at_tick"])
    day = nth_tick(schedule, 1)
    if day.month == 8:
        assert fired.skipped_why == "closed in August"
    else:
        assert fired.jobs[0].args == [day.date().isoformat()]


def test_pause_resume_and_run_now_example(module):
    declare("default")
    exec(ACTIONS, namespace := {})
    job = Job.objects.get()
    assert namespace["job"] == job and namespace["outcome"] == "added"
    assert (job.meta["run_by"], job.tick, job.queue) == ("ann", None, "slow")
    assert Schedule.objects.get(name="all prices").state == "active"


def test_options_table_lists_all_options():
    documented = {
        name.strip("`, ")
        for row in documents.table("option", TEXT)
        for name in row[0].split()
    }
    fields = Recurrence.__dataclass_fields__.keys() - {"kind", "text", "tz"}
    assert documented == fields


@pytest.mark.parametrize("line", ["L", "LW", "1,15", "*/10", "1-5"])
def test_documented_day_of_month_syntax(line):
    assert cron(f"0 0 {line} * *").text


@pytest.mark.parametrize("line", ["MON#2", "5L", "MON-FRI"])
def test_documented_weekday_syntax(line):
    assert cron(f"0 0 * JAN {line}").text
