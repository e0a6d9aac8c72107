"""Tests that LeaseKeeper renews leases and releases the jobs of exited children."""

import logging
import uuid
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import OperationalError, transaction

from django_leasequeue import clock
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.supervisor import lease_table
from django_leasequeue.worker.supervisor.killed_runs import RunWithTimeout, TimedOutRun
from django_leasequeue.worker.supervisor.lease_keeper import LeaseKeeper
from django_leasequeue.worker.supervisor.lease_table import HeldClaim, LeaseTable
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, in_thread, paused
from tests.support.job_rows import row
from tests.support.workers import expire_leases

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


class RecordedEvents:
    """A recorder for the events that the keeper reports."""

    def __init__(self):
        self.entries, self.stopped = [], set()

    def is_child_suspended(self, child):
        return child in self.stopped

    def on_leases_renewed(self, child, token, ids, at):
        self.entries.append(("renewed", child, token, ids))

    def on_leases_lost(self, child, token, ids, why):
        self.entries.append(("lost", child, token, ids, why))

    def on_cancel_requested(self, child, token, ids):
        self.entries.append(("cancelled", child, token, ids))

    def on_termination_requested(self, child, jobs):
        self.entries.append(("terminated", child, jobs))

    def on_stack_requested(self, child, token, job_id, request_id):
        self.entries.append(("stack", child, token, job_id, request_id))

    def on_killed_run_stored(self, child, killed):
        self.entries.append(("settled", child, killed.job_id))

    def on_child_jobs_released(self, child, ids):
        self.entries.append(("released", child, ids))

    def of_kind(self, kind):
        return [entry for entry in self.entries if entry[0] == kind]


class KeeperHarness:
    """A running LeaseKeeper that renews every 0.3 s, with its lease table and events."""

    def __init__(self):
        self.events, self.leases = RecordedEvents(), LeaseTable(300)
        self.keeper = LeaseKeeper("default", self.leases, self.events)
        self.keeper.start()

    def hold(self, *jobs, child="child", lease=300, buffer=30):
        token = jobs[0].processing_token
        self.keeper.register_claim_token(token, child)
        term = lease, buffer, clock.now()
        self.leases.add_jobs(token, {term: [job.id for job in jobs]})


@pytest.fixture
def harness(monkeypatch):
    monkeypatch.setattr(lease_table, "_RENEWALS_PER_LEASE_PERIOD", 1000)
    kept = KeeperHarness()
    yield kept
    kept.keeper.close(60)


@pytest.fixture
def failures(monkeypatch):
    """Return a list of errors for the keeper's next renewals and releases to raise."""
    errors = []
    for verb in ("renew_all", "release"):
        real = getattr(type(Job.objects.all()), verb)

        def failing(self, *args, real=real, **kwargs):
            if errors:
                raise errors.pop(0)
            return real(self, *args, **kwargs)

        monkeypatch.setattr(type(Job.objects.all()), verb, failing)
    return errors


def connection_refused():
    return OperationalError("connection refused")


def test_keeper_renews_repeatedly_and_notifies_child(harness):
    job = JobFactory(leased=True)
    before = job.processing_until
    harness.hold(job)
    eventually(lambda: len(harness.events.of_kind("renewed")) >= 3)
    token = job.processing_token
    assert harness.events.entries[0] == ("renewed", "child", token, {job.id})
    assert harness.events.of_kind("lost") == []
    job.refresh_from_db()
    assert job.processing_until > before
    assert job.status == Status.RUNNING


def test_announced_token_without_known_jobs_is_renewed(harness):
    job = JobFactory(leased=True)
    harness.keeper.register_claim_token(job.processing_token, "child")
    eventually(lambda: harness.events.of_kind("renewed"))


def test_one_failed_renewal_does_not_lose_lease(harness, failures):
    job = JobFactory(leased=True)
    failures.append(connection_refused())
    harness.hold(job)
    eventually(lambda: harness.events.of_kind("renewed"))
    assert failures == []
    assert harness.events.of_kind("lost") == []


@pytest.fixture
def unreleasable_tokens(monkeypatch):
    """Return a set of tokens for which release() fails."""
    tokens, real = set(), type(Job.objects.all()).release

    def release(self, token, *args, **options):
        if token in tokens:
            raise connection_refused()
        return real(self, token, *args, **options)

    monkeypatch.setattr(type(Job.objects.all()), "release", release)
    return tokens


