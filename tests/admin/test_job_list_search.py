"""Searches of the job list: what is found where, and who may look into arguments."""

from contextlib import contextmanager

import pytest
from django.contrib.auth.models import Permission
from django.db import connection

from django_leasequeue.admin import base, job_search
from django_leasequeue.jobs import search
from django_leasequeue.models import Job
from tests.admin.actions import asked, fields
from tests.admin.pages import JOBS, found, listed, one_step, page
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.processes import ROOT


@contextmanager
def hiding(options):
    """Let a registered task hide an argument."""
    before = options.redact
    object.__setattr__(options, "redact", ("a",))
    yield
    object.__setattr__(options, "redact", before)


def test_arguments_are_searched(admin_client):
    """As they stand in the JSON, and as they are typed: text, other scripts, JSON."""
    job = JobFactory(args=["Zoë & Sons", {"order": [10017]}], kwargs={"vip": True})
    JobFactory(args=[1, 2])
    for term in ("Zoë", "10017", '{"order": [10017]}', '"order":[1', '{"vip":true}'):
        assert list(found(admin_client, term)) == [job], term
    for term in ("10018", "Zoe", '{"order": 10017}'):
        assert list(found(admin_client, term)) == [], term


def test_a_search_goes_on_until_its_time_is_up(admin_client, monkeypatch):
    """Then the list says so, and so does an action on all that it found."""
    monkeypatch.setattr(search, "STEP", 2)
    monkeypatch.setattr(job_search, "SECONDS", 3600)
    far, _, _, _, near = (
        JobFactory(args=[word]) for word in ("needle", "a", "b", "c", "needle")
    )
    queries = ("?q=needle", "?q=needle&queue=default")
    for query in queries:
        assert listed(admin_client, query) == [near.pk, far.pk]
        assert "Continue the search" not in page(admin_client, JOBS + query)
    one_step(monkeypatch)
    for query in queries:
        assert listed(admin_client, query) == [near.pk]
        assert "Continue the search" in page(admin_client, JOBS + query)
    url = JOBS + queries[0]
    assert "more may match" in asked(
        admin_client, "cancel", near, url=url, select_across="1"
    )
    html = asked(admin_client, "cancel", far, url=url)
    assert fields(html)["jobs"] == str(far.pk)
    assert "more may match" not in html


def test_a_confirmation_names_tasks_and_says_what_is_cut(admin_client, monkeypatch):
    monkeypatch.setattr(base, "MOST", 2)
    job, *_ = JobFactory.create_batch(3, group="import", queue="mail")
    for query in ("?q=impor", "?queue=mail"):
        html = asked(admin_client, "cancel", job, url=JOBS + query, select_across="1")
        assert "Only the first 2" in html
        assert "add</th><td>mail</td><td>2</td>" in html


def test_search_by_argument(admin_client):
    """Given by position or by name, and never as a part of a longer value."""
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
    }.items():
        assert list(found(admin_client, term)) == jobs, term


@pytest.mark.skipif(connection.vendor != "postgresql", reason="an index of PostgreSQL")
def test_the_documented_index_reaches_every_job(admin_client, monkeypatch):
    [sql] = documents.blocks("sql", (ROOT / "docs/admin.md").read_text())
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 FROM pg_available_extensions WHERE name = 'pg_trgm'")
        if cursor.fetchone() is None:
            pytest.skip("this server was built without pg_trgm")
        cursor.execute(sql.replace("CONCURRENTLY", ""))
    one_step(monkeypatch)
    far = JobFactory(args=["needle"])
    JobFactory.create_batch(3)
    assert list(found(admin_client, "args.a:needle")) == [far]
    assert list(found(admin_client, "needle")) == [far]
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_stat_get_xact_numscans('leasequeue_search'::regclass)"
        )
        assert cursor.fetchone()[0] > 0


def test_no_user_searches_what_they_may_not_see(
    admin_client, client, django_user_model
):
    """Neither without the permission, nor of a task that hides any, nor by a filter."""
    from tests.tasks import add

    job = JobFactory(args=["s3cret", 1])
    JobFactory(task="gone.with.its.code", args=["s3cret"])
    assert list(found(admin_client, "s3cret")) == [job]
    with hiding(add.options):
        assert list(found(admin_client, "s3cret")) == []
    viewer = django_user_model.objects.create_user("ann", is_staff=True)
    viewer.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(viewer)
    assert list(found(client, "s3cret")) == []
    assert list(found(client, "args.a:s3cret")) == []
    JobFactory(failed=True)
    assert ">ValueError<" in page(client, JOBS)
    for name in ("args", "result", "errors", "next_args", "progress"):
        url = f"{JOBS}?{name}__contains=s3cret"
        assert admin_client.get(url).status_code == 400


def test_whole_names_come_alone(admin_client):
    """A user who asks for job 41 wants that one, and parts only if they say so."""
    job = JobFactory(group="import", args=[])
    others = [
        JobFactory(dedup_id=f"import:{job.pk}", args=[]),
        JobFactory(args=[job.pk]),
    ]
    html = page(admin_client, f"{JOBS}?q={job.pk}")
    assert list(found(admin_client, str(job.pk))) == [job]
    assert "Search within names and arguments" in html
    response = admin_client.get(f"{JOBS}?parts=&q={job.pk}")
    assert list(response.context["cl"].result_list) == others[::-1]
    assert list(found(admin_client, "import")) == [job]
    assert list(found(admin_client, "impor")) == [others[0], job]


def test_a_task_is_found_however_old_its_jobs_are(admin_client, monkeypatch):
    """Those that have ended, by the index; others as far as the search looks."""
    one_step(monkeypatch)
    old = JobFactory(task="shop.tasks.seldom", failed=True)
    JobFactory.create_batch(3)
    assert list(found(admin_client, "shop.tasks.seldom")) == [old]
    assert list(found(admin_client, "shop.tasks.seldo")) == []


@pytest.mark.parametrize("order, first", [("", -1), ("&o=1", 0)])
def test_a_search_begins_where_the_list_does(admin_client, monkeypatch, order, first):
    """And goes on from there by a link, to the last job there is."""
    one_step(monkeypatch)
    jobs = [job.pk for job in JobFactory.create_batch(5, task="shop.tasks.send_mail")]
    seen, url = [], f"?q=send{order}"
    while url:
        changes = admin_client.get(JOBS + url).context["cl"]
        seen.append([job.pk for job in changes.result_list])
        url = changes.further
    wanted = jobs if first == 0 else jobs[::-1]
    assert seen == [wanted[:2], wanted[2:4], wanted[4:]]


def test_boxes_that_complete_what_is_typed(rf, admin_user):
    """They ask the admin for the rows of a search, without a list."""
    from django.contrib import admin

    job, other = JobFactory(group="import"), JobFactory(dedup_id="imported")
    request = rf.get("/")
    request.user = admin_user
    jobs = admin.site.get_model_admin(Job)
    for term, rows in (("import", [job]), ("impor", [other, job]), (" ", [other, job])):
        some, _ = jobs.get_search_results(request, Job.objects.all(), term)
        assert list(some) == rows
