"""Tests for searching the job list, including who may search arguments."""

from contextlib import contextmanager
from decimal import Decimal
from html import unescape

import pytest
from django.contrib.auth.models import Permission
from django.db import connection

from django_leasequeue.admin import base
from django_leasequeue.admin.job_list import job_search
from django_leasequeue.admin.job_list.short_arguments import load_short_arguments
from django_leasequeue.jobs import search
from django_leasequeue.models import Job
from tests.admin.action_requests import hidden_fields, request_action
from tests.admin.pages import (
    JOBS,
    create_trigram_index,
    get_job_page,
    limit_search_to_one_batch,
    listed_ids,
    page,
    search_results,
)
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task
from tests.support.typed_values import ID, Color
from tests.tasks import add


@contextmanager
def redact_argument(options):
    """Temporarily make a registered task redact its argument `a`."""
    before = options.redact
    object.__setattr__(options, "redact", ("a",))
    yield
    object.__setattr__(options, "redact", before)


def test_search_matches_arguments(admin_client):
    """Arguments match as plain text, including non-ASCII, and as JSON in any spacing."""
    job = JobFactory(args=["Zoë & Sons", {"order": [10017]}], kwargs={"vip": True})
    JobFactory(args=[1, 2])
    for term in ("Zoë", "10017", '{"order": [10017]}', '"order":[1', '{"vip":true}'):
        assert list(search_results(admin_client, term)) == [job], term
    for term in ("10018", "Zoe", '{"order": 10017}'):
        assert list(search_results(admin_client, term)) == [], term


@pytest.mark.server
@pytest.mark.parametrize(
    ("value", "printed", "other"),
    [
        (42, "42", 420),
        ("Zoë, a=1", '"Zoë, a=1"', "Zoe"),
        (None, "null", 0),
        (Decimal("1.5"), 'Decimal("1.5")', Decimal("1.55")),
    ],
)
def test_search_matches_a_line_of_a_jobs_page(admin_client, value, printed, other):
    def create_jobs(value):
        return [
            JobFactory(args=[value, 1]),
            JobFactory(args=[], kwargs={"a": value, "b": 1}),
            JobFactory(args=[1, {"a": value}]),
            JobFactory(args=[1, [{"a": value, "b": 1}]]),
        ]

    jobs, line = create_jobs(value), f'"a": {printed}'
    create_jobs(other), JobFactory(args=[1, value])
    assert line in unescape(get_job_page(admin_client, jobs[0]))
    for term in (line, f"  {line},"):
        assert list(search_results(admin_client, term)) == jobs[::-1], term
    with redact_argument(add.options):
        assert list(search_results(admin_client, line)) == []


def test_line_of_a_jobs_page_needs_the_permission_for_arguments(client, user):
    JobFactory(args=[42, {"a": 42}])
    assert list(search_results(client, '"a": 42')) == []


@pytest.mark.parametrize(
    "term", ['"a": ,', '"a": [', '"a": 1, "b"', '"a b": 1', '"\\": 1', "#"]
)
def test_incomplete_term_finds_nothing(admin_client, term):
    JobFactory()
    assert list(search_results(admin_client, term)) == []


@pytest.mark.server
def test_search_matches_an_id_with_a_number_sign(admin_client):
    job = JobFactory()
    namesake, _other = JobFactory(group=f"#{job.pk}"), JobFactory(group=f"{job.pk}")
    assert list(search_results(admin_client, f" #{job.pk} ")) == [namesake, job]


def test_search_stops_at_time_limit(admin_client, monkeypatch):
    """After a timeout, the list and "select all" actions warn that more jobs may match."""
    monkeypatch.setattr(search, "SEARCH_BATCH_SIZE", 2)
    monkeypatch.setattr(job_search, "SEARCH_TIME_LIMIT_SECONDS", 3600)
    far, _, _, _, near = (
        JobFactory(args=[word]) for word in ("needle", "a", "b", "c", "needle")
    )
    queries = ("?q=needle", "?q=needle&queue=default")
    for query in queries:
        assert listed_ids(admin_client, query) == [near.pk, far.pk]
        assert "Continue the search" not in page(admin_client, JOBS + query)
    limit_search_to_one_batch(monkeypatch)
    for query in queries:
        assert listed_ids(admin_client, query) == [near.pk]
        assert "Continue the search" in page(admin_client, JOBS + query)
    url = JOBS + queries[0]
    assert "the next part" in request_action(
        admin_client, "cancel", near, url=url, select_across="1"
    )
    html = request_action(admin_client, "cancel", far, url=url)
    assert hidden_fields(html)["jobs"] == str(far.pk)
    assert "the next part" not in html


def test_confirmation_lists_tasks_and_notes_truncation(admin_client, monkeypatch):
    monkeypatch.setattr(base, "MAX_LISTED_JOBS", 2)
    job, *_ = JobFactory.create_batch(3, group="import", queue="mail")
    for query in ("?q=impor", "?queue=mail"):
        html = request_action(
            admin_client, "cancel", job, url=JOBS + query, select_across="1"
        )
        assert "the next part" in html
        assert "add</th><td>mail</td><td>2</td>" in html


def test_search_by_argument(admin_client):
    """An argument matches whether positional or keyword, but never as a substring."""
    by_position = JobFactory(args=[42, {"id": "Zoë"}])
    by_name = JobFactory(args=[], kwargs={"a": "42", "b": [7, 8]})
    JobFactory(args=[420, 42])
    for term, jobs in {
        "args.a:42": [by_name, by_position],
        'args.a:"42"': [by_name],
        "args.0:42": [by_position],
        "args.b.id:Zoë": [by_position],
        "args.b:8": [by_name],
        "args.a.b:42": [],
        "a=42": [by_name, by_position],
        "b.id=Zoë": [by_position],
    }.items():
        assert list(search_results(admin_client, term)) == jobs, term


