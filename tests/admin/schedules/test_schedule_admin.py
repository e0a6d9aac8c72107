"""Tests for adding, editing, pausing and running schedules in the admin."""

import re
from datetime import UTC, datetime
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.core.management import CommandError, call_command

from django_leasequeue import Dedup, cron, every
from django_leasequeue.admin import base
from django_leasequeue.admin.schedules.schedule_form import ScheduleForm
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Schedule
from django_leasequeue.models.schedule import Declaration
from django_leasequeue.testing import run_jobs
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import field_text, page, page_queries
from tests.support.factories import JobFactory
from tests.support.job_rows import row
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    create_declared_schedule,
    create_schedule,
    database_now,
    fire_schedule,
    nth_tick,
)
from tests.support.typed_values import Action, OldAction, deploy

SCHEDULES = "/admin/leasequeue/schedule/"
MARKUP = "<b>&'\"</b>"


def schedule_form_data(**values):
    """Return valid POST data for the schedule form, with `values` overriding defaults."""
    return {
        "name": "nightly",
        "task": "tests.tasks.add",
        "kind": "cron",
        "expression": "30 2 * * *",
        "tz": "Europe/Berlin",
        "args": "[1, 2]",
        "kwargs": "{}",
        "options": '{"queue": "mail"}',
        "missed": "latest",
        "cap": "100",
        "overlap": "skip",
        "starts_at_0": "",
        "starts_at_1": "",
        "ends_at_0": "",
        "ends_at_1": "",
        "limit": "",
        "enabled": "on",
        **values,
    }


def add_schedule(client, **values):
    return client.post(
        f"{SCHEDULES}add/", schedule_form_data(**values), follow=True
    ).content.decode()


def schedule_url(schedule):
    return f"{SCHEDULES}{schedule.pk}/change/"


def run_action(client, action, *schedules):
    data = {
        "action": action,
        "_selected_action": [schedule.pk for schedule in schedules],
    }
    return client.post(SCHEDULES, data, follow=True).content.decode()


def form_errors(html):
    return " ".join(re.findall(r'class="errorlist.*?</ul>', html, re.S))


@pytest.mark.parametrize(
    "edited, expected",
    [
        ({"limit": "5"}, Action.ARCHIVE),
        ({"kwargs": '{"note": 1}'}, Action.ARCHIVE),
        ({"args": "[Action(2)]"}, Action.DELETE),
    ],
    ids=str,
)
def test_form_follows_a_renumbered_member(admin_client, edited, expected):
    with deploy(OldAction) as task:
        add_schedule(admin_client, task=task.name, args="[Action(2)]")
    url = schedule_url(Schedule.objects.get())
    with deploy(Action):
        assert "[Action(1)]" in page(admin_client, url)
        data = schedule_form_data(task=task.name, args="[Action(1)]") | edited
        assert admin_client.post(url, data).status_code == 302
        Schedule.objects.all().run_now()
        assert [run.job.result for run in run_jobs()] == [repr(expected)]


def test_form_gives_a_removed_member_no_new_meaning(admin_client):
    with deploy(OldAction) as task:
        add_schedule(admin_client, task=task.name, args="[Action(1)]")
    url = schedule_url(Schedule.objects.get())
    data = schedule_form_data(task=task.name, args="[Action(1)]")
    with deploy(Action):
        response = admin_client.post(url, data | {"kwargs": '{"note": 1}'})
        assert "Action no longer has" in form_errors(response.content.decode())
        assert admin_client.post(url, data | {"args": "[Action(2)]"}).status_code == 302
        Schedule.objects.all().run_now()
        assert [run.job.result for run in run_jobs()] == [repr(Action.DELETE)]


@pytest.mark.parametrize(
    "field, value, message",
    [
        ("args", '{"a": 1}', "args must be a list"),
        ("args", '"12"', "args must be a list"),
        ("kwargs", "[1]", "kwargs must be a"),
        ("args", "[Action(1), 2]", "is written as Action"),
    ],
)
def test_form_refuses_arguments_of_the_wrong_type(admin_client, field, value, message):
    assert message in form_errors(add_schedule(admin_client, **{field: value}))
    assert not Schedule.objects.exists()


