"""Tests for the list of tasks and the page of a task."""

import re
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest
from django.test import Client
from django.utils import timezone

from django_leasequeue.admin.tasks import task_pages
from django_leasequeue.admin.tasks.task_charts import Measure, build_task_charts
from django_leasequeue.models import RunCount
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.runs.run_stats import RunStats
from django_leasequeue.monitoring.runs.task_history import DAY, WEEK, TaskHistory
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import JOBS, get_job_page, page, page_queries
from tests.support.factories import JobFactory
from tests.support.run_counts import report_runs

TASKS, TASK = f"{JOBS}tasks/", f"{JOBS}task/"


def text_of(html):
    return " ".join(re.sub(r"<[^>]+>", " ", html).split())


def rows(client, query=""):
    body = page(client, TASKS + query).partition("<tbody>\n")[2]
    return [text_of(row) for row in re.findall(r"<tr>(.*?)</tr>", body, re.S)]


@pytest.fixture
def history():
    for hours_ago, seconds, wait in ((0, 3, 20), (30, 1.1, 2)):
        report_runs("slower", [seconds] * 10, hours_ago=hours_ago)
        report_runs("waiting", [0.1] * 30, hours_ago=hours_ago, wait=wait)
        report_runs("rare", [seconds * 100], hours_ago=hours_ago, outcome="failed")
    run_counts.merge_worker_reports("default")


def test_list_shows_the_task_that_got_slower_first(history, client, user):
    slower, waiting, rare, *idle = rows(client)
    assert slower.startswith("slower 2.9× slower 10 was 10 0 was 0 ▲ 3.1 s was 1.1 s")
    assert waiting.startswith("waiting waits 10× longer ")
    assert rare.startswith("rare too few runs 1 was 1 1 was 1 ") and "▲" not in rare
    assert "tests.tasks.add - 0 0 - - - -" in idle
    assert rows(client, "?period=week")[0].startswith("rare - 2 was 0 ")


def test_list_is_sorted_before_it_is_cut(history, admin_client, monkeypatch):
    monkeypatch.setattr(task_pages, "MAX_LISTED_TASKS", 1)
    for name, sorts in {
        "rare": ("failures", "run_p50", "run_p95"),
        "waiting": ("runs", "wait_p50", "wait_p95"),
    }.items():
        for sort in sorts:
            [row] = rows(admin_client, f"?sort={sort}")
            assert row.startswith(name), sort
    assert re.search(r"and \d+ more", page(admin_client, f"{TASKS}?sort=task"))


def test_task_page_shows_day_and_week_beside_the_period_before(history, client, user):
    response = client.get(TASK, {"name": "slower"})
    _, day, week = map(text_of, response.content.decode().split("<section"))
    assert "Runs 10 was 10" in day and "Run time, p95 3.1 s was 1.1 s" in day
    assert "2.9× slower" in day and "not fully covered" in day
    assert "this period lasts until" in day and "may be missing" not in day
    assert "Runs 20 was 0" in week and "× slower" not in week
    chart = response.context["sections"][0]["charts"][1]
    median = chart["panels"][1]
    assert median["axis_max"] == "4 s"
    assert median["path"].count("M") == median["line"].count("M") == 1
    cells = [row["cells"][1] for row in chart["rows"]]
    [current] = [n for n, cell in enumerate(cells) if cell["current"] == "3.1 s"]
    assert cells[current - 6]["previous"] == "1.1 s"


def test_rate_of_a_daily_task_is_not_rounded_to_zero(history, admin_client):
    assert "Runs per hour 0.04" in text_of(page(admin_client, f"{TASK}?name=rare"))


def test_registered_and_removed_tasks_both_have_a_page(admin_client):
    name = "gone &<b>"
    report_runs(name, [1])
    url = f"{TASK}?{urlencode({'name': name})}"
    removed = page(admin_client, url)
    assert "No task of this name" in removed and "<svg viewBox" in removed
    assert "<b>" not in removed and f"{JOBS}?{urlencode({'task': name})}" in removed
    idle = page(admin_client, f"{TASK}?name=tests.tasks.add")
    assert "No task of this name" not in idle and "No run was counted" in idle
    for html in (
        get_job_page(admin_client, JobFactory(task=name)),
        page(admin_client, f"{JOBS}dashboard/"),
        page(admin_client, TASKS),
    ):
        assert f'href="{url}"' in html


