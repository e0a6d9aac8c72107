"""Tests for how the job list limits its reads, with and without a usable index."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connection

from django_leasequeue import db
from django_leasequeue.admin import JobAdmin, base
from django_leasequeue.admin.job_list import job_filters, job_range
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import GroupWait, Job
from tests.admin.pages import (
    JOBS,
    limit_search_to_one_batch,
    listed_ids,
    page,
    page_queries,
    patch_monitoring_limits,
)
from tests.support.factories import JobFactory
from tests.support.many_jobs import analyze, insert_copies
from tests.support.query_plans import capture_query_plans

SMALL_LIMITS = {
    (job_range, "MAX_EXAMINED_JOBS"): 100,
    (job_range, "MAX_SCANNED_ROWS"): 100,
    (base, "MAX_LISTED_JOBS"): 100,
    (job_range, "MAX_INDEX_ENTRIES_READ"): 100,
}


@pytest.fixture
def small_scan_limit(monkeypatch):
    """Limit the list to scanning two jobs when no index applies."""
    monkeypatch.setattr(job_range, "MAX_SCANNED_ROWS", 2)


# --- Indexed filters find jobs of any age


def test_indexed_filters_find_jobs_beyond_scan_limit(admin_client, small_scan_limit):
    """An old job is found by an indexed filter, however many newer jobs there are."""
    jobs = {
        "status__exact=pending": JobFactory(priority=7),
        "status__exact=pending&queue=alone": JobFactory(queue="alone", suspect=1),
        "status__exact=running": JobFactory(leased=True),
        "status__exact=failed": JobFactory(failed=True),
        "status__exact=cancelled&queue=mail": JobFactory(cancelled=True, queue="mail"),
        "task=shop.seldom": JobFactory(task="shop.seldom", queue="mail"),
        "queue=q": JobFactory(queue="q", leased=True),
        "group=import": JobFactory(group="import"),
        "group=done&status__exact=succeeded": JobFactory(group="done", succeeded=True),
        "schedule=nightly": JobFactory(schedule="nightly", tick=DatabaseNow()),
        "task=shop.slot": JobFactory(task="shop.slot", blocked=1, concurrency_key="k"),
        "task=shop.after": JobFactory(task="shop.after", blocked=2),
    }
    GroupWait.objects.create(job=jobs["task=shop.after"], group="import")
    JobFactory.create_batch(3, succeeded=True, queue="other", task="other")
    for query, job in jobs.items():
        assert job.pk in listed_ids(admin_client, f"?{query}"), query
        assert "Searched" not in page(admin_client, f"{JOBS}?{query}"), query


def test_index_read_limit_keeps_most_recently_finished_jobs(
    admin_client, small_scan_limit, monkeypatch
):
    """The list shows the scanned jobs plus the last finished ones per queue and task."""
    monkeypatch.setattr(job_range, "MAX_INDEX_ENTRIES_READ", 4)
    ages = (timedelta(hours=hours) for hours in (9, 8, 7, 6))
    many = [JobFactory(failed=True, finished_at=DatabaseNow(-age)) for age in ages]
    one = JobFactory(failed=True, queue="mail")
    JobFactory.create_batch(2)
    query = "?status__exact=failed"
    # The limit allows two jobs for each of the two (queue, task) pairs. A third is read
    # to detect whether there are more.
    assert listed_ids(admin_client, query) == [
        one.pk,
        many[3].pk,
        many[2].pk,
        many[1].pk,
    ]
    assert "Searched 2 jobs" in page(admin_client, JOBS + query)
    assert listed_ids(admin_client, query + "&o=1")[:2] == [many[0].pk, many[1].pk]


def test_group_larger_than_list_limit(admin_client, monkeypatch):
    """Other filters apply only to the group's scanned jobs, and the page says so."""
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    old = JobFactory(group="import", failed=True)
    last, _ = JobFactory.create_batch(2, group="import")
    query = "?group=import&status__exact=failed"
    html = page(admin_client, JOBS + query)
    assert f"Searched 2 jobs, down to job {last.pk}." in html
    assert listed_ids(admin_client, query) == []
    further = admin_client.get(JOBS + query).context["cl"].continue_search_url
    assert listed_ids(admin_client, further) == [old.pk]
    assert "Searched" not in page(admin_client, JOBS + further)


