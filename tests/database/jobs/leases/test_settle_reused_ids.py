"""Tests that a run never reads or writes another job that reuses its id, as after a failover."""

import threading
from datetime import timedelta
from unittest import mock

import pytest

from django_leasequeue import chain
from django_leasequeue.exceptions import JobRunAborted
from django_leasequeue.jobs.leases import settle
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.jobs.steps import records
from django_leasequeue.models import Job
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.worker import context as context_module
from django_leasequeue.worker.run.runs import KilledRun
from django_leasequeue.worker.run.stored_runs import load_killed_run
from django_leasequeue.worker.supervisor.lease_table import HeldClaim, JobLease
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.support.executor import ExecutorHarness
from tests.support.factories import JobFactory
from tests.support.helpers import DEADLINE, eventually
from tests.support.job_rows import claim, row, temporary_task
from tests.support.task_runs import make_context
from tests.tasks import add

pytestmark = pytest.mark.django_db

ERROR = {"exception_class": "builtins.ValueError", "attempt": 1, "worker": "host:1"}
each_outcome = pytest.mark.parametrize(
    "outcome",
    [
        Succeeded('"lost"'),
        Succeeded(None, "result is of type set."),
        Failed(ERROR),
        RetryLater(timedelta(minutes=1), ERROR),
        Snoozed(timedelta(minutes=1)),
        Cancelled(),
        Released(),
    ],
    ids=lambda outcome: type(outcome).__name__,
)


def reuse_id(pk, **columns):
    """Replace a job with another that has its id."""
    Job.objects.filter(pk=pk).delete()
    return JobFactory(**{"id": pk, "nonce": 2, **columns})


def create_lost_and_new_runs(neighbours=1):
    """Return a lost run, the run of the job that reuses its id, and the other runs of
    that claim.
    """
    JobFactory(nonce=1)
    [lost] = claim()
    reuse_id(lost.id)
    Job.objects.dispatch_many(add.spec(1, 2) for _ in range(neighbours))
    new, *others = claim()
    assert new.fence == lost.fence
    return lost, new, others


def verdicts(pairs):
    return [result.write_status for result in Job.objects.settle(pairs)]


@each_outcome
@pytest.mark.parametrize("retention", [3600, 0])
def test_token_of_another_job_does_not_validate_lost_outcome(
    outcome, retention, settings
):
    settings.LEASEQUEUE = {"RETENTION": retention}
    lost, new, [other] = create_lost_and_new_runs()
    before = row(new)
    refused, written = Job.objects.settle([(lost, outcome), (other, outcome)])
    assert (refused.write_status, written.write_status) == (
        SettleStatus.LOST,
        SettleStatus.WRITTEN,
    )
    assert (
        refused.lease_loss_reason == "its row was removed, and another job has its id"
    )
    assert row(new) == before


def test_tokens_of_a_large_batch_do_not_validate_lost_outcome():
    lost, new, others = create_lost_and_new_runs(60)
    before = row(new)
    results = verdicts([(job, Succeeded(str(job.id))) for job in (lost, *others)])
    assert results == [SettleStatus.LOST] + [SettleStatus.WRITTEN] * 60
    assert row(new) == before


def test_successes_of_interleaved_claims_are_written_by_one_update():
    for priority in 1, 1, 2, 1, 3, 3, 2:
        JobFactory(priority=priority)
    jobs = [*claim(2), *claim(2), *claim(3)]
    with mock.patch.object(settle, "_store_other_outcomes", side_effect=AssertionError):
        results = verdicts([(job, Succeeded(str(job.id))) for job in jobs])
    assert results == [SettleStatus.WRITTEN] * 7
    assert all(row(job)["result"] == job.id for job in jobs)


@each_outcome
@pytest.mark.parametrize(
    "new_outcome", [Succeeded('"new"'), Failed(ERROR)], ids=["ok", "fails"]
)
@pytest.mark.parametrize("order", [1, -1])
def test_both_runs_are_settled_in_one_batch(outcome, new_outcome, order):
    lost, new, _ = create_lost_and_new_runs(0)
    pairs = [(lost, outcome), (new, new_outcome)][::order]
    # The second call simulates a retry after a lost response.
    for _ in range(2):
        assert verdicts(pairs)[::order] == [SettleStatus.LOST, SettleStatus.WRITTEN]
    ended = (
        ("failed", None) if isinstance(new_outcome, Failed) else ("succeeded", "new")
    )
    after = row(new)
    assert (after["status"], after["result"], after["attempts"]) == (*ended, 1)


