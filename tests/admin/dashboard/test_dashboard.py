"""Tests for the dashboard: content, permissions, pausing queues and query counts."""

import json
import re
from datetime import timedelta
from html import unescape

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.db import OperationalError
from django.test import Client
from django.urls import path
from django.utils.html import strip_tags

from django_leasequeue import db, monitoring
from django_leasequeue.admin import JobAdmin
from django_leasequeue.admin.dashboard import dashboard
from django_leasequeue.admin.queues import queue_rows
from django_leasequeue.db import DatabaseNow, database_now
from django_leasequeue.jobs.thread_usage import ThreadUsage
from django_leasequeue.models import Job, Queue, RunCount, Schedule, Tally
from django_leasequeue.monitoring import current
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.monitoring.trends import floor_to_minute, record_minute_counts
from django_leasequeue.states import Blocked
from django_leasequeue.views import MetricsView
from tests.admin.pages import JOBS, QUEUES, WORKERS, page, page_queries
from tests.browser import shop
from tests.support.factories import JobFactory, make_worker

DASHBOARD = f"{JOBS}dashboard/"
REGION = f"{DASHBOARD}?region"
MARKUP = "<script>alert('&')</script>"
custom_site = admin.AdminSite(name="backstage")
custom_site.register(Job, JobAdmin)
urlpatterns = [path("back/", custom_site.urls), path("admin/", admin.site.urls)]


def make_schedule(name="nightly", **values):
    return Schedule.objects.create(
        **{
            "name": name,
            "task": "tests.tasks.add",
            "kind": "every",
            "expression": "600",
            "created_at": DatabaseNow(-900),
            "since": DatabaseNow(-900),
            "last_tick": DatabaseNow(-300),
            "next_tick": DatabaseNow(300),
            **values,
        }
    )


def section_rows(html, section):
    """Return the text of each table row in a dashboard section."""
    part = html.partition(f'<h2 id="leasequeue-{section}"')[2].partition("</section>")[
        0
    ]
    matches = re.findall(r"<tr>(.*?)</tr>", part.partition("<tbody>")[2], re.S)
    return [" ".join(re.sub(r"<[^>]+>", " ", row).split()) for row in matches]


def summary_tiles(html):
    matches = re.findall(r"<dt>(.*?)</dt><dd>(.*?)</dd>", html)
    return {label: strip_tags(value) for label, value in matches}


def post(client, verb, queue, **extra):
    data = {"verb": verb, "queue": queue}
    return client.post(DASHBOARD, data, **extra)


@pytest.fixture
def user(client, django_user_model):
    """Log in a staff user and return a function that grants them permissions."""
    staff_user = django_user_model.objects.create_user(
        "ann", password="x", is_staff=True
    )
    client.force_login(staff_user)

    def may(*names):
        staff_user.user_permissions.add(*Permission.objects.filter(codename__in=names))

    return may


# --- Content


def test_empty_dashboard(admin_client):
    html = page(admin_client, DASHBOARD)
    for text in (
        "There are no pending or running jobs, and no paused queues.",
        "No worker is running, and none has vanished in the last day.",
        "There are no schedules.",
        "leasequeue/dashboard.js",
        "leasequeue-warnings",
        "All times are in America/St_Johns.",
    ):
        assert text in html
    assert summary_tiles(html)["Ready"] == summary_tiles(html)["Live workers"] == "0"
    assert "leasequeue-well" not in html
    make_worker()
    assert "leasequeue-well" in page(admin_client, DASHBOARD)


def test_busy_threads_of_live_workers(admin_client):
    make_worker(name="a", **ThreadUsage(4, 3, 10, 0)._asdict())
    make_worker(name="b", **ThreadUsage(2, 2, 10, 0)._asdict())
    make_worker(
        name="gone", last_seen_at=DatabaseNow(-99), **ThreadUsage(8, 8, 8, 8)._asdict()
    )
    assert summary_tiles(page(admin_client, DASHBOARD))["Busy threads"] == "5 of 6"
    make_worker(name="released")
    tiles = summary_tiles(page(admin_client, DASHBOARD))
    assert tiles["Busy threads"] == "5 of 6, others unknown"
    for url in (DASHBOARD, WORKERS):
        html = page(admin_client, url)
        assert ">3 of 4<" in html and ">unknown<" in html and "8 of 8" not in html


