"""Tests that the examples in docs/reference/workflows.md behave as documented."""

import re

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS
from tests.support import documents


@pytest.fixture
def page(manual):
    """Return the page after its import has failed and the bad line has been fixed."""
    page = manual("reference/workflows.md")
    page.run("Import a catalog", "When a predecessor does not succeed")
    assert not page.shop.models.Catalog.objects.get().is_published
    page.blocks("Resume a workflow")[0].run()
    return page


def assert_import_completes(page, mailoutbox):
    page.run("After the resume")
    assert [job.claims for job in Job.objects.order_by("pk")] == [1, 2, 1, 1, 1]
    assert page.shop.models.Catalog.objects.get().is_published
    [mail] = mailoutbox
    assert f'"{mail.body}"' in page.text


def test_resume_from_python(page, mailoutbox):
    page.run("From Python")
    assert_import_completes(page, mailoutbox)
    fields = " ".join(row[0] for row in documents.table("field", page.text))
    assert set(re.findall(r"done\.(\w+)", fields)) == set(page.shell["done"]._fields)


def test_resume_from_the_command_line(page, mailoutbox):
    page.run("From the command line")
    assert_import_completes(page, mailoutbox)


def test_resume_in_the_admin(page, mailoutbox, admin_client):
    for path in ("2/change/", "group/?label=import:1"):
        assert "Resume workflow" in admin_client.get(JOBS + path).text
    url = f"{JOBS}group/resume/?label=import:1"
    html = admin_client.get(url).text
    assert '"Continue: 3 jobs"' in html
    admin_client.post(
        url, dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', html))
    )
    assert_import_completes(page, mailoutbox)


def test_retry_leaves_the_followers_cancelled(page):
    Job.objects.get(pk=2).retry()
    assert [ran.job_id for ran in run_jobs()] == [2]


def test_resume_needs_the_successful_predecessors(page):
    assert Job.objects.filter(status="succeeded").remove().removed == {1, 3}
    assert Job.objects.get(pk=2).resume().cannot_start == {4, 5}


def test_groups_and_followers(page, mailoutbox):
    Job.objects.get(pk=5).resume()
    run_jobs()
    page.run("Groups")
    assert page.shell["job"].after_group == "reimport:1"
    assert page.shell["jobs"].wait(0)["succeeded"] == 5
    Job.objects.group("reimport:1").first().cancel()
    run_jobs()
    assert mailoutbox[-1].body == "2 pages imported, 0 failed."
    assert Job.objects.first().after_group is None
    for block in page.blocks("Jobs that follow others"):
        block.run()
        run_jobs(raises=False)
    published = Job.objects.of_task(page.shop.tasks.publish_catalog)
    assert [job.result for job in published] == [4, 4, 4]


def test_splitting_job_is_outside_its_workflow(manual, settings, tmp_path):
    page = manual("reference/workflows.md")
    for block in page.blocks("Import a catalog")[:2]:
        block.run()
    page.run("Split the file in a job")
    settings.MEDIA_ROOT = tmp_path
    text = "sku,name,price\n" + "no price\n" * 500 + 'TEA-1,"Assam\ngold",4.20\n'
    (tmp_path / "tea.csv").write_text(text)
    catalog = page.shop.models.Catalog.objects.create(seller_id=1)
    job, _ = page.shop.tasks.split_catalog.dispatch(catalog.pk, "tea.csv")
    words = [ran.word for ran in run_jobs(raises=False)]
    assert words == ["succeeded", "failed", "succeeded"]
    assert page.shop.models.Product.objects.get(sku="TEA-1").name == "Assam\ngold"
    assert not job.resume().retried
    assert len(Job.objects.group("import:1").resume().retried) == 3
