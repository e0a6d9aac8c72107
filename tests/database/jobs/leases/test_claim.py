"""Tests for claiming jobs: selection, order, written columns and error handling."""

import datetime as dt
import json
import uuid
from datetime import timedelta

import pytest
from django.db import DatabaseError, connection

from django_leasequeue import clock
from django_leasequeue.db import MAX_WORKER_IDS_LENGTH, DatabaseNow, database_now
from django_leasequeue.jobs.leases import claim as claim_module
from django_leasequeue.jobs.leases.recovery import process_overdue_jobs
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Released, RetryLater, Snoozed, Succeeded
from django_leasequeue.states import Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.testing import moving_clock
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    WORKER,
    claim,
    connection_lost_error,
    crash_after_statements,
    deadlock_error,
    fake_retry_clock,
    ids,
    lock_timeout_error,
    renew,
    row,
)
from tests.tasks import add

pytestmark = pytest.mark.server


def from_now(seconds):
    return DatabaseNow(dt.timedelta(seconds=seconds))


def claim_all(queues="*", **options):
    return Job.objects.claim(
        QueueSelection.parse(queues), 100, uuid.uuid4(), WORKER, **options
    )


# --- Selection and order


def test_order():
    """Jobs are claimed by highest priority, then earliest run_at, then lowest id."""
    late = JobFactory(run_at=from_now(-10))
    early = JobFactory(run_at=from_now(-20))
    low = JobFactory(priority=-5, run_at=from_now(-30))
    high = JobFactory(priority=5)
    twins = JobFactory.create_batch(2, run_at=late.run_at)
    assert ids(claim()) == ids([high, early, late, *twins, low])


@pytest.mark.parametrize("limit", [1, 2, 4])
def test_limit_preserves_order(limit):
    """A limited claim takes the first jobs, and the next claim continues from there."""
    jobs = [JobFactory(priority=priority) for priority in (3, 1, 2, 1)]
    order = [jobs[0], jobs[2], jobs[1], jobs[3]]
    taken = []
    while result := claim(limit):
        assert len(result) <= limit
        taken += ids(result)
    assert taken == ids(order)


def test_queues_in_strict_order():
    """An earlier queue in the list is emptied first, regardless of priorities."""
    slow = JobFactory(queue="slow", priority=100)
    urgent = JobFactory(queue="urgent", priority=-100)
    other = JobFactory(queue="other")
    assert ids(claim(queues="urgent,slow")) == ids([urgent, slow])
    assert row(other)["status"] == Status.PENDING


@pytest.mark.parametrize(
    "urgent, ordinary",
    [({"priority": 1}, {"priority": 0}), ({"queue": "a"}, {"queue": "b"})],
)
def test_urgent_jobs_always_go_first(urgent, ordinary):
    """As docs/reference/workers.md describes, ordinary jobs wait while any urgent job is due."""
    waiting = JobFactory(**ordinary, run_at=from_now(-1000))
    for _ in range(5):
        next_one = JobFactory(**urgent)
        assert ids(claim(1, "a,*")) == [next_one.id]
    assert ids(claim(1, "a,*")) == [waiting.id]


def test_worker_with_reversed_queues_prevents_starvation():
    """The docs recommend a worker with the opposite queue order to serve both queues."""
    urgent, waiting = JobFactory(queue="a", priority=1), JobFactory(queue="b")
    assert ids(claim(1, "b,*")) == [waiting.id]
    assert ids(claim(1, "a,*")) == [urgent.id]


@pytest.mark.parametrize(
    "queues, expected",
    [("a,*", ["a", "c", "b"]), ("*,a", ["c", "b", "a"]), ("*", ["c", "b", "a"])],
)
def test_wildcard_treats_remaining_queues_as_one(queues, expected):
    """Among the queues matched by `*`, priority decides the order, not the queue name."""
    JobFactory(queue="a", priority=0)
    JobFactory(queue="b", priority=1)
    JobFactory(queue="c", priority=2)
    assert [job.queue for job in claim(queues=queues)] == expected


@pytest.mark.parametrize("trait", ["pending", "expired"])
def test_excluded_queues(trait):
    """Excluded or unlisted queues aren't claimed from, even for expired leases."""
    traits = {} if trait == "pending" else {trait: True}
    JobFactory(queue="slow", **traits)
    mail = JobFactory(queue="mail", **traits)
    assert ids(claim(exclude="slow")) == [mail.pk]
    assert claim(queues="mail,other") == []