# --- Unindexed filters scan a limited range and link to the next one


@pytest.mark.parametrize("order", ["", "&o=1"])
def test_every_job_is_reachable_by_continuation_links(
    admin_client, small_scan_limit, monkeypatch, order
):
    """The links cover all jobs, both with an unindexed filter and with no filter."""
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 3)
    monkeypatch.setattr(JobAdmin, "list_per_page", 2)
    jobs = [job.pk for job in JobFactory.create_batch(7, max_attempts=4)]
    expected = jobs if order else jobs[::-1]
    for query, step in (("?max_attempts__gt=3", 2), ("?e=1", 3)):
        seen, url = [], query + order
        while url:
            changelist = admin_client.get(JOBS + url).context["cl"]
            seen.append([job.pk for job in changelist.result_list])
            url = changelist.continue_search_url
        assert seen == [expected[n : n + 2] for n in range(0, 7, step)]


def test_list_reports_scanned_range(admin_client, small_scan_limit):
    """The list says how far it scanned and links to the next range and back to the start."""
    first, *_, last = JobFactory.create_batch(3)
    html = page(admin_client, JOBS + "?max_attempts__gt=3")
    assert f"Searched 2 jobs, down to job {last.pk - 1}." in html
    [url] = re.findall(r'href="([^"]*from=[^"]*)">Continue the search', html)
    html = page(admin_client, JOBS + url.replace("&amp;", "&"))
    assert "Searched" not in html
    assert "Back to the start" in html
    html = page(admin_client, JOBS + "?max_attempts__gt=3&o=1")
    assert f"Searched 2 jobs, up to job {first.pk + 1}." in html


@pytest.mark.parametrize("start", ["abc", "-1", str(2**70), "1.5"])
def test_invalid_from_parameter_redirects(admin_client, start):
    assert admin_client.get(f"{JOBS}?from={start}").status_code == 302


# --- Filters


def test_filter_choices_need_no_table_scan(admin_client, monkeypatch):
    """Filters offer registered tasks and existing schedules, and a group only if in the URL."""
    # All test modules together register more tasks than a filter lists.
    monkeypatch.setattr(job_filters, "MAX_FILTER_CHOICES", 10_000)
    job = JobFactory(group="import", task="no.longer.there")
    html = page(admin_client, JOBS)
    assert 'href="?task=tests.tasks.add"' in html
    assert "no.longer.there</a>" not in html.split("changelist-filter-header")[1]
    assert "By group" not in html
    html = page(admin_client, JOBS + "?group=import&task=no.longer.there")
    assert "By group" in html
    assert listed_ids(admin_client, "?group=import&task=no.longer.there") == [job.pk]
    for sql in page_queries(admin_client, JOBS):
        assert "DISTINCT" not in sql or "leasequeue_job" not in sql


def test_filter_pending_jobs_by_state(admin_client, small_scan_limit):
    """Every pending job has exactly one state and is found regardless of its age."""
    limits = [["api", 1, 60]]
    made = {
        "ready": [JobFactory(attempts=1), JobFactory(blocked=4, limits=limits)],
        "scheduled": [JobFactory(scheduled=True)],
        "retrying": [JobFactory(scheduled=True, attempts=1)],
        "blocked": [
            JobFactory(blocked=3, scheduled=True),
            JobFactory(blocked=1, concurrency_key="k"),
            JobFactory(blocked=5, limits=limits),
        ],
    }
    GroupWait.objects.create(job=made["blocked"][0], group="")
    JobFactory.create_batch(3, leased=True)
    for state, jobs in made.items():
        for more in ("", "&queue=default&task=tests.tasks.add&status=pending"):
            assert listed_ids(admin_client, f"?state={state}{more}&o=1") == [
                job.pk for job in jobs
            ]
    assert len(listed_ids(admin_client, "?status__exact=pending")) == 7
    assert listed_ids(admin_client, "?state=blocked&queue=other") == []
    assert listed_ids(admin_client, "?state=ready&status__exact=running") == []


