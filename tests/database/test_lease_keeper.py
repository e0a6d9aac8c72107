"""lease_keeper: leases are renewed, and given back for those who are gone."""

import logging
import uuid
from types import SimpleNamespace

import pytest
from django.db import OperationalError, transaction

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.supervisor import lease_table
from django_leasequeue.worker.supervisor.killed_runs import TimedOutRun, TimedRun
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import Holding, LeaseTable
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, paused
from tests.support.job_rows import row
from tests.support.workers import end_leases

pytestmark = pytest.mark.django_db(transaction=True)


class RecordedEvents:
    """Remembers what the keeper told."""

    def __init__(self):
        self.said, self.stopped = [], set()

    def is_stopped(self, child):
        return child in self.stopped

    def renewed(self, child, token, ids, at):
        self.said.append(("renewed", child, token, ids))

    def lost(self, child, token, ids, why):
        self.said.append(("lost", child, token, ids, why))

    def cancelled(self, child, token, ids):
        self.said.append(("cancelled", child, token, ids))

    def settled(self, child, killed):
        self.said.append(("settled", child, killed.job_id))

    def released(self, child, ids):
        self.said.append(("given back", child, ids))

    def of(self, kind):
        return [entry for entry in self.said if entry[0] == kind]


class Kept:
    """A running keeper that renews every 0.3 s, with its leases and events."""

    def __init__(self):
        self.events, self.leases = RecordedEvents(), LeaseTable(300)
        self.keeper = LeaseKeeper("default", self.leases, self.events)
        self.keeper.start()

    def hold(self, *jobs, child="child", lease=300, buffer=30):
        token = jobs[0].processing_token
        self.keeper.announce(token, child)
        term = lease, buffer, clock.now()
        self.leases.claimed(token, {term: [job.id for job in jobs]})


@pytest.fixture
def kept(monkeypatch):
    monkeypatch.setattr(lease_table, "_PART", 1000)
    kept = Kept()
    yield kept
    kept.keeper.close(60)


@pytest.fixture
def failures(monkeypatch):
    """A list of errors that the next statements of the keeper raise."""
    left = []
    for verb in ("renew_all", "release"):
        real = getattr(type(Job.objects.all()), verb)

        def failing(self, *args, real=real, **kwargs):
            if left:
                raise left.pop(0)
            return real(self, *args, **kwargs)

        monkeypatch.setattr(type(Job.objects.all()), verb, failing)
    return left


def refused():
    return OperationalError("connection refused")


def test_it_renews_again_and_again_and_tells_the_child(kept):
    job = JobFactory(leased=True)
    before = job.processing_until
    kept.hold(job)
    eventually(lambda: len(kept.events.of("renewed")) >= 3)
    token = job.processing_token
    assert kept.events.said[0] == ("renewed", "child", token, {job.id})
    assert kept.events.of("lost") == []
    job.refresh_from_db()
    assert job.processing_until > before
    assert job.status == Status.RUNNING


def test_a_token_of_which_only_the_announcement_is_known_is_renewed(kept):
    job = JobFactory(leased=True)
    kept.keeper.announce(job.processing_token, "child")
    eventually(lambda: kept.events.of("renewed"))


def test_057_one_failed_renewal_loses_nothing(kept, failures):
    job = JobFactory(leased=True)
    failures.append(refused())
    kept.hold(job)
    eventually(lambda: kept.events.of("renewed"))
    assert failures == []
    assert kept.events.of("lost") == []


@pytest.fixture
def unreleasable(monkeypatch):
    """A set of tokens whose release fails."""
    tokens, real = set(), type(Job.objects.all()).release

    def release(self, token, *args, **options):
        if token in tokens:
            raise refused()
        return real(self, token, *args, **options)

    monkeypatch.setattr(type(Job.objects.all()), "release", release)
    return tokens


def test_what_can_not_be_given_back_stops_no_renewal_and_no_other_release(
    kept, unreleasable
):
    stuck, left, others = (JobFactory(leased=True) for _ in range(3))
    unreleasable.add(stuck.processing_token)
    kept.hold(stuck)
    kept.hold(left)
    kept.hold(others, child="sibling")
    kept.keeper.give_back("child", None)
    eventually(lambda: row(left)["status"] == Status.PENDING)
    renewals = len(kept.events.of("renewed"))
    eventually(lambda: len(kept.events.of("renewed")) > renewals + 3)
    assert row(stuck)["status"] == Status.RUNNING
    unreleasable.clear()
    eventually(lambda: kept.events.of("given back"))


