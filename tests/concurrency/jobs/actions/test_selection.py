"""Tests that actions skip jobs that stop matching the queryset after it was read."""

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_leasequeue.jobs.actions import retry
from django_leasequeue.jobs.actions.change import ChangeRequest
from django_leasequeue.jobs.actions.selection import JobSelection
from django_leasequeue.jobs.rows import batching
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.admin.pages import create_step
from tests.support.callers import caller
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused
from tests.support.job_rows import claim, expire, locked, row
from tests.tasks import add


def run_with_rival(action, rival):
    """Call `rival()` once `action()` has read its queryset; return the action's result."""
    with (
        paused(JobSelection, "__init__", after=True) as pause,
        in_thread(action) as other,
    ):
        pause.wait()
        rival()
        before = row(Job.objects.get())
        pause.resume()
        result = other.result()
    assert row(before["id"]) == before
    return result


def move_to_mail_queue():
    Job.objects.all().change(queue="mail")


@pytest.mark.parametrize("limit", [None, 10])
@pytest.mark.parametrize("rival", [move_to_mail_queue, claim])
def test_cancel_skips_job_no_longer_matching(rival, limit):
    job = JobFactory()
    selected = Job.objects.pending().filter(queue="default")[:limit]
    assert run_with_rival(selected.cancel, rival).busy == {job.pk}


def test_change_skips_job_no_longer_matching():
    job = JobFactory()
    selected = Job.objects.filter(queue="default")
    assert run_with_rival(
        lambda: selected.change(priority=5), move_to_mail_queue
    ).busy == {job.pk}


def test_force_release_skips_job_no_longer_matching():
    job = JobFactory(leased=True, worker="hung")

    def claim_again():
        Job.objects.all().force_release()
        claim()

    selected = Job.objects.filter(worker="hung")
    assert run_with_rival(selected.force_release, claim_again).busy == {job.pk}


@pytest.mark.parametrize("released_dedup_id", [None, "k"])
@pytest.mark.parametrize("field", ["status", "pk", "queue"])
def test_retry_omits_job_that_succeeds_after_its_selection(field, released_dedup_id):
    job = JobFactory(failed=True, released_dedup_id=released_dedup_id)

    def succeed():
        job.retry()
        Job.objects.settle([(*claim(), Succeeded("7"))])
        Job.objects.update(dedup_id=None, released_dedup_id=released_dedup_id)

    selected = Job.objects.filter(**{field: getattr(job, field)})
    result = run_with_rival(lambda: selected.retry(outdated=True), succeed)
    assert (result.omitted, result.busy) == ({job.pk}, set())


def retry_and_succeed(job):
    job.retry()
    Job.objects.settle([(*claim(), Succeeded("7"))])


def test_resume_skips_job_that_succeeds_after_its_plan():
    job = JobFactory(failed=True)
    result = run_with_rival(Job.objects.all().resume, lambda: retry_and_succeed(job))
    assert not any(result)


@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
def test_retry_skips_success_that_the_callers_snapshot_hides():
    job = JobFactory(failed=True)
    session = (
        {"innodb_snapshot_isolation": "OFF"} if connection.mysql_is_mariadb else {}
    )
    with caller(isolation="REPEATABLE READ", **session) as view:
        view.begin()
        view.do(Job.objects.count)
        retry_and_succeed(job)
        assert not view.do(Job.objects.filter(pk=job.pk).retry).retried
        view.commit()
    assert row(job)["status"] == "succeeded"


@pytest.mark.parametrize("method", ["retry", "resume"])
def test_job_is_not_retried_if_its_successor_succeeds_after_the_check(method):
    old = JobFactory(failed=True, released_dedup_id="k", args=[10, 0])
    new = add.using(dedup="k").dispatch(12, 0).job
    with (
        paused(retry, "_retry_in_order") as pause,
        in_thread(getattr(Job.objects.filter(pk=old.pk), method)) as other,
    ):
        pause.wait()
        Job.objects.settle([(*claim(), Succeeded("12"))])
        pause.resume()
        assert other.result().conflicts == {old.pk: new.pk}


def test_change_is_refused_if_the_job_records_a_step_after_the_validation():
    job = JobFactory(args=[1, 2])

    def change():
        with pytest.raises(ValueError, match="keep_steps"):
            Job.objects.all().change(args=[3, 4])

    with (
        paused(ChangeRequest, "validate_against_tasks", after=True) as pause,
        in_thread(change) as other,
    ):
        pause.wait()
        claim()
        create_step(job, name="charge")
        Job.objects.all().force_release()
        before = row(job)
        pause.resume()
        other.result()
    assert row(job) == before


def test_run_now_skips_job_no_longer_matching():
    job, _ = add.using(delay=600).dispatch(1, 2)
    assert run_with_rival(
        Job.objects.filter(queue="default").run_now, move_to_mail_queue
    ).busy == {job.pk}


def test_remove_skips_job_no_longer_matching():
    job = JobFactory(failed=True)
    assert run_with_rival(
        Job.objects.filter(status="failed").remove, job.retry
    ).busy == {job.pk}


def test_jobs_command_rechecks_filters_after_prompt(monkeypatch):
    job = JobFactory(failed=True)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda question: job.retry() or "y")
    with pytest.raises(CommandError, match="1 job was not changed"):
        call_command("jobs", "delete", "--status", "failed")
    assert row(job)["status"] == "pending"


def test_changed_job_that_still_matches_is_selected():
    job = JobFactory()
    with (
        paused(JobSelection, "__init__", after=True) as pause,
        in_thread(Job.objects.pending().cancel) as other,
    ):
        pause.wait()
        move_to_mail_queue()
        pause.resume()
        assert other.result().cancelled == {job.pk}


def test_filter_depending_on_jobs_of_earlier_batch(monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 1)
    jobs = [JobFactory(group="g", priority=priority) for priority in (5, 0)]
    urgent = Job.objects.pending().filter(priority=5).values("group")
    result = Job.objects.filter(group__in=urgent).cancel()
    assert result.cancelled == {job.pk for job in jobs}


@pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
@pytest.mark.parametrize("still_matches", [False, True])
def test_change_hidden_by_callers_snapshot(still_matches):
    job = JobFactory(failed=True)
    session = (
        {"innodb_snapshot_isolation": "OFF"} if connection.mysql_is_mariadb else {}
    )
    selected = Job.objects.filter(
        **({"pk": job.pk} if still_matches else {"status": "failed"})
    )
    with caller(isolation="REPEATABLE READ", **session) as view:
        view.begin()
        view.do(Job.objects.count)
        job.retry()
        view.do(selected.remove)
        view.commit()
    assert (row(job) is None) is still_matches


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
def test_ordering_determines_distinct_on_selection():
    *_, last = JobFactory.create_batch(3)
    newest = Job.objects.order_by("task", "-pk").distinct("task")
    assert newest.cancel().cancelled == {last.pk}


def test_job_cancelled_as_expired_by_action_stays_selected():
    job = JobFactory()
    expire(job)
    assert Job.objects.pending().retry(outdated=True).retried == {job.pk}


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks")
def test_locked_expired_job_is_busy():
    job = JobFactory()
    expire(job)
    with locked([job]):
        assert Job.objects.all().retry(outdated=True).busy == {job.pk}
