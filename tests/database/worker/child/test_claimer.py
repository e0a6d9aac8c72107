"""Tests that Claimer announces each token before claiming and orphans no jobs."""

from math import inf

import pytest
from django.db import OperationalError

from django_leasequeue import clock
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.child import claimer as claimer_module
from django_leasequeue.worker.child.claimer import Claimer
from django_leasequeue.worker.connections.database_outage import DatabaseReachability
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import capture_statements, read_only_error, row
from tests.support.workers import options

JOB_QUERYSET_CLASS = type(Job.objects.none())


class RecordingLeases:
    """A fake lease registry that records the claimer's calls."""

    def __init__(self):
        self.calls = []
        self.is_responsive = True

    def register_claim_token(self, token):
        self.calls.append(("register_claim_token", token))
        return self.is_responsive

    def report_claimed_jobs(self, token, jobs):
        self.calls.append(("report_claimed_jobs", token, [job.id for job in jobs]))


@pytest.fixture
def leases():
    return RecordingLeases()


@pytest.fixture
def claimer(leases):
    return Claimer(options(), "host:1", leases, DatabaseReachability("default"))


def test_token_is_announced_before_claim_and_jobs_after(claimer, leases, monkeypatch):
    job = JobFactory(queue="default")
    real = JOB_QUERYSET_CLASS.claim

    def claim(self, selection, limit, token, worker, **given):
        assert leases.calls == [("register_claim_token", token)]
        return real(self, selection, limit, token, worker, **given)

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    assert [claimed.id for claimed in claimer.claim(4).jobs] == [job.id]
    (_, token), second_call = leases.calls
    assert second_call == ("report_claimed_jobs", token, [job.id])
    assert row(job)["processing_token"] == token


def test_all_claims_share_one_memory(claimer, monkeypatch):
    real, memories = JOB_QUERYSET_CLASS.claim, []

    def claim(self, *args, memory, **kwargs):
        memories.append(memory)
        return real(self, *args, memory=memory, **kwargs)

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    claimer.claim(1), claimer.claim(1)
    assert memories[0] and memories[0] is memories[1]


def test_no_claim_without_acknowledged_announcement(claimer, leases):
    job = JobFactory(queue="default")
    leases.is_responsive = False
    assert claimer.claim(4) is None
    assert row(job)["status"] == Status.PENDING
    assert claimer.retry_delay == 1.0
    leases.is_responsive = True
    assert len(claimer.claim(4).jobs) == 1


def test_idle_claimer_reuses_token_and_drops_it_on_close(claimer, leases):
    for _ in range(5):
        assert claimer.claim(4).jobs == []
    [(_, token)] = leases.calls
    claimer.close()
    assert leases.calls[1:] == [("report_claimed_jobs", token, [])]


def test_each_successful_claim_has_its_own_token(claimer, leases):
    for _ in range(3):
        JobFactory(queue="default")
        claimer.claim(1)
        claimer.claim(1)
    tokens = [
        token for kind, token, *_ in leases.calls if kind == "report_claimed_jobs"
    ]
    assert len(set(tokens)) == 3
    assert set(Job.objects.values_list("processing_token", flat=True)) == set(tokens)


def test_drain_announces_every_claim(leases):
    claimer = Claimer(
        options(drain=True),
        "host:1",
        leases,
        DatabaseReachability("default"),
    )
    for _ in range(3):
        claimer.claim(4)
    assert [kind for kind, *_ in leases.calls] == ["register_claim_token"] * 3


@pytest.mark.parametrize(("lease", "every"), [(300, 5), (120, 2), (6, 1)])
def test_expired_leases_are_checked_periodically(
    leases, settings, monkeypatch, lease, every
):
    """An ordinary poll is one query. The first also checks for missed wake-ups."""
    settings.LEASEQUEUE = {"LEASE": lease, "SAFETY_BUFFER": 1}
    now = clock.now()
    monkeypatch.setattr("django_leasequeue.worker.child.claimer.clock.now", lambda: now)
    claimer = Claimer(options(), "host:1", leases, DatabaseReachability("default"))
    sent = []
    for step in (0, 0.1, every - 0.2, 0.2):
        now += step
        with capture_statements() as seen:
            claimer.claim(1)
        sent.append(len(seen))
    assert sent == [4, 1, 1, 2]