def test_queue_names_match_exactly():
    """Names that differ in case, accents or trailing spaces are different queues."""
    for name in ("Mail", "máil", "mail "):
        JobFactory(queue=name)
    mail = JobFactory(queue="mail")
    assert ids(claim(queues="mail")) == [mail.pk]


def test_job_is_not_claimed_before_run_at():
    """A job is claimed once the database's clock has reached run_at."""
    JobFactory(run_at=from_now(60))
    due = JobFactory(run_at=from_now(-0.001))
    assert ids(claim()) == [due.pk]


def test_delayed_jobs_of_higher_priority_are_skipped():
    """Jobs that aren't due yet don't block due jobs of lower priority."""
    for priority in (50, 100):
        JobFactory(priority=priority, scheduled=True)
    due = JobFactory()
    assert ids(claim()) == [due.pk]


def test_blocked_jobs_are_not_claimed():
    """A job that waits for a concurrency slot is outside the index range a claim reads."""
    JobFactory(blocked=True)
    assert claim() == []


@pytest.mark.parametrize("trait", ["leased", "succeeded", "cancelled"])
def test_leased_and_finished_jobs_are_not_claimed(trait):
    """A claim doesn't modify a job that has a live lease or has finished."""
    job = JobFactory(**{trait: True})
    before = row(job)
    assert claim() == []
    assert row(job) == before


def test_failed_job_stays_failed():
    """A failed job is never claimed, with or without the check for expired leases."""
    job = JobFactory()
    Job.objects.settle(
        [(claimed, Failed({"message": "as asked"})) for claimed in claim()]
    )
    before = row(job)
    for expired in (True, False) * 3:
        assert claim_all(expired=expired).jobs == []
    assert row(job) == before
    assert before["status"] == Status.FAILED


# --- Written columns and returned values


def test_claim_writes_lease_columns():
    """A claim writes the status, token, lease, worker and timestamps, and nothing else."""
    job = JobFactory()
    token = uuid.uuid4()
    [claimed] = claim(token=token)
    after = row(job)
    assert after["status"] == Status.RUNNING
    assert after["processing_token"] == claimed.token == token
    assert after["worker"] == WORKER
    assert after["worker_ids"] == f"{WORKER}\n"
    assert after["claims"] == claimed.claims == 1
    started = after["started_at"]
    assert started == after["last_attempted_at"] == claimed.claimed_at
    lease = after["processing_until"] - started
    # If the row is read before it's updated, the lease starts at the UPDATE and so ends
    # a little later.
    assert 300 <= lease.total_seconds() < 360
    untouched = set(after) - {
        *("status", "processing_token", "processing_until", "worker", "worker_ids"),
        *("claims", "started_at", "last_attempted_at"),
    }
    assert {name: after[name] for name in untouched} == {
        name: getattr(job, name) for name in untouched
    }


def test_claimed_job_has_all_data_for_run(settings):
    """A claimed job has the row's columns and its queue's lease settings."""
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"LEASE": 60, "SAFETY_BUFFER": 6}}}
    job = JobFactory(
        queue="mail",
        args=[1, "é", {"b": 1e22, "a": None}],
        kwargs={"x": [2**70]},
        meta={"by": "admin"},
        attempts=2,
        max_attempts=5,
        recoveries=1,
        errors=[{"message": "before"}],
        round=3,
    )
    [claimed] = claim()
    assert (claimed.id, claimed.queue, claimed.task) == (
        job.pk,
        "mail",
        "tests.tasks.add",
    )
    assert claimed.args == '[1,"\\u00e9",{"b":1e+22,"a":null}]'
    assert claimed.kwargs == f'{{"x":[{2**70}]}}'
    assert json.loads(claimed.meta) == {"by": "admin"}
    assert (claimed.attempts, claimed.max_attempts, claimed.recoveries) == (2, 5, 1)
    assert (claimed.errors, claimed.round) == ([{"message": "before"}], 3)
    assert (claimed.worker, claimed.fence) == (WORKER, (job.pk, 1))
    assert (claimed.lease, claimed.safety_buffer) == (60, 6)


