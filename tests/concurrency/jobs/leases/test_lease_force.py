"""Tests for force_release() racing with the worker that holds the lease."""

from datetime import timedelta

import pytest
from django.conf import settings

from django_leasequeue.jobs.leases import lease
from django_leasequeue.jobs.leases import settle as settle_module
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Snoozed, Succeeded
from tests.admin.action_requests import confirm_action, request_action
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread, paused, together
from tests.support.job_rows import claim, ids, locked, row

requires_row_locks = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)

SUCCEEDED = Succeeded("3")
SNOOZED = Snoozed(timedelta(0))


def force_release(*jobs):
    result = Job.objects.filter(pk__in=ids(jobs)).force_release()
    return {kind: job_ids for kind, job_ids in result._asdict().items() if job_ids}


def settle(*held, outcome=SUCCEEDED):
    settled = Job.objects.settle([(one, outcome) for one in held])
    return [one.write_status.value for one in settled]


@requires_row_locks
def test_locked_row_does_not_block_other_rows():
    """force_release() doesn't wait for a row lock, which the job's worker may hold."""
    held, *others = JobFactory.create_batch(3, leased=True)
    with locked([held]):
        result = force_release(held, *others)
    assert result == {"busy": {held.pk}, "released": set(ids(others))}
    assert row(held)["status"] == "running"


def test_job_finished_after_selection_is_unchanged():
    """A job that finishes before the release, e.g. during confirmation, keeps its outcome."""
    job = JobFactory()
    [held] = claim()
    with (
        paused(lease, "_force_release_batch") as pause,
        in_thread(lambda: force_release(job)) as thread,
    ):
        pause.wait()
        assert settle(held) == ["written"]
        before = row(job)
        pause.resume()
        assert thread.result() == {"not_running": {job.pk}}
    assert row(job) == before


def test_run_started_after_confirmation_keeps_lease(admin_client):
    """The run that the user saw has ended; the new run keeps its lease and is reported."""
    job, other = JobFactory(), JobFactory(leased=True)
    [held] = claim()
    html = request_action(admin_client, "release", job, other)
    with (
        paused(lease, "_force_release_batch") as pause,
        in_thread(lambda: confirm_action(admin_client, html)) as thread,
    ):
        pause.wait()
        assert settle(held, outcome=SNOOZED) == ["written"]
        [again] = claim()
        before = row(job)
        pause.resume()
        result = thread.result()
    assert f"showed it; check it and try again: {job.pk}." in result
    assert "1 job was released from its worker." in result
    assert (again.id, before["processing_token"]) == (job.pk, again.token)
    assert row(job) == before


@requires_row_locks
def test_job_being_settled_is_busy():
    """The settle wins, and the release doesn't wait for it."""
    job = JobFactory()
    [held] = claim()
    failed = Failed({"message": "as asked"})
    with (
        paused(settle_module, "_update_jobs") as pause,
        in_thread(lambda: settle(held, outcome=failed)) as thread,
    ):
        pause.wait()
        assert force_release(job) == {"busy": {job.pk}}
        pause.resume()
        assert thread.result() == ["written"]
    assert row(job)["status"] == "failed"


def test_job_is_settled_or_released_never_both():
    """Each of 20 jobs is either settled or released, and the loser is informed."""
    JobFactory.create_batch(20)
    held = claim()
    all_ids = set(ids(held))

    def settled(one):
        """Settle the job, retrying like a worker while a release has the row locked."""
        verdict = "busy"
        while verdict == "busy":
            [verdict] = settle(one)
        return verdict

    def work(number):
        if number == 0:
            return {one.id: settled(one) for one in held}
        return force_release(*(held[::-1] if number == 1 else held[1::2]))

    verdicts, *result = together(3, work)
    written = {pk for pk, verdict in verdicts.items() if verdict == "written"}
    released = [pk for one in result for pk in one.get("released", ())]
    assert len(released) == len(set(released))
    assert written.isdisjoint(released) and written | set(released) == all_ids
    assert set(Job.objects.pending().values_list("pk", flat=True)) == set(released)
    assert {pk for pk, verdict in verdicts.items() if verdict == "lost"} == set(
        released
    )
