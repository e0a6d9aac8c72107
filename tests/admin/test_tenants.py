"""The admin as a tenant's staff member sees it, with the manual's TenantJobAdmin."""

import re
from html import unescape
from unittest import mock
from urllib.parse import urljoin

import pytest
from django.contrib import admin
from django.contrib.admin import sites
from django.contrib.auth.models import Permission
from django.urls import path, reverse

from django_leasequeue.admin import LINK_MODELS
from django_leasequeue.admin.job_list import job_filters
from django_leasequeue.admin.jobs.job_page import CAUSES_ABOUT_OTHER_JOBS
from django_leasequeue.jobs.why.causes import CauseKind
from django_leasequeue.models import Job, Queue, Schedule, Worker
from django_leasequeue.testing import run_jobs
from django_leasequeue.views import HealthView, MetricsView
from tests import tasks
from tests.admin.action_requests import grant_permissions, perform_action
from tests.admin.pages import (
    JOBS,
    NOON,
    QUEUES,
    WORKERS,
    get_job_page,
    limit_search_to_one_batch,
    listed_ids,
    page,
)
from tests.support.factories import JobFactory, make_worker
from tests.support.processes import ROOT

pytestmark = pytest.mark.urls(__name__)

site = admin.AdminSite()
# Its filter would close the monitoring views to the users of other tests.
sites.all_sites.discard(site)
for model in (Job, Queue, Schedule, Worker, *LINK_MODELS):
    site.register(model, type(admin.site.get_model_admin(model)))
_section = (
    (ROOT / "docs/reference/admin.md").read_text().partition("## Separating tenants")[2]
)
with mock.patch.object(admin, "site", site):
    exec(_section.split("```")[1].removeprefix("python"), {"__name__": __name__})
job_admin = site.get_model_admin(Job)
urlpatterns = [path("admin/", site.urls)]

# The routes of JobAdmin that a tenant may use. All others must be refused.
ALLOWED_ROUTES = {
    "",
    *(f"<path:object_id>/{name}" for name in ("", "change/", "history/")),
    *(
        f"<int:pk>/{name}/"
        for name in ("cancel", "modify", "release", "remove", "resume", "retry", "run")
    ),
    *("<int:pk>/start_over/", "<int:pk>/signal/", "<int:pk>/stack/"),
}
GENERIC_CAUSE = "It is waiting for other jobs or for a free worker."


@pytest.fixture
def share(user):
    """Give the user the permissions for jobs, and return the share of the user's jobs."""
    of_jobs = Permission.objects.filter(content_type__model="job")
    user.user_permissions.add(*of_jobs.exclude(codename="dispatch_job"))
    return f"user:{user.pk}"


@pytest.fixture
def jobs(share, monkeypatch):
    """Return jobs of the tenant that are tied to those of another in every way."""
    make_worker(queues=["*"])
    first = tasks.fail.using(share=share, group="shared").dispatch().job
    run_jobs(raises=False)
    own = {
        "failed": first,
        "keyed": JobFactory(
            share=share, failed=True, released_dedup_id="key", dedup_hold="finished"
        ),
        "ready": JobFactory(share=share, priority=-1),
        "running": JobFactory(share=share, leased=True, group="shared"),
        "tick": JobFactory(share=share, schedule="nightly", tick=first.created_at),
        "waiting": tasks.add.using(share=share, after_group="shared")
        .dispatch(1, 2)
        .job,
    }
    JobFactory(failed=True, task="south.bill", queue="south", group="south")
    JobFactory(dedup_id="key", dedup_hold="finished", group="shared")
    JobFactory(schedule="nightly", tick=NOON)
    JobFactory(leased=True, task="south.run", worker="host:7:abc")
    follower = tasks.add.using(after=first.pk).dispatch(1, 2).job
    Job.objects.filter(pk=follower.pk).update(task="south.follow")
    Job.objects.filter(pk=follower.pk).cancel()
    monkeypatch.setattr(
        job_filters, "get_known_exception_classes", lambda *args: ["SouthError"]
    )
    return own


def find_leaks(html):
    """Return the names and ids of the other tenant's jobs that a page contains."""
    ids = "|".join(str(job.pk) for job in Job.objects.filter(share=None))
    return re.findall(rf"south|\bjob[ /=](?:{ids})\b", html, re.I)


def get_urls(route, jobs):
    """Return the URLs of a route for each job, with the parameters that any page needs."""
    query = f"?label=shared&name=tests.tasks.add&job={jobs['failed'].pk}"
    return {
        JOBS + re.sub("<.*>", str(job.pk), route) + (query if route else "")
        for job in jobs.values()
    }


def get_links(url, html):
    found = re.findall(r'(?:<a [^>]*href|<form [^>]*action)="([^"#]+)"', html)
    return {urljoin(url, unescape(link)) for link in found}


