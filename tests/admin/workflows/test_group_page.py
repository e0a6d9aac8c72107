"""Tests for the pages of groups and the links between dependent jobs."""

import html
import re

import pytest
from django.urls import reverse

from django_leasequeue import Group
from django_leasequeue.admin.jobs import job_page
from django_leasequeue.monitoring.workflows import group_list
from tests.support.factories import JobFactory
from tests.support.many_jobs import insert_copies
from tests.tasks import add

pytestmark = pytest.mark.django_db

LABEL = "a/b &<i>"


def get_group_page(client, label=LABEL):
    return client.get(reverse("admin:leasequeue_group"), {"label": label})


def job_url(job):
    return reverse("admin:leasequeue_job_change", args=[job.pk])


def test_group_page_shows_progress(client, user):
    JobFactory.create_batch(2, group=LABEL)
    failed, _ = JobFactory(group=LABEL, failed=True), JobFactory(failed=True)
    after = [
        add.using(**options).dispatch(1, 2).job
        for options in ({"after": Group(LABEL)}, {"after_group": LABEL})
    ]
    text = get_group_page(client).text
    assert "Finished jobs: 1 of 3." in text
    assert "<i>" not in text
    assert all(job_url(job) in text for job in after)
    link = html.unescape(re.search(r'href="([^"]*=failed)"', text)[1])
    assert list(client.get(link).context["cl"].result_list) == [failed]


def test_bar_has_a_visible_segment_and_words_for_each_status(client, user):
    insert_copies(JobFactory(group=LABEL, succeeded=True), 299, using="default")
    for traits in {"failed": True}, {"cancelled": True}, {"leased": True}, {}:
        JobFactory(group=LABEL, **traits)
    text = get_group_page(client).text
    segments = re.findall(
        r'<rect class="leasequeue-(\w+)" x="(.*?)%" width="(.*?)%"', text
    )
    left = 0
    for status, x, width in segments:
        assert float(x) == pytest.approx(left, abs=0.1) and float(width) >= 2
        assert f"{status.title()}: {300 if status == 'succeeded' else 1}<" in text
        left += float(width)
    assert len(segments) == 5 and left == pytest.approx(100, abs=0.1)


def test_page_of_a_large_group_says_that_it_counts_a_part(client, user, monkeypatch):
    JobFactory(group=LABEL, failed=True)
    JobFactory.create_batch(3, group=LABEL, succeeded=True)
    assert "Of a large group" not in get_group_page(client).text
    monkeypatch.setattr(group_list, "MAX_COUNTED_JOBS_PER_PAGE", 2)
    text = get_group_page(client).text
    assert "Of a large group" in text and "Finished jobs" not in text
    assert "Succeeded: 2" in text and "Failed: 1" in text


def test_list_of_groups_filters_searches_and_pages(client, user, monkeypatch):
    def get_labels(query):
        response = client.get(url + query)
        return [group.label for group in response.context["page"].groups], response

    monkeypatch.setattr(group_list, "MAX_COUNTED_JOBS_PER_PAGE", 1)
    url = reverse("admin:leasequeue_job_groups")
    JobFactory(group="a")
    for label in LABEL, "a2", "b", "celery:1":
        JobFactory(group=label, failed=True)
    labels, response = get_labels("?q=a&status=failed")
    assert labels == ["a2"] and "Failed: 1" in response.text
    labels, response = get_labels(response.context["next_url"])
    assert labels == [LABEL] and "<i>" not in response.text
    assert "Next page" not in response.text
    labels, response = get_labels("")
    assert labels == ["a"] and "Celery" in response.text
    assert get_labels(response.context["celery_url"])[0] == ["celery:1"]
    for query in "?q=%00", "?status=x", "?status=failed&from=x":
        assert client.get(url + query).status_code == 400
    user.user_permissions.clear()
    assert client.get(url).status_code == 403


def test_job_page_notes_truncated_groups(client, user, monkeypatch):
    monkeypatch.setattr(job_page, "MAX_LINKED_JOBS", 1)
    job = add.using(after=[Group(LABEL), Group("g")]).dispatch(1, 2).job
    assert "follows the group: …" in client.get(job_url(job)).text


def test_empty_group_invalid_label_and_missing_permission(client, user):
    assert "has no jobs" in get_group_page(client).text
    assert {
        get_group_page(client, label).status_code for label in ("", "\0", "x" * 256)
    } == {400}
    user.user_permissions.clear()
    assert get_group_page(client).status_code == 403


def test_job_pages_link_to_dependencies_and_groups(client, user):
    first, member = JobFactory(), JobFactory(group="g")
    job, _ = add.using(after=[first, Group("g")]).dispatch(1, 2)
    assert job_url(job) in client.get(job_url(first)).text
    assert job_url(first) in client.get(job_url(job)).text
    for linked_job in job, member:
        assert "group/?label=g" in client.get(job_url(linked_job)).text