def test_database_time_estimate_is_never_ahead():
    """The worker's estimate of database time isn't ahead, even with slow statements.

    Otherwise, an error could appear to have happened after the next claim.
    """

    def slowly(execute, *given):
        ends = clock.now() + 0.05
        while clock.now() < ends:
            pass
        return execute(*given)

    JobFactory()
    with connection.execute_wrapper(slowly):
        [claimed] = claim()
    estimate = claimed.estimate_database_time()
    # SQLite reports its time in whole milliseconds.
    now = database_now("default") + timedelta(milliseconds=1)
    assert claimed.claimed_at <= estimate < now


@pytest.mark.parametrize("key", [None, "k"])
def test_claimed_at_matches_stored_timestamps(key):
    """This also holds for a claim made of a SELECT and an UPDATE, as with a concurrency key."""
    add.using(concurrency=key).dispatch(1, 2)
    [claimed] = claim()
    [job] = Job.objects.all()
    assert job.last_attempted_at == job.started_at == claimed.claimed_at


def test_lease_length_is_per_queue(settings):
    """Each job in a claim gets the lease length of its own queue."""
    settings.LEASEQUEUE = {
        "LEASE": 90,
        "QUEUES": {"long": {"LEASE": 900}},
    }
    for queue in ("long", "short"):
        JobFactory(queue=queue)
        JobFactory(queue=queue, expired=True)
    for claimed in claim():
        after = row(claimed.id)
        lease = after["processing_until"] - after["last_attempted_at"]
        expected = 900 if claimed.queue == "long" else 90
        assert expected == claimed.lease <= lease.total_seconds() < 1.2 * expected


def test_run_at_of_datetime_max_does_not_break_claim():
    """SQLite rounds datetime.max up to the year 10000."""
    never = JobFactory(run_at=dt.datetime.max.replace(tzinfo=dt.UTC))
    job = JobFactory(queue="others")
    result = claim_all()
    assert ids(result.jobs) == [job.pk]
    assert row(never)["status"] == Status.PENDING
    assert claim_all().seconds_until_due > dt.timedelta(days=365 * 7000).total_seconds()


def test_started_at_is_time_of_first_claim():
    """A later claim updates last_attempted_at, but not started_at."""
    job = JobFactory(expired=True)
    assert ids(claim()) == [job.pk]
    after = row(job)
    assert after["started_at"] == job.started_at
    assert after["last_attempted_at"] > job.last_attempted_at


def test_worker_ids_keeps_newest_entries():
    """Each claim appends its worker, and the oldest entries are truncated."""
    job = JobFactory(worker_ids="former\n" * 1000)
    claim()
    kept = row(job)["worker_ids"]
    assert len(kept) == MAX_WORKER_IDS_LENGTH
    assert kept.endswith(f"former\n{WORKER}\n")


def test_empty_claim_writes_nothing():
    """A poll that finds no jobs neither updates nor locks any rows."""
    JobFactory(scheduled=True)
    JobFactory(leased=True)
    with (
        failing_statements(AssertionError("wrote"), match="UPDATE"),
        failing_statements(AssertionError("locked"), match="FOR UPDATE"),
    ):
        assert claim() == []


@pytest.mark.parametrize("seconds", [30, 4000])
def test_seconds_until_due(seconds):
    """seconds_until_due refers to the selected queues' next job, and uses database time."""
    JobFactory(queue="mail", run_at=from_now(seconds), priority=-50)
    JobFactory(queue="mail", run_at=from_now(seconds + 1000), priority=50)
    JobFactory(queue="other", run_at=from_now(1))
    result = claim_all("mail")
    assert result.jobs == []
    assert seconds - 60 < result.seconds_until_due <= seconds


def test_seconds_until_due_without_jobs():
    """seconds_until_due is None if the selected queues have no pending jobs."""
    JobFactory(queue="mail", leased=True)
    JobFactory(queue="other", scheduled=True)
    assert claim_all("mail").seconds_until_due is None


def test_seconds_until_due_with_jobs_left():
    """seconds_until_due is zero or negative while due jobs remain unclaimed."""
    JobFactory.create_batch(3)
    selection = QueueSelection()
    result = Job.objects.claim(selection, 2, uuid.uuid4(), WORKER)
    assert len(result.jobs) == 2
    assert result.seconds_until_due <= 0


def test_repeated_claim_with_same_token_is_idempotent():
    """Repeating a claim after a lost response returns the same jobs and takes no more."""
    token, since = uuid.uuid4(), clock.now() - 1
    job = JobFactory()
    first = claim(token=token)
    JobFactory(priority=5)
    [again] = claim(token=token, since=since)
    assert ids([again]) == ids(first) == [job.pk]
    assert row(job)["claims"] == 1
    # The lease is assumed to have started when the first claim was sent.
    assert again.renewed_at == since