def test_failing_release_blocks_no_renewal_or_other_release(
    harness, unreleasable_tokens
):
    stuck, orphaned, others = (JobFactory(leased=True) for _ in range(3))
    unreleasable_tokens.add(stuck.processing_token)
    harness.hold(stuck)
    harness.hold(orphaned)
    harness.hold(others, child="sibling")
    harness.keeper.release_jobs("child", None)
    eventually(lambda: row(orphaned)["status"] == Status.PENDING)
    renewals = len(harness.events.of_kind("renewed"))
    eventually(lambda: len(harness.events.of_kind("renewed")) > renewals + 3)
    assert row(stuck)["status"] == Status.RUNNING
    unreleasable_tokens.clear()
    eventually(lambda: harness.events.of_kind("released"))


def test_failing_renewal_does_not_block_others(harness, monkeypatch):
    first, second = JobFactory(leased=True), JobFactory(leased=True)
    real = type(Job.objects.all()).renew_all

    def renew_all(self, tokens):
        if first.processing_token in tokens:
            raise ValueError("only this one")
        return real(self, tokens)

    monkeypatch.setattr(type(Job.objects.all()), "renew_all", renew_all)
    harness.hold(first)
    harness.hold(second)
    eventually(lambda: harness.events.of_kind("renewed"))


def test_internal_error_does_not_stop_keeper(harness, failures):
    job = JobFactory(leased=True)
    failures.append(ZeroDivisionError())
    harness.hold(job)
    eventually(lambda: harness.events.of_kind("renewed"))


def test_lease_held_by_other_worker_is_reported_as_lost(harness):
    mine, stolen = JobFactory(leased=True), JobFactory(leased=True)
    harness.hold(mine, stolen)
    [(_, child, token, ids, why)] = eventually(lambda: harness.events.of_kind("lost"))
    assert (child, token, ids) == ("child", mine.processing_token, {stolen.id})
    assert why == "the job is now held by another worker"
    eventually(lambda: harness.events.of_kind("renewed"))


def test_expired_lease_is_lost_only_once_other_worker_takes_it(harness, monkeypatch):
    """Until then, the run's own transaction may still renew the lease."""
    job, results = JobFactory(leased=True), []
    real = type(Job.objects.all()).renew_all

    def renew_all(self, tokens):
        results.append(real(self, tokens)[job.processing_token])
        return real(self, tokens)

    monkeypatch.setattr(type(Job.objects.all()), "renew_all", renew_all)
    expire_leases(Job.objects.all())
    harness.hold(job, lease=0.6, buffer=0.1)
    eventually(lambda: len(results) > 1)
    assert results[0].lost == {job.id}
    assert harness.events.entries == []
    Job.objects.update(processing_until=DatabaseNow(300))
    eventually(lambda: harness.events.of_kind("renewed"))
    assert harness.events.of_kind("lost") == []
    Job.objects.update(processing_token=uuid.uuid4())
    eventually(lambda: harness.events.of_kind("lost"))


def test_dead_child_jobs_are_released_and_siblings_keep_theirs(harness):
    orphaned, others = JobFactory(leased=True), JobFactory(leased=True)
    harness.hold(orphaned)
    harness.hold(others, child="sibling")
    # The child's shared-memory record also lists a job that has finished since.
    ran = {
        (orphaned.processing_token, orphaned.id),
        (orphaned.processing_token, orphaned.id + 10),
    }
    harness.keeper.release_jobs("child", "killed by SIGKILL", started_jobs=ran)
    assert eventually(lambda: harness.events.of_kind("released")) == [
        ("released", "child", {orphaned.id})
    ]
    orphaned.refresh_from_db()
    assert (orphaned.status, orphaned.recoveries, orphaned.attempts) == (
        Status.PENDING,
        1,
        0,
    )
    assert "killed by SIGKILL" in orphaned.errors[-1]["message"]
    assert row(others)["status"] == Status.RUNNING


@pytest.mark.parametrize("ending, blamed", [("crash", 2), ("stall", 1), ("stop", 0)])
def test_only_jobs_blamed_for_a_crash_are_logged_as_recovered(
    harness, caplog, ending, blamed
):
    token = uuid.uuid4()
    jobs = JobFactory.create_batch(3, leased=True, processing_token=token)
    harness.hold(*jobs)
    ids = [job.id for job in jobs]
    harness.keeper.release_jobs(
        "child",
        "killed by SIGKILL" if ending == "crash" else None,
        started_jobs={(token, pk) for pk in ids[:2]},
        stalled_jobs={(token, ids[0])} if ending == "stall" else None,
    )
    eventually(lambda: harness.events.of_kind("released"))
    logged = {
        record.getMessage().partition(":")[0]: record.job_ids
        for record in caplog.records
        if hasattr(record, "job_ids")
    }
    assert logged.pop("Recovered", []) == ids[:blamed]
    assert logged == {"Released": ids[blamed:]}
    assert [job.id for job in jobs if row(job)["recoveries"]] == ids[:blamed]