def test_links_lead_to_the_jobs_and_errors_of_the_task(admin_client):
    for name in ("wanted", "unrelated"):
        error = {"exception_class": f"shop.{name.title()}Error", "message": ""}
        JobFactory(failed=True, task=name, errors=[error])
    html = page(admin_client, f"{TASK}?name=wanted")
    jobs, errors = re.findall(r'href="([^"]+)">(?:Jobs|Errors) of this task', html)
    assert [job.task for job in admin_client.get(jobs).context["cl"].result_list] == [
        "wanted"
    ]
    html = page(admin_client, errors)
    assert "WantedError" in html and "UnrelatedError" not in html


def test_link_to_the_dispatch_form_needs_its_permission(client, user):
    link = f"{JOBS}dispatch/?task=tests.tasks.add"
    assert link not in page(client, f"{TASK}?name=tests.tasks.add")
    grant_permissions(user, "view_job", "dispatch_job")
    assert link in page(client, f"{TASK}?name=tests.tasks.add")
    assert "dispatch/?task=" not in page(client, f"{TASK}?name=removed")


def test_pages_explain_other_tasks_and_rough_times(admin_client):
    report_runs(run_counts.OVERFLOW_LABEL, [1])
    assert "times are rough" not in page(admin_client, TASKS)
    row = RunCount.objects.get()
    del row.counts[0][2]["fine"]
    row.save()
    for url in (TASKS, f"{TASK}?name=(other)"):
        html = page(admin_client, url)
        assert "stands for unknown tasks" in html and "Some times are rough" in html


def test_task_page_says_that_runs_are_counted_under_another_name(admin_client):
    report_runs(run_counts.OVERFLOW_LABEL, [1], queue=run_counts.OVERFLOW_LABEL)
    assert "may be missing" in page(admin_client, f"{TASK}?name=tests.tasks.add")


def test_charts_follow_a_change_of_the_clocks():
    """Berlin repeats the hour after 02:00 on 25 October 2026."""

    def build_chart(period, start):
        steps = [RunStats()] * 2 * period.step_count
        history = TaskHistory(period, start, start, None, [], steps, False)
        with timezone.override("Europe/Berlin"):
            return build_task_charts(history)[0]

    day = build_chart(DAY, datetime(2026, 10, 25, tzinfo=UTC))
    assert [row["time"] for row in day["rows"][:2]] == [
        "2026-10-25 02:00 CEST",
        "2026-10-25 02:00 CET",
    ]
    # A day's name is centred on its noon: 10 hours after the start, and then 25 more.
    week = build_chart(WEEK, datetime(2026, 10, 24, tzinfo=UTC))
    hour_width = (week["right"] - week["left"]) / 168
    assert [
        (label["text"], round((float(label["x"]) - week["left"]) / hour_width))
        for label in week["labels"][:2]
    ] == [("Sat", 10), ("Sun", 35)]


def test_only_the_backlog_reads_the_job_table(history, admin_client, monkeypatch):
    monkeypatch.setattr(task_pages, "_get_backlog_context", lambda jobs, urls: {})
    for url, count in ((TASKS, 3), (f"{TASK}?name=slower", 5)):
        queries = [
            sql for sql in page_queries(admin_client, url) if "leasequeue" in sql
        ]
        assert len(queries) == count and "leasequeue_job" not in "".join(queries)


def test_bad_requests_and_permission(admin_client, user):
    for url in (TASK, f"{TASK}?name=%00", f"{TASKS}?period=x", f"{TASKS}?sort=x"):
        page(admin_client, url, 400)
    user.user_permissions.clear()
    client = Client()
    client.force_login(user)
    for url in (TASKS, f"{TASK}?name=a"):
        page(client, url, 403)


@pytest.mark.parametrize(
    ("seconds", "label"),
    [
        (0, "1 ms"),
        (0.31, "400 ms"),
        (0.9, "1 s"),
        (45, "50 s"),
        (130, "3 min"),
        (9e4, "30 h"),
    ],
)
def test_time_axis_ends_at_a_round_duration(seconds, label):
    axis_max, text = Measure("time", "", len).get_axis(seconds)
    assert text == label and axis_max >= seconds
