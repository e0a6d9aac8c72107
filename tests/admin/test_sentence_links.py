"""The ids and names in the sentences of why() are links on a job's page."""

import pickle
import re
from html import unescape

import pytest
from django.utils import translation
from django.utils.html import strip_tags

from django_leasequeue import Concurrency
from django_leasequeue.models import Queue
from django_leasequeue.worker.chores.dependency_checker import DependencyChecker
from tests.admin.action_requests import grant_permissions
from tests.admin.pages import JOBS, QUEUES, WORKERS, get_job_page, page
from tests.support.factories import JobFactory, make_worker
from tests.support.job_rows import claim
from tests.tasks import add

NAME = "<b>%(job)s 1&"


def get_links(client, job):
    """Return the links in the job's explanation, as a dict of text to URL."""
    why = re.search(r'<ul class="leasequeue-why">(.*?)</ul>', get_job_page(client, job))
    assert unescape(strip_tags(why[1])) == "".join(map(str, job.why()))
    assert "<b>" not in why[1]
    links = re.findall(r'<a href="([^"]*)">(.*?)</a>', why[1])
    for url, _text in links:
        assert client.get(unescape(url)).status_code == 200
    return {unescape(text): unescape(url) for url, text in links}


def link_to(*jobs):
    return {str(job.pk): f"{JOBS}{job.pk}/change/" for job in jobs}


@pytest.mark.parametrize("language", ["en", "de"])
def test_running_jobs_of_a_concurrency_key(admin_client, settings, language):
    settings.LANGUAGE_CODE = language
    settings.USE_THOUSAND_SEPARATOR = True
    limited = add.using(concurrency=Concurrency(NAME, limit=2))
    *running, blocked = (limited.dispatch(1, 2).job for _ in range(3))
    for _ in range(3):
        claim()
    with translation.override(language):
        assert get_links(admin_client, blocked) == link_to(*running)


def test_predecessor_is_linked_until_it_is_removed(admin_client):
    first = add.dispatch(1, 2).job
    second = add.using(after=first).dispatch(1, 2).job
    assert get_links(admin_client, second) == link_to(first)
    first.cancel()
    DependencyChecker("default").unblock_ready_jobs()
    assert get_links(admin_client, second) == link_to(first)
    timeline = get_job_page(admin_client, second).partition("leasequeue-timeline")[2]
    assert f'because job <a href="{JOBS}{first.pk}/change/">' in timeline
    first.delete()
    assert get_links(admin_client, second) == {}


def test_group(admin_client):
    JobFactory(group=NAME)
    job = add.using(after_group=NAME).dispatch(1, 2).job
    assert get_links(admin_client, job)[NAME].startswith(f"{JOBS}group/?label=")


def test_paused_queue(admin_client):
    Queue.objects.pause(NAME, by=NAME, reason=NAME)
    assert get_links(admin_client, JobFactory(queue=NAME))[NAME].startswith(QUEUES)


def test_worker_and_superseding_job(admin_client):
    worker, newer = make_worker(name=NAME), JobFactory()
    job = JobFactory(leased=True, worker=NAME, superseded_by=newer.pk)
    expected = {NAME: f"{WORKERS}{worker.pk}/change/", **link_to(newer)}
    assert get_links(admin_client, job) == expected
    worker.delete()
    assert get_links(admin_client, job) == link_to(newer)


@pytest.mark.parametrize(
    "permission", ["", "view_queue", "view_worker", "view_schedule"]
)
def test_only_pages_that_the_user_may_view_are_linked(
    client, django_user_model, permission
):
    user = django_user_model.objects.create(username="ann", is_staff=True)
    grant_permissions(user, "view_job", permission)
    client.force_login(user)
    Queue.objects.pause("mail")
    waiting = JobFactory(queue="mail", schedule="nightly")
    running = JobFactory(leased=True, worker=make_worker().name)
    html = get_job_page(client, waiting) + get_job_page(client, running)
    html += page(client, JOBS)
    # Leave out the navigation, whose links end with the model's name.
    models = re.findall(r'href="[^"]*/leasequeue/(queue|worker|schedule)/[^"]', html)
    assert {f"view_{model}" for model in models} == {permission} - {""}


def test_sentence_is_pickled_as_a_plain_string():
    [cause] = JobFactory(leased=True).why()
    assert b"Sentence" not in pickle.dumps(cause)
    assert pickle.loads(pickle.dumps(cause)) == cause


def test_cause_converts_to_plain_strings():
    """Serializers such as PyYAML's safe_dump() reject subclasses of str."""
    [cause] = JobFactory(leased=True).why()
    assert type(str(cause)) is type(cause.as_dict()["sentence"]) is str
