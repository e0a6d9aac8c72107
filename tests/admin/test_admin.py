"""General admin tests: read-only pages, HTML escaping and project setups."""

import re
from datetime import timedelta

import pytest
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.contrib.auth.models import Permission
from django.db import ProgrammingError, models
from django.db.models import Value
from django.forms import ModelChoiceField
from django.urls import path

from django_leasequeue.admin import JobAdmin, WorkerAdmin
from django_leasequeue.db import DatabaseNow
from django_leasequeue.fields import BrokenJSON
from django_leasequeue.models import Job, Queue, Schedule, Worker
from tests.admin.pages import (
    JOBS,
    QUEUES,
    WORKERS,
    field_text,
    get_job_page,
    listed_ids,
    page,
    page_queries,
    search_results,
)
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements
from tests.support.processes import ROOT
from tests.support.scheduling import create_schedule

pytestmark = pytest.mark.core

MARKUP = "<script>alert('&')</script>"
custom_site = admin.AdminSite(name="backstage")
custom_site.register(Job, JobAdmin)
custom_site.register(Worker, WorkerAdmin)
urlpatterns = [path("back/", custom_site.urls), path("admin/", admin.site.urls)]


def test_templates_include_only_own_templates():
    """Templates include only other templates of this package.

    A third-party theme's templates may need a different context. They are only
    guaranteed to be extendable.
    """
    included = {
        name
        for file in (ROOT / "django_leasequeue/templates").rglob("*.html")
        for name in re.findall(r'{% include "(.*?)"', file.read_text())
    }
    assert len(included) > 5
    assert {
        name for name in included if not name.startswith("admin/leasequeue/")
    } == set()


# --- Security


def test_markup_is_escaped(admin_client):
    """Every page escapes the values stored in a job."""
    long = MARKUP * 4
    job = JobFactory(
        failed=True,
        queue=MARKUP,
        task=long,
        group=MARKUP,
        dedup_id=long,
        released_dedup_id=MARKUP,
        worker=MARKUP,
        worker_ids=f"{MARKUP}\n{MARKUP}",
        concurrency_key=MARKUP,
        schedule=MARKUP,
        args=[MARKUP],
        kwargs={MARKUP: MARKUP},
        next_args=[MARKUP],
        result=MARKUP,
        progress=MARKUP,
        meta={MARKUP: MARKUP},
        errors=[
            MARKUP,
            {
                **dict.fromkeys(
                    ("exception_class", "message", "traceback", "at", "worker"), MARKUP
                ),
                "attempt": MARKUP,
                "times": MARKUP,
                MARKUP: MARKUP,
            },
        ],
    )
    Job.objects.filter(pk=JobFactory().pk).update(
        args=Value(MARKUP, output_field=models.TextField())
    )
    worker = make_worker(name=MARKUP, host=MARKUP, queues=[MARKUP], tasks={MARKUP: 1})
    Queue.objects.pause(MARKUP, by=MARKUP, reason=MARKUP)
    Queue.objects.resume(MARKUP, by=MARKUP)
    for url in (
        QUEUES,
        f"{QUEUES}{quote(MARKUP)}/change/",
        JOBS,
        f"{JOBS}{job.pk}/change/",
        f"{JOBS}{job.pk}/history/",
        f"{JOBS}{job.pk - 1}/change/",
        f"{JOBS}{job.pk + 1}/change/",
        f"{JOBS}?q={MARKUP}",
        f"{JOBS}?queue={MARKUP}",
        f"{JOBS}?status__exact={MARKUP}",
        WORKERS,
        f"{WORKERS}{worker.pk}/change/",
        "/admin/",
    ):
        html = admin_client.get(url, follow=True).content.decode()
        assert "<script>alert" not in html, url
    assert "&lt;script&gt;alert(&#x27;&amp;&#x27;)" in get_job_page(admin_client, job)


def test_pages_work_with_strict_content_security_policy(admin_client):
    """Pages have no inline scripts, styles or event handler attributes."""
    job = JobFactory(failed=True, errors=[{"traceback": "a"}])
    worker = make_worker()
    Queue.objects.pause("mail")
    for url in (
        QUEUES,
        f"{QUEUES}add/",
        f"{QUEUES}mail/change/",
        JOBS,
        f"{JOBS}?q=add",
        f"{JOBS}{job.pk}/change/",
        WORKERS,
        f"{WORKERS}{worker.pk}/change/",
    ):
        html = page(admin_client, url)
        assert not re.search(r"<script(?![^>]*\ssrc=)[^>]*>", html), url
        assert not re.search(r"<style|\sstyle=|\son[a-z]+=|javascript:", html), url


def test_jobs_and_workers_are_read_only(admin_client):
    """Even a superuser can't add, edit or delete jobs and workers through Django's forms."""
    job, worker = JobFactory(), make_worker()
    for url, pk in ((JOBS, job.pk), (WORKERS, worker.pk)):
        html = page(admin_client, url)
        assert f"{url}add/" not in html and "delete_selected" not in html
        assert "deletelink" not in page(admin_client, f"{url}{pk}/change/")
        for form_url in (f"{url}add/", f"{url}{pk}/delete/"):
            assert admin_client.get(form_url).status_code == 403
            assert admin_client.post(form_url, {"post": "yes"}).status_code == 403
        posted = admin_client.post(f"{url}{pk}/change/", {"queue": "x", "_save": "1"})
        assert posted.status_code == 403
        action_data = {"action": "delete_selected", "_selected_action": pk}
        admin_client.post(url, action_data)
    assert (Job.objects.count(), Worker.objects.count()) == (1, 1)


