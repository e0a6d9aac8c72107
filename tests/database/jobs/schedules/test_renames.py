"""Tests that a schedule follows its renamed task through deploys, mixed versions and rollbacks."""

from datetime import timedelta

import pytest
from django.db.models import QuerySet

from django_leasequeue import every, schedules, task
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.schedules import firing, renames
from django_leasequeue.models import Job, Schedule, Worker
from django_leasequeue.schedules import declarations
from django_leasequeue.tasks import registry
from django_leasequeue.testing import moving_clock
from tests.support.factories import make_worker
from tests.support.scheduling import INTERVAL, create_schedule, fire_schedule

OLD, NEW = "tests.tasks.bill", "tests.tasks.send_bills"
HOURLY = every(hours=1, overlap="allow")


@pytest.fixture(autouse=True)
def clock():
    with moving_clock() as clock:
        yield clock


@pytest.fixture
def deploy(monkeypatch):
    """Return a function that switches to another code version and declares its schedules."""

    def switch(name, schedule=HOURLY, aliases=None):
        def function():
            pass

        function.__module__ = "tests.tasks"
        monkeypatch.setattr(registry, "_tasks_by_name", {})
        if aliases is None:
            aliases = [OLD] if name == NEW else []
        task(name=name, aliases=aliases, schedule=schedule)(function)
        done = schedules.declare("default")
        return {change: names for change, names in done._asdict().items() if names}

    return switch


def fire_due_schedules():
    """Create the due jobs of all schedules whose task is registered; return their number."""
    count = 0
    for schedule in Schedule.objects.all():
        try:
            result = fire_schedule(schedule)
        except UnknownTask:
            continue
        count += len(result.jobs) if result else 0
    return count


def stored_names_and_tasks():
    return list(Schedule.objects.values_list("name", "task"))


@pytest.mark.parametrize("many", [False, True])
def test_a_deploy_and_its_rollback_keep_the_row(deploy, clock, monkeypatch, many):
    if many:
        monkeypatch.setattr(declarations, "SCHEDULE_SYNC_BATCH_SIZE", 1)
    rules = [HOURLY, every(hours=1, overlap="allow", name="zone")]
    deploy(OLD, rules)
    ids = set(Schedule.objects.values_list("pk", flat=True))
    for name in (NEW, OLD, NEW):
        # The tick falls due after the last old worker stops and before a new one starts.
        clock.move(INTERVAL)
        assert sorted(deploy(name, rules)["changed"]) == [name, "zone"]
        assert stored_names_and_tasks() == [(name, name), ("zone", name)]
        assert fire_due_schedules() == 2
    assert set(Schedule.objects.values_list("pk", "fired")) == {(pk, 3) for pk in ids}
    assert deploy(NEW, rules, aliases=[]) == {}


@pytest.mark.parametrize("name", [None, "nightly"])
def test_old_and_new_workers_share_the_row_until_the_old_ones_stop(deploy, clock, name):
    rule = every(hours=1, overlap="allow", name=name)
    deploy(OLD, rule)
    for first, second in [(OLD, NEW), (NEW, OLD)]:
        clock.move(INTERVAL)
        Worker.objects.all().delete()
        make_worker(name="old", tasks=[OLD])
        make_worker(name="new", tasks=[NEW])
        assert (deploy(first, rule), fire_due_schedules()) == ({}, 1)
        assert (deploy(second, rule), fire_due_schedules()) == ({}, 0)
        assert stored_names_and_tasks() == [(name or OLD, OLD)]
    Worker.objects.filter(name="old").delete()
    deploy(NEW, rule)
    assert (stored_names_and_tasks(), fire_due_schedules()) == ([(name or NEW, NEW)], 0)


def test_a_rollback_is_not_undone_by_the_remaining_new_workers(deploy):
    deploy(OLD)
    deploy(NEW)
    make_worker(tasks=[OLD])
    for name in (OLD, NEW, OLD):
        deploy(name)
        assert stored_names_and_tasks() == [(OLD, OLD)]