def test_drain_checks_expired_leases_before_finding_nothing(leases):
    """The check is skipped as long as there are other jobs to run."""
    claimer = Claimer(
        options(drain=True),
        "host:1",
        leases,
        DatabaseReachability("default"),
    )
    claimer._next_expiry_check_at = inf  # no periodic check is due
    due, lost = JobFactory(queue="default"), JobFactory(expired=True)
    result = claimer.claim(4)
    assert ([job.id for job in result.jobs], result.has_due_isolated_jobs) == (
        [due.id],
        False,
    )
    assert claimer.claim(4).has_due_isolated_jobs
    assert [job.id for job in claimer.claim(1, solo=True).jobs] == [lost.id]


@pytest.mark.django_db(transaction=True)
def test_jobs_of_claim_with_lost_response_are_not_orphaned(
    claimer, leases, monkeypatch
):
    job = JobFactory(queue="default")
    real, lost = JOB_QUERYSET_CLASS.claim, [True]

    def claim(self, *args, **kwargs):
        result = real(self, *args, **kwargs)
        if lost:
            lost.pop()
            raise OperationalError("the answer never came")
        return result

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    assert claimer.claim(4) is None
    assert row(job)["status"] == Status.RUNNING
    assert claimer.retry_delay > 0
    [claimed] = claimer.claim(4).jobs
    assert claimed.id == job.id
    assert row(job)["processing_token"] == claimed.token
    assert ("register_claim_token", claimed.token) in leases.calls
    assert leases.calls[-1] == ("report_claimed_jobs", claimed.token, [job.id])
    assert (row(job)["attempts"], row(job)["recoveries"]) == (0, 0)


@pytest.mark.django_db(transaction=True)
def test_outage_uses_single_token(claimer, leases, monkeypatch):
    """A new token for each try would leave the lease keeper that many tokens to renew."""
    monkeypatch.setattr(claimer_module, "get_server_statement_timeout", lambda: 0.0)
    real, broken = JOB_QUERYSET_CLASS.claim, [True]

    def claim(self, *args, **kwargs):
        if broken:
            raise OperationalError("the database is away")
        return real(self, *args, **kwargs)

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    assert [claimer.claim(4) for _ in range(20)] == [None] * 20
    [(_, token)] = leases.calls
    broken.clear()
    JobFactory(queue="default")
    assert claimer.claim(4).jobs == []  # confirms that the token has no jobs
    assert len(claimer.claim(4).jobs) == 1
    assert leases.calls[1] == ("report_claimed_jobs", token, [])


@pytest.mark.django_db(transaction=True)
def test_claims_back_off_on_read_only_server(claimer, caplog):
    """The SELECT for a lost claim's jobs succeeds there, but doesn't end the outage."""
    JobFactory(queue="default")
    delays = []
    changes = failing_statements(read_only_error, times=100, match="UPDATE")
    with caplog.at_level("WARNING", "django_leasequeue"), changes as refused:
        while len(refused) < 20:
            if claimer.claim(4) is None:
                delays.append(claimer.retry_delay)
    # The backoff levels off at a random 2.5 to 5 seconds.
    assert all(2.5 <= pause <= 5 for pause in delays[-10:])
    assert len(caplog.records) == 1


@pytest.mark.django_db(transaction=True)
def test_close_releases_jobs_of_claim_with_lost_response(claimer, monkeypatch):
    job = JobFactory(queue="default")
    real = JOB_QUERYSET_CLASS.claim

    def claim(self, *args, **kwargs):
        real(self, *args, **kwargs)
        raise OperationalError("the answer never came")

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    assert claimer.claim(4) is None
    claimer.close()
    assert row(job)["status"] == Status.PENDING


@pytest.mark.django_db(transaction=True)
def test_bad_row_in_claim_does_not_stop_worker(claimer, monkeypatch):
    def claim(self, *args, **kwargs):
        raise ValueError("a time that is none")

    monkeypatch.setattr(JOB_QUERYSET_CLASS, "claim", claim)
    assert claimer.claim(4) is None
