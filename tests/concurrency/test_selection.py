"""An action leaves a job alone that stopped matching its filter after the queryset was read."""

import pytest
from django.core.management import CommandError, call_command

from django_leasequeue.jobs import actions
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.factories import JobFactory
from tests.helpers import in_thread, paused
from tests.job_rows import claim, row
from tests.tasks import add


def racing(action, rival):
    """Call `rival()` once `action()` has read its queryset; return the action's result."""
    with paused(Selection, "__init__", after=True) as pause, in_thread(action) as other:
        pause.wait()
        rival()
        before = row(Job.objects.get())
        pause.resume()
        done = other.result()
    assert row(before["id"]) == before
    return done


def move():
    Job.objects.all().change(queue="mail")


@pytest.mark.parametrize("limit", [None, 10])
@pytest.mark.parametrize("rival", [move, claim])
def test_cancel(rival, limit):
    job = JobFactory()
    selected = Job.objects.pending().filter(queue="default")[:limit]
    assert racing(selected.cancel, rival).busy == {job.pk}


def test_change():
    job = JobFactory()
    selected = Job.objects.filter(queue="default")
    assert racing(lambda: selected.change(priority=5), move).busy == {job.pk}


def test_force_release():
    job = JobFactory(leased=True, worker="hung")

    def claim_again():
        Job.objects.all().force_release()
        claim()

    selected = Job.objects.filter(worker="hung")
    assert racing(selected.force_release, claim_again).busy == {job.pk}


@pytest.mark.parametrize("released_dedup_id", [None, "k"])
def test_retry(released_dedup_id):
    job = JobFactory(failed=True, released_dedup_id=released_dedup_id)

    def succeed():
        job.retry()
        Job.objects.settle([(*claim(), Succeeded("7"))])
        Job.objects.update(dedup_id=None, released_dedup_id=released_dedup_id)

    assert racing(Job.objects.filter(status="failed").retry, succeed).busy == {job.pk}


def test_run_now():
    job, _ = add.using(delay=600).dispatch(1, 2)
    assert racing(Job.objects.filter(queue="default").run_now, move).busy == {job.pk}


def test_remove():
    job = JobFactory(failed=True)
    assert racing(Job.objects.filter(status="failed").remove, job.retry).busy == {
        job.pk
    }


def test_the_command_keeps_its_filters(monkeypatch):
    job = JobFactory(failed=True)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda question: job.retry() or "y")
    with pytest.raises(CommandError, match="1 job was not changed"):
        call_command("jobs", "delete", "--status", "failed")
    assert row(job)["status"] == "pending"


def test_a_job_that_changed_and_still_matches_is_selected():
    job = JobFactory()
    with (
        paused(Selection, "__init__", after=True) as pause,
        in_thread(Job.objects.pending().cancel) as other,
    ):
        pause.wait()
        move()
        pause.resume()
        assert other.result().cancelled == {job.pk}


def test_a_filter_that_depends_on_jobs_of_an_earlier_batch(monkeypatch):
    monkeypatch.setattr(actions, "ROWS", 1)
    jobs = [JobFactory(group="g", priority=priority) for priority in (5, 0)]
    urgent = Job.objects.pending().filter(priority=5).values("group")
    done = Job.objects.filter(group__in=urgent).cancel()
    assert done.cancelled == {job.pk for job in jobs}