def test_adding_schedule_shows_upcoming_ticks(admin_client):
    # Use a time that exists on every day; DST skips 02:30 once in March.
    html = add_schedule(admin_client, expression="30 4 * * *")
    schedule = Schedule.objects.get()
    assert (schedule.origin, schedule.expression, schedule.options) == (
        "admin",
        "30 4 * * *",
        {"queue": "mail"},
    )
    table = re.findall(
        r"<tr>\s*<td>(.*?)</td>\s*<td>(.*?)</td>\s*<td>(.*?)</td>", html, re.S
    )
    assert len(table) == 20
    assert all(
        "04:30:00 CE" in local and here.endswith(("NST", "NDT"))
        for local, here, _ in table
    )
    before = database_now()
    fire_schedule(schedule)
    assert Schedule.objects.get().next_tick > before


def test_cron_shortcut_is_stored_as_five_fields(admin_client):
    add_schedule(admin_client, expression="@daily")
    schedule = Schedule.objects.get()
    assert schedule.expression == "0 0 * * *"
    admin_client.post(schedule_url(schedule), schedule_form_data(expression="@hourly"))
    assert Schedule.objects.get().expression == "0 * * * *"


@pytest.mark.parametrize(
    ("expression", "warns"),
    [
        ("0 4 29 * *", True),
        ("0 0 4 31 * *", True),
        ("0 4 15,30 * *", True),
        ("0 4 28,29,30,31 * *", False),
        ("0 4 30,l * *", False),
        ("0 4 31 DEC *", False),
        ("30 4 1 * *", False),
    ],
)
def test_day_that_some_months_lack(admin_client, expression, warns):
    add_schedule(admin_client, expression=expression)
    schedule = Schedule.objects.get()
    assert ("write L" in page(admin_client, schedule_url(schedule))) == warns
    assert bool(schedule.warnings()) == warns


def test_dst_transition_days_are_marked(admin_client):
    add_schedule(
        admin_client,
        expression="30 2 29 3 *",
        starts_at_0="2026-01-01",
        starts_at_1="00:00",
    )
    add_schedule(
        admin_client, name="other", expression="30 2 * 3 0L", tz="Europe/Berlin"
    )
    html = page(admin_client, schedule_url(Schedule.objects.get(name="other")))
    assert html.count("the clocks change that day") >= 15
    assert "03:00:00 CEST" in html  # DST skips 02:30 on that day.


def test_schedule_starting_in_far_future_does_not_break_pages(admin_client):
    never = {"starts_at_0": "9999-12-31", "starts_at_1": "15:59", "tz": "Asia/Tokyo"}
    assert form_errors(add_schedule(admin_client, **never)) == ""
    assert "nightly" in page(admin_client, SCHEDULES)
    assert "no upcoming ticks" in page(
        admin_client, schedule_url(Schedule.objects.get())
    )


def test_schedule_with_extreme_dates_renders_in_any_time_zone(admin_client, settings):
    settings.TIME_ZONE = "Pacific/Kiritimati"
    first, last = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
    rule = every(hours=1, args=[1, 2], starts=first, ends=last)
    schedule = create_schedule(rule, ago=INTERVAL + HALF_INTERVAL)
    assert fire_schedule(schedule).jobs
    for origin in ("code", "admin"):
        Schedule.objects.update(origin=origin)
        assert "9999-12-31" in page(admin_client, schedule_url(schedule))


@pytest.mark.parametrize("use_tz", [True, False])
def test_times_are_local(admin_client, settings, use_tz):
    """Submitting the displayed local time leaves the schedule's start unchanged."""
    settings.USE_TZ = use_tz
    rule = every(hours=1, args=[1, 2], starts=datetime(2026, 7, 1, 12, tzinfo=UTC))
    schedule = create_schedule(rule, origin="admin")
    html = page(admin_client, schedule_url(schedule))
    shown = dict(re.findall(r'name="(starts_at_\d)" value="(.*?)"', html))
    assert shown == {"starts_at_0": "2026-07-01", "starts_at_1": "09:30:00"}
    assert html.count("Time zone: America/St_Johns") == 2
    admin_client.post(schedule_url(schedule), schedule_form_data(name="s", **shown))
    assert Schedule.objects.get().starts_at == schedule.starts_at
    Schedule.objects.update(origin="code")
    html = page(admin_client, schedule_url(schedule))
    assert field_text(html, "starts_at") == "2026-07-01 09:30:00 NDT"
    settings.USE_TZ = True