def test_permissions(client, django_user_model):
    """Staff users need the view permission; anonymous users are sent to the login page."""
    job = JobFactory()
    urls = (JOBS, f"{JOBS}{job.pk}/change/", WORKERS)
    for url in urls:
        assert client.get(url).status_code == 302
    user = django_user_model.objects.create_user("ann", password="x", is_staff=True)
    client.force_login(user)
    for url in urls:
        assert client.get(url).status_code == 403
    user.user_permissions.add(*Permission.objects.filter(codename="view_job"))
    assert [client.get(url).status_code for url in urls] == [200, 200, 403]


# --- Workers


def test_worker_list_and_detail_page(admin_client):
    """The pages show a worker's queues and tasks, its uptime and when it was last seen."""
    worker = make_worker(last_seen_at=DatabaseNow(-121))
    html = page(admin_client, WORKERS)
    for text in ("host:7:abc", "mail, *", "2 minutes</time>", "2 hours</time>"):
        assert text in html
    html = page(admin_client, f"{WORKERS}{worker.pk}/change/")
    assert field_text(html, "tasks") == "tests.tasks.add"
    assert field_text(html, "pid") == "7"


@pytest.mark.parametrize("queues", [{"a": 1}, [1, None], 7, BrokenJSON("{x")])
def test_worker_list_tolerates_malformed_queues(admin_client, queues):
    """Another release may have stored the queues in a different format."""
    make_worker(queues=queues)
    page(admin_client, WORKERS)


def test_worker_list_query_count_is_constant(admin_client):
    """The worker list runs a fixed number of queries and defers the large tasks column."""
    make_worker()
    few = page_queries(admin_client, WORKERS)
    for number in range(20):
        make_worker(name=f"host:{number}:x")
    many = page_queries(admin_client, WORKERS)
    assert len(many) == len(few) == 5
    assert not [sql for sql in many if re.search(r"\btasks\b", sql)]


# --- Project setups


@pytest.mark.urls(__name__)
def test_custom_site(admin_client):
    """On a custom AdminSite, links point to that site rather than to /admin/."""
    job = JobFactory(queue="mail")
    for url in ("/back/leasequeue/job/", "/back/leasequeue/worker/"):
        html = page(admin_client, url)
        assert '"/admin/' not in html
    html = page(admin_client, f"/back/leasequeue/job/{job.pk}/change/")
    assert '"/admin/' not in html
    assert '"/back/leasequeue/job/' in html


class OtherDatabaseRouter:
    def db_for_read(self, model, **hints):
        return "other" if model._meta.app_label == "leasequeue" else None

    db_for_write = db_for_read


@pytest.mark.django_db(databases=["default", "other"])
def test_jobs_in_routed_database(admin_client, settings):
    """The admin reads jobs from the database that the router selects."""
    JobFactory()
    job = JobFactory(using="other", queue="elsewhere", dedup_id="only-there")
    settings.DATABASE_ROUTERS = [OtherDatabaseRouter()]
    assert listed_ids(admin_client) == [job.pk]
    assert list(search_results(admin_client, "only-there")) == [job]
    assert "?queue=elsewhere" in page(admin_client, JOBS)
    assert field_text(get_job_page(admin_client, job), "queue_link") == "elsewhere"


def test_missing_column_shows_database_error_page(admin_client, caplog):
    """An outdated schema shows Django's database error page and logs the error."""
    error = ProgrammingError("no such column: leasequeue_job.shiny")
    with failing_statements(error, times=2, match="leasequeue_job"):
        response = admin_client.get(JOBS, follow=True)
    assert response.status_code == 200
    assert "database installation" in response.content.decode()
    assert "no such column" in caplog.text


# --- Large tables


def test_no_form_loads_related_table(admin_client):
    """No form has a select widget that lists the rows of another table."""
    job = JobFactory(failed=True)
    JobFactory(schedule="s")
    make_worker()
    Queue.objects.pause("mail")
    schedule = create_schedule()
    for model in (Job, Queue, Schedule, Worker):
        url = f"/admin/leasequeue/{model._meta.model_name}/"
        pk = quote(model.objects.values_list("pk", flat=True)[0])
        for form_url in (f"{url}{pk}/change/", f"{url}add/"):
            response = admin_client.get(form_url)
            if response.status_code == 403:
                continue  # This model can't be added.
            fields = response.context["adminform"].form.fields.values()
            assert not [
                field for field in fields if isinstance(field, ModelChoiceField)
            ]
            # Only the schedule and pause forms have selects, each with a few fixed choices.
            # The task suggestions come from the code and aren't counted, as they have
            # no closing tag.
            options = response.content.decode().count("</option>")
            assert options == 0 or (model in (Schedule, Queue) and options < 15)
    pages = [
        *(
            f"{JOBS}{job.pk}/change/",
            f"/admin/leasequeue/schedule/{schedule.pk}/change/",
        ),
        "/admin/leasequeue/schedule/add/",
    ]
    before = [len(page_queries(admin_client, url)) for url in pages]
    for number in range(15):
        tick = DatabaseNow(timedelta(hours=number))
        JobFactory(schedule=schedule.name, tick=tick)
    for number in range(5):
        make_worker(name=f"w{number}")
        create_schedule(name=f"s{number}")
    assert [len(page_queries(admin_client, url)) for url in pages] == before
    html = page(admin_client, pages[1])
    assert 0 < len(re.findall(r"/leasequeue/job/\d+/", html)) < 15
