"""Tests that the examples in docs/guide/schedules.md behave as documented."""

from datetime import time
from zoneinfo import ZoneInfo

from django_leasequeue.models import Schedule
from django_leasequeue.testing import run_jobs


def test_schedules_in_code(manual):
    page = manual("guide/schedules.md")
    page.run("")
    assert [run.job.result for run in run_jobs()] == ["Sales: 9.00"]
    tick = Schedule.objects.get(name="shop.tasks.build_sales_report").next_tick
    # On one night in spring, 2:30 doesn't exist.
    assert tick.astimezone(ZoneInfo("Europe/Paris")).time() in (time(2, 30), time(3))
    run_jobs(through=25 * 60, schedules=True)
    assert page.shop.search.update.call_count == 4


def test_schedule_for_each_customer(manual):
    page = manual("guide/schedules.md")
    page.run("A schedule for each customer")
    tasks = page.shop.tasks
    for seller_id, hour in [(1, 7), (1, 9), (2, 8)]:
        tasks.subscribe(seller_id, hour)
    tasks.unsubscribe(2)
    runs = run_jobs(through=86400, schedules=True)
    assert {(run.job.tick.hour, run.job.result["orders"]) for run in runs} == {(9, 1)}
