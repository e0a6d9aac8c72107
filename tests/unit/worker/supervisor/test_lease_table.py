"""Tests for LeaseTable, which tracks when each lease must be renewed."""

import uuid

import pytest

from django_leasequeue import clock
from django_leasequeue.conf.settings import InvalidSetting
from django_leasequeue.tasks.queue_selection import QueueSelection, shortest_lease
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

TOKEN, OTHER_TOKEN = uuid.uuid4(), uuid.uuid4()


class FakeTime:
    def __init__(self):
        self.now = 1000.0


@pytest.fixture
def time(monkeypatch):
    time = FakeTime()
    monkeypatch.setattr(clock, "now", lambda: time.now)
    return time


@pytest.fixture
def leases(time):
    return LeaseTable(shortest_lease=60)


def hold(leases, *jobs, token=TOKEN, child="child"):
    leases.register_claim_token(token, child)
    for pk, lease, buffer in jobs:
        leases.add_jobs(token, {(lease, buffer, clock.now()): [pk]})


def tokens(holdings):
    return {holding.token for holding in holdings}


def test_announced_token_uses_the_shortest_lease(leases, time):
    leases.register_claim_token(TOKEN, "child")
    assert leases.get_next_renewal_time() == 1020
    assert leases.get_claims_due_for_renewal() == []
    time.now = 1020
    assert tokens(leases.get_claims_due_for_renewal()) == {TOKEN}


def test_second_announcement_does_not_delay_the_renewal(leases, time):
    leases.register_claim_token(TOKEN, "child")
    time.now = 1010
    leases.register_claim_token(TOKEN, "child")
    assert leases.get_next_renewal_time() == 1020


def test_jobs_are_renewed_after_a_third_of_their_shortest_lease(leases):
    hold(leases, (1, 30, 3), (2, 300, 30))
    assert leases.get_next_renewal_time() == 1010


def test_a_lease_counts_from_its_claim_not_from_the_announcement(leases, time):
    leases.register_claim_token(TOKEN, "child")
    time.now = 5000
    leases.add_jobs(TOKEN, {(30, 3, 4995): [1]})
    [holding] = leases.remove_child("child")
    assert holding.leases_by_job_id[1].expires_at == 5022


def test_a_renewal_counts_from_when_it_was_sent(leases, time):
    hold(leases, (1, 30, 3))
    [holding] = leases._claims_by_token.values()
    time.now = 1012
    leases.record_renewal(holding, {1}, set(), sent_at=1010)
    assert leases.get_next_renewal_time() == 1020
    assert holding.leases_by_job_id[1].expires_at == 1037


def test_renewal_of_a_locked_row_is_retried_soon(leases, time):
    hold(leases, (1, 300, 30), (2, 300, 30))
    time.now = 1100
    [holding] = leases.get_claims_due_for_renewal()
    leases.record_renewal(holding, {1}, {2}, sent_at=1100)
    assert leases.get_next_renewal_time() == 1101


def test_token_of_an_empty_claim_is_removed(leases):
    leases.register_claim_token(TOKEN, "child")
    leases.remove_token(TOKEN)
    assert leases.get_next_renewal_time() is None
    leases.add_jobs(TOKEN, {(30, 3, 1000): [1]})
    assert leases.get_next_renewal_time() is None


def test_token_is_removed_when_its_last_job_finishes(leases):
    hold(leases, (1, 30, 3), (2, 30, 3))
    leases.remove_jobs(TOKEN, [1])
    assert leases.get_next_renewal_time() is not None
    leases.remove_jobs(TOKEN, [2, 5])
    assert leases.get_next_renewal_time() is None
    leases.remove_jobs(TOKEN, [2])


def test_jobs_reported_in_several_messages_are_merged(leases):
    hold(leases, (1, 30, 3))
    leases.add_jobs(TOKEN, {(30, 3, 1000): [2]})
    [holding] = leases.remove_child("child")
    assert set(holding.leases_by_job_id) == {1, 2}


def test_leaving_child_returns_only_its_own_tokens(leases):
    hold(leases, (1, 30, 3))
    hold(leases, (2, 30, 3), token=OTHER_TOKEN, child="sibling")
    assert tokens(leases.remove_child("child")) == {TOKEN}
    assert tokens(leases.remove_child("child")) == set()
    assert tokens(leases.remove_child("sibling")) == {OTHER_TOKEN}


def test_a_job_that_finished_meanwhile_is_not_lost(leases):
    hold(leases, (1, 30, 3), (2, 30, 3))
    [holding] = leases._claims_by_token.values()
    leases.remove_jobs(TOKEN, [1])
    assert leases.remove_jobs(holding.token, {1, 2}) == {2}
    assert leases.get_next_renewal_time() is None


@pytest.mark.parametrize(
    ("queues", "exclude", "expected"),
    [
        ("*", "", 10),
        ("*", "quick", 100),
        ("slow", "", 100),
        ("quick", "", 10),
        ("slow,*", "", 10),
    ],
)
def test_the_shortest_lease_of_a_selection(settings, queues, exclude, expected):
    queue_settings = {"quick": {"LEASE": 10}, "slow": {"LEASE": 1000}}
    settings.LEASEQUEUE = {"LEASE": 100, "SAFETY_BUFFER": 1, "QUEUES": queue_settings}
    assert shortest_lease(QueueSelection.parse(queues, exclude)) == expected


@pytest.mark.parametrize("wrong", [["LEASE"], {"QUEUES": 5}, {"QUEUES": ["mail"]}])
def test_shortest_lease_raises_for_invalid_settings(settings, wrong):
    """The database checks call shortest_lease(), so it must raise the usual settings error."""
    settings.LEASEQUEUE = wrong
    with pytest.raises(InvalidSetting, match="must be a dict"):
        shortest_lease(QueueSelection())