def test_dedup_option_accepts_string_or_object(admin_client):
    for dedup_json in ('"mine"', '{"id": "mine", "ttl": 60}'):
        Schedule.objects.all().delete()
        assert (
            form_errors(
                add_schedule(admin_client, options=f'{{"dedup": {dedup_json}}}')
            )
            == ""
        )
        rows = Schedule.objects.filter(name="nightly")
        [(job, _)] = rows.run_now()
        assert row(job)["dedup_id"] == "mine"
        Job.objects.all().delete()


@pytest.mark.parametrize(
    "values, why",
    [
        ({"expression": "0 0 31 2 *"}, "not a valid cron line"),
        ({"expression": "@reboot"}, "the only shortcuts"),
        ({"kind": "every", "expression": "@daily"}, "@daily"),
        ({"kind": "every", "expression": "soon"}, "whole number of seconds"),
        ({"tz": "Mars/Base"}, "no time zone"),
        ({"task": "tests.tasks.ad"}, "No task is registered"),
        ({"args": "[1]"}, "fit tests.tasks.add"),
        ({"args": "{"}, "valid JSON"),
        ({"args": '"ab"'}, "args must be a list"),
        ({"kwargs": "[1]"}, "kwargs must be a dict"),
        ({"options": "[1]"}, "JSON object"),
        ({"options": '{"nonsense": 1}'}, "nonsense"),
        ({"options": '{"delay": 60}'}, "no option &#x27;delay&#x27;"),
        ({"options": '{"meta": 5}'}, "meta must be a dict"),
        ({"options": '{"dedup": []}'}, "dedup id must be"),
        ({"options": '{"priority": 1000}'}, "priority must be"),
        ({"cap": "0"}, "cap must be 1 to 1,000, not 0."),
        ({"cap": "5000"}, "cap must be 1 to 1,000, not 5000."),
        (
            {"options": '{"concurrency": {"key": "k", "limit": 0}}'},
            "The limit of a concurrency key must be at least 1 and at most 2,147,483,647.",
        ),
        ({"ends_at_0": "9999-12-31", "ends_at_1": "23:59"}, "does not exist in UTC"),
        (
            {
                "starts_at_0": "2027-01-01",
                "starts_at_1": "00:00",
                "ends_at_0": "2026-01-01",
                "ends_at_1": "00:00",
            },
            "starts must be before",
        ),
        ({"name": "taken"}, "already exists"),
    ],
)
def test_invalid_schedule_is_rejected(admin_client, values, why):
    create_schedule(name="taken")
    assert why in form_errors(add_schedule(admin_client, **values)), values
    assert Schedule.objects.count() == 1


@pytest.mark.parametrize("timeout", ["null", "1e999"])
def test_schedule_can_lift_the_time_limit(admin_client, timeout):
    add_schedule(admin_client, options=f'{{"timeout": {timeout}}}')
    assert Schedule.objects.get().options == {"timeout": None}


def test_form_subclass_can_exclude_fields(db):
    class Short(ScheduleForm):
        class Meta(ScheduleForm.Meta):
            exclude = ("cap",)

    form = Short(schedule_form_data())
    assert form.is_valid(), form.errors


def test_editing_keeps_fields_written_by_workers(admin_client):
    schedule = create_schedule(
        ago=INTERVAL + HALF_INTERVAL, problem="x", fired=5, last_job=7
    )
    before = Schedule.objects.get()
    html = admin_client.post(
        schedule_url(schedule),
        schedule_form_data(
            name="s", kind="every", expression="3600", tz="UTC", args="[3, 4]"
        ),
        follow=True,
    ).content.decode()
    assert "changed successfully" in html
    after = Schedule.objects.get()
    assert (after.args, after.fired, after.last_job, after.problem) == (
        [3, 4],
        5,
        7,
        "",
    )
    assert (after.created_at, after.since) == (before.created_at, before.since)
    [job] = fire_schedule(schedule).jobs  # The tick that was already due still fires.
    assert (job.args, job.queue) == ([3, 4], "mail")
    admin_client.post(
        schedule_url(schedule),
        schedule_form_data(name="s", kind="every", expression="7200", tz="UTC"),
    )
    assert Schedule.objects.get().since > before.since


