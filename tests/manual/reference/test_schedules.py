"""Tests that the examples in docs/reference/schedules.md behave as documented."""

import re

import pytest

from django_leasequeue import cron, every
from django_leasequeue.models import Schedule
from django_leasequeue.tasks.recurrence import Recurrence
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.processes import ROOT
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    nth_tick,
)

TEXT = (ROOT / "docs/reference/schedules.md").read_text()


def test_paused_schedule_stays_paused_and_can_be_run_now(manual):
    guide = manual("guide/schedules.md")
    guide.run("A schedule for each customer")
    guide.shop.tasks.subscribe(2, 7)
    schedules = Schedule.objects.all()
    assert schedules.pause(by="ann") == 1
    guide.shop.tasks.subscribe(2, 8)
    [(job, outcome)] = schedules.run_now(by="ann", args=[1])
    assert (outcome, job.tick, job.meta["run_by"]) == ("added", None, "ann")
    assert [result.outcome for result in schedules.run_now()] == ["skipped"]
    assert schedules.resume() == 1
    assert schedules.filter(name__startswith="report:").remove() == 1
    assert [run.job.result for run in run_jobs()] == [{"orders": 1}]


def test_receiver_example(manual):
    page = manual("reference/schedules.md")
    manual("guide/schedules.md").run("A schedule for each customer")
    page.run("Change or decline a tick")
    first, second = (
        create_schedule(
            every(hours=1, args=[seller]),
            name=f"report:{seller}",
            task="shop.tasks.build_seller_report",
            ago=INTERVAL + HALF_INTERVAL,
        )
        for seller in (1, 2)
    )
    assert fire_schedule(first).jobs[0].group == f"reports:{nth_tick(first, 1).date()}"
    page.shop.models.Order.objects.all().delete()
    assert fire_schedule(second).skipped_why == "no orders yet"


def test_options_table_lists_all_options():
    documented = {
        name.strip("`, ")
        for row in documents.table("option", TEXT)
        for name in row[0].split()
    }
    fields = Recurrence.__dataclass_fields__.keys() - {"kind", "text", "tz"}
    assert documented == fields


@pytest.mark.parametrize(
    "expression",
    [row[0] for row in documents.table("example", TEXT)] + re.findall(r"`@\w+`", TEXT),
)
def test_documented_cron_syntax(expression):
    assert cron(expression.strip("`")).text
