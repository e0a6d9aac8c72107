"""Tests for the job changelist: columns, query counts, filters and search."""

import re
from datetime import timedelta

import pytest

from django_leasequeue.admin import JobAdmin, base
from django_leasequeue.admin.job_list import job_range
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Queue
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.pages import (
    JOBS,
    NOON,
    WORKERS,
    field_text,
    get_job_page,
    limit_search_to_one_batch,
    listed_ids,
    page,
    page_queries,
    search_results,
)
from tests.support.factories import JobFactory, make_worker

SAVEPOINT_STATEMENTS = ("SAVEPOINT", "RELEASE SAVEPOINT")

# --- Columns and pagination


def test_list_shows_jobs_newest_first(admin_client):
    """The list has one row per job with its most important fields."""
    JobFactory(dedup_id="receipt:7", priority=-3, max_attempts=5)
    JobFactory(failed=True, queue="mail", created_at=DatabaseNow(-timedelta(hours=3)))
    html = page(admin_client, JOBS)
    for text in (
        '<span class="leasequeue-status leasequeue-pending">Ready</span>',
        '<span class="leasequeue-status leasequeue-failed">Failed</span>',
        "tests.tasks.add",
        "receipt:7",
        "-3",
        "0 / 5",
        "1 / 1",
        "3 hours</time>",
        "leasequeue/admin.css",
    ):
        assert text in html
    assert html.index("leasequeue-failed") < html.index("leasequeue-pending")


def ago(**values):
    return DatabaseNow(-timedelta(**values))


def test_timing_column(admin_client):
    """Durations use the database's clock and have the exact time as a tooltip."""
    began, took = ago(hours=3, seconds=5), ago(hours=3)
    for text, values in {
        "waiting for 3 minutes": {"run_at": ago(minutes=3, seconds=9)},
        "due in 1 hour": {"run_at": DatabaseNow(timedelta(minutes=59, seconds=59))},
        "waiting for a slot, due for 2 h 5 min": {
            "run_at": ago(minutes=125),
            "blocked": 1,
        },
        "waiting for a group, due for 5 days": {"run_at": ago(days=5), "blocked": 2},
        "running for 7 minutes": {
            "leased": True,
            "last_attempted_at": ago(minutes=7, seconds=9),
        },
        "took 5 seconds": {
            "succeeded": True,
            "last_attempted_at": began,
            "finished_at": took,
        },
        "took 250 ms": {
            "failed": True,
            "last_attempted_at": NOON,
            "finished_at": NOON + timedelta(milliseconds=250),
        },
        "never ran": {"cancelled": True, "last_attempted_at": None},
    }.items():
        job = JobFactory(**values)
        cell = first_row_cell(page(admin_client, JOBS), "timing")
        assert text in cell, (text, cell)
        at = job.finished_at or job.last_attempted_at or job.run_at
        assert f'<time datetime="{at.isoformat()}" title="' in cell
        assert format_local_time(at) in cell
        job.delete()


def test_attempts_and_recoveries(admin_client):
    """Recoveries from lost workers are shown if there were any."""
    job = JobFactory(attempts=1, max_attempts=5, recoveries=2, suspect=1)
    html = page(admin_client, JOBS)
    assert first_row_cell(html, "attempt_count") == "1 / 5"
    assert ">2 recoveries<" in first_row_cell(html, "timing")
    html = get_job_page(admin_client, job)
    assert field_text(html, "attempts_made") == "1 / 5, 2 recoveries"


def test_list_shows_errors_workers_and_states(admin_client):
    error = {"exception_class": "shop.Declined", "message": "<no>\u202e\nsecond line"}
    JobFactory(failed=True, errors=[error], finished_at=NOON)
    JobFactory(leased=True, worker="gone", cancel_requested_at=NOON)
    worker = make_worker()
    job = JobFactory(leased=True, worker=worker.name, args=["a\u202eb"])
    JobFactory(scheduled=True, attempts=1)
    html = page(admin_client, JOBS)
    for text in (
        r"Declined: &lt;no&gt;\u202e…<",
        f"failed {format_local_time(NOON)}",
        "gone (not seen for a minute)",
        "cancel requested",
        f"{worker.name} (alive)",
        ">Retrying</span>",
    ):
        assert text in html
    html = get_job_page(admin_client, job)
    assert r"a\u202eb" in html
    for url in (
        f"{WORKERS}{worker.pk}/change/",
        f"{JOBS}?queue=default",
        f"{JOBS}?task={job.task}",
    ):
        assert f'href="{url}"' in html