def get_form_snapshot(html):
    return unescape(re.search(r'name="shown" value="(.*?)"', html)[1])


def test_add_form_has_default_time_zone_and_task_suggestions(admin_client, settings):
    html = page(admin_client, f"{SCHEDULES}add/")
    assert f'name="tz" value="{settings.TIME_ZONE}"' in html
    assert re.search(r'name="task"[^>]* list="leasequeue-tasks"', html)
    assert '<option value="tests.tasks.add">' in html


@pytest.mark.parametrize("origin", ["admin", "runtime"])
def test_save_keeps_concurrent_changes_to_other_fields(admin_client, origin):
    add_schedule(admin_client)
    Schedule.objects.update(origin=origin)
    change_url = schedule_url(Schedule.objects.get())
    shown = get_form_snapshot(page(admin_client, change_url))
    admin_client.post(
        change_url, schedule_form_data(shown=shown, args="[3, 4]", enabled="")
    )
    Schedule.objects.all().pause()
    admin_client.post(change_url, schedule_form_data(shown=shown, limit="5"))
    stored = Schedule.objects.get()
    assert (stored.args, stored.enabled, stored.limit) == ([3, 4], False, 5)
    assert stored.paused_at and stored.next_tick is None
    assert LogEntry.objects.latest("pk").get_change_message() == "Changed Limit."


def test_conflicting_edits_of_same_field_are_reported(admin_client):
    add_schedule(admin_client)
    change_url = schedule_url(Schedule.objects.get())
    shown = get_form_snapshot(page(admin_client, change_url))
    admin_client.post(
        change_url, schedule_form_data(shown=shown, limit="7", enabled="")
    )
    html = admin_client.post(
        change_url, schedule_form_data(shown=shown, limit="5")
    ).content.decode()
    assert (
        "changed to 7 after" in form_errors(html) and Schedule.objects.get().limit == 7
    )
    admin_client.post(
        change_url, schedule_form_data(shown=get_form_snapshot(html), limit="5")
    )
    assert Schedule.objects.values_list("limit", "enabled").get() == (5, False)


def test_disable_and_enable_schedule(admin_client):
    add_schedule(admin_client)
    schedule = Schedule.objects.get()
    admin_client.post(schedule_url(schedule), schedule_form_data(enabled=""))
    fire_schedule(schedule)
    assert Schedule.objects.get().state == "disabled"
    assert Schedule.objects.get().next_tick is None
    admin_client.post(schedule_url(schedule), schedule_form_data())
    before = database_now()
    fire_schedule(schedule)
    assert Schedule.objects.get().next_tick > before


def test_schedules_defined_in_code_are_read_only(admin_client):
    schedule = create_declared_schedule(cron("0 3 * * *", args=[1, 2]))
    html = page(admin_client, schedule_url(schedule))
    assert 'name="_save"' not in html and "deletelink" not in html
    assert field_text(html, "expression") == "0 3 * * *"
    assert "no upcoming ticks" not in html
    assert (
        admin_client.post(schedule_url(schedule), schedule_form_data()).status_code
        == 403
    )
    html = run_action(admin_client, "delete_selected", schedule)
    assert "Cannot delete" in html and "comes from the code" in html
    assert "have permission" not in html
    confirmation = {
        "action": "delete_selected",
        "_selected_action": schedule.pk,
        "post": "yes",
    }
    admin_client.post(SCHEDULES, confirmation)
    assert Schedule.objects.get() == schedule
    for enabled, age in [(False, 0), (True, 200)]:
        Schedule.objects.update(enabled=enabled, seen_at=DatabaseNow(-age))
        Declaration.objects.update(seen_at=DatabaseNow(-age))
        assert "Are you sure" in run_action(admin_client, "delete_selected", schedule)
        assert "deletelink" in page(admin_client, schedule_url(schedule))


def test_broken_schedule_shows_problem_instead_of_past_tick(admin_client):
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL, problem="No such task.")
    assert "No such task." in field_text(
        page(admin_client, schedule_url(schedule)), "next_firing"
    )
    html = page(admin_client, SCHEDULES)
    assert (
        "No such task." in html and format_local_time(nth_tick(schedule, 1)) not in html
    )