def test_repeated_claim_after_lease_expiry_returns_nothing():
    """Jobs of a claim with a lost response are left to recovery once their lease may
    have expired.
    """
    token = uuid.uuid4()
    JobFactory()
    claim(token=token)
    assert claim(token=token, since=clock.now() - 271) == []


def test_corrupt_arguments_do_not_break_claim():
    """A row with invalid JSON is claimed normally. The error surfaces when it runs."""
    broken, whole = JobFactory(), JobFactory()
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE leasequeue_job SET args = '[1', errors = '}' WHERE id = %s",
            [broken.pk],
        )
    assert ids(claim()) == ids([broken, whole])


# --- Expired leases


def test_expired_lease_is_taken_over():
    """A recovery increments recoveries but not attempts, and records an error."""
    job = JobFactory(expired=True, attempts=1, max_attempts=3)
    [claimed] = claim()
    assert (claimed.recoveries, claimed.attempts, claimed.claims) == (1, 1, 2)
    after = row(job)
    assert after["status"] == Status.RUNNING
    assert after["processing_token"] == claimed.token != job.processing_token
    assert after["worker"] == WORKER
    [lost] = claimed.errors
    assert lost["worker"] == "another worker"
    assert lost["attempt"] == 2


def test_expired_false_skips_expired_leases():
    """Workers check for expired leases only every few seconds, and skip them otherwise."""
    job = JobFactory(expired=True)
    assert claim_all(expired=False).jobs == []
    assert row(job)["processing_token"] == job.processing_token


def test_suspect_jobs_are_claimed_separately():
    """Jobs whose worker was lost are claimed only with alone=True, in the usual order."""
    lost, due = JobFactory.create_batch(2, expired=True), JobFactory()
    urgent = JobFactory(suspect=1, recoveries=1, priority=9)
    first = claim_all()
    assert (ids(first.jobs), first.has_due_isolated_jobs) == ([due.pk], True)
    assert claim_all().jobs == []
    alone = claim_all(alone=True)
    assert ids(alone.jobs) == [urgent.pk, *ids(lost)]
    assert (
        alone.has_due_isolated_jobs,
        claim_all(alone=True).has_due_isolated_jobs,
    ) == (True, False)


@pytest.mark.parametrize(
    "before, after",
    [({}, (1, 0)), ({"recoveries": 1, "suspect": 1, "lost_alone": 0}, (2, 1))],
    ids=["beside others", "solo"],
)
def test_expired_lease_counts_against_job_that_ran_solo(before, after):
    """The supervisor is gone too, so only the row shows whether the job ran in its own process."""
    job = JobFactory(expired=True, **before)
    claim_all()
    job.refresh_from_db()
    assert (job.status, job.suspect) == (Status.PENDING, 1)
    assert (job.recoveries, job.lost_alone) == after


def lose_lease(claimed):
    Job.objects.update(processing_until=DatabaseNow(-1))
    process_overdue_jobs(Job.objects.all(), QueueSelection())


WAYS_TO_RECOVER = {
    "expired lease": lose_lease,
    "crash": lambda claimed: Job.objects.release(claimed[0].token, death="killed"),
    "assumed loss": lambda claimed: Job.objects.settle(
        [(job, Released(lost=True)) for job in claimed]
    ),
}


@pytest.mark.parametrize("way", WAYS_TO_RECOVER)
def test_isolate_after_applies_to_each_job_and_queue(settings, way):
    """A suspect stays one, although the worker that recovers it has a higher setting."""
    settings.LEASEQUEUE = {
        **settings.LEASEQUEUE,
        "ISOLATE_AFTER": 2,
        "QUEUES": {"strict": {"ISOLATE_AFTER": 1}, "lax": {"ISOLATE_AFTER": 3}},
    }
    expected = {
        JobFactory().pk: (1, 0),
        JobFactory(recoveries=1).pk: (2, 1),
        JobFactory(queue="strict").pk: (1, 1),
        JobFactory(queue="lax", recoveries=1).pk: (2, 0),
        (suspect := JobFactory(queue="lax", recoveries=1).pk): (2, 1),
    }
    claimed = claim_all().jobs
    Job.objects.filter(pk=suspect).update(suspect=1)
    WAYS_TO_RECOVER[way](claimed)
    jobs = Job.objects.filter(status=Status.PENDING)
    assert {job.pk: (job.recoveries, job.suspect) for job in jobs} == expected
    assert set(ids(claim_all().jobs)) == {pk for pk in expected if not expected[pk][1]}