def test_release_on_stop_counts_no_recovery(harness):
    job = JobFactory(leased=True)
    harness.hold(job)
    harness.keeper.release_jobs("child", None)
    eventually(lambda: harness.events.of_kind("released"))
    job.refresh_from_db()
    assert (job.status, job.recoveries, job.errors) == (Status.PENDING, 0, [])


def test_killed_run_is_reported_as_soon_as_it_is_settled(harness, unreleasable_tokens):
    """Callbacks depend on the report, so it doesn't wait for the child's other jobs."""
    late, stuck = JobFactory(leased=True), JobFactory(leased=True)
    unreleasable_tokens.add(stuck.processing_token)
    for job in (late, stuck):
        harness.hold(job)
    run = RunWithTimeout(late.processing_token, late.id, 1.0, 0.0, None)
    harness.keeper.release_jobs("child", None, [TimedOutRun(run, 6.0)])
    reported = [("settled", "child", late.id)]
    assert eventually(lambda: harness.events.of_kind("settled")) == reported
    assert row(late)["status"] == Status.FAILED
    assert harness.events.of_kind("released") == []
    unreleasable_tokens.clear()
    eventually(lambda: harness.events.of_kind("released"))
    assert harness.events.of_kind("settled") == reported


def test_release_is_retried_after_database_error(harness, failures):
    job = JobFactory(leased=True)
    failures.extend([connection_refused(), connection_refused()])
    harness.hold(job)
    harness.keeper.release_jobs("child", None)
    eventually(lambda: harness.events.of_kind("released"))
    assert row(job)["status"] == Status.PENDING


def test_release_is_retried_while_row_is_locked(harness, second_connection):
    if not second_connection.features.has_select_for_update:
        pytest.skip("SQLite has no row locks")
    job = JobFactory(leased=True)
    harness.hold(job)
    with transaction.atomic():
        Job.objects.select_for_update().get(pk=job.pk)
        with paused(Job.objects.all().__class__, "release", after=True) as release:
            harness.keeper.release_jobs("child", None)
            release.wait()
        assert harness.events.of_kind("released") == []
    eventually(lambda: harness.events.of_kind("released"))
    assert row(job)["status"] == Status.PENDING


def test_release_is_abandoned_after_leases_expire(
    harness, failures, caplog, monkeypatch
):
    job = JobFactory(leased=True)
    failures.extend(connection_refused() for _ in range(10_000))
    harness.hold(job, lease=0.4, buffer=0.1)
    harness.keeper.release_jobs("child", None)
    assert eventually(lambda: harness.events.of_kind("released")) == [
        ("released", "child", set())
    ]
    levels = [record.levelno for record in caplog.records]
    assert logging.ERROR in levels


def test_claim_committed_after_child_death_is_released(harness, monkeypatch):
    """The keeper checks the token twice, since the claim may commit after the child died."""
    job = JobFactory()
    token = JobFactory.build(leased=True).processing_token
    harness.keeper.register_claim_token(token, "child")
    with paused(type(Job.objects.all()), "release", after=True) as first:
        harness.keeper.release_jobs("child", "killed by SIGKILL")
        first.wait()
        taken = JobFactory.build(leased=True)
        fields = ("status", "processing_until", "started_at", "last_attempted_at")
        values = {name: getattr(taken, name) for name in fields}
        Job.objects.filter(pk=job.pk).update(processing_token=token, **values)
    eventually(lambda: row(job)["status"] == Status.PENDING)
    eventually(lambda: harness.events.of_kind("released"))
    # The job hadn't started, so the death doesn't count against it.
    assert row(job)["recoveries"] == 0


def test_child_without_jobs_is_reported_immediately(harness):
    harness.keeper.release_jobs("child", "killed by SIGKILL")
    assert eventually(lambda: harness.events.of_kind("released")) == [
        ("released", "child", set())
    ]


def test_close_finishes_pending_releases(monkeypatch):
    kept, job = KeeperHarness(), JobFactory(leased=True)
    kept.hold(job)
    kept.keeper.release_jobs("child", None)
    kept.keeper.close(60)
    assert row(job)["status"] == Status.PENDING