def test_no_url_reveals_another_tenant_or_links_to_a_refused_page(client, jobs):
    routes = {str(pattern.pattern) for pattern in job_admin.get_urls()}
    assert routes > ALLOWED_ROUTES
    for route in routes - ALLOWED_ROUTES:
        for url in get_urls(route, jobs):
            statuses = client.get(url).status_code, client.post(url).status_code
            assert statuses == (403, 403), url

    urls = {url for route in ALLOWED_ROUTES for url in get_urls(route, jobs)}
    urls |= {"/admin/", "/admin/leasequeue/"}
    links = set()
    for url in urls:
        response = client.get(url, follow=True)
        assert response.status_code == 200, url
        assert not find_leaks(response.text), url
        links |= get_links(url, response.text)
    pages = {link.partition("?")[0]: link for link in links if "/leasequeue/" in link}
    assert JOBS in pages
    for link in pages.values():
        assert client.get(link).status_code == 200, link


def test_same_pages_reveal_the_other_tenant_if_summaries_are_allowed(
    client, jobs, monkeypatch
):
    monkeypatch.setattr(job_admin, "has_summary_permission", lambda request: True)
    for name in ("failed", "keyed", "tick"):
        assert find_leaks(get_job_page(client, jobs[name])), name
    for route in ("", "dashboard/", "errors/", "groups/", "workflow/"):
        [url] = get_urls(route, jobs)
        assert find_leaks(page(client, url)), url
    for url in ("/admin/leasequeue/", JOBS):
        tools = (
            page(client, url).partition('class="object-tools"')[2].partition("</ul>")
        )
        assert reverse("admin:leasequeue_job_groups") in tools[0]


@pytest.mark.parametrize("view", [HealthView, MetricsView])
def test_monitoring_views_refuse_a_tenant(rf, user, admin_user, monkeypatch, view):
    monkeypatch.setattr(sites, "all_sites", {*sites.all_sites, site})
    for request_user in (user, admin_user):
        request = rf.get("/")
        request.user = request_user
        assert (view.as_view()(request).status_code == 403) == (request_user is user)


def test_no_url_opens_a_job_of_another_tenant(client, jobs):
    other = Job.objects.get(task="south.bill")
    for route in ALLOWED_ROUTES - {""}:
        html = client.get(JOBS + re.sub("<.*>", str(other.pk), route), follow=True).text
        assert "south" not in html, route


@pytest.mark.parametrize("name", ["ready", "waiting"])
def test_why_neither_names_nor_counts_other_jobs(client, jobs, name):
    why = get_job_page(client, jobs[name]).partition('class="leasequeue-why">')[2]
    assert why.startswith(f"<li>{GENERIC_CAUSE}</li></ul>")


def test_every_cause_is_known_to_describe_other_jobs_or_not():
    """Add a new cause here, or to CAUSES_ABOUT_OTHER_JOBS if it names or counts other jobs."""
    assert {
        kind.value for kind in CauseKind if kind not in CAUSES_ABOUT_OTHER_JOBS
    } == {
        *("gone", "unknown_status", "succeeded", "failed", "cancelled", "running"),
        *("cancel_requested", "superseded", "time_limit", "lease_past", "expires"),
        *("expired", "due_later", "retry_later", "unknown_task", "sleeping"),
        *("awaits_signal", "in_loop", "signal_stored", "read_only", "queue_paused"),
        *("no_worker", "queue_not_taken", "task_missing", "worker_halted"),
        *("rate_limited", "in_line", "runs_alone", "key_paused"),
    }


def test_id_in_the_own_row_is_only_linked_if_the_user_can_open_it(client, share):
    for other, is_linked in (JobFactory(), False), (JobFactory(share=share), True):
        job = JobFactory(share=share, leased=True, superseded_by=other.pk)
        assert (f"{JOBS}{other.pk}/change/" in get_job_page(client, job)) == is_linked


def test_list_filters_work_without_choices_or_totals(client, jobs, monkeypatch):
    assert listed_ids(client, "?schedule=nightly") == [jobs["tick"].pk]
    assert "dispatched=" not in page(client, JOBS)
    limit_search_to_one_batch(monkeypatch)
    html = page(client, f"{JOBS}?q=nothing")
    assert "More jobs may match." in html and "Searched" not in html


def test_actions_neither_name_nor_count_other_jobs(client, jobs):
    assert "Followers that" not in page(client, f"{JOBS}{jobs['failed'].pk}/retry/")
    assert "followers stay" not in perform_action(client, "retry", jobs["failed"])
    html = perform_action(client, "retry", jobs["keyed"])
    assert Job.objects.get(pk=jobs["keyed"].pk).status == "failed"
    assert not find_leaks(html)


def test_queues_and_workers_have_own_permissions_and_show_no_jobs(client, user, jobs):
    worker_url = f"{WORKERS}{Worker.objects.get().pk}/change/"
    for url in (QUEUES, worker_url, "/admin/leasequeue/schedule/"):
        page(client, url, 403)
    grant_permissions(user, "view_queue", "view_worker")
    assert not find_leaks(page(client, worker_url))
    for url in (QUEUES, f"{QUEUES}default/change/"):
        html = page(client, url)
        assert "state=ready" not in html and "/dashboard/" not in html


def test_summary_permission_is_computed_once_for_each_request(client, user):
    target = "django_leasequeue.admin.jobs.job_admin.has_filters"
    with mock.patch(target, return_value=False) as has_filters:
        page(client, f"{JOBS}limits/")
        assert has_filters.call_count == 1
    page(client, f"{JOBS}limits/", status=403)