def test_queue_table_and_summary_tiles(admin_client):
    JobFactory.create_batch(2, queue="mail", run_at=DatabaseNow(-121))
    JobFactory(queue="mail", scheduled=True)
    JobFactory(queue="mail", blocked=1, concurrency_key="a")
    JobFactory(queue="mail", leased=True)
    JobFactory(queue="post")
    Queue.objects.pause("post", by="ann", reason="Out of stamps.")
    make_worker(queues=["mail"])
    html = page(admin_client, DASHBOARD)
    mail, post = section_rows(html, "queues")
    assert mail == "mail 2 2 minutes 3 1 1 1 open Pause"
    assert re.fullmatch(
        r"post - - 1 0 0 0 paused by ann, \S+ \S+ \S+: Out of stamps. Resume", post
    )
    assert summary_tiles(html) == {
        "Ready": "2",
        "Oldest ready": "2 minutes",
        "Blocked": "1",
        "Retrying": "0",
        "Running": "1",
        "Live workers": "1",
        "Busy threads": "unknown",
        "Still failed, last hour": "0",
    }


def test_tile_counts_the_jobs_that_wait_for_a_retry(admin_client, monkeypatch):
    def get_count():
        return summary_tiles(page(admin_client, DASHBOARD))["Retrying"]

    JobFactory.create_batch(3, scheduled=True)
    JobFactory(attempts=1)
    assert get_count() == "0"
    with monkeypatch.context() as patch:
        patch.setattr(dashboard, "MAX_JOB_COUNT", 1)
        assert get_count() == "none found"
    for queue in ("default", "mail", "post"):
        JobFactory(scheduled=True, attempts=1, queue=queue)
    Queue.objects.pause("post")
    assert get_count() == "3"


def test_each_count_links_to_matching_jobs(admin_client):
    before = floor_to_minute(database_now("default")) - timedelta(minutes=2)
    JobFactory(succeeded=True, created_at=before, finished_at=before)
    JobFactory(
        succeeded=True, created_at=DatabaseNow(9000), finished_at=DatabaseNow(9000)
    )
    Tally.objects.create(minute=before, succeeded=1, dispatched=1)
    # This job finished in a minute that has no Tally row yet.
    JobFactory(
        succeeded=True,
        created_at=DatabaseNow(9000),
        finished_at=before + timedelta(minutes=1),
    )
    for queue in ("mail", "a&b", "held"):
        make_worker(name=queue, queues=[queue])
        for values in (
            {},
            {"scheduled": True},
            {"blocked": 1, "concurrency_key": "k"},
            {"blocked": Blocked.NOT_BLOCKED_WITH_LIMITS, "limits": []},
            {"blocked": Blocked.AWAITS_TURN_IN_LINE, "limits": []},
            {"leased": True},
            {"failed": True},
            {"failed": True, "task": "other"},
            {"failed": True, "finished_at": DatabaseNow(-4000)},
        ):
            JobFactory(queue=queue, created_at=DatabaseNow(9000), **values)
    make_worker(last_seen_at=DatabaseNow(-100))
    Queue.objects.pause("held")
    html = page(admin_client, DASHBOARD)
    links = re.findall(r'<a href="([^"]+\?[^"]+)"[^>]*>(\d+)</a>', html)
    assert len(links) == 32
    for url, count in links:
        listed = admin_client.get(unescape(url)).context["cl"]
        assert len(listed.result_list) == int(count), url


def test_warning_links_to_affected_jobs(admin_client):
    make_worker(name="killed", last_seen_at=DatabaseNow(-100))
    job = JobFactory(leased=True, worker="killed")
    JobFactory(leased=True, worker="other")
    html = page(admin_client, DASHBOARD)
    [url] = re.findall(r'still holds 1 job[^<]*<a href="([^"]+)"', html)
    assert list(admin_client.get(unescape(url)).context["cl"].result_list) == [job]


def test_worker_page_lists_running_jobs_first(client, user):
    url = f"{WORKERS}{make_worker(name='a').pk}/change/"
    job = JobFactory(leased=True, worker="a", last_attempted_at=DatabaseNow(-5340))
    JobFactory(leased=True, worker="b")
    JobFactory(succeeded=True, worker="a")
    user("view_worker")
    assert "Running jobs" not in page(client, url)
    user("view_job")
    html = page(client, url).partition("field-name")[0]
    assert section_rows(html, "runs") == [
        f"{job.pk} tests.tasks.add default 1 h 29 min"
    ]