def test_pending_job_shows_what_it_waits_for(admin_client):
    error = {"exception_class": "shop.Declined", "message": "no funds"}
    JobFactory(scheduled=True, attempts=1, errors=[error])
    JobFactory(
        queue="mail",
        run_at=DatabaseNow(-9 * 86400),
        unblocked_at=DatabaseNow(-3 * 86400),
    )
    JobFactory(blocked=1, concurrency_key="tenant:7")
    Queue.objects.pause("mail")
    html = page(admin_client, JOBS)
    assert "concurrency key tenant:7" in html
    assert "Declined: no funds" in html
    assert "waiting for 3 days" in html
    assert html.count(">queue is paused<") == 1


def test_search_page_out_of_range_shows_last_page(admin_client, monkeypatch):
    monkeypatch.setattr(JobAdmin, "list_per_page", 1)
    oldest, _ = JobFactory.create_batch(2, args=["needle"])
    assert listed_ids(admin_client, "?q=needle&p=3") == [oldest.pk]


def test_worker_filter_is_shown_only_when_active(admin_client):
    job, _ = (JobFactory(leased=True, worker=name) for name in ("one", "other"))
    assert listed_ids(admin_client, "?worker=one") == [job.pk]
    assert "By worker" in page(admin_client, f"{JOBS}?worker=one")
    assert "By worker" not in page(admin_client, JOBS)


def test_action_select_has_attribute_required_by_unfold(admin_client):
    assert 'x-model="action"' in page(admin_client, JOBS)


def test_change_form_shows_time_zone(admin_client, settings):
    html = page(admin_client, f"{JOBS}{JobFactory().pk}/modify/")
    assert f"Time zone: {settings.TIME_ZONE}" in html


def first_row_cell(html, name):
    """Return the HTML of the named column in the changelist's first row."""
    return re.search(rf'<td class="field-{name}">(.*?)</td>', html, re.S)[1]


def test_empty_list(admin_client):
    assert "0 jobs" in page(admin_client, JOBS)
    assert "0 workers" in page(admin_client, WORKERS)


def test_long_names_have_a_tooltip_in_list(admin_client):
    """The stylesheet cuts a name off. It is complete in its tooltip and on the job's page."""
    job = JobFactory(dedup_id="x" * 510)
    assert f'title="dedup id {"x" * 510}">' in page(admin_client, JOBS)
    assert field_text(get_job_page(admin_client, job), "dedup_id") == "x" * 510


@pytest.mark.parametrize("query", ["", "?q=add", "?status__exact=pending&queue=mail"])
def test_list_query_count_is_constant(admin_client, query):
    """The list runs no per-row queries, defers large columns and limits its COUNT."""
    JobFactory(queue="mail")
    few = page_queries(admin_client, JOBS + query)
    JobFactory.create_batch(30, queue="mail")
    many = page_queries(admin_client, JOBS + query)
    assert len(many) == len(few)
    # On PostgreSQL, the list also sets planner options and looks for the trigram index.
    assert sum(not re.search("set_config|pg_index", sql) for sql in many) <= 23
    job_queries = [sql for sql in many if "leasequeue_job" in sql]
    for sql in job_queries:
        # Only the start of the arguments is read.
        selected = re.sub(
            r"(LEFT|SUBSTR)\(\S+, (1, )?2001\)", "", sql.split("WHERE")[0]
        )
        assert not re.search(
            r"\b(args|kwargs|result|errors|meta|worker_ids)\b", selected
        )
        assert "COUNT(" not in sql or " LIMIT 10001)" in sql


