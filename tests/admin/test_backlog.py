"""Tests for the backlog by task and share, in `jobs stats` and the admin."""

import json
import re
import shlex
from html import unescape
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models import F

from django_leasequeue.admin import base
from django_leasequeue.admin.job_list import job_range
from django_leasequeue.admin.jobs.job_admin import JobAdmin
from django_leasequeue.db import DatabaseNow
from django_leasequeue.management.actions import job_actions
from django_leasequeue.models import GroupWait, Job, LimitKey, Queue
from django_leasequeue.monitoring import backlog
from django_leasequeue.states import Blocked
from tests.admin.action_requests import confirm_action, request_action
from tests.admin.pages import JOBS, page
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim
from tests.support.many_jobs import insert_copies
from tests.support.query_plans import capture_query_plans

pytestmark = [pytest.mark.server, pytest.mark.spread, pytest.mark.django_db]
TASKS = f"{JOBS}tasks/"
HELD = {"blocked": Blocked.AWAITS_SLOT, "concurrency_key": "k", "concurrency_limit": 1}
IN_LINE = {"blocked": Blocked.AWAITS_TURN_IN_LINE, "limits": [["api", 1, 60]]}


def add(count, task, **values):
    insert_copies(JobFactory(task=task, **values), count - 1, using="default")


def run(*arguments):
    call_command("jobs", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def read(*options, key="tasks"):
    report = json.loads(run("stats", "--backlog", "--json", *options))
    return [tuple(entry.values())[:5] for entry in report[key]]


def get_commands(*options):
    lines = re.findall(r"manage.py jobs (.*)", run("stats", "--backlog", *options))
    return [*map(shlex.split, lines)]


def get_link(client, start):
    return unescape(re.search(rf'href="({JOBS}\?{start}&.*?)"', page(client, TASKS))[1])


@pytest.fixture
def low_limits(monkeypatch):
    monkeypatch.setattr(backlog, "MAX_COUNTED_JOBS", 40)
    # Among 1,000 jobs, whether an id is one in 500 would decide the estimate.
    monkeypatch.setattr(backlog, "SAMPLING_STEPS", (1, 25, 50))
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 20)
    monkeypatch.setattr(job_range, "MAX_INDEX_ENTRIES_READ", 40)
    monkeypatch.setattr(job_range, "MAX_SCANNED_ROWS", 100)


def test_small_backlog_is_counted_exactly(admin_client):
    assert run("stats", "--backlog") == "No pending jobs were found.\n"
    add(4, "a", share="<b>")
    add(3, "b", queue="mail", share="<b>")
    add(2, "a", run_at=DatabaseNow(3600))
    follower = JobFactory(task="c", blocked=Blocked.AWAITS_GROUP)
    GroupWait.objects.create(job=follower, group="g")
    JobFactory(task="a", succeeded=True)
    Queue.objects.pause("mail")
    assert read() == [
        ("a", "default", "ready", 4, "exact"),
        ("b", "mail", "paused", 3, "exact"),
        ("a", "default", "scheduled", 2, "exact"),
        ("c", "default", "blocked", 1, "exact"),
    ]
    assert read("--queue=mail", "--queue=mail") == read()[1:2]
    assert read("--task=b", key="shares") == [("<b>", "mail", "paused", 3, "exact")]
    assert all("--task=b" in command for command in get_commands("--task=b"))
    assert "Use --limit" in run("stats", "--backlog", "--limit=1")
    html = page(admin_client, TASKS)
    assert "&lt;b&gt;" in html
    assert "from a sample" not in html + run("stats", "--backlog")


@pytest.mark.parametrize(
    ("position", "values"), [(0, {}), (1, {}), (2, {}), (1, HELD)], ids=str
)
def test_flood_is_found_wherever_it_stands(admin_client, low_limits, position, values):
    for part in range(3):
        if part == position:
            add(800, "flood", share="seven", **values)
        else:
            add(150, "other", **values)
    for key, expected in (("tasks", "flood"), ("shares", "seven")):
        name, _, _, count, accuracy = read(key=key)[0]
        assert (name, count, accuracy) == (
            expected,
            pytest.approx(800, 0.2),
            "estimate",
        )
    assert "from a sample" in run("stats", "--backlog")
    assert "from a sample" in page(admin_client, TASKS)
    for start in ("task=flood", "share=seven"):
        url = get_link(admin_client, start)
        job = admin_client.get(url).context["cl"].result_list[0]
        html = request_action(admin_client, "cancel", job, url=url, select_across="1")
        confirm_action(admin_client, html, url)
    cancelled = Job.objects.filter(status="cancelled")
    assert [job.task for job in cancelled] == ["flood"] * 40


def test_few_jobs_before_a_flood_are_listed(admin_client, low_limits):
    job = JobFactory(task="rare")
    add(1000, "flood")
    assert "--backlog" in run("stats")
    assert read()[1] == ("rare", "default", "ready", 1, "at_least")
    response = admin_client.get(get_link(admin_client, "task=rare"))
    assert [*response.context["cl"].result_list] == [job]


def test_single_sampled_jobs_are_not_extrapolated(low_limits):
    add(200, "a")
    Job.objects.update(share=F("id"))
    assert {entry[3:] for entry in read(key="shares")} == {(1, "at_least")}