def test_release_keeps_job_suspect():
    """A released run records no outcome, so the job is still suspected of crashing."""
    job = JobFactory(expired=True)
    [claimed] = claim()
    Job.objects.release(claimed.token)
    job.refresh_from_db()
    assert (job.recoveries, job.suspect) == (1, 1)


def test_run_that_assumed_lost_lease_counts_as_recovery():
    """The row shows a valid lease, but the run had started and will be repeated."""
    job = JobFactory()
    [claimed] = claim()
    Job.objects.settle([(claimed, Released(lost=True))])
    job.refresh_from_db()
    assert (job.status, job.recoveries, job.lost_alone) == (Status.PENDING, 1, 0)
    assert (job.suspect, job.attempts) == (1, 0)


@pytest.mark.parametrize(
    "outcome", [RetryLater(timedelta(0), {}), Snoozed(timedelta(0))]
)
def test_outcome_clears_suspect_flag(outcome):
    """After a retry or a snooze, the job shares a process with other jobs again."""
    job = JobFactory(expired=True)
    [claimed] = claim()
    Job.objects.settle([(claimed, outcome)])
    job.refresh_from_db()
    assert (job.recoveries, job.lost_alone, job.suspect) == (0, 0, 0)
    assert ids(claim_all().jobs) == [job.pk]


def test_limit_holds_across_lanes():
    """A claim never exceeds its limit, however many queues it takes jobs from."""
    for queue in ("a", "b", "c"):
        JobFactory.create_batch(2, queue=queue)
        JobFactory(queue=queue, expired=True)
    assert len(claim(4)) == 4
    assert len(claim(4)) == 4
    assert len(claim(4)) == 1


def test_expired_lease_with_requested_rerun():
    """If the crashed run had a rerun requested, the recovery starts that rerun."""
    job = JobFactory(
        expired=True,
        rerun=True,
        attempts=2,
        recoveries=2,
        next_args=[8, 9],
        next_kwargs={},
        result=5,
    )
    [claimed] = claim()
    assert (claimed.args, claimed.round, claimed.attempts, claimed.recoveries) == (
        "[8,9]",
        2,
        0,
        0,
    )
    after = row(job)
    assert (after["next_args"], after["next_kwargs"], after["rerun"]) == (
        None,
        None,
        False,
    )
    assert after["result"] is None


def test_expired_lease_with_cancel_request():
    """No worker is running the job any more, so it's cancelled instead of recovered."""
    job = JobFactory(expired=True, cancel_requested_at=from_now(-5))
    pending = JobFactory()
    assert ids(claim()) == [pending.pk]
    after = row(job)
    assert after["status"] == Status.CANCELLED
    assert after["processing_token"] is after["processing_until"] is None


# --- Server differences and database errors


def test_claim_without_skip_locked(monkeypatch):
    """Claiming also works on a server that doesn't support SKIP LOCKED."""
    monkeypatch.setattr(connection.features, "has_select_for_update_skip_locked", False)
    jobs = JobFactory.create_batch(3)
    lost = JobFactory(expired=True)
    assert sorted(ids(claim())) == sorted(ids([*jobs, lost]))
    assert claim() == []


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("error", [deadlock_error, lock_timeout_error])
def test_deadlock_in_claim_does_not_count_against_jobs(error):
    """After five failed UPDATEs, the jobs are claimed with no attempt or error recorded."""
    jobs = JobFactory.create_batch(10)
    with (
        failing_statements(
            error(), times=5, match='UPDATE "leasequeue_job"'
        ) as refused,
        failing_statements(
            error(), times=5, match="UPDATE `leasequeue_job`"
        ) as refused_too,
    ):
        claimed = claim()
    assert len(refused + refused_too) == 5
    assert ids(claimed) == ids(jobs)
    for job in jobs:
        after = row(job)
        assert (after["attempts"], after["recoveries"], after["claims"]) == (0, 0, 1)
        assert after["errors"] == []