def test_rollback_fires_immediately_and_restores_definition_later(deploy, clock):
    deploy(OLD)
    deploy(NEW, every(minutes=1))
    deploy(OLD)
    clock.move(61)
    assert (Schedule.objects.get().expression, fire_due_schedules()) == ("60", 1)
    clock.move(timedelta(minutes=3))
    deploy(OLD)
    assert Schedule.objects.get().expression == "3600"


def test_pause_survives_rename(deploy, clock):
    deploy(OLD)
    Schedule.objects.all().pause(by="ann")
    for name in (NEW, OLD):
        deploy(name)
        clock.move(INTERVAL)
        assert (fire_due_schedules(), Schedule.objects.get().paused_by) == (0, "ann")


@pytest.mark.parametrize("names", [(OLD, NEW), (NEW, OLD)])
def test_job_with_former_name_prevents_overlap(deploy, clock, names):
    rule = every(hours=1)
    for name in (OLD, names[0]):
        deploy(name, rule)
    clock.move(INTERVAL)
    assert fire_due_schedules() == 1
    deploy(names[1], rule)
    clock.move(INTERVAL)
    assert fire_due_schedules() == 0
    Job.objects.all().cancel()
    clock.move(INTERVAL)
    assert fire_due_schedules() == 1
    assert Job.objects.pending().get().dedup_id == f"schedule:{names[1]}"


def test_task_renamed_twice(deploy):
    deploy(OLD)
    deploy(NEW)
    deploy("tests.tasks.third", aliases=[OLD, NEW])
    assert stored_names_and_tasks() == [("tests.tasks.third",) * 2]
    deploy(OLD)
    assert stored_names_and_tasks() == [(OLD, OLD)]


@pytest.mark.parametrize("old_is_enabled", [True, False])
def test_rows_stored_under_both_names_are_merged(deploy, old_is_enabled):
    code_row = {"origin": "code", "rule": HOURLY}
    old = create_schedule(
        name=OLD, task=OLD, ago=3.5 * INTERVAL, enabled=old_is_enabled, **code_row
    )
    new = create_schedule(name=NEW, task=NEW, ago=1.5 * INTERVAL, **code_row)
    last_tick = new.created_at + INTERVAL
    Schedule.objects.filter(pk=new.pk).update(last_tick=last_tick)
    Schedule.objects.filter(pk=new.pk).pause(by="ann")
    deploy(NEW)
    kept = Schedule.objects.get(enabled=True)
    assert kept.pk == (old.pk if old_is_enabled else new.pk)
    assert (kept.name, kept.last_tick, kept.state) == (NEW, last_tick, "paused")


def test_admin_schedule_with_former_name_is_kept(deploy):
    create_schedule(HOURLY, name=OLD, task=OLD)
    assert deploy(OLD) == deploy(NEW) == {"clashing": [OLD]}
    assert stored_names_and_tasks() == [(OLD, OLD)]


def test_a_schedule_may_keep_the_former_name(deploy):
    deploy(OLD)
    deploy(NEW, [every(hours=1, name=OLD), every(days=1)])
    assert stored_names_and_tasks() == [(OLD, NEW), (NEW, NEW)]
    assert Schedule.objects.get(name=OLD).expression == "3600"


def test_a_row_that_changes_before_it_is_locked_is_retried(deploy, clock, monkeypatch):
    deploy(OLD)
    clock.move(INTERVAL)
    rename = renames.rename_schedule

    def rename_after_a_rival(rows, *args):
        rows.update(digest="of other code")
        return rename(rows, *args)

    with monkeypatch.context() as patch:
        patch.setattr(renames, "rename_schedule", rename_after_a_rival)
        assert deploy(NEW) == {"busy": [NEW]}
    assert Schedule.objects.get().state == "active"
    assert deploy(NEW) == {"changed": [NEW]}


def test_late_problem_report_is_ignored_after_schedule_fired():
    schedule = create_schedule(ago=1.5 * INTERVAL)
    assert fire_schedule(schedule).jobs
    rows = QuerySet(Schedule, using="default")
    assert not firing.store_schedule_error(rows, schedule.pk, "An old worker failed.")
    assert Schedule.objects.get().state == "active"
