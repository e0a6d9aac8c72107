"""An action leaves a job alone that stopped matching its filter after the queryset was read."""

import pytest

from django_leasequeue.jobs import actions
from django_leasequeue.jobs.selection import Selection
from django_leasequeue.models import Job
from tests.factories import JobFactory
from tests.helpers import in_thread, paused
from tests.job_rows import claim, row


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
