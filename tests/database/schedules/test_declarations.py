"""Tests for syncing the schedules declared in code to the database, also during rolling deploys."""

import io
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError
from django.db.models import F

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.management.commands import syncschedules
from django_leasequeue.models import Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.schedules import declare, lines
from django_leasequeue.schedules.declarations import is_declared_in_code
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from tests.support.helpers import failing_statements, together
from tests.support.job_rows import capture_statements
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_schedule,
    fire_schedule,
    nth_tick,
)

pytestmark = pytest.mark.django_db(transaction=True)
TASK = "tests.tasks.add"
LONG = timedelta(minutes=10)
RULE = every(minutes=10, args=[1, 2])


@pytest.fixture
def set_declared(monkeypatch):
    """Return a function `(name=rule, ...)` that sets the schedules declared in code."""

    def become(**rules):
        task = registry.get(TASK)
        declared = {
            name: (task, rule.with_default_name(name)) for name, rule in rules.items()
        }
        monkeypatch.setattr(registry, "get_declared_schedules", lambda: declared)

    become()
    return become


def declare_changes(**options):
    """Declare the schedules and return the changed names, keyed by type of change."""
    done = declare("default", **options)
    return {change: names for change, names in done._asdict().items() if names}


def expire_declarations():
    """Backdate `seen_at`, as if no worker had declared any schedule for ten minutes."""
    for model in (Schedule, Declaration):
        model.objects.update(seen_at=DatabaseNow(-LONG))


def get_schedule(name="s"):
    return Schedule.objects.get(name=name)


def test_declared_schedules_are_stored_once(set_declared):
    set_declared(s=cron("0 3 1 1 *", tz="Europe/Paris", args=[1, 2], limit=3), t=RULE)
    assert declare_changes() == {"added": ["s", "t"]}
    stored = get_schedule()
    assert (stored.task, stored.expression, stored.tz) == (
        TASK,
        "0 3 1 1 *",
        "Europe/Paris",
    )
    assert (stored.origin, stored.limit, stored.args) == ("code", 3, [1, 2])
    with capture_statements() as sent:
        assert declare_changes() == {}
    assert len(sent) == 3
    assert fire_schedule(stored) is None
    assert get_schedule("s").next_tick > get_schedule("s").created_at


@pytest.mark.parametrize("is_now", [True, False])
def test_starts_now_does_not_restart_the_schedule_at_each_import(set_declared, is_now):
    at = datetime.now(UTC) - (timedelta(seconds=1) if is_now else LONG)
    for microsecond in (1, 2):
        rule = every(hours=1, starts=at.replace(microsecond=microsecond))
        [declared] = TaskOptions(name="s", func=lambda: None, schedule=rule).schedule
        set_declared(s=declared)
        changes = declare_changes()
    assert changes == ({} if is_now else {"changed": ["s"]})


def test_changed_definition_keeps_runtime_state(set_declared):
    set_declared(s=RULE)
    declare_changes()
    Schedule.objects.update(last_tick=F("created_at"), fired=7)
    Schedule.objects.filter(name="s").pause(by="ann")
    before = get_schedule()
    forever = datetime.max.replace(tzinfo=UTC)
    set_declared(s=every(minutes=20, args=[3, 4], ends=forever))
    assert declare_changes() == {"changed": ["s"]}
    after = get_schedule()
    assert (after.expression, after.args) == ("1200", [3, 4])
    assert (after.fired, after.last_tick) == (7, before.last_tick)
    assert (after.paused_by, after.created_at) == ("ann", before.created_at)
    assert after.since > before.since
    assert (
        fire_schedule(after) is None and get_schedule().next_tick is None
    )  # It is still paused.
    # A change that doesn't affect the timing keeps `since`, so missed ticks aren't forgotten.
    set_declared(s=every(minutes=20, args=[5, 6], ends=forever))
    assert declare_changes() == {"changed": ["s"]}
    assert get_schedule().since == after.since


def test_old_code_does_not_revert_changes_of_new_code(set_declared):
    old, new = RULE, every(minutes=20, args=[1, 2])
    set_declared(s=old)
    declare_changes()
    set_declared(s=new, only_new=RULE)
    assert declare_changes() == {"added": ["only_new"], "changed": ["s"]}
    # A child process of the old deployment may restart any number of times.
    set_declared(s=old, only_old=RULE)
    assert declare_changes() == {"added": ["only_old"]}
    assert declare_changes() == {} and get_schedule().expression == "1200"
    set_declared(s=new, only_new=RULE)
    assert declare_changes() == {}
    assert all(Schedule.objects.values_list("enabled", flat=True))
    # Simulate that the last worker with the old code has stopped.
    expire_declarations()
    assert declare_changes() == {"disabled": ["only_old"]}
    assert get_schedule("only_old").next_tick is None


def test_rollback_applies_once_no_worker_has_the_newer_code(set_declared):
    old, new = RULE, every(minutes=20, args=[1, 2])
    set_declared(s=old)
    declare_changes()
    set_declared(s=new)
    declare_changes()
    set_declared(s=old)
    assert declare_changes() == {}
    expire_declarations()
    assert declare_changes() == {"changed": ["s"]}
    assert get_schedule().expression == "600"
    # The same applies when the new code is deployed again.
    set_declared(s=new)
    assert declare_changes() == {}
    expire_declarations()
    assert declare_changes() == {"changed": ["s"]}


