"""Tests for the jobs that a bulk retry takes: the failed ones, unless they are outdated."""

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db.models import Q

from django_leasequeue import Concurrency
from django_leasequeue.db import DatabaseNow
from django_leasequeue.exceptions import RetryRefused
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.testing import run_jobs
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, expire, row, temporary_task
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db]


@pytest.fixture
def mailing():
    """Return the ids of a group's succeeded, cancelled, failed and pending job."""
    traits = {"succeeded": True}, {"cancelled": True}, {"failed": True}, {}
    return [JobFactory(group="news", **trait).pk for trait in traits]


@pytest.mark.parametrize(
    "select",
    [
        lambda jobs: jobs.all(),
        lambda jobs: jobs.group("news"),
        lambda jobs: jobs.order_by("pk")[:4],
        lambda jobs: jobs.exclude(status="running"),
        lambda jobs: jobs.filter(Q(status="succeeded") | Q(group="news")),
        lambda jobs: jobs.filter(pk__in=jobs.group("news")),
    ],
)
def test_only_failed_jobs_are_retried_unless_others_are_named(mailing, select):
    succeeded, cancelled, failed, pending = mailing
    result = select(Job.objects).retry()
    assert (result.retried, result.unfinished) == ({failed}, {pending})
    assert result.omitted == {succeeded, cancelled}
    assert set(Job.objects.pending().values_list("pk", flat=True)) == {failed, pending}
    with pytest.raises(RetryRefused, match="has not failed"):
        result.check(succeeded)


@pytest.mark.parametrize(
    "select",
    [
        lambda ids: Job.objects.filter(status__in=[Status.SUCCEEDED, "cancelled"])[:2],
        lambda ids: Job.objects.finished().exclude(status="failed"),
        lambda ids: Job.objects.filter(id__in=list(map(str, ids))),
        lambda ids: Job.objects.filter(Q(pk=ids[0]) | Q(status="cancelled")),
    ],
)
def test_jobs_that_are_named_by_id_or_status_are_retried(mailing, select):
    succeeded, cancelled = mailing[:2]
    result = select(mailing[:2]).retry()
    assert (result.retried, result.omitted) == ({cancelled}, {succeeded})
    Job.objects.filter(pk=cancelled).cancel()
    result = select(mailing[:2]).retry(keep_steps=False)
    assert (result.retried, result.omitted) == ({succeeded, cancelled}, set())


def test_late_retry_does_not_repeat_a_job_that_has_succeeded():
    job = JobFactory(failed=True, args=[1, 2])
    Job.objects.get().retry()
    run_jobs()
    before = row(job)
    for retry in (job.retry, async_to_sync(job.aretry)):
        with pytest.raises(RetryRefused, match="keep_steps=False"):
            retry()
    assert not job.resume().retried
    assert row(job) == before
    job.retry(keep_steps=False)
    assert (job.status, job.round) == ("pending", 2)


@pytest.mark.parametrize(
    "lookup", [{"status": "succeeded"}, {"status__in": [Status.SUCCEEDED]}]
)
def test_retry_of_only_succeeded_jobs_needs_keep_steps(mailing, lookup):
    with pytest.raises(ValueError, match="keep_steps=False"):
        Job.objects.filter(**lookup).retry()
    assert Job.objects.filter(**lookup).retry(keep_steps=False).retried == {mailing[0]}


@pytest.mark.parametrize("succeeds_during_prompt", [False, True])
def test_command_repeats_a_success_only_on_request(
    succeeds_during_prompt, monkeypatch, capsys
):
    job, other = JobFactory(failed=True), JobFactory(failed=True)

    def succeed(prompt=""):
        Job.objects.filter(pk=job.pk).update(status="succeeded")
        return "y"

    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", succeed)
    if not succeeds_during_prompt:
        succeed()
    with pytest.raises(CommandError, match="1 job was not changed"):
        call_command("jobs", "retry", job.pk, other.pk)
    assert f"--no-keep-steps: {job.pk}." in " ".join(capsys.readouterr().out.split())
    assert (row(job)["status"], row(other)["status"]) == ("succeeded", "pending")
    call_command("jobs", "retry", job.pk, "--no-keep-steps", "--yes")
    assert row(job)["round"] == 2


def test_warn_is_refused():
    job = JobFactory(failed=True)
    for retry in (job.retry, Job.objects.all().retry):
        with pytest.raises(TypeError, match="warn"):
            retry(warn=False)