def test_problems_are_listed_first(admin_client):
    JobFactory(queue="mail")
    make_schedule(next_tick=DatabaseNow(-961))
    html = page(admin_client, DASHBOARD)
    problems = html.partition('class="leasequeue-problems"')[2].partition("</ul>")[0]
    assert "has ready jobs, but no live worker serves it." in problems
    assert "its tick is overdue by 16 minutes" in problems
    assert section_rows(html, "queues")[0].endswith("no worker Pause")
    assert "leasequeue-well" not in html


def test_worker_table_shows_running_jobs(admin_client):
    """Unresponsive workers come first, including one that has a job but no Worker row."""
    make_worker(name="a", queues=["mail"])
    make_worker(name="b", queues=["*"], last_seen_at=DatabaseNow(-181))
    job = JobFactory(leased=True, worker="a", last_attempted_at=DatabaseNow(-121))
    JobFactory.create_batch(5, leased=True, worker="a")
    lost = JobFactory(expired=True, worker="z")
    gone, silent, live = section_rows(page(admin_client, DASHBOARD), "workers")
    assert gone.startswith(f"z no longer listed - - - #{lost.pk} tests.tasks.add for ")
    assert gone.endswith("lease expired")
    assert silent == "b dead or unreachable 3 minutes ago - * -"
    assert re.match(
        rf"a live \d+ seconds ago unknown mail #{job.pk} tests.tasks.add for 2 minutes",
        live,
    )
    assert live.endswith("and 1 more")


def test_failure_table(admin_client):
    """Failures are grouped by queue and task and show the latest failed job.

    The error message is omitted because it may contain job arguments.
    """
    JobFactory.create_batch(2, queue="mail", failed=True)
    last = JobFactory(queue="mail", failed=True, finished_at=DatabaseNow(60))
    other = JobFactory(
        queue="post", failed=True, errors=[], finished_at=DatabaseNow(-181)
    )
    JobFactory(task="old", failed=True, finished_at=DatabaseNow(-4000))
    html = page(admin_client, DASHBOARD)
    assert section_rows(html, "failures") == [
        f"tests.tasks.add mail 3 #{last.pk} ValueError 0 seconds ago",
        f"tests.tasks.add post 1 #{other.pk} 3 minutes ago",
    ]
    assert "as asked" not in html
    assert summary_tiles(html)["Still failed, last hour"] == "4"


def test_wait_and_run_times(admin_client):
    """The slowest task comes first, even if it hasn't run in the last hour."""
    slow, quick = run_counts.RunStats(), run_counts.RunStats()
    slow.record_run("succeeded", 2, 200)
    quick.record_run("succeeded", 20, 0.04)
    run_counts.RunCountReport("default", {("default", "slow"): slow}).save()
    RunCount.objects.update(start=DatabaseNow(-9000))
    run_counts.RunCountReport("default", {("default", "quick"): quick}).save()
    assert section_rows(page(admin_client, DASHBOARD), "times") == [
        "slow - / - - / - 2.1 s / 2.1 s 190 s / 190 s",
        "quick 21 s / 21 s 41 ms / 41 ms 21 s / 21 s 41 ms / 41 ms",
    ]


def test_schedule_table(admin_client):
    """Overdue and broken schedules are listed first."""
    make_schedule()
    make_schedule("idle", paused_at=DatabaseNow(), paused_by="ann", next_tick=None)
    make_schedule("stuck", problem="No such task.", next_tick=DatabaseNow(30))
    make_schedule("late", next_tick=DatabaseNow(-181))
    late, stuck, nightly, idle = section_rows(
        page(admin_client, DASHBOARD), "schedules"
    )
    assert late.startswith("late overdue for 3 minutes every 600 s ")
    assert stuck.startswith("stuck broken No such task. every 600 s ")
    assert nightly.startswith("nightly active every 600 s ")
    assert idle.startswith("idle paused by ann every 600 s - ")


def test_cron_schedule_shows_non_default_time_zone(admin_client, settings):
    line = {"kind": "cron", "expression": "0 7 * * *"}
    make_schedule("abroad", tz="Asia/Tokyo", **line)
    make_schedule("here", tz=settings.TIME_ZONE, **line)
    abroad, here = section_rows(page(admin_client, DASHBOARD), "schedules")
    assert "0 7 * * * Asia/Tokyo" in abroad and settings.TIME_ZONE not in here


