"""Tests for the picture of a workflow, on its own page and on a job's page."""

import html
import re
from itertools import pairwise

import pytest
from django.urls import reverse

from django_leasequeue import Group
from django_leasequeue.admin.workflows import workflow_page
from django_leasequeue.models import Dependency
from django_leasequeue.monitoring.workflows import workflow_graph
from tests.admin.action_requests import grant_permissions
from tests.support.factories import JobFactory
from tests.tasks import add

pytestmark = pytest.mark.django_db

PICTURE = 'class="leasequeue-canvas"'


def get_page(client, **query):
    return client.get(reverse("admin:leasequeue_job_workflow"), query)


def job_url(job):
    return reverse("admin:leasequeue_job_change", args=[job.pk])


def follow_link(client, response, text):
    pattern = rf'<a href="([^"#]*)[^"]*"><span[^>]*>{text}<'
    return client.get(html.unescape(re.findall(pattern, response.text)[-1]))


def get_listed_ids(response):
    return [int(job["id"]) for job in response.context["jobs"]]


def follow(predecessor, *jobs):
    Dependency.objects.bulk_create(
        Dependency(job=job, predecessor=predecessor) for job in jobs
    )


def test_job_page_shows_the_picture_only_for_a_job_in_a_workflow(client, user):
    failed, alone = JobFactory(failed=True, group="a"), JobFactory(group="b")
    follower, _ = add.using(after=Group("a")).dispatch(1, 2)
    assert PICTURE not in client.get(job_url(alone)).text
    assert job_url(follower) in client.get(job_url(failed)).text
    text = client.get(job_url(follower)).text
    assert f'<a href="{job_url(failed)}">' in text and f"#{failed.pk} · Failed" in text
    assert "ValueError" in text and "as asked" not in text
    [current] = re.findall(r'aria-current="true"><a href="([^"]*)"', text)
    assert current == job_url(follower)


def test_job_page_only_links_to_a_large_workflow(client, user, monkeypatch):
    limits = workflow_page.JOB_PAGE_LIMITS._replace(rounds=1)
    monkeypatch.setattr(workflow_page, "JOB_PAGE_LIMITS", limits)
    follow(first := JobFactory(), JobFactory())
    text = client.get(job_url(first)).text
    assert PICTURE not in text and f"workflow/?job={first.pk}" in text


def test_counts_of_a_folded_box_link_to_exactly_its_jobs(client, user, monkeypatch):
    monkeypatch.setattr(workflow_page, "JOBS_PER_PAGE", 4)
    first, failed = JobFactory(failed=True), JobFactory.create_batch(3, failed=True)
    pending = JobFactory.create_batch(3)
    follow(first, *failed, *pending)
    page = get_page(client, job=first.pk)
    error = f"ValueError</span><span[^>]*>in job #{failed[0].pk}"
    assert follow_link(client, page, error).context["original"] == failed[0]
    listed = follow_link(client, page, "Failed: 3")
    assert get_listed_ids(listed) == [job.pk for job in failed]
    assert listed.context["jobs"][2]["exception_class"] == "ValueError"
    assert len(get_listed_ids(follow_link(client, page, "Failed: 4"))) == 4
    box = follow_link(client, page, "add</span><span[^>]*>6 jobs")
    query = html.unescape(re.search(r'href="([^"#]*)#jobs">Next page', box.text)[1])
    second = client.get(box.request["PATH_INFO"] + query)
    assert get_listed_ids(second) == [job.pk for job in pending[1:]]


def test_pages_of_a_broken_workflow_offer_to_resume_it(client, user):
    def get_resume_urls():
        pages = [
            get_page(client, job=first.pk),
            get_page(client, group="a"),
            client.get(reverse("admin:leasequeue_group"), {"label": "a"}),
        ]
        pattern = r'href="([^"]*)">Resume workflow'
        return [url for page in pages for url in re.findall(pattern, page.text)]

    first, failed = JobFactory(succeeded=True), JobFactory(failed=True, group="a")
    follow(first, failed)
    assert not get_resume_urls()
    grant_permissions(user, "view_job", "retry_job")
    urls = get_resume_urls()
    assert [client.get(url).status_code for url in urls] == [200] * 3
    failed.retry()
    assert not get_resume_urls()


def test_picture_says_what_it_leaves_out(client, user, monkeypatch):
    first, second = JobFactory(group="a"), JobFactory(group="b")
    Dependency.objects.bulk_create(
        [Dependency(job=first, group="b"), Dependency(job=second, group="a")]
    )
    text = get_page(client, job=first.pk).text
    assert "closes a cycle" in text and "too large" not in text
    limits = workflow_graph.DEFAULT_LIMITS._replace(rounds=1)
    monkeypatch.setattr(workflow_page.get_workflow, "__defaults__", (limits,))
    text = get_page(client, job=first.pk).text
    assert "too large to read" in text and "More is not shown." in text


def test_names_are_escaped_and_numbers_are_not_localized(client, user, settings):
    settings.USE_THOUSAND_SEPARATOR = True
    name = '"><i>'
    jobs = JobFactory.create_batch(
        12, task=name, group=name, failed=True, errors=[{"exception_class": name}]
    )
    for job, following in pairwise(jobs):
        follow(job, following)
    text = get_page(client, job=jobs[0].pk, status="failed").text
    assert "<i>" not in text and html.escape(name) in text
    assert re.search(r'<svg width="\d+" height="\d{4}">', text)


def test_invalid_start_and_missing_permission(client, user):
    pk = JobFactory().pk
    for query in (
        {},
        {"job": "x"},
        {"job": 2**63},
        {"group": "\0"},
        {"job": pk, "box": ""},
    ):
        assert get_page(client, **query).status_code == 400
    for query in {"job": pk + 1}, {"group": "empty"}:
        assert get_page(client, **query).status_code == 404
    user.user_permissions.clear()
    assert get_page(client, job=pk).status_code == 403
