"""Tests that JobContext.redelivered is true only after an interrupted run of the same attempt."""

from datetime import timedelta

import pytest

from django_leasequeue import Retry, Snooze
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Released, RetryLater, Snoozed
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_lost_lease
from django_leasequeue.worker.run.outcome_rules import unknown_task_outcome
from django_leasequeue.worker.supervisor.lease_table import HeldClaim
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.support.factories import JobFactory
from tests.support.job_rows import claim, temporary_task
from tests.support.task_runs import make_context
from tests.support.workers import expire_leases

pytestmark = pytest.mark.django_db
NOW, ERROR = timedelta(0), {"exception_class": "Error"}


def settle(outcome):
    return lambda job: Job.objects.settle([(job, outcome)])


def exit_child(*, started, crash=None, stalled=None):
    """Return a function that releases a job as a supervisor does when a child has exited."""

    def release(job):
        started_jobs = {(job.token, job.id)} if started else set()
        claims = [HeldClaim(job.token, None, 0.0)]
        OrphanedJobs(None, claims, crash, (), started_jobs, stalled).release_jobs(
            "default"
        )

    return release


def lose_lease(job):
    expire_leases(Job.objects.all())


def meet_unknown_task(job):
    Job.objects.settle([(job, unknown_task_outcome(job, UnknownTask(job.task)))])
    Job.objects.all().run_now()


def fail_and_retry_manually(job):
    Job.objects.settle([(job, Failed(ERROR))])
    Job.objects.all().retry()


INTERRUPTIONS = {
    "crash": exit_child(started=True, crash="killed by SIGKILL"),
    "shutdown": exit_child(started=True),
    "stall": exit_child(started=True, stalled=set()),
    "expired lease": lose_lease,
    "aborted run": settle(Released(lost=True)),
    "shutdown without a supervisor": settle(Released(why=events.WORKER_SHUTDOWN)),
    "outage": settle(RetryLater(NOW, ERROR, counted=False)),
    "manual release": lambda job: Job.objects.all().force_release(),
}
ENDS_BEFORE_THE_TASK = {
    "release": settle(Released()),
    "crash": exit_child(started=False, crash="killed by SIGKILL"),
    "shutdown": exit_child(started=False),
    "unknown task": meet_unknown_task,
}
STORED_OUTCOMES = {
    "retry": settle(RetryLater(NOW, ERROR)),
    "snooze": settle(Snoozed(NOW)),
    "manual retry": fail_and_retry_manually,
}


def is_redelivered_after(*ends):
    """End a run of a new job with each function; return `redelivered` of the next run."""
    JobFactory(max_attempts=5)
    for end in ends:
        end(claim_next())
    return make_context(claim_next()).redelivered


def claim_next():
    [job] = claim() or claim(alone=True)
    return job


@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_true_after_interrupted_run(name):
    assert is_redelivered_after(INTERRUPTIONS[name]) is True


@pytest.mark.parametrize("name", ENDS_BEFORE_THE_TASK)
@pytest.mark.parametrize("earlier", [[], ["crash"], ["shutdown"]], ids=str)
def test_unchanged_by_claim_that_did_not_call_the_task(name, earlier):
    ends = [*map(INTERRUPTIONS.get, earlier), ENDS_BEFORE_THE_TASK[name]]
    assert is_redelivered_after(*ends) is bool(earlier)


@pytest.mark.parametrize("name", STORED_OUTCOMES)
def test_false_after_stored_outcome(name):
    assert is_redelivered_after(INTERRUPTIONS["crash"], STORED_OUTCOMES[name]) is False


def test_true_after_crash_counted_by_earlier_release():
    JobFactory(recoveries=1, suspect=1)
    assert make_context(claim_next()).redelivered is True


@pytest.mark.parametrize("fault", [simulate_crash, simulate_lost_lease])
def test_simulated_faults(fault):
    seen = []

    async def work(context):
        # A recorded step resets the crash counters.
        if len(seen) == 1:
            await context.astep("step", lambda: None)
        seen.append(context.redelivered)
        if len(seen) in (2, 3):
            raise (Snooze if len(seen) == 2 else Retry)(0)

    with temporary_task(work, name="tests.work", takes_context=True) as task:
        task.using(max_attempts=2).dispatch()
        with fault():
            run_jobs(through=1)
    assert seen == [False, True, False, False]


@pytest.mark.parametrize("name", ENDS_BEFORE_THE_TASK)
def test_crash_still_counts_after_claim_that_did_not_call_the_task(name):
    calls = []
    options = {"name": "tests.once", "max_recoveries": 0}
    with temporary_task(lambda: calls.append(1), **options) as task:
        job = task.dispatch().job
        INTERRUPTIONS["crash"](claim_next())
        ENDS_BEFORE_THE_TASK[name](claim_next())
        job.refresh_from_db()
        assert (job.recoveries, job.suspect) == (1, 1)
        [run] = run_jobs(raises=False)
    assert run.job.errors[-1]["exception_class"].endswith("WorkersLost")
    assert calls == []
