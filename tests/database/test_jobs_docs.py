"""Tests that the Python examples in docs/jobs.md behave as documented."""

import re

import pytest

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.cancel import CancelResult
from django_leasequeue.jobs.change import MAX_RECORDED_ARGUMENTS_LENGTH, ChangeResult
from django_leasequeue.jobs.lease import ReleaseResult
from django_leasequeue.jobs.remove import RemoveResult
from django_leasequeue.jobs.retry import RetryResult, RunNowResult
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True)

DOC_TEXT = (ROOT / "docs/jobs.md").read_text()
BLOCKS = documents.blocks("python", DOC_TEXT)
WAIT, GROUP, AFTER_GROUP, AFTER, CHAIN, RESUME = BLOCKS[:6]
CANCEL, CHANGE, RETRY, RELEASE, ORIGIN = BLOCKS[6:]


def run_example(code, name="done", **names):
    namespace = {"Job": Job, **names}
    exec(code, namespace)
    return namespace[name]


def call_documented_method(section, jobs):
    """Call the first method a docs section mentions and return the first result field it names."""
    pattern = rf"## {section}\n\n`(\w+)\(\)`.*?`done\.(\w+)`"
    [(method, field)] = re.findall(pattern, DOC_TEXT, re.S)
    return getattr(getattr(jobs, method)(), field)


@pytest.mark.parametrize(
    "traits, report",
    [
        ({"succeeded": True}, 3),
        ({"leased": True, "progress": {"done": 1}}, {"done": 1}),
        ({"failed": True}, "builtins.ValueError: as asked"),
        ({"cancelled": True}, None),
    ],
    ids=["succeeded", "running", "failed", "cancelled"],
)
def test_wait(traits, report):
    job = JobFactory(**traits)
    code = WAIT.replace("timeout=20", "timeout=0", 1)
    assert run_example(code, "report", job=job) == report


def test_group():
    with temporary_task(lambda number: 2 * number, name="tests.double") as double:
        jobs = run_example(GROUP, "jobs", double=double)
    jobs.update(status="failed", finished_at=DatabaseNow())
    assert jobs.wait(0)["failed"] == 3


def test_after_group():
    with temporary_task(lambda number: 2 * number, name="tests.double") as double:
        run_example(AFTER_GROUP, "number", double=double)
        group, last = Job.objects.group("import:8"), Job.objects.latest("pk")
        assert last.after_group == "import:8"
        group.cancel()
        last.refresh_from_db()
        assert (last.after_group, last.args) == (None, [100])


def test_after_and_chain():
    with temporary_task(lambda number: 2 * number, name="tests.double") as double:
        names = {"__name__": "tests.tasks", "double": double, "Job": Job}
        exec(f"{AFTER}\n{CHAIN}", names)
        run_jobs()
    assert (names["job"].wait(0), names["last"].job.wait(0)) == (6, 12)


def test_resume():
    job, member = JobFactory(failed=True), JobFactory(failed=True, group="import:7")
    assert run_example(RESUME, job=job).retried == {member.pk}
    assert job.status == "pending"


def test_cancel():
    job = JobFactory(group="import")
    JobFactory(group="export")
    assert run_example(CANCEL).cancelled == {job.pk}


def test_run_now():
    job = JobFactory(queue="reports", scheduled=True)
    JobFactory(scheduled=True)
    jobs = Job.objects.filter(queue="reports")
    assert call_documented_method("Run a delayed job now", jobs) == {job.pk}


def test_change():
    job = JobFactory(queue="reports")
    JobFactory()
    assert run_example(CHANGE).changed == {job.pk}
    job.refresh_from_db()
    assert (job.queue, job.priority) == ("night", -10)
    assert (
        f"no longer than {MAX_RECORDED_ARGUMENTS_LENGTH} characters"
        in DOC_TEXT.replace("\n", " ")
    )


def test_retry():
    job = JobFactory(group="import", failed=True)
    JobFactory(group="import", succeeded=True)
    assert run_example(RETRY).retried == {job.pk}


def test_force_release():
    JobFactory(pk=41, leased=True)
    assert run_example(RELEASE).released == {41}


def test_remove():
    job = JobFactory(task="shop.tasks.send")
    JobFactory(task="shop.tasks.send", failed=True)
    assert call_documented_method(
        "Remove jobs", Job.objects.filter(status="pending")
    ) == {job.pk}


@pytest.mark.parametrize(
    "section, answer",
    [
        ("## Cancel", CancelResult),
        ("## Run a delayed job now", RunNowResult),
        ("## Change a job that waits", ChangeResult),
        ("## Run a job again", RetryResult),
        ("## Take a job from its worker", ReleaseResult),
        ("## Remove jobs", RemoveResult),
    ],
)
def test_each_section_names_the_fields_of_its_result(section, answer):
    text = "".join(
        DOC_TEXT.partition(heading)[2].partition("\n##")[0]
        for heading in ("## Manage jobs", section)
    )
    assert sorted(re.findall(r"`done\.(\w+)`", text)) == sorted(answer._fields)


def test_dispatched_by_example():
    with temporary_task(lambda number: 2 * number, name="tests.double") as double:
        job = run_example(ORIGIN, "job", double=double, day="Monday")
    assert Job.objects.get(pk=job.pk).dispatched_by == "nightly import of Monday"
