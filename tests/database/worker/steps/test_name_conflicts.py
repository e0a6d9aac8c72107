"""Tests for ordinary steps whose names begin like those of loops, sleeps and signals."""

import pytest

from django_leasequeue.exceptions import JobFailed, SignalRefused
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.support.long_work import job_of, outcomes
from tests.support.token_guard import require_lease_token

pytestmark = pytest.mark.django_db
CALLS = {
    "loop": lambda context: context.each("x", [1], repr),
    "sleep": lambda context: context.sleep("x", 60),
    "signal": lambda context: context.wait_for("x", 60),
}


def job_with_runs(*runs):
    """Like job_of(), with another function for each run, as if deploys changed the task."""

    def changing(context):
        return runs[context.fence[1] - 1](context)

    return job_of(changing)


def step_named(name, calls):
    return lambda context: context.step(name, calls.append, name)


@pytest.mark.parametrize("kind", CALLS)
def test_step_is_recorded_and_an_early_signal_is_kept(kind):
    calls = []
    step = step_named(f"{kind}:x", calls)
    with job_with_runs(step, step, CALLS["signal"]) as job:
        job.signal("x", 7)
        with simulate_crash(), require_lease_token():
            assert outcomes() == ["crashed", "succeeded"]
        assert len(calls) == 1
        job.retry(keep_steps=False)
        run_jobs()
        assert job.wait() == 7


@pytest.mark.parametrize("step_is_first", [True, False])
@pytest.mark.parametrize("kind", CALLS)
def test_name_of_another_kind_from_an_earlier_run_is_refused(kind, step_is_first):
    calls = []
    runs = [step_named(f"{kind}:x", calls), CALLS[kind]]
    with (
        job_with_runs(*(runs if step_is_first else reversed(runs))),
        simulate_crash(),
        pytest.raises(JobFailed, match=r"StepRefused.*Rename one of them"),
    ):
        run_jobs()
    assert len(calls) == step_is_first


def test_wait_is_refused_even_with_a_signal_from_an_earlier_round():
    with job_with_runs(step_named("signal:x", []), CALLS["signal"]) as job:
        job.signal("x")
        job.cancel()
        job.retry()
        with simulate_crash(), pytest.raises(JobFailed, match="Rename one of them"):
            run_jobs()


def test_signal_after_the_step_is_refused():
    with job_with_runs(step_named("signal:x", [])) as job:
        run_jobs()
        with pytest.raises(SignalRefused, match="Rename one of them"):
            job.signal("x")