def test_pause_resume_and_run_now_actions(admin_client):
    a, b = create_schedule(name="a"), create_schedule(name="b", args=[1])
    assert "2 schedules paused." in run_action(admin_client, "pause", a, b)
    assert Schedule.objects.get(name="a").paused_by == "admin"
    assert "0 schedules paused." in run_action(admin_client, "pause", a)
    assert "1 schedule resumed." in run_action(admin_client, "resume", a)
    html = run_action(admin_client, "run_now", a, b)
    job = Job.objects.get()
    assert (
        f"“a”: Job {job.pk} was dispatched."
    ) in html and "“b”: Arguments don" in html
    assert job.meta == {"run_by": "admin"}
    assert f"“a”: Job {job.pk} has not finished." in run_action(
        admin_client, "run_now", a
    )
    logged = LogEntry.objects.filter(object_id=a.pk).order_by("pk")
    assert [entry.change_message for entry in logged] == [
        "Paused.",
        "Resumed.",
        f"Run now: job {job.pk}.",
    ]


def test_last_jobs_are_linked(admin_client):
    schedule = create_schedule(ago=INTERVAL + HALF_INTERVAL)
    [job] = fire_schedule(schedule).jobs
    manual_job = JobFactory(schedule="s")
    JobFactory(schedule="other")
    Schedule.objects.update(last_job=manual_job.pk)
    html = page(admin_client, schedule_url(schedule))
    for linked_job in (job, manual_job):
        assert f'<a href="/admin/leasequeue/job/{linked_job.pk}/change/">' in html
    assert "manual" in html
    [link] = re.findall(r'href="([^"]*\?schedule=[^"]*)"', html)
    rows = admin_client.get(link).context["cl"].result_list
    assert {linked_job.pk for linked_job in rows} == {job.pk, manual_job.pk}
    assert format_local_time(nth_tick(schedule, 1)) in html
    assert len(page_queries(admin_client, SCHEDULES)) < 8


@pytest.mark.server
def test_recent_jobs_mix_manual_runs_and_ticks(admin_client):
    schedule = create_schedule()
    jobs = [
        JobFactory(schedule="s", tick=nth_tick(schedule, n) if n % 3 == 0 else None)
        for n in range(1, 20)
    ]
    JobFactory(schedule="other")
    html = page(admin_client, schedule_url(schedule))
    listed = re.findall(r'/job/(\d+)/change/"', html)
    assert listed == [str(job.pk) for job in reversed(jobs[-10:])]


@pytest.mark.server
@pytest.mark.parametrize(
    ("options", "has_run", "message", "history_length"),
    [
        ({"ttl": 3600}, True, "has finished, but still holds its dedup id.", 1),
        ({"until": "removed"}, True, "has finished, but still holds its dedup id.", 1),
        ({"ttl": 3600}, False, "has not finished.", 1),
        ({"replace": True}, False, "holds the dedup id, and takes over this run.", 2),
    ],
)
def test_run_now_says_why_it_added_no_job(
    admin_client, options, has_run, message, history_length
):
    schedule = create_schedule(every(hours=1, args=[1, 2], dedup=Dedup("d", **options)))
    run_action(admin_client, "run_now", schedule)
    if has_run:
        run_jobs()
    html = run_action(admin_client, "run_now", schedule)
    assert f"“s”: Job {Job.objects.get().pk} {message}" in html
    assert LogEntry.objects.count() == history_length


def get_buttons(html):
    return re.findall(r'form="leasequeue-actions" name="action" value="(\w+)"', html)


