"""Tests for the group page and the links between dependent jobs."""

import html
import re

import pytest
from django.urls import reverse

from django_leasequeue import Group
from django_leasequeue.admin import job_page
from django_leasequeue.workflows import groups
from tests.support.factories import JobFactory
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
    assert '<progress value="1" max="3">' in text
    assert "<i>" not in text
    assert all(job_url(job) in text for job in after)
    link = html.unescape(re.search(r'href="([^"]*=failed)"', text)[1])
    assert list(client.get(link).context["cl"].result_list) == [failed]


def test_group_page_notes_truncated_followers(client, user, monkeypatch):
    monkeypatch.setattr(groups, "MAX_DEPENDENT_JOBS_IN_SUMMARY", 2)
    monkeypatch.setattr(job_page, "MAX_LINKED_JOBS", 1)
    for number in range(3):
        job = add.using(after=[Group(LABEL), Group("g")]).dispatch(1, 2).job
        assert ("Followed by (the first 2)" in get_group_page(client).text) == bool(
            number
        )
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