@pytest.mark.parametrize("query", ["", "?q=add", "?p=2", "?status__exact=running"])
def test_viewing_jobs_only_reads(admin_client, query):
    """Viewing jobs takes no locks and writes nothing that a worker could wait for."""
    job = JobFactory(leased=True)
    JobFactory.create_batch(150)
    for url in (JOBS + query, f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/history/"):
        for sql in page_queries(admin_client, url):
            # On PostgreSQL, a savepoint confines a planner setting to the list's queries.
            assert sql.lstrip().startswith(("SELECT", "WITH", *SAVEPOINT_STATEMENTS)), (
                sql
            )
            assert "FOR UPDATE" not in sql


def test_list_is_capped_at_newest_rows(admin_client, monkeypatch):
    """Rows beyond the cap are neither counted nor paginated; a note says there are more."""
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 5)
    monkeypatch.setattr(JobAdmin, "list_per_page", 2)
    jobs = [job.pk for job in JobFactory.create_batch(5)][::-1]
    assert "Only the newest" not in page(admin_client, JOBS)
    jobs.insert(0, JobFactory().pk)
    html = page(admin_client, JOBS)
    assert "Only the newest 5 jobs are listed." in html
    assert listed_ids(admin_client) == jobs[:2]
    assert listed_ids(admin_client, "?p=3") == jobs[4:5]
    assert admin_client.get(JOBS + "?p=4").status_code == 302


def test_only_id_and_age_are_sortable(admin_client):
    """Only id and age are sortable, as both use the primary key order."""
    jobs = [job.pk for job in JobFactory.create_batch(3)]
    html = page(admin_client, JOBS)
    assert html.count('class="sortable') - html.count('class="sortable sorted') == 2
    # The first column holds the action checkboxes.
    assert listed_ids(admin_client, "?o=1") == jobs
    assert (
        listed_ids(admin_client, "?o=7")
        == listed_ids(admin_client, "?o=-1")
        == jobs[::-1]
    )
    assert admin_client.get(JOBS + "?o=rubbish").status_code == 200


# --- Filters


def test_filter_by_status(admin_client):
    jobs_by_status = {
        "pending": JobFactory(),
        "running": JobFactory(leased=True),
        "succeeded": JobFactory(succeeded=True),
        "failed": JobFactory(failed=True),
        "cancelled": JobFactory(cancelled=True),
    }
    for status, job in jobs_by_status.items():
        assert listed_ids(admin_client, f"?status__exact={status}") == [job.pk]


def test_filter_by_queue(admin_client):
    """The filter offers the queues of jobs in any status and matches names exactly."""
    job = JobFactory(queue="mail", succeeded=True)
    JobFactory(queue="Mail")
    JobFactory(queue="reports & more")
    html = page(admin_client, JOBS)
    for name in ("?queue=mail", "?queue=Mail", "?queue=reports+%26+more"):
        assert f'href="{name}"' in html
    assert listed_ids(admin_client, "?queue=mail") == [job.pk]
    assert listed_ids(admin_client, "?queue=untaken") == []


def test_queue_names_are_distinct_sorted_and_limited(monkeypatch):
    assert job_range.get_queue_names(Job.objects.all()) == []
    for queue in ("c", "a", "b", "a", "c"):
        JobFactory(queue=queue)
    assert job_range.get_queue_names(Job.objects.all()) == ["a", "b", "c"]
    monkeypatch.setattr(job_range, "MAX_QUEUES", 2)
    assert job_range.get_queue_names(Job.objects.all()) == ["a", "b"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "query",
    [
        "status__exact=rubbish",
        "status__exact=%00",
        "queue=%00",
        "queue=%F0%9F%92%8C",
        "queue=" + "x" * 5_000,
        "id__gt=abc",
        "id__in=" + "9" * 30,
        "created_at__year=" + "9" * 11,
        "dedup_id__regex=(((",
        "nothing=1",
        "p=999999",
        "p=abc",
        "_facets=True",
        "all=",
        "e=1",
    ],
)
def test_invalid_query_string_causes_no_server_error(admin_client, query):
    """An invalid query string gives a list or an error page, even if the query fails."""
    JobFactory()
    response = admin_client.get(f"{JOBS}?{query}", follow=True)
    assert response.status_code in (200, 400)


