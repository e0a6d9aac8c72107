"""Tests for SoloPolicy, which keeps suspect jobs from running alongside other jobs."""

import pytest

from django_leasequeue.jobs.claim import Claim
from django_leasequeue.worker.child.loop import SoloPolicy

EMPTY_CLAIM = Claim([], None)
SOLO_DUE = Claim([], None, solo_due=True)
SINGLE_JOB_CLAIM = Claim([object()], None)


@pytest.mark.parametrize("running", [0, 1, 9])
def test_leave_policy_claims_only_ordinary_jobs(running):
    policy = SoloPolicy("leave")
    assert policy.should_claim_solo(running) is False
    assert policy.needs_solo_child(SOLO_DUE)
    assert not policy.needs_solo_child(EMPTY_CLAIM)


def test_only_policy_claims_one_solo_job_at_a_time():
    policy = SoloPolicy("only")
    assert policy.should_claim_solo(0) is True
    assert policy.should_claim_solo(1) is None
    assert not policy.needs_solo_child(SOLO_DUE)


def test_between_policy_claims_a_solo_job_when_nothing_else_runs():
    policy = SoloPolicy("between")
    assert policy.should_claim_solo(0) is False
    policy.record_claim(False, SOLO_DUE)
    assert policy.should_claim_solo(2) is None
    assert policy.should_claim_solo(0) is True
    policy.record_claim(True, SINGLE_JOB_CLAIM)
    assert policy.should_claim_solo(1) is None
    assert policy.should_claim_solo(0) is False
