"""The page of a group, and the links between jobs that follow each other."""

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


def page(client, label=LABEL):
    return client.get(reverse("admin:leasequeue_group"), {"label": label})


def url_of(job):
    return reverse("admin:leasequeue_job_change", args=[job.pk])


def test_it_shows_how_far_the_group_is(client, user):
    JobFactory.create_batch(2, group=LABEL)
    failed, _ = JobFactory(group=LABEL, failed=True), JobFactory(failed=True)
    after = [
        add.using(**options).dispatch(1, 2).job
        for options in ({"after": Group(LABEL)}, {"after_group": LABEL})
    ]
    text = page(client).text
    assert '<progress value="1" max="3">' in text
    assert "<i>" not in text
    assert all(url_of(job) in text for job in after)
    link = html.unescape(re.search(r'href="([^"]*=failed)"', text)[1])
    assert list(client.get(link).context["cl"].result_list) == [failed]


def test_it_says_when_followers_are_left_out(client, user, monkeypatch):
    monkeypatch.setattr(groups, "MOST_FOLLOWERS", 2)
    monkeypatch.setattr(job_page, "NAMED", 1)
    for number in range(3):
        job = add.using(after=[Group(LABEL), Group("g")]).dispatch(1, 2).job
        assert ("Followed by (the first 2)" in page(client).text) == bool(number)
    assert "follows the group: …" in client.get(url_of(job)).text


def test_empty_groups_wrong_labels_and_the_permission(client, user):
    assert "has no jobs" in page(client).text
    assert {page(client, one).status_code for one in ("", "\0", "x" * 256)} == {400}
    user.user_permissions.clear()
    assert page(client).status_code == 403


def test_pages_of_jobs_link_to_each_other_and_to_groups(client, user):
    first, member = JobFactory(), JobFactory(group="g")
    job, _ = add.using(after=[first, Group("g")]).dispatch(1, 2)
    assert url_of(job) in client.get(url_of(first)).text
    assert url_of(first) in client.get(url_of(job)).text
    for one in job, member:
        assert "group/?label=g" in client.get(url_of(one)).text