def test_filter_by_finish_time(admin_client, small_scan_limit, settings):
    """The start is inclusive and the end exclusive; the dispatch time is irrelevant."""
    settings.TIME_ZONE = "Asia/Tokyo"
    one, two, three = (
        JobFactory(failed=True, finished_at=parse_utc(f"2026-03-05T0{hour}:00")).pk
        for hour in (1, 2, 3)
    )
    JobFactory.create_batch(3)
    for query, ids in {
        "ended_since=2026-03-05T02:00Z": [three, two],
        "ended_since=&ended_until=2026-03-05T02:00%2B00:00": [one],
        "ended_since=2026-03-05T11:00&ended_until=2026-03-05T12:00&queue=default": [
            two
        ],
        "ended_since=2026-03-05&status__exact=succeeded": [],
    }.items():
        assert listed_ids(admin_client, f"?{query}") == ids, query
    for query in ("ended_since=x", "ended_until=0001-01-01", "state=x"):
        assert admin_client.get(f"{JOBS}?{query}").status_code == 302


# --- Date hierarchy


def parse_utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def test_date_hierarchy(admin_client, settings):
    """The date hierarchy filters by id ranges and navigates between years and hours."""
    settings.TIME_ZONE = "UTC"
    times = ["2025-12-31T23:59:59", "2026-01-01T00:00:00", "2026-03-05T07:30:00"]
    times += ["2026-03-05T08:00:00", "2026-03-06T00:00:00"]
    jobs = [JobFactory(created_at=parse_utc(time)).pk for time in times]
    for period, expected_ids in {
        "2025": jobs[:1],
        "2026": jobs[1:],
        "2026-01": jobs[1:2],
        "2026-02": [],
        "2026-03": jobs[2:],
        "2026-03-05": jobs[2:4],
        "2026-03-05T08": jobs[3:4],
        "2031": [],
    }.items():
        assert (
            listed_ids(admin_client, f"?dispatched={period}") == expected_ids[::-1]
        ), period
        assert listed_ids(admin_client, f"?dispatched={period}&o=1") == expected_ids, (
            period
        )
    expected = f"?dispatched=2026-03&status__exact=pending&q={jobs[3]}"
    assert listed_ids(admin_client, expected) == [jobs[3]]

    def offered(query):
        hierarchy = admin_client.get(JOBS + query).context["cl"].date_hierarchy_links
        back = hierarchy["back"]
        return [
            *([f"< {back['title']}"] if back else []),
            *(choice["title"] for choice in hierarchy["choices"]),
        ]

    assert offered("") == ["2025", "2026"]
    months = ["January 2026", "February 2026", "March 2026"]
    assert offered("?dispatched=2026") == ["< All dates", *months]
    days = [f"March {day}" for day in range(1, 7)]
    assert offered("?dispatched=2026-03") == ["< 2026", *days]
    hours = offered("?dispatched=2026-03-05")
    assert (hours[0], len(hours)) == ("< March 2026", 25)
    assert offered("?dispatched=2026-03-05T08") == ["< March 5", "8 a.m."]
    html = page(admin_client, JOBS + "?dispatched=2026-03&status__exact=pending")
    assert 'href="?dispatched=2026-03-05&amp;status__exact=pending"' in html
    assert 'href="?dispatched=2026&amp;status__exact=pending"' in html


def test_date_hierarchy_uses_current_time_zone(admin_client, settings):
    """A day starts at local midnight, with and without USE_TZ."""
    job = JobFactory(created_at=parse_utc("2026-03-05T20:00:00")).pk
    for settings.USE_TZ in (True, False):
        settings.TIME_ZONE = "Asia/Tokyo"
        assert listed_ids(admin_client, "?dispatched=2026-03-06") == [job]
        assert listed_ids(admin_client, "?dispatched=2026-03-05") == []
        assert listed_ids(admin_client, "?dispatched=2026-03-06T05") == [job]


@pytest.mark.parametrize("year", ["0999", "9999"])
def test_extreme_created_at_does_not_break_list(admin_client, year):
    """A job with a manually set, extreme date doesn't break the list for other jobs."""
    jobs = [JobFactory(), JobFactory(created_at=parse_utc(f"{year}-12-31T23:00:00"))]
    assert listed_ids(admin_client) == [job.pk for job in jobs[::-1]]


@pytest.mark.parametrize(
    "period", ["x", "", "26", "2026-13", "2026-1", "2026-03-05T8", "0001", "9999"]
)
def test_invalid_date_range_redirects(admin_client, period):
    assert admin_client.get(f"{JOBS}?dispatched={period}").status_code == 302