def test_ids_have_no_thousand_separator(admin_client, settings):
    """Ids are displayed unformatted so that users can search for them."""
    settings.USE_THOUSAND_SEPARATOR = True
    JobFactory(pk=1_234_567, leased=True, worker="a")
    JobFactory(pk=1_234_568, failed=True)
    make_schedule(last_job=1_234_569)
    html = page(admin_client, DASHBOARD)
    assert all(f">#{pk}<" in html for pk in (1_234_567, 1_234_568, 1_234_569))


def test_charts(admin_client):
    """The last hour and day are shown as SVG charts and as tables.

    A placeholder is shown until a worker has recorded counts.
    """
    assert page(admin_client, DASHBOARD).count("No data yet") == 4
    before = floor_to_minute(database_now("default")) - timedelta(minutes=2)
    Tally.objects.create(minute=before, succeeded=1234, failed=5)
    html = page(admin_client, DASHBOARD)
    assert strip_tags(html).count("1,234 succeeded, 5 failed, 0 cancelled.") == 4
    assert html.count('role="img"') == 2
    assert html.count('class="leasequeue-bar-succeeded"') == 2
    assert html.count('class="leasequeue-bar-failed" d="M') == 2
    assert "Counted once a minute, up to" in html


def test_tile_and_chart_say_which_failures_they_count(admin_client):
    retried, deleted, *_ = JobFactory.create_batch(
        5, failed=True, finished_at=DatabaseNow(-600)
    )
    record_minute_counts(Job.objects.all(), Tally.objects.all())
    Job.objects.filter(pk=retried.pk).retry()
    Job.objects.filter(pk=deleted.pk).delete()
    JobFactory(failed=True)  # No worker has counted this minute yet.
    html = page(admin_client, DASHBOARD)
    assert summary_tiles(html)["Still failed, last hour"] == "4"
    table, _, charts = strip_tags(html).partition("Throughput")
    assert "Failed in the last hour, and not retried or deleted since" in table
    note, found, _ = charts.partition("0 succeeded, 5 failed")
    assert found and "Retrying or deleting a job that has been counted" in note


def test_data_of_the_screenshots_is_consistent():
    shop.create_rows()
    overview = monitoring.overview("default", dashboard.FAILURE_WINDOW_SECONDS)
    failed = sum(bar.failed for bar in overview.history.hour)
    assert failed == overview.figures.failed == 3


def test_truncated_tables_show_omitted_count(admin_client, monkeypatch):
    monkeypatch.setattr(current, "MAX_QUEUES", 1)
    for name in ("WORKERS", "SCHEDULES", "FAILING_TASKS"):
        monkeypatch.setattr(dashboard, f"MAX_SHOWN_{name}", 1)
    monkeypatch.setattr(current, "MAX_JOB_COUNT", 2)
    for module in (dashboard, queue_rows):
        monkeypatch.setattr(module, "MAX_JOB_COUNT", 2)
    for name in ("a", "b", "c"):
        JobFactory.create_batch(3, queue=name)
        JobFactory(queue=name, failed=True)
        make_worker(name=name)
        make_schedule(name)
    html = page(admin_client, DASHBOARD)
    assert html.count("and 2 more") == 4
    assert section_rows(html, "queues")[0].startswith("a 2 or more ")
    assert summary_tiles(html)["Ready"] == "2 or more"


def test_markup_is_escaped(admin_client):
    JobFactory(queue=MARKUP, task=MARKUP, worker=MARKUP, leased=True)
    JobFactory(queue=MARKUP, task=MARKUP * 4, failed=True)
    make_worker(name=MARKUP, queues=[MARKUP])
    make_schedule(MARKUP, problem=MARKUP, paused_by=MARKUP)
    Queue.objects.pause(MARKUP, by=MARKUP, reason=MARKUP)
    html = page(admin_client, DASHBOARD)
    assert MARKUP not in html and "alert('&')" not in html
    assert "&lt;script&gt;" in html
    # The HTML of a truncated name must not end up in an attribute either.
    assert not re.search(r'data-key="[^"]*<', html)