# --- Search

SEARCH_TERMS = [
    "",
    " ",
    "abc",
    "6ba7b810-9dad-11d1",
    "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
    "%",
    "100%",
    "_",
    "'",
    '"',
    "\\",
    "a\0b",
    "\U0001f48c",
    "x" * 5_000,
    "7" * 5_000,
    "9" * 19,
    "-1",
    "1e3",
    "²",
    "\u0661",
    "'; DROP TABLE leasequeue_job; --",
    '{"a": 1}',
]


@pytest.mark.parametrize("term", SEARCH_TERMS)
def test_search_accepts_any_string(admin_client, term):
    """A search returns results or an empty list, never an error."""
    JobFactory(keyed=True)
    assert admin_client.get(JOBS, {"q": term}).status_code == 200
    assert admin_client.get(JOBS, {"q": term, "queue": "default"}).status_code == 200


def test_search_matches_ids_and_names(admin_client):
    """Search matches the id, or part of the task, group, or current or former dedup id."""
    JobFactory(task="shop.other")
    job = JobFactory(
        task="shop.tasks.send_receipt",
        dedup_id=" 100% sure ",
        group="order\\7",
        released_dedup_id="former:\U0001f48c",
    )
    for term in (
        str(job.pk),
        f" {job.pk} ",
        " 100% sure ",
        "100% s",
        "send_rec",
        "order\\7",
        "former:",
        "\U0001f48c",
    ):
        assert list(search_results(admin_client, term)) == [job], term
    for term in ("sendXrec", "100_ s", str(job.pk + 1_000)):
        assert list(search_results(admin_client, term)) == [], term


def test_search_for_exact_dedup_id_uses_index(admin_client, monkeypatch):
    """An exact dedup id finds a job of any age; a partial one searches only recent jobs."""
    old = JobFactory(dedup_id="receipt:7", queue="mail")
    JobFactory.create_batch(3)
    limit_search_to_one_batch(monkeypatch)
    assert list(search_results(admin_client, "receipt:7")) == [old]
    assert list(search_results(admin_client, "receipt")) == []
    assert list(search_results(admin_client, str(old.pk))) == [old]
    # Only a substring search reports how many jobs it scanned.
    assert "Searched 2 jobs" in page(admin_client, JOBS + "?q=receipt")
    assert "Searched" not in page(admin_client, JOBS + "?q=receipt:7")


def test_search_respects_filters(admin_client):
    JobFactory(dedup_id="receipt:7")
    failed = JobFactory(failed=True)
    query = {"q": "tasks.add", "status__exact": "failed"}
    assert list(admin_client.get(JOBS, query).context["cl"].result_list) == [failed]


def test_list_reads_only_the_last_error(admin_client):
    """Each earlier error may have a long traceback and log."""
    errors = [{"exception_class": "KeyError", "message": text} for text in "ab"]
    JobFactory(failed=True, errors=errors)
    assert "KeyError: b" in page(admin_client, JOBS)
    for sql in page_queries(admin_client, JOBS):
        assert not re.search(r"AS .errors.", sql)


def test_row_of_links_marks_the_current_page(admin_client):
    html = page(admin_client, JOBS)
    current = re.findall(r'leasequeue-tool"><a href="([^"]*)" aria-current', html)
    assert current == [JOBS]


def test_state_ready_points_to_the_jobs_of_paused_queues(admin_client):
    JobFactory(queue="mail"), JobFactory()
    Queue.objects.pause("mail")
    for query, is_shown in ("", True), ("&queue=mail", True), ("&queue=default", False):
        page = admin_client.get(f"{JOBS}?state=ready{query}")
        assert ("jobs of paused queues" in page.content.decode()) == is_shown