def test_argument_is_found_as_the_list_shows_it(admin_client):
    def function(value: Color | tuple): ...

    values = [2, 20, 1.5, None, True, 'Zoë "=%', "", ["x", 3], {"id": Decimal("1.10")}]
    values += [ID, Color.RED, (4, 5)]
    with temporary_task(function, name="tests.shown") as task:
        for value in values:
            jobs = [task.dispatch(value).job, task.dispatch(value=value).job]
            ids = [job.pk for job in jobs]
            [shown] = {*load_short_arguments(ids, "default").values()}
            assert list(search_results(admin_client, shown)) == jobs[::-1], shown


def test_name_and_value_are_also_searched_as_text(admin_client):
    jobs = [
        JobFactory(args=[42]),
        JobFactory(args=["/orders?a=42"]),
        JobFactory(dedup_id="sync:a=421"),
        JobFactory(failed=True, errors=[{"exception_class": "E", "message": "A=42"}]),
    ]
    JobFactory(args=[420, 42])
    assert list(search_results(admin_client, "a=42")) == jobs[::-1]


@pytest.mark.server
@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_documented_trigram_index_finds_jobs_of_any_age(admin_client, monkeypatch):
    create_trigram_index()
    limit_search_to_one_batch(monkeypatch)
    far = JobFactory(args=["needle"], group="shard=1")
    JobFactory.create_batch(3)
    assert list(search_results(admin_client, "args.a:needle")) == [far]
    for term in ("needle", "a=needle", "shard=1"):
        assert list(search_results(admin_client, term)) == [far]
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_stat_get_xact_numscans('leasequeue_search'::regclass)"
        )
        assert cursor.fetchone()[0] > 0


def test_hidden_arguments_are_not_searchable(admin_client, client, django_user_model):
    """Arguments can't be searched without permission, if redacted, or via a URL filter."""
    from tests.tasks import add

    job = JobFactory(args=["s3cret", 1])
    JobFactory(task="gone.with.its.code", args=["s3cret"])
    JobFactory(task="gone.with.its.code", kwargs={"a": "s3cret"})
    for term in ("s3cret", "a=s3cret"):
        assert list(search_results(admin_client, term)) == [job]
        with redact_argument(add.options):
            assert list(search_results(admin_client, term)) == []
    viewer = django_user_model.objects.create_user("ann", is_staff=True)
    viewer.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(viewer)
    assert list(search_results(client, "s3cret")) == []
    assert list(search_results(client, "args.a:s3cret")) == []
    assert list(search_results(client, "a=s3cret")) == []
    JobFactory(failed=True)
    assert ">ValueError<" in page(client, JOBS)
    for name in ("args", "result", "errors", "next_args", "progress"):
        url = f"{JOBS}?{name}__contains=s3cret"
        assert admin_client.get(url).status_code == 400


def test_exact_match_suppresses_partial_matches(admin_client):
    """Searching for an id returns only that job unless partial matches are requested."""
    job = JobFactory(group="import", args=[])
    others = [
        JobFactory(dedup_id=f"import:{job.pk}", args=[]),
        JobFactory(args=[job.pk]),
    ]
    html = page(admin_client, f"{JOBS}?q={job.pk}")
    assert list(search_results(admin_client, str(job.pk))) == [job]
    assert "Search within names and arguments" in html
    response = admin_client.get(f"{JOBS}?parts=&q={job.pk}")
    assert list(response.context["cl"].result_list) == others[::-1]
    assert list(search_results(admin_client, "import")) == [job]
    assert list(search_results(admin_client, "impor")) == [others[0], job]


def test_exact_task_name_finds_jobs_of_any_age(admin_client, monkeypatch):
    """Finished jobs are found by index; other jobs only within the scanned range."""
    limit_search_to_one_batch(monkeypatch)
    old = JobFactory(task="shop.tasks.seldom", failed=True)
    JobFactory.create_batch(3)
    assert list(search_results(admin_client, "shop.tasks.seldom")) == [old]
    assert list(search_results(admin_client, "shop.tasks.seldo")) == []


@pytest.mark.parametrize("order, first", [("", -1), ("&o=1", 0)])
def test_search_follows_list_order(admin_client, monkeypatch, order, first):
    """A search starts at the top of the list, and links continue it to the last job."""
    limit_search_to_one_batch(monkeypatch)
    jobs = [job.pk for job in JobFactory.create_batch(5, task="shop.tasks.send_mail")]
    seen, url = [], f"?q=send{order}"
    while url:
        changelist = admin_client.get(JOBS + url).context["cl"]
        seen.append([job.pk for job in changelist.result_list])
        url = changelist.continue_search_url
    expected = jobs if first == 0 else jobs[::-1]
    assert seen == [expected[:2], expected[2:4], expected[4:]]


def test_get_search_results_for_autocomplete(rf, admin_user):
    """Autocomplete widgets call get_search_results() without a changelist."""
    from django.contrib import admin

    job, other = JobFactory(group="import"), JobFactory(dedup_id="imported")
    request = rf.get("/")
    request.user = admin_user
    jobs = admin.site.get_model_admin(Job)
    for term, rows in (("import", [job]), ("impor", [other, job]), (" ", [other, job])):
        results, _ = jobs.get_search_results(request, Job.objects.all(), term)
        assert list(results) == rows