@pytest.mark.server
@pytest.mark.parametrize("origin", ["admin", "code"])
def test_buttons_act_and_return_to_the_page(admin_client, settings, origin):
    settings.USE_THOUSAND_SEPARATOR = True
    create_schedule(name="other")
    url = schedule_url(create_schedule(origin=origin, id=12345))
    html = page(admin_client, url)
    for action, buttons in (
        ("pause", ["run_now", "resume"]),
        ("run_now", ["run_now", "resume"]),
        ("resume", ["run_now", "pause"]),
    ):
        form = re.search(r'<form id="leasequeue-actions".*?</form>', html)[0]
        data = dict(re.findall(r'name="(\w+)"(?: value="(.*?)")?', form))
        response = admin_client.post(SCHEDULES, data | {"action": action}, follow=True)
        assert response.redirect_chain == [(url, 302)]
        html = response.content.decode()
        assert get_buttons(html) == buttons
    assert Job.objects.get().schedule == "s"
    assert [entry.object_id for entry in LogEntry.objects.all()] == ["12345"] * 3
    assert get_buttons(page(admin_client, f"{SCHEDULES}add/")) == []


@pytest.mark.parametrize(
    ("permission", "buttons"),
    [
        ("view_schedule", []),
        ("pause_schedule", ["pause"]),
        ("run_schedule", ["run_now"]),
    ],
)
def test_buttons_need_their_permissions(client, user, permission, buttons):
    grant_permissions(user, permission)
    assert get_buttons(page(client, schedule_url(create_schedule()))) == buttons


@pytest.mark.server
@pytest.mark.parametrize("name", [" ", "s ", " s", "s\N{NO-BREAK SPACE}"])
def test_new_name_with_outer_whitespace_is_refused(admin_client, name):
    schedule, why = create_schedule(), "begin or end with whitespace"
    assert why in form_errors(add_schedule(admin_client, name=name))
    response = admin_client.post(schedule_url(schedule), schedule_form_data(name=name))
    assert why in form_errors(response.content.decode())
    with pytest.raises(ValueError, match=why):
        Schedule.objects.put(name, "tests.tasks.fail", every(hours=1))
    with pytest.raises(CommandError, match=why):
        call_command(
            "jobs", "schedules", "put", name, "--task=tests.tasks.fail", "--every=1h"
        )
    assert Schedule.objects.get().name == "s"


@pytest.mark.server
def test_stored_name_may_keep_its_whitespace(admin_client):
    url = schedule_url(create_schedule(name="s "))
    assert admin_client.post(url, schedule_form_data(name="s ")).status_code == 302
    Schedule.objects.put("s ", "tests.tasks.fail", every(hours=1))
    assert Schedule.objects.get().task == "tests.tasks.fail"


@pytest.mark.server
def test_interval_needs_a_known_time_zone(admin_client):
    interval = {"kind": "every", "expression": "60"}
    html = add_schedule(admin_client, **interval, tz="Mars/Base")
    assert "is not a known time zone" in form_errors(html)
    assert not form_errors(add_schedule(admin_client, **interval))


def test_invalid_rows_render_with_markup_escaped(admin_client):
    bad = create_schedule(
        name=MARKUP,
        expression=MARKUP,
        tz="Mars",
        problem=MARKUP,
        skipped_why=MARKUP,
        args=[MARKUP],
    )
    for html in (page(admin_client, SCHEDULES), page(admin_client, schedule_url(bad))):
        assert MARKUP not in html and "&lt;b&gt;" in html


@pytest.mark.parametrize("origin", ["code", "admin"])
def test_bidi_override_in_arguments_is_escaped(admin_client, origin):
    schedule = create_schedule(every(hours=1, args=["a\u202eb", 2]), origin=origin)
    html = page(admin_client, schedule_url(schedule))
    assert "\u202e" not in html and r"a\u202eb" in html


def test_list_count_is_not_capped(admin_client, monkeypatch):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 1)
    create_schedule(name="a")
    create_schedule(name="b")
    assert admin_client.get(SCHEDULES).context["cl"].result_count == 2


def test_schedule_permissions(client, django_user_model):
    schedule = create_schedule(every(hours=1, args=[1, 2]))
    user = django_user_model.objects.create_user("ann", password="x", is_staff=True)
    client.force_login(user)
    page(client, SCHEDULES, 403)
    for name, actions in (
        ("view", set()),
        ("pause", {"pause", "resume"}),
        ("run", {"run_now"}),
    ):
        user.user_permissions.set([Permission.objects.get(codename=f"{name}_schedule")])
        html = page(client, SCHEDULES)
        assert set(re.findall(r'<option value="(\w+)"', html)) == actions
        page(client, f"{SCHEDULES}add/", 403)
        assert 'name="_save"' not in page(client, schedule_url(schedule))