def test_close_returns_whether_the_thread_has_stopped(harness):
    """After False, runjobs treats the database as unresponsive."""
    harness.hold(JobFactory(leased=True))
    with paused(type(Job.objects.all()), "release") as pause:
        harness.keeper.release_jobs("child", None)
        pause.wait()
        assert not harness.keeper.close(0)
    assert harness.keeper.close(60)


def test_close_respects_timeout(failures):
    kept, job = KeeperHarness(), JobFactory(leased=True)
    failures.extend(connection_refused() for _ in range(10_000))
    kept.hold(job)
    kept.keeper.release_jobs("child", None)
    with in_thread(lambda: kept.keeper.close(0.2)):
        pass
    assert row(job)["status"] == Status.RUNNING
    kept.keeper._thread.join(60)


def test_unconfirmed_claim_is_checked_for_limited_time(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    unknown = OrphanedJobs("child", [HeldClaim("token", "child", 0.0)], None)
    assert not unknown.leases_have_expired
    now[0] = 1061
    assert unknown.leases_have_expired


def test_lease_counts_from_before_renewal_was_sent(monkeypatch):
    """The database may have renewed the lease at that moment, however late it responds."""
    now, reported = [1000.0], []
    events = SimpleNamespace(
        on_stack_requested=None,
        on_leases_renewed=lambda child, token, ids, at: reported.append(at),
    )
    job, leases = JobFactory(leased=True), LeaseTable(300)
    leases.register_claim_token(job.processing_token, "child")
    leases.add_jobs(job.processing_token, {(300, 30, 1000.0): [job.id]})
    jobs = type(Job.objects.all())
    renew_all = jobs.renew_all

    def slow(self, tokens):
        renewed = renew_all(self, tokens)
        now[0] += 100
        return renewed

    monkeypatch.setattr(jobs, "renew_all", slow)
    monkeypatch.setattr(clock, "now", lambda: now[0])
    holding = HeldClaim(job.processing_token, "child", 0.0)
    LeaseKeeper("default", leases, events)._renew_leases([holding])
    assert reported == [1000.0]


def test_claim_committed_after_first_check_is_released():
    """A child may die while the database is still executing its claim."""
    job, token = JobFactory(), uuid.uuid4()
    orphaned = OrphanedJobs("child", [HeldClaim(token, "child", 0.0)], "died")
    orphaned.release_jobs("default")
    leased = JobFactory.build(leased=True)
    names = ("status", "processing_until", "started_at", "last_attempted_at")
    values = {name: getattr(leased, name) for name in names}
    Job.objects.filter(pk=job.pk).update(processing_token=token, **values)
    orphaned.release_jobs("default")
    assert row(job)["status"] == Status.PENDING


def test_job_gets_one_poll_interval_to_stop_before_it_is_terminated():
    """A plain cancel never terminates, and each child hears only of its own jobs."""
    leases, events = LeaseTable(300), RecordedEvents()
    jobs = {child: JobFactory(leased=True) for child in ("first", "second", "plain")}
    for child, job in jobs.items():
        leases.register_claim_token(job.processing_token, child)
        leases.add_jobs(job.processing_token, {(300, 30, clock.now()): [job.id]})
        job.cancel(terminate=child != "plain")
    keeper = LeaseKeeper("default", leases, events)
    keeper._poll_cancel_requests()
    assert [entry[0] for entry in events.entries] == ["cancelled"] * 3
    keeper._poll_cancel_requests()
    assert {child: own for _, child, own in events.of_kind("terminated")} == {
        child: {(jobs[child].processing_token, jobs[child].id)}
        for child in ("first", "second")
    }


def test_outage_ends_only_when_a_poll_for_cancel_requests_succeeds(monkeypatch, caplog):
    now = [1000.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])
    job, leases = JobFactory(leased=True), LeaseTable(300)
    leases.register_claim_token(job.processing_token, "child")
    leases.add_jobs(job.processing_token, {(300, 30, 1000.0): [job.id]})
    keeper = LeaseKeeper("default", leases, RecordedEvents())
    with mock.patch.object(
        type(Job.objects.all()), "cancel_requested", side_effect=connection_refused()
    ):
        keeper._do_due_work()
        # The next poll isn't due yet.
        keeper._do_due_work()
    assert "Cannot check for cancellation requests" in caplog.text
    assert "available again" not in caplog.text
    now[0] += 60
    keeper._do_due_work()
    assert "available again" in caplog.text