def test_a_renewal_that_fails_stops_no_other(kept, monkeypatch):
    first, second = JobFactory(leased=True), JobFactory(leased=True)
    real = type(Job.objects.all()).renew_all

    def renew_all(self, tokens):
        if first.processing_token in tokens:
            raise ValueError("only this one")
        return real(self, tokens)

    monkeypatch.setattr(type(Job.objects.all()), "renew_all", renew_all)
    kept.hold(first)
    kept.hold(second)
    eventually(lambda: kept.events.of("renewed"))


def test_even_an_error_of_its_own_does_not_end_it(kept, failures):
    job = JobFactory(leased=True)
    failures.append(ZeroDivisionError())
    kept.hold(job)
    eventually(lambda: kept.events.of("renewed"))


def test_a_lease_that_another_worker_has_is_told_as_lost(kept):
    mine, stolen = JobFactory(leased=True), JobFactory(leased=True)
    kept.hold(mine, stolen)
    [(_, child, token, ids, why)] = eventually(lambda: kept.events.of("lost"))
    assert (child, token, ids) == ("child", mine.processing_token, {stolen.id})
    assert why == "the job is now held by another worker"
    eventually(lambda: kept.events.of("renewed"))


def test_a_lease_that_is_past_is_lost_once_another_worker_has_it(kept, monkeypatch):
    """Until then a transaction of the run itself may still renew it."""
    job, results = JobFactory(leased=True), []
    real = type(Job.objects.all()).renew_all

    def renew_all(self, tokens):
        results.append(real(self, tokens)[job.processing_token])
        return real(self, tokens)

    monkeypatch.setattr(type(Job.objects.all()), "renew_all", renew_all)
    end_leases(Job.objects.all())
    kept.hold(job, lease=0.6, buffer=0.1)
    eventually(lambda: len(results) > 1)
    assert results[0].lost == {job.id}
    assert kept.events.said == []
    Job.objects.update(processing_until=DatabaseNow(300))
    eventually(lambda: kept.events.of("renewed"))
    assert kept.events.of("lost") == []
    Job.objects.update(processing_token=uuid.uuid4())
    eventually(lambda: kept.events.of("lost"))


def test_what_a_child_leaves_is_given_back_and_others_keep_theirs(kept):
    left, others = JobFactory(leased=True), JobFactory(leased=True)
    kept.hold(left)
    kept.hold(others, child="sibling")
    # On its board stands, too, what has ended since.
    ran = {(left.processing_token, left.id), (left.processing_token, left.id + 10)}
    kept.keeper.give_back("child", "killed by SIGKILL", ran=ran)
    assert eventually(lambda: kept.events.of("given back")) == [
        ("given back", "child", {left.id})
    ]
    left.refresh_from_db()
    assert (left.status, left.recoveries, left.attempts) == (Status.PENDING, 1, 0)
    assert "killed by SIGKILL" in left.errors[-1]["message"]
    assert row(others)["status"] == Status.RUNNING


def test_a_stop_gives_back_uncounted(kept):
    job = JobFactory(leased=True)
    kept.hold(job)
    kept.keeper.give_back("child", None)
    eventually(lambda: kept.events.of("given back"))
    job.refresh_from_db()
    assert (job.status, job.recoveries, job.errors) == (Status.PENDING, 0, [])


def test_a_killed_run_is_told_as_soon_as_it_is_settled(kept, unreleasable):
    """Whatever else its process left, and how long that takes: callbacks wait for it."""
    late, stuck = JobFactory(leased=True), JobFactory(leased=True)
    unreleasable.add(stuck.processing_token)
    for job in (late, stuck):
        kept.hold(job)
    run = TimedRun(late.processing_token, late.id, 1.0, 0.0, None)
    kept.keeper.give_back("child", None, [TimedOutRun(run, 6.0)])
    told = [("settled", "child", late.id)]
    assert eventually(lambda: kept.events.of("settled")) == told
    assert row(late)["status"] == Status.FAILED
    assert kept.events.of("given back") == []
    unreleasable.clear()
    eventually(lambda: kept.events.of("given back"))
    assert kept.events.of("settled") == told


def test_giving_back_waits_for_the_database(kept, failures):
    job = JobFactory(leased=True)
    failures.extend([refused(), refused()])
    kept.hold(job)
    kept.keeper.give_back("child", None)
    eventually(lambda: kept.events.of("given back"))
    assert row(job)["status"] == Status.PENDING