@pytest.mark.django_db(transaction=True)
def test_persistent_deadlock_is_raised(monkeypatch):
    """Retries are time-limited. The error then propagates and the jobs stay pending."""
    monkeypatch.setattr(claim_module, "RETRY_SECONDS", 0.5)
    job = JobFactory()
    before = row(job)
    always = failing_statements(deadlock_error(), times=10**6, match="UPDATE")
    with fake_retry_clock(), always as refused, pytest.raises(DatabaseError):
        claim()
    assert len(refused) > 1
    assert row(job) == before
    assert ids(claim()) == [job.pk]


@pytest.mark.django_db(transaction=True)
def test_lost_connection_is_not_retried():
    """The statement's outcome is unknown, so the caller must retry with the same token."""
    job = JobFactory()
    token = uuid.uuid4()
    with (
        failing_statements(connection_lost_error(), match="UPDATE") as refused,
        pytest.raises(DatabaseError),
    ):
        claim(token=token)
    assert len(refused) == 1
    assert ids(claim(token=token)) == [job.pk]


@pytest.mark.django_db(transaction=True)
def test_claim_is_atomic():
    """No row is left half claimed, whichever statement the process dies before."""
    jobs = [JobFactory(), JobFactory(queue="other")]
    before = [row(job) for job in jobs]
    for passed in range(1, 100):
        try:
            with crash_after_statements(passed):
                claimed = claim()
            break
        except DatabaseError:
            assert [row(job) for job in jobs] == before
    assert passed > 3  # also interrupted between the UPDATEs
    assert sorted(ids(claimed)) == sorted(ids(jobs))


@pytest.mark.django_db(databases=["default", "other"])
def test_other_database():
    """`using(alias)` claims jobs only from that database."""
    here, there = JobFactory(), JobFactory(using="other")
    assert ids(claim(using="other")) == [there.pk]
    assert row(here)["status"] == Status.PENDING


@pytest.mark.skipif(
    "not getattr(connection, 'mysql_is_mariadb', False)",
    reason="Only MariaDB has had both char(32) and native UUID columns",
)
@pytest.mark.django_db(transaction=True)
def test_tokens_work_with_char32_uuid_columns_on_mariadb():
    def retype(kind):
        columns = ("processing_token", "last_token")
        changes = ", ".join(f"MODIFY {name} {kind} NULL" for name in columns)
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER TABLE leasequeue_job {changes}")

    job = JobFactory()
    retype("CHAR(32)")
    try:
        [claimed] = claim()
        assert renew(claimed.token).renewed == {job.pk}
        [settled] = Job.objects.settle([(claimed, Succeeded("3"))])
        assert settled.write_status.value == "written"
        assert Job.objects.get().last_token == claimed.token
    finally:
        retype("UUID")
    assert Job.objects.get().last_token == claimed.token


def test_lease_expiry_uses_database_clock():
    job = JobFactory(leased=True)
    with moving_clock() as moved:
        moved.move(3600)
        assert ids(claim()) == [job.pk]


def test_claim_with_keyed_jobs_present_writes_same_columns():
    """With concurrency keys present, a claim is a locking SELECT plus an UPDATE.

    The result must match that of the single-statement claim.
    """
    alike = [JobFactory(run_at=DatabaseNow(-60)) for _ in range(2)]
    [first] = claim(1)
    JobFactory(concurrency_key="key", concurrency_limit=1, priority=-100)
    [second] = claim(1)
    assert [first.id, second.id] == ids(alike)
    own = {"id", "run_at", "created_at", "processing_token", "processing_until"}
    times = {"started_at", "last_attempted_at"}
    rows = [row(job) for job in (first, second)]
    for job, values in zip((first, second), rows, strict=True):
        assert {values[name] for name in times} == {job.claimed_at}
        assert (values["processing_until"] - job.claimed_at).total_seconds() > 0
    alike = [
        {name: value for name, value in values.items() if name not in own | times}
        for values in rows
    ]
    assert alike[0] == alike[1]


@pytest.mark.skipif(
    connection.vendor != "sqlite", reason="Other databases enforce column types"
)
def test_bytes_in_row_do_not_break_large_claim():
    jobs = JobFactory.create_batch(3)
    with connection.cursor() as cursor:
        sql = "UPDATE leasequeue_job SET args = %s WHERE id = %s"
        cursor.execute(sql, [b"[100, 200]", jobs[1].id])
    assert [job.fence for job in claim(500)] == [(job.id, 1) for job in jobs]