@pytest.fixture
def jobs():
    """Return the ids of four outdated jobs, and of two that are worth a retry."""
    expire(expired := JobFactory())
    Job.objects.all().run_now()
    newest_only = add.using(concurrency=Concurrency("k", supersedes=True))
    superseded, newest = (newest_only.dispatch(1, 2).job for _ in range(2))
    newest.cancel()
    last_run = JobFactory(failed=True, superseded_by=newest.pk)
    replaced, same = (
        JobFactory(failed=True, released_dedup_id="d", dedup_hold="finished", args=[n])
        for n in (1, 2)
    )
    JobFactory(succeeded=True, dedup_id="d", args=[2])
    return [expired.pk, superseded.pk, last_run.pk, replaced.pk], {newest.pk, same.pk}


def test_outdated_jobs_are_omitted_unless_the_caller_asks_for_them(jobs):
    outdated, wanted = jobs
    ended = Job.objects.filter(pk__in=[*outdated, *wanted])
    with pytest.raises(TypeError):
        ended.retry(outdated="no")
    result = ended.retry()
    assert (result.retried, result.omitted) == (wanted, set(outdated))
    Job.objects.get(pk=outdated[0]).retry()
    assert async_to_sync(ended.aretry)(outdated=True).retried == set(outdated[1:3])


@pytest.mark.parametrize(
    ("by_id", "flags", "are_retried"),
    [
        (False, [], False),
        (False, ["--no-outdated"], False),
        (False, ["--outdated"], True),
        (True, [], True),
        (True, ["--no-outdated"], False),
    ],
)
def test_command_names_the_outdated_jobs_that_it_omits(
    jobs, by_id, flags, are_retried, capsys
):
    expired, superseded, *_ = jobs[0]
    ids = Job.objects.filter(status="cancelled").values_list("pk", flat=True)
    call_command(
        "jobs", "retry", *(ids if by_id else ["--status=cancelled"]), "--yes", *flags
    )
    output = " ".join(capsys.readouterr().out.split())
    assert (f"by id: {expired}, {superseded}." in output) is not are_retried
    assert Job.objects.pending().count() == (3 if are_retried else 1)


@pytest.mark.parametrize("is_pruned", [False, True])
def test_retry_of_a_task_does_not_overwrite_a_newer_price(is_pruned):
    published = []

    def publish(price):
        if price == 10 and not published:
            raise OSError
        published.append(price)

    with temporary_task(publish, dedup=lambda price: "price") as task:
        for price in (10, 12):
            task.dispatch(price)
            run_jobs(raises=False)
        if is_pruned:
            Job.objects.update(finished_at=DatabaseNow(-2 * 86400))
            assert Job.objects.prune() == {"succeeded": 1}
        assert not Job.objects.all().resume().retried
        assert not Job.objects.all().retry().retried
        call_command("jobs", "retry", "--task", task.name, "--yes")
        run_jobs()
    assert published == [12]


HOLDS = {"dedup_hold": "finished"}


@pytest.mark.parametrize(
    ("newer", "is_selected", "outcome"),
    [
        ({"failed": True}, False, "omitted"),
        ({"cancelled": True}, False, "omitted"),
        ({"failed": True}, True, "conflicts"),
        ({"failed": True, "superseded_by": 1}, True, "omitted"),
        ({"succeeded": True}, True, "omitted"),
        ({"succeeded": True, "args": [10]}, False, "retried"),
        (HOLDS, False, "conflicts"),
        ({}, False, "omitted"),
        ({}, True, "omitted"),
    ],
)
def test_job_never_takes_its_id_from_a_newer_job_with_other_arguments(
    newer, is_selected, outcome
):
    """A job in between may have succeeded, and been pruned."""
    old = JobFactory(failed=True, released_dedup_id="d", args=[10])
    new = JobFactory(**{"dedup_id": "d", "args": [12]} | newer)
    ids = [old.pk, new.pk] if is_selected else [old.pk]
    assert old.pk in getattr(Job.objects.filter(pk__in=ids).retry(), outcome)


def test_job_takes_its_id_back_from_an_older_job():
    JobFactory(succeeded=True, dedup_id="d", args=[10])
    job = JobFactory(failed=True, released_dedup_id="d", args=[12])
    assert Job.objects.all().retry().retried == {job.pk}


def test_outdated_jobs_are_found_in_bulk():
    def count_statements(size):
        Job.objects.all().delete()
        for price in (10, 12):
            Job.objects.dispatch_many(
                add.using(dedup=f"price:{n}").spec(n, price) for n in range(size)
            )
            status = "failed" if price == 10 else "succeeded"
            Job.objects.pending().update(status=status, finished_at=DatabaseNow())
        Job.objects.filter(dedup_id__endswith="1").delete()
        with capture_statements() as statements:
            assert len(Job.objects.filter(status="failed").retry().omitted) == size
        return len(statements)

    assert count_statements(200) == count_statements(2)
