"""Run the example of docs/guide/workflows.md."""

import re

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS
from tests.manual.shop import append_to_module


@pytest.fixture
def page(manual):
    return manual("guide/workflows.md")


def fail_first_job(page):
    page.run("")
    page.shop.search.update.side_effect = OSError
    run_jobs(through=60, raises=False)
    page.shop.search.update.side_effect = None


def assert_workflow_completes(mailoutbox):
    assert [run.job_id for run in run_jobs(through=60)] == [1, 3]
    assert [mail.body for mail in mailoutbox] == ["Indexed 2 products."]


def test_resume_from_the_command_line(page, mailoutbox):
    fail_first_job(page)
    page.run("When a job fails")
    assert_workflow_completes(mailoutbox)


def test_resume_in_the_admin(page, mailoutbox, admin_client):
    fail_first_job(page)
    for path in ("3/change/", "group/?label=index:1"):
        assert "Resume workflow" in admin_client.get(JOBS + path).text
    url = f"{JOBS}group/resume/?label=index:1"
    html = admin_client.get(url).text
    admin_client.post(
        url, dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', html))
    )
    assert_workflow_completes(mailoutbox)


def test_retry_brings_the_report_back(page, mailoutbox):
    fail_first_job(page)
    Job.objects.get(pk=1).retry()
    assert_workflow_completes(mailoutbox)


def test_report_can_run_despite_a_failure(page, mailoutbox):
    page.text = page.text.replace(").spec()", ", even_if_failed=True).spec()")
    page.text = page.text.replace("sum(", "list(")
    fail_first_job(page)
    assert [mail.body for mail in mailoutbox] == ["Indexed [None, 0] products."]


def test_report_is_sent_without_sellers(page, mailoutbox):
    page.blocks("")[0].run()
    page.shop.models.Order.objects.all().delete()
    page.shop.models.Seller.objects.all().delete()
    page.shop.tasks.rebuild_index("index:1")
    run_jobs()
    assert [mail.body for mail in mailoutbox] == ["Indexed 0 products."]


def test_job_that_dispatches_a_workflow_is_not_part_of_it(page):
    page.blocks("")[0].run()
    append_to_module("tasks", "@task\ndef start(): rebuild_index('index:1')\n")
    page.shop.search.update.side_effect = OSError
    job, _ = page.shop.tasks.start.dispatch()
    run_jobs(through=60, raises=False)
    assert not job.resume().retried
    assert Job.objects.group("index:1").resume().retried == {2, 4}