def test_metrics_view_returns_dashboard_data(admin_user, rf):
    """The dashboard and MetricsView are built from the same overview."""
    JobFactory(queue="mail", leased=True, worker="w")
    JobFactory(queue="mail", failed=True)
    Queue.objects.pause("post", by="ann")
    make_schedule()
    overview = monitoring.overview("default").as_dict()
    request = rf.get("/")
    request.user = admin_user
    assert json.loads(MetricsView.as_view()(request).content).keys() == overview.keys()
    assert overview["running"][0]["worker"] == "w"
    assert overview["last_failures"][0]["exception_class"] == "builtins.ValueError"
    assert overview["schedules"][0]["name"] == "nightly"
    assert {q["name"]: q["paused_by"] for q in overview["queues"]} == {
        "mail": "",
        "post": "ann",
    }


def test_refresh_region_is_html_fragment(admin_client):
    """The dashboard's JavaScript fetches only the part of the page that changes."""
    JobFactory(queue="mail")
    html = page(admin_client, REGION)
    assert "<html" not in html and "<script" not in html
    assert section_rows(html, "queues") == section_rows(
        page(admin_client, DASHBOARD), "queues"
    )
    assert "csrfmiddlewaretoken" in html
    assert f'action="{DASHBOARD}"' in html


# --- Navigation


def test_admin_pages_link_to_dashboard(admin_client):
    for url in ("/admin/", "/admin/leasequeue/", JOBS, QUEUES):
        assert f'href="{DASHBOARD}">Dashboard</a>' in page(admin_client, url)


@pytest.mark.core
@pytest.mark.parametrize("route", ["", "dashboard/", "errors/", "groups/", "tasks/"])
def test_sidebar_highlights_only_the_current_page(admin_client, route):
    html = page(admin_client, JOBS + route)
    sidebar = html.partition('id="nav-sidebar"')[2].partition("</nav>")[0]
    assert re.findall(r'href="([^"]*)" aria-current', sidebar) == [JOBS + route]
    assert sidebar.count("current-model") == 1
    [jobs_url] = re.findall(r'href="([^"]*)"[^>]*>Jobs<', sidebar)
    assert jobs_url.removesuffix("?") == JOBS


@pytest.mark.urls("tests.admin.dashboard.test_dashboard")
def test_sidebar_highlights_jobs_if_the_page_has_no_entry(admin_client):
    html = page(admin_client, "/back/leasequeue/job/dashboard/")
    assert 'class="model-job current-model"' in html


def test_dashboard_has_the_same_buttons_as_other_pages(admin_client):
    for url in (DASHBOARD, JOBS, WORKERS, f"{JOBS}errors/", "/admin/leasequeue/"):
        labels = re.findall(
            r'leasequeue-tool"><a [^>]*>(.*?)<', page(admin_client, url)
        )
        assert (
            ", ".join(labels)
            == "Dashboard, Jobs, Errors, Tasks, Limits, Groups, Start a task"
        )


@pytest.mark.parametrize("model", ["queue", "worker", "schedule"])
def test_section_links_to_its_list_if_the_user_may_view_it(client, user, model):
    """A phone has no sidebar that would lead there."""
    link = f'href="/admin/leasequeue/{model}/"'
    user("view_job")
    assert link not in page(client, REGION)
    user(f"view_{model}")
    assert link in page(client, REGION)


def test_admin_index_links_to_pages_without_a_model(client, user):
    pages = {"errors": "Errors", "groups": "Job groups", "tasks": "Tasks"}
    links = [f'href="{JOBS}{name}/">{label}</a>' for name, label in pages.items()]
    user("view_queue")
    assert not any(link in page(client, "/admin/") for link in links)
    user("view_job")
    html = page(client, "/admin/")
    assert all(link in html for link in links)


@pytest.mark.urls("tests.admin.dashboard.test_dashboard")
def test_dashboard_on_custom_site(admin_client):
    """On a site that registers only Job, the dashboard doesn't link to other models."""
    JobFactory(queue="mail", leased=True, worker="w")
    make_worker(name="w")
    make_schedule()
    for url in ("/back/leasequeue/", "/back/leasequeue/job/"):
        assert 'href="/back/leasequeue/job/dashboard/"' in page(admin_client, url)
    html = page(admin_client, "/back/leasequeue/job/dashboard/")
    assert 'href="/admin' not in html
    assert 'href="/back/leasequeue/job/?queue=mail"' in html
    response = admin_client.post(
        "/back/leasequeue/job/dashboard/", {"verb": "pause", "queue": "mail"}
    )
    assert response["Location"] == "/back/leasequeue/job/dashboard/"