def test_removed_schedule_is_disabled_and_can_be_reenabled(set_declared):
    set_declared(s=RULE)
    declare_changes()
    expire_declarations()
    set_declared()
    assert declare_changes(lasting=False) == {}  # This worker has only just started.
    assert declare_changes() == {"disabled": ["s"]}
    assert (get_schedule().state, get_schedule().next_tick) == ("disabled", None)
    assert fire_schedule(get_schedule()) is None
    set_declared(s=RULE)
    assert declare_changes() == {"enabled": ["s"]}
    assert (
        get_schedule().state == "active"
        and get_schedule().since > get_schedule().created_at
    )


def test_schedule_of_another_project_is_not_disabled(set_declared):
    """Its workers may merely be stopped, and this project doesn't import its task modules."""
    set_declared(s=RULE, t=RULE, u=RULE)
    declare_changes()
    assert get_schedule().module == "tests.tasks"
    Schedule.objects.filter(name="t").update(module="elsewhere.tasks")
    Schedule.objects.filter(name="u").update(module="tests.tasks.gone")
    expire_declarations()
    set_declared()
    assert sorted(declare_changes()["disabled"]) == ["s", "u"]
    assert get_schedule("t").state == "active"
    # When a task moves to another module, its schedules record the new module.
    set_declared(t=RULE)
    assert declare_changes() == {}
    assert get_schedule("t").module == "tests.tasks"


def test_declare_confirms_schedules_without_writing_their_rows(set_declared):
    set_declared(s=RULE, t=RULE)
    declare_changes()
    expire_declarations()
    before = list(Schedule.objects.values())
    assert not is_declared_in_code(get_schedule())
    declare_changes()
    assert all(map(is_declared_in_code, Schedule.objects.all()))
    assert list(Schedule.objects.values()) == before


def test_rows_without_seen_at_do_not_delay_changes(set_declared):
    """Rows loaded from a fixture, for example, have no `seen_at`."""
    set_declared(s=RULE, gone=RULE, changed=RULE)
    declare_changes()
    Schedule.objects.update(seen_at=None)
    Declaration.objects.all().delete()
    set_declared(s=RULE, changed=every(minutes=20, args=[1, 2]), new=RULE)
    assert declare_changes() == {
        "added": ["new"],
        "changed": ["changed"],
        "disabled": ["gone"],
    }
    assert is_declared_in_code(get_schedule())


def test_admin_schedule_with_the_same_name_is_kept(set_declared):
    create_schedule(RULE, name="s")
    set_declared(s=cron("0 0 * * *", args=[1, 2]))
    assert declare_changes() == {"clashing": ["s"]}
    with pytest.raises(CommandError, match="are ignored: s"):
        call_command("syncschedules", stdout=io.StringIO())
    assert get_schedule().expression == "600"
    expire_declarations()
    set_declared()
    assert declare_changes() == {}


def test_concurrent_declarations(set_declared):
    """Each schedule is inserted once, and each change is applied by exactly one caller."""
    set_declared(**{f"s{number}": RULE for number in range(5)})
    together(6, lambda _: declare("default"))
    assert Schedule.objects.count() == 5
    set_declared(**{f"s{number}": every(hours=2, args=[1, 2]) for number in range(5)})
    changed = together(6, lambda _: declare("default").changed)
    assert sorted(name for names in changed for name in names) == [
        f"s{number}" for number in range(5)
    ]


def test_syncschedules_command(set_declared, capsys):
    set_declared(s=RULE)
    call_command("syncschedules")
    assert capsys.readouterr().out == "Added: s.\n"
    with mock.patch.object(registry, "autodiscover"):
        call_command("syncschedules")
    assert capsys.readouterr().out == "No changes detected.\n"
    lost = failing_statements(
        OperationalError("gone"), match="leasequeue_schedule", times=9
    )
    with lost, pytest.raises(CommandError, match="'default': gone"):
        call_command("syncschedules")


def test_syncschedules_fails_if_a_schedule_was_locked():
    result = declare("default")._replace(busy=["s"])
    with (
        mock.patch.object(syncschedules, "declare", return_value=result),
        pytest.raises(CommandError, match="is changing these schedules: s"),
    ):
        call_command("syncschedules", stdout=io.StringIO())


def test_the_command_escapes_a_name_that_stdout_cannot_encode(set_declared):
    set_declared(почта=RULE)
    out = io.TextIOWrapper(io.BytesIO(), "cp1252")
    call_command("syncschedules", stdout=out)
    assert out.buffer.getvalue().startswith(rb"Added: \u043f")


def test_schedule_listing(set_declared):
    schedule = create_schedule(name="a", ago=INTERVAL + HALF_INTERVAL)
    [job] = fire_schedule(schedule).jobs
    create_schedule(RULE, name="b", expression="x", problem="bad")
    first, second = lines("default")
    assert (first.name, first.state, first.last_job) == ("a", "active", job.pk)
    assert first.expression == "every 3600 s"
    assert (first.last_tick, first.next_firing) == (
        nth_tick(schedule, 1),
        nth_tick(schedule, 2),
    )
    assert (second.name, second.state, second.problem) == ("b", "broken", "bad")
    assert second.next_firing is None
