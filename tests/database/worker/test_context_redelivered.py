"""Tests that JobContext.redelivered is true only after an interrupted run of the same attempt."""

import pytest

from django_leasequeue import Retry, Snooze
from django_leasequeue.jobs.rows import events
from django_leasequeue.outcomes import Released
from django_leasequeue.testing import run_jobs, simulate_crash, simulate_lost_lease
from tests.support.factories import JobFactory
from tests.support.job_rows import temporary_task
from tests.support.run_endings import (
    ENDS_BEFORE_THE_TASK,
    INTERRUPTIONS,
    STORED_OUTCOMES,
    claim_next,
    settle,
)
from tests.support.task_runs import make_context

pytestmark = pytest.mark.django_db


def is_redelivered_after(*ends):
    """End a run of a new job with each function; return `redelivered` of the next run."""
    JobFactory(max_attempts=5)
    for end in ends:
        end(claim_next())
    return make_context(claim_next()).redelivered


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


@pytest.mark.parametrize("earlier", [[], ["crash"], ["shutdown"]], ids=str)
def test_unchanged_by_stop_between_items(earlier):
    stop = settle(Released(why=events.WORKER_SHUTDOWN, between_items=True))
    assert is_redelivered_after(*map(INTERRUPTIONS.get, earlier), stop) is bool(earlier)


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