# --- Permissions


def test_viewing_requires_view_job_permission(client, user):
    assert Client().get(DASHBOARD).status_code == 302
    assert client.get(DASHBOARD).status_code == 403
    user("view_queue")
    assert client.get(DASHBOARD).status_code == 403
    assert "Dashboard" not in page(client, QUEUES)
    user("view_job")
    html = page(client, DASHBOARD)
    assert "csrfmiddlewaretoken" not in html.partition('<div id="content-main">')[2]
    assert f'href="{DASHBOARD}"' in page(client, QUEUES)


def test_pausing_requires_pause_queue_permission(client, user):
    JobFactory(queue="mail")
    user("view_job")
    assert post(client, "pause", "mail").status_code == 403
    assert ">Pause</button>" not in page(client, DASHBOARD)
    user("pause_queue")
    assert ">Pause</button>" in page(client, DASHBOARD)
    html = post(client, "pause", "mail", follow=True).content.decode()
    assert "Paused “mail”." in html
    assert Queue.objects.get().paused_by == "ann"
    assert ">Resume</button>" in html
    html = post(client, "pause", "mail", follow=True).content.decode()
    assert "Already paused for at least as long: “mail”." in html
    post(client, "resume", "mail")
    assert (
        "was already in that state" in post(client, "resume", "mail", follow=True).text
    )
    assert not Queue.objects.paused().exists()
    logged = LogEntry.objects.order_by("pk").values_list("object_id", "change_message")
    assert list(logged) == [("mail", "Paused."), ("mail", "Resumed.")]


def test_pausing_asks_for_reason(admin_client):
    response = admin_client.post(DASHBOARD, {"ask": "", "queue": "mail"})
    assert b'name="reason"' in response.content and not Queue.objects.exists()
    admin_client.post(
        DASHBOARD, dict(response.context["hidden_fields"], reason="Down.")
    )
    assert Queue.objects.paused().get(name="mail").reason == "Down."


def test_pause_permission_without_view_permission_is_denied(client, user):
    user("pause_queue")
    assert post(client, "pause", "mail").status_code == 403
    assert not Queue.objects.exists()


@pytest.mark.parametrize(
    ("verb", "queue"),
    [("pause", ""), ("pause", "a,b"), ("", "mail"), ("delete", "mail")],
)
def test_invalid_verb_or_queue_returns_400(admin_client, verb, queue):
    assert post(admin_client, verb, queue).status_code == 400
    assert not Queue.objects.exists()


def test_pausing_requires_csrf_token(admin_client, admin_user):
    csrf_client = Client(enforce_csrf_checks=True)
    csrf_client.force_login(admin_user)
    assert post(csrf_client, "pause", "mail").status_code == 403
    assert not Queue.objects.exists()


# --- Queries


def test_query_count_is_constant(admin_client, monkeypatch):
    """The dashboard runs a fixed number of read-only queries, regardless of the data."""
    # The queries for an old snapshot depend on the other sessions of the server.
    monkeypatch.setattr(db, "get_oldest_snapshot_holder", lambda using: None)
    counts = set()
    for number in range(3):
        for name in "abc"[: number + 1]:
            label = f"{name}{number}"
            JobFactory(queue=label)
            JobFactory(queue=label, task=name, failed=True)
            JobFactory.create_batch(2, queue=label, leased=True, worker=label)
            JobFactory(queue=label, blocked=1, concurrency_key=label)
            make_worker(name=label)
            make_schedule(label)
        Queue.objects.pause(f"paused {number}")
        queries = page_queries(admin_client, REGION)
        counts.add(len(queries))
        for sql in queries:
            assert sql.split()[0] in ("SELECT", "WITH", "PRAGMA"), sql
            assert "FOR UPDATE" not in sql
    assert counts == {39}


def test_database_error_returns_503(admin_client, caplog, monkeypatch):
    page(admin_client, DASHBOARD)

    def refused(*args, **kwargs):
        raise OperationalError("gone")

    monkeypatch.setattr("django_leasequeue.admin.dashboard.dashboard.overview", refused)
    for url in (DASHBOARD, REGION):
        response = admin_client.get(url)
        assert response.status_code == 503
        assert "database query failed" in response.content.decode()
    assert "Could not load the dashboard" in caplog.text
