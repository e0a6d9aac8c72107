"""Tests for JobIsolationPolicy, which keeps suspect jobs from running alongside other jobs."""

import pytest

from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.worker.child.isolation import JobIsolationPolicy

EMPTY_CLAIM = ClaimResult([], None)
SOLO_DUE = ClaimResult([], None, has_due_isolated_jobs=True)
SINGLE_JOB_CLAIM = ClaimResult([object()], None)


@pytest.mark.parametrize("running", [0, 1, 9])
def test_leave_policy_claims_only_ordinary_jobs(running):
    policy = JobIsolationPolicy("leave")
    assert policy.should_claim_isolated_job(running) is False
    assert policy.needs_isolated_child_process(SOLO_DUE)
    assert not policy.needs_isolated_child_process(EMPTY_CLAIM)


def test_only_policy_claims_one_solo_job_at_a_time():
    policy = JobIsolationPolicy("only")
    assert policy.should_claim_isolated_job(0) is True
    assert policy.should_claim_isolated_job(1) is None
    assert not policy.needs_isolated_child_process(SOLO_DUE)


def test_between_policy_claims_a_solo_job_when_nothing_else_runs():
    policy = JobIsolationPolicy("between")
    assert policy.should_claim_isolated_job(0) is False
    policy.record_claim_result(False, SOLO_DUE)
    assert policy.should_claim_isolated_job(2) is None
    assert policy.should_claim_isolated_job(0) is True
    policy.record_claim_result(True, SINGLE_JOB_CLAIM)
    assert policy.should_claim_isolated_job(1) is None
    assert policy.should_claim_isolated_job(0) is False