@pytest.mark.parametrize("values", [{}, HELD, IN_LINE], ids=["ready", "key", "rate"])
def test_flood_is_found_however_many_jobs_came_later(low_limits, values):
    add(50, "other", **values)
    add(800, "flood", **values)
    Job.objects.filter(pk=JobFactory(succeeded=True).pk).update(id=F("id") + 10**9)
    name, _, _, count, _ = read()[0]
    assert (name, count) == ("flood", pytest.approx(800, 0.2))


def test_sample_follows_no_rotation_of_tasks(low_limits):
    add(1000, "even")
    Job.objects.alias(rest=F("id") % 2).filter(rest=1).update(task="odd")
    assert [entry[3] for entry in read()] == [pytest.approx(500, 0.25)] * 2


def test_jobs_beyond_the_last_sample_are_admitted(low_limits, monkeypatch):
    monkeypatch.setattr(backlog, "SAMPLING_STEPS", (1, 5))
    add(1000, "flood")
    assert read()[0][3:] == (pytest.approx(200, 0.2), "at_least")


@pytest.mark.parametrize(("state", "count"), [("ready", 1), (None, 2)])
def test_state_can_be_a_keyword_of_call_command(state, count):
    JobFactory()
    JobFactory(run_at=DatabaseNow(3600))
    call_command("jobs", "cancel", "--queue=default", "--yes", state=state)
    assert Job.objects.filter(status="cancelled", run_at__lte=DatabaseNow()).exists()
    assert Job.objects.filter(status="cancelled").count() == count


@pytest.mark.parametrize("position", range(4))
def test_printed_commands_change_only_the_due_jobs_of_the_flood(position):
    flood = {"task": "flood", "share": "-it's 7"}
    due = [JobFactory(**flood), JobFactory(**flood, **HELD)]
    add(5, **flood, run_at=DatabaseNow(86400))
    JobFactory(**flood, queue="mail")
    JobFactory(task="other")
    result = json.loads(run(*get_commands()[position], "--yes", "--json"))
    assert result["cancelled" if position % 2 else "changed"] == [job.pk for job in due]


def test_commands_name_the_database():
    entry = backlog.BacklogEntry("a", "q", "ready", 40_000, "estimate")
    for command in backlog.build_commands("task", [entry], "other"):
        assert command.endswith("--state=paused --database=other")


def test_page_counts_only_the_jobs_of_the_admins_queryset(admin_client, monkeypatch):
    JobFactory(share="tenant7")
    JobFactory(share="tenant8")
    jobs = Job.objects.filter(share="tenant7")
    monkeypatch.setattr(JobAdmin, "has_summary_permission", lambda *args: True)
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda self, request: jobs)
    assert set(re.findall(r"tenant\d", page(admin_client, TASKS))) == {"tenant7"}


@pytest.mark.skipif(connection.vendor != "sqlite", reason="Concerns SQLite's planner.")
def test_jobs_with_known_ids_are_not_searched_in_their_whole_queue(admin_client):
    add(200, "a")
    with capture_query_plans("default") as statements:
        page(admin_client, f"{JOBS}?task=a&queue=default&status__exact=pending")
        run("cancel", "--queue=default", "--yes")
    plans = [one.plan for one in statements if '"id" IN' in one.sql]
    assert plans
    assert not [plan for plan in plans if "(queue=?)" in plan]


def test_own_actions_can_write_through_the_lists_queryset(admin_client):
    add(2, "a")
    jobs = admin_client.get(get_link(admin_client, "task=a")).context["cl"].queryset
    assert jobs.update(priority=1) == jobs.filter(steps=None).update(priority=2) == 2
    assert (jobs | Job.objects.filter(task="b")).count() == 2
    jobs.delete()
    assert not Job.objects.exists()


def test_commands_name_the_task_of_the_top_row():
    add(3, "top")
    add(2, "other")
    add(2, "other", **HELD)
    assert "--task=top" in get_commands()[0]


@pytest.mark.parametrize(("count", "cancelled"), [(5, 5), (2, 4)])
def test_first_command_names_a_share_that_makes_up_the_flood(count, cancelled):
    add(count, "a", share="seven")
    add(2, "a", share="eight")
    add(3, "receipt", share="seven")
    assert run(*get_commands()[1], "--yes") == f"Cancelled: {cancelled} jobs.\n"


def test_postponing_survives_a_pause_and_says_how_to_find_the_jobs():
    add(2, "a")
    postpone, cancel = get_commands()
    Queue.objects.pause("default")
    assert "--status=pending" in run(*postpone, "--yes")
    cancel = [word for word in cancel if not word.startswith("--state")]
    assert run(*cancel, "--status=pending", "--yes") == "Cancelled: 2 jobs.\n"


def test_jobs_that_ran_meanwhile_are_not_called_missing(monkeypatch, capsys):
    add(2, "a")
    monkeypatch.setattr(job_actions, "_ask_for_confirmation", lambda *_: claim())
    with pytest.raises(CommandError, match="not changed"):
        call_command("jobs", *get_commands()[0])
    assert "a worker ran them" in capsys.readouterr().out


def test_paused_keys_are_read_once():
    LimitKey.objects.pause("k")
    add(2, "a", **HELD)
    with capture_statements() as statements:
        entries, _ = backlog.read_backlog(Job.objects.all())
    assert [entry.state for entry in entries["task"]] == ["paused"]
    reads = [sql for sql in statements if "leasequeue_job" not in sql]
    assert sum("leasequeue_limitkey" in sql for sql in reads) == 1
