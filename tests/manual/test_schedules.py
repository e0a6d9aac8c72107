"""Tests that the examples in docs/reference/schedules.md behave as documented."""

import pytest

from django_leasequeue import cron, every
from django_leasequeue.models import Job, Schedule
from django_leasequeue.schedules import declare, lines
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


def test_examples_in_order(manual):
    page = manual("reference/schedules.md")
    page.run("", "Intervals")
    assert {*declare("default").added} == {"shop.tasks.refresh_index", "full index"}
    page.run("Schedules made at run time", "Pause, resume, run now")
    assert [line.state for line in lines("default")] == ["active"] * 3
    Schedule.objects.filter(name="shop.tasks.build_sales_report").run_now()
    run_jobs()
    assert [(job.queue, job.result) for job in Job.objects.order_by("pk")] == [
        ("slow", None),
        ("default", {"orders": 1}),
        ("default", "Sales: 9.00"),
    ]
    assert page.shop.search.update.call_count == 2


def test_receiver_example(manual):
    page = manual("reference/schedules.md")
    page.run("", "Schedules made at run time", "Change or decline a tick")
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
    "expression", [row[0] for row in documents.table("example", TEXT)]
)
def test_documented_cron_syntax(expression):
    assert cron(expression.strip("`")).text