def test_lost_run_cannot_touch_steps_progress_or_lease_of_new_job():
    lost, new, _ = create_lost_and_new_runs()
    jobs = Job.objects.all()
    assert records.read_records(jobs, new, "") == []
    records.record_step(jobs.all(), new, "charge", '"ch_new"', 0.1, first=True)
    before = row(new)
    for call in (
        lambda: records.read_records(jobs, lost, ""),
        lambda: records.read_results(jobs, lost, ["charge"]),
        lambda: records.record_step(
            jobs.all(), lost, "charge", '"ch_lost"', 0.1, first=True
        ),
    ):
        with pytest.raises(JobRunAborted, match="another job has its id"):
            call()
    assert not jobs.progress(lost, "{}")
    assert jobs.release(lost.token, [lost.id]) == set()
    assert row(new) == before
    assert not jobs.renew_own(lost)
    assert [record.name for record in records.read_records(jobs, new, "")] == ["charge"]
    assert records.read_results(jobs, new, ["charge"]) == {"charge": "ch_new"}


@pytest.mark.parametrize("state", ["succeeded", "failed", "scheduled", None])
def test_a_run_does_not_read_the_predecessors_of_the_new_job(state, monkeypatch):
    """The failover happens at the worst moment, just before the predecessors are read."""
    Job.objects.dispatch_many(chain(add.spec(1, 2), add.spec(3, 4)))
    Job.objects.settle([(claim()[0], Succeeded("3"))])
    Job.objects.start_after_groups()
    [lost] = claim()
    context, read = make_context(lost), context_module.get_predecessor_results
    assert context.results() == [3]

    def fail_over_and_read(rows, pk, secrets):
        new = reuse_id(pk, leased=True)
        if state is not None:
            new.dependencies.create(predecessor=JobFactory(**{state: True}))
        return read(rows, pk)

    monkeypatch.setattr(context_module, "get_predecessor_results", fail_over_and_read)
    with pytest.raises(JobRunAborted, match="another job has its id"):
        context.results()
    assert context.lease_lost


@pytest.mark.parametrize("nonce", [1, None])
def test_callbacks_of_a_killed_run_do_not_get_the_new_job(nonce):
    JobFactory(nonce=nonce)
    [job] = claim()
    killed = KilledRun(job.id, 1, Failed(ERROR), job.id_with_nonce)
    killed = KilledRun.from_message(killed.to_message())
    assert load_killed_run(killed, "default").job.id == job.id
    later = row(job)["created_at"] + timedelta(milliseconds=1)
    reuse_id(job.id, nonce=nonce and 2, created_at=later)
    assert load_killed_run(killed, "default") is None


def test_process_death_does_not_count_for_unstarted_new_job():
    lost, new, _ = create_lost_and_new_runs(0)
    holdings = [
        HeldClaim(job.token, "child", 0, {job.id: JobLease(300, 30, job.renewed_at)})
        for job in (lost, new)
    ]
    ran = {(lost.token, lost.id)}
    OrphanedJobs("child", holdings, "killed", started_jobs=ran).release_jobs("default")
    after = row(new)
    assert (after["status"], after["recoveries"], after["errors"]) == ("pending", 0, [])


@pytest.mark.django_db(transaction=True)
def test_one_process_distinguishes_both_runs():
    seen, go, working = {}, threading.Event(), ExecutorHarness(threads=2)

    def work(context, label):
        seen[label] = context
        go.wait(DEADLINE)
        return label

    with temporary_task(work, name="tests.work", takes_context=True) as task:
        task.dispatch("lost")
        [lost] = working.start_all()
        reuse_id(lost.id, task=task.name, args=["new"])
        [new] = working.start_all()
        eventually(lambda: len(seen) == 2)
        Job.objects.filter(pk=new.id).cancel()
        for token, ids in Job.objects.cancel_requested([lost.token, new.token]).items():
            working.running.notify_cancel_requested(token, ids)
        working.running.notify_lease_lost(lost.token, [lost.id], "as the test asked")
        flags = {
            label: (run_context.lease_lost, run_context.cancel_requested)
            for label, run_context in seen.items()
        }
        go.set()
        eventually(lambda: not working.running)
        working.executor.close(60, 0)
    assert flags == {"lost": (True, False), "new": (False, True)}
    assert row(new)["result"] == "new"