def test_date_hierarchy_is_hidden_without_jobs(admin_client):
    assert admin_client.get(JOBS).context["cl"].date_hierarchy_links == {"show": False}
    assert listed_ids(admin_client, "?dispatched=2026") == []


@pytest.mark.django_db
def test_key_ranges():
    """find_pk_ranges_for_times() handles id gaps, and times before, between and after jobs."""
    assert db.find_pk_ranges_for_times(
        Job.objects.all(), "created_at", [parse_utc("2026-01-01")]
    ) == [(0, 0)]
    start = parse_utc("2026-01-01")
    jobs = [
        JobFactory(created_at=start + timedelta(hours=n), pk=pk).pk
        for n, pk in enumerate([3, 4, 5, 90, 91, 1_000, 50_000, 50_001])
    ]
    instants = [start + timedelta(minutes=30 * n - 30) for n in range(18)]
    for instant in instants:
        [(low, high)] = db.find_pk_ranges_for_times(
            Job.objects.all(), "created_at", [instant]
        )
        before = [
            pk for i, pk in enumerate(jobs) if start + timedelta(hours=i) < instant
        ]
        after = jobs[len(before) :]
        assert all(pk < high for pk in before), instant
        assert all(pk >= low for pk in after), instant
        assert sum(low <= pk < high for pk in jobs) <= 1


# --- Query cost

QUERY_STRINGS = [
    "?error=ValueError",
    "?message=nowhere&status__exact=failed",
    "",
    "?p=2",
    "?o=1",
    "?from={middle}",
    "?status__exact=pending",
    "?status__exact=succeeded",
    "?status__exact=failed&o=1",
    "?queue=default",
    "?state=ready",
    "?state=paused",
    "?state=blocked",
    "?state=all_blocked",
    "?ended_since={day}&status__exact=failed",
    "?task=tests.tasks.add",
    "?group=import",
    "?group=import&status__exact=failed",
    "?schedule=nightly",
    "?dispatched={day}",
    "?attempts__gt=7",
    "?q={middle}",
    "?q=nowhere",
    "?q=add&status__exact=failed",
]


@pytest.mark.django_db(transaction=True)
@pytest.mark.slow
def test_no_list_scans_whole_table(admin_client, monkeypatch):
    """With limits of 100, a table of 5,000 jobs needs about as many queries as a tiny one.

    Each query also reads a limited number of rows.
    """
    for (module, name), few in SMALL_LIMITS.items():
        monkeypatch.setattr(module, name, few)
    patch_monitoring_limits(monkeypatch, MAX_JOB_COUNT=100)
    limit_search_to_one_batch(monkeypatch, 5)
    kinds = [
        JobFactory(succeeded=True),
        JobFactory(failed=True),
        JobFactory(leased=True),
        JobFactory(group="import", succeeded=True),
        JobFactory(),
        JobFactory(scheduled=True, queue="mail"),
    ]
    job = kinds[0]
    placeholders = {"middle": job.pk, "day": f"{job.created_at:%Y-%m-%d}"}
    urls = [JOBS + query.format(**placeholders) for query in QUERY_STRINGS]
    urls += [f"{JOBS}{job.pk}/change/", f"{JOBS}{kinds[4].pk}/change/"]
    urls += ["/admin/leasequeue/queue/"]
    few = {url: len(page_queries(admin_client, url)) for url in urls}
    monkeypatch.setattr(JobAdmin, "list_per_page", 3)
    for kind, count in zip(kinds, (2_000, 1_000, 50, 500, 1_000, 500), strict=True):
        insert_copies(kind, count, using="default")
    analyze("default")
    for url in urls:
        with capture_query_plans("default") as seen:
            page(admin_client, url)
        # A few extra queries run when the list is truncated or an index has more
        # entries than the limit.
        # Looking through errors takes more, for failed jobs and for waiting retries.
        extra = 10 if re.search("[?&](q|error|message)=", url) else 0
        assert len(seen) <= few[url] + 4 + extra, url
        assert len(seen) <= 25 + extra, url
        for statement in seen:
            # For a group, PostgreSQL may scan all jobs newer than the group's (1,500
            # here) until VACUUM has updated the visibility map.
            assert statement.rows_read <= 1_700, (url, statement)
            assert connection.vendor != "postgresql" or not statement.has_full_scan, (
                statement
            )