def test_giving_back_waits_for_a_row_that_is_locked(kept, second_connection):
    if not second_connection.features.has_select_for_update:
        pytest.skip("rows can't be locked here")
    job = JobFactory(leased=True)
    kept.hold(job)
    with transaction.atomic():
        Job.objects.select_for_update().get(pk=job.pk)
        with paused(Job.objects.all().__class__, "release", after=True) as release:
            kept.keeper.give_back("child", None)
            release.wait()
        assert kept.events.of("given back") == []
    eventually(lambda: kept.events.of("given back"))
    assert row(job)["status"] == Status.PENDING


def test_giving_back_is_given_up_when_the_leases_are_over(
    kept, failures, caplog, monkeypatch
):
    job = JobFactory(leased=True)
    failures.extend(refused() for _ in range(10_000))
    kept.hold(job, lease=0.4, buffer=0.1)
    kept.keeper.give_back("child", None)
    assert eventually(lambda: kept.events.of("given back")) == [
        ("given back", "child", set())
    ]
    levels = [record.levelno for record in caplog.records]
    assert logging.ERROR in levels


def test_a_claim_that_arrives_after_its_sender_died_is_found(kept, monkeypatch):
    """The token is looked for twice: a commit may overtake the news of the death."""
    job = JobFactory()
    token = JobFactory.build(leased=True).processing_token
    kept.keeper.announce(token, "child")
    with paused(type(Job.objects.all()), "release", after=True) as first:
        kept.keeper.give_back("child", "killed by SIGKILL")
        first.wait()
        taken = JobFactory.build(leased=True)
        fields = ("status", "processing_until", "started_at", "last_attempted_at")
        values = {name: getattr(taken, name) for name in fields}
        Job.objects.filter(pk=job.pk).update(processing_token=token, **values)
    eventually(lambda: row(job)["status"] == Status.PENDING)
    eventually(lambda: kept.events.of("given back"))
    # It had not started, so that it has no part in the death.
    assert row(job)["recoveries"] == 0


def test_a_child_without_anything_is_done_at_once(kept):
    kept.keeper.give_back("child", "killed by SIGKILL")
    assert eventually(lambda: kept.events.of("given back")) == [
        ("given back", "child", set())
    ]


def test_close_finishes_what_is_to_be_given_back(monkeypatch):
    kept, job = Kept(), JobFactory(leased=True)
    kept.hold(job)
    kept.keeper.give_back("child", None)
    kept.keeper.close(60)
    assert row(job)["status"] == Status.PENDING


def test_close_waits_no_longer_than_it_may(failures):
    kept, job = Kept(), JobFactory(leased=True)
    failures.extend(refused() for _ in range(10_000))
    kept.hold(job)
    kept.keeper.give_back("child", None)
    with in_thread(lambda: kept.keeper.close(0.2)):
        pass
    assert row(job)["status"] == Status.RUNNING
    kept.keeper._thread.join(60)


def test_a_claim_of_which_nothing_is_known_is_looked_for_for_a_while(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    unknown = OrphanedJobs("child", [Holding("token", "child", 0.0)], None)
    assert not unknown.is_over
    now[0] = 1061
    assert unknown.is_over


def test_a_lease_counts_from_before_its_renewal_was_sent(monkeypatch):
    """The database may have renewed it then, however late its answer is."""
    now, told = [1000.0], []
    events = SimpleNamespace(renewed=lambda child, token, ids, at: told.append(at))
    job, leases = JobFactory(leased=True), LeaseTable(300)
    leases.announce(job.processing_token, "child")
    leases.claimed(job.processing_token, {(300, 30, 1000.0): [job.id]})
    jobs = type(Job.objects.all())
    renew_all = jobs.renew_all

    def slow(self, tokens):
        renewed = renew_all(self, tokens)
        now[0] += 100
        return renewed

    monkeypatch.setattr(jobs, "renew_all", slow)
    monkeypatch.setattr(clock, "now", lambda: now[0])
    holding = Holding(job.processing_token, "child", 0.0)
    LeaseKeeper("default", leases, events)._renew([holding])
    assert told == [1000.0]


def test_a_claim_that_commits_after_the_look_for_it_is_given_back():
    """A child may die while the database still carries out its claim."""
    job, token = JobFactory(), uuid.uuid4()
    left = OrphanedJobs("child", [Holding(token, "child", 0.0)], "died")
    left.give_back("default")
    leased = JobFactory.build(leased=True)
    names = ("status", "processing_until", "started_at", "last_attempted_at")
    values = {name: getattr(leased, name) for name in names}
    Job.objects.filter(pk=job.pk).update(processing_token=token, **values)
    left.give_back("default")
    assert row(job)["status"] == Status.PENDING
