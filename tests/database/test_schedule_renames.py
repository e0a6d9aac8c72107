"""A schedule follows the alias of its task: through a deploy, beside old workers, and back."""

from datetime import timedelta

import pytest
from django.db.models import QuerySet

from django_leasequeue import every, schedules, task
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.models import Job, Schedule, Worker
from django_leasequeue.schedules import declarations, firing, renames
from django_leasequeue.tasks import registry
from django_leasequeue.testing import moving_clock
from tests.support.factories import make_worker
from tests.support.scheduling import STEP, a_schedule, tick

OLD, NEW = "tests.tasks.bill", "tests.tasks.send_bills"
HOURLY = every(hours=1, overlap="allow")


@pytest.fixture(autouse=True)
def clock():
    with moving_clock() as clock:
        yield clock


@pytest.fixture
def code(monkeypatch):
    """Switch to a version of the project's code, and declare its schedules as a worker does."""

    def switch(name, schedule=HOURLY, aliases=None):
        def function():
            pass

        function.__module__ = "tests.tasks"
        monkeypatch.setattr(registry, "_tasks", {})
        if aliases is None:
            aliases = [OLD] if name == NEW else []
        task(name=name, aliases=aliases, schedule=schedule)(function)
        done = schedules.declare("default")
        return {word: names for word, names in done._asdict().items() if names}

    return switch


def fire():
    """Make the due jobs of all schedules whose task this code knows; return how many."""
    made = 0
    for schedule in Schedule.objects.all():
        try:
            result = tick(schedule)
        except UnknownTask:
            continue
        made += len(result.jobs) if result else 0
    return made


def stored():
    return list(Schedule.objects.values_list("name", "task"))


@pytest.mark.parametrize("many", [False, True])
def test_a_deploy_and_its_rollback_keep_the_row(code, clock, monkeypatch, many):
    if many:
        monkeypatch.setattr(declarations, "STEP", 1)
    rules = [HOURLY, every(hours=1, overlap="allow", name="zone")]
    code(OLD, rules)
    ids = set(Schedule.objects.values_list("pk", flat=True))
    for name in (NEW, OLD, NEW):
        # The tick falls between the last old worker and the first new one.
        clock.move(STEP)
        assert sorted(code(name, rules)["changed"]) == [name, "zone"]
        assert stored() == [(name, name), ("zone", name)]
        assert fire() == 2
    assert set(Schedule.objects.values_list("pk", "fired")) == {(pk, 3) for pk in ids}
    assert code(NEW, rules, aliases=[]) == {}


@pytest.mark.parametrize("name", [None, "nightly"])
def test_old_and_new_workers_share_the_row_until_the_old_ones_stop(code, clock, name):
    rule = every(hours=1, overlap="allow", name=name)
    code(OLD, rule)
    for first, second in [(OLD, NEW), (NEW, OLD)]:
        clock.move(STEP)
        Worker.objects.all().delete()
        make_worker(name="old", tasks=[OLD])
        make_worker(name="new", tasks=[NEW])
        assert (code(first, rule), fire()) == ({}, 1)
        assert (code(second, rule), fire()) == ({}, 0)
        assert stored() == [(name or OLD, OLD)]
    Worker.objects.filter(name="old").delete()
    code(NEW, rule)
    assert (stored(), fire()) == ([(name or NEW, NEW)], 0)


def test_a_rollback_is_not_undone_by_the_remaining_new_workers(code):
    code(OLD)
    code(NEW)
    make_worker(tasks=[OLD])
    for name in (OLD, NEW, OLD):
        code(name)
        assert stored() == [(OLD, OLD)]


def test_a_rollback_fires_at_once_and_restores_the_definition_later(code, clock):
    code(OLD)
    code(NEW, every(minutes=1))
    code(OLD)
    clock.move(61)
    assert (Schedule.objects.get().expression, fire()) == ("60", 1)
    clock.move(timedelta(minutes=3))
    code(OLD)
    assert Schedule.objects.get().expression == "3600"


def test_a_pause_is_kept(code, clock):
    code(OLD)
    Schedule.objects.all().pause(by="ann")
    for name in (NEW, OLD):
        code(name)
        clock.move(STEP)
        assert (fire(), Schedule.objects.get().paused_by) == (0, "ann")


@pytest.mark.parametrize("names", [(OLD, NEW), (NEW, OLD)])
def test_a_job_of_the_former_name_prevents_an_overlap(code, clock, names):
    rule = every(hours=1)
    for name in (OLD, names[0]):
        code(name, rule)
    clock.move(STEP)
    assert fire() == 1
    code(names[1], rule)
    clock.move(STEP)
    assert fire() == 0
    Job.objects.all().cancel()
    clock.move(STEP)
    assert fire() == 1
    assert Job.objects.pending().get().dedup_id == f"schedule:{names[1]}"


def test_a_task_that_was_renamed_twice(code):
    code(OLD)
    code(NEW)
    code("tests.tasks.third", aliases=[OLD, NEW])
    assert stored() == [("tests.tasks.third",) * 2]
    code(OLD)
    assert stored() == [(OLD, OLD)]


@pytest.mark.parametrize("old_is_enabled", [True, False])
def test_rows_that_an_earlier_release_stored_under_both_names(code, old_is_enabled):
    code_row = {"origin": "code", "rule": HOURLY}
    old = a_schedule(
        name=OLD, task=OLD, ago=3.5 * STEP, enabled=old_is_enabled, **code_row
    )
    new = a_schedule(name=NEW, task=NEW, ago=1.5 * STEP, **code_row)
    last_tick = new.created_at + STEP
    Schedule.objects.filter(pk=new.pk).update(last_tick=last_tick)
    Schedule.objects.filter(pk=new.pk).pause(by="ann")
    code(NEW)
    kept = Schedule.objects.get(enabled=True)
    assert kept.pk == (old.pk if old_is_enabled else new.pk)
    assert (kept.name, kept.last_tick, kept.state) == (NEW, last_tick, "paused")


def test_a_schedule_of_the_admin_under_the_former_name_stays_in_force(code):
    a_schedule(HOURLY, name=OLD, task=OLD)
    assert code(OLD) == code(NEW) == {"clashing": [OLD]}
    assert stored() == [(OLD, OLD)]


def test_a_schedule_may_keep_the_former_name(code):
    code(OLD)
    code(NEW, [every(hours=1, name=OLD), every(days=1)])
    assert stored() == [(OLD, NEW), (NEW, NEW)]
    assert Schedule.objects.get(name=OLD).expression == "3600"


def test_a_row_that_changes_before_it_is_locked_is_retried(code, clock, monkeypatch):
    code(OLD)
    clock.move(STEP)
    rename = renames.rename

    def rename_after_a_rival(rows, *args):
        rows.update(digest="of other code")
        return rename(rows, *args)

    with monkeypatch.context() as patch:
        patch.setattr(renames, "rename", rename_after_a_rival)
        assert code(NEW) == {"busy": [NEW]}
    assert Schedule.objects.get().state == "active"
    assert code(NEW) == {"changed": [NEW]}


def test_a_late_report_does_not_mark_a_schedule_that_has_fired_as_broken():
    schedule = a_schedule(ago=1.5 * STEP)
    assert tick(schedule).jobs
    rows = QuerySet(Schedule, using="default")
    assert not firing.note_problem(rows, schedule.pk, "An old worker failed.")
    assert Schedule.objects.get().state == "active"
