"""Tests for settle(), which records the outcome of a run only while the lease is held."""

import datetime as dt
import json
import uuid

import pytest
from django.db import DatabaseError, connection

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.queries import settles
from django_leasequeue.jobs.leases import settle as settle_module
from django_leasequeue.jobs.leases.settle import SettleResult, SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.outcomes import (
    Cancelled,
    Failed,
    Released,
    RetryLater,
    Snoozed,
    Succeeded,
)
from django_leasequeue.states import Status
from django_leasequeue.worker.execution import outcome_writer
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    claim,
    crash_after_statements,
    deadlock_error,
    fake_retry_clock,
    lock_timeout_error,
    row,
    table,
)
from tests.tasks import add

pytestmark = pytest.mark.server

ERROR = {
    "exception_class": "builtins.ValueError",
    "message": "as asked",
    "traceback": "",
    "attempt": 1,
    "at": "2026-01-02T03:04:05+00:00",
    "worker": "host:1",
}
MINUTE = dt.timedelta(minutes=1)
OUTCOMES = [
    Succeeded("3"),
    Failed(ERROR),
    RetryLater(MINUTE, ERROR),
    Snoozed(MINUTE),
    Cancelled(),
    Released(),
]
each_outcome = pytest.mark.parametrize(
    "outcome", OUTCOMES, ids=lambda outcome: type(outcome).__name__
)


def settle(job, outcome):
    [settled] = Job.objects.settle([(job, outcome)])
    return settled


def create_and_claim(**options):
    """Create a job, claim it and return the claimed job."""
    JobFactory(**options)
    [job] = claim()
    return job


def changed_columns(before, after):
    return {name: after[name] for name in after if after[name] != before[name]}


# --- What each outcome writes


@each_outcome
def test_unstored_progress_is_saved_with_the_outcome(outcome):
    """Progress reported since the last write is saved; other jobs keep their stored progress."""
    JobFactory.create_batch(4, progress=0)
    jobs = claim()
    for number, job in enumerate(jobs[:3], 1):
        job.unsaved_progress = str(min(number, 2))
    Job.objects.filter(pk=jobs[2].id).update(rerun=True)
    settled = Job.objects.settle([(job, outcome) for job in jobs])
    assert {result.write_status for result in settled} == {SettleStatus.WRITTEN}
    assert [row(job)["progress"] for job in jobs] == [1, 2, None, 0]


@each_outcome
def test_lease_is_cleared(outcome):
    """Every outcome clears the token and the lease end, and saves the token as `last_token`."""
    job = create_and_claim()
    settled = settle(job, outcome)
    assert settled == SettleResult(
        SettleStatus.WRITTEN, cancelled=outcome == Cancelled()
    )
    after = row(job)
    assert after["processing_token"] is after["processing_until"] is None
    assert after["last_token"] == job.token
    assert after["worker"] == job.worker


LEASE_COLUMNS = {"processing_token", "processing_until", "last_token"}


def test_succeeded():
    """Success stores the result and counts an attempt, but keeps `recoveries` and `errors`."""
    job = create_and_claim(recoveries=2, errors=[ERROR])
    before = row(job)
    settle(job, Succeeded('{"a":[1,2.5,null]}'))
    after = row(job)
    changes = changed_columns(before, after)
    assert set(changes) == LEASE_COLUMNS | {
        "status",
        "attempts",
        "result",
        "finished_at",
    }
    assert after["status"] == Status.SUCCEEDED
    assert after["attempts"] == 1
    assert after["result"] == {"a": [1, 2.5, None]}
    assert after["finished_at"] >= job.claimed_at


@pytest.mark.parametrize("text, value", [(None, None), ("null", None), ('"a"', "a")])
def test_succeeded_without_a_result(text, value):
    """A result that isn't stored and a JSON null are both read as None."""
    job = create_and_claim()
    settle(job, Succeeded(text))
    assert row(job)["result"] == value
    assert row(job)["status"] == Status.SUCCEEDED


def test_failed():
    """Failure appends the error, counts an attempt and finishes the job."""
    job = create_and_claim(errors=[{**ERROR, "message": "before"}])
    before = row(job)
    settle(job, Failed(ERROR))
    after = row(job)
    changes = changed_columns(before, after)
    assert set(changes) == LEASE_COLUMNS | {
        "status",
        "attempts",
        "errors",
        "finished_at",
    }
    assert after["status"] == Status.FAILED
    assert [error["message"] for error in after["errors"]] == ["before", "as asked"]


def test_retry_later():
    """The job is pending again, delayed by the database's clock, with `recoveries` reset."""
    job = create_and_claim(recoveries=2)
    before = row(job)
    settle(job, RetryLater(MINUTE, ERROR))
    after = row(job)
    changes = changed_columns(before, after)
    assert set(changes) == LEASE_COLUMNS | {
        *("status", "attempts", "errors", "run_at", "recoveries"),
    }
    assert after["status"] == Status.PENDING
    assert (after["attempts"], after["recoveries"]) == (1, 0)
    assert after["errors"] == [ERROR]
    results = Job.objects.annotate(now=DatabaseNow()).get(pk=job.id)
    assert MINUTE / 2 < results.run_at - results.now <= MINUTE


@pytest.mark.parametrize("outcome_class", [Failed, RetryLater])
def test_uncounted_outcome_keeps_error_but_not_attempt(outcome_class):
    """`counted=False` is used when the task never ran."""
    job = create_and_claim(attempts=1)
    terms = (MINUTE, ERROR) if outcome_class is RetryLater else (ERROR,)
    settle(job, outcome_class(*terms, counted=False))
    assert row(job)["attempts"] == 1
    assert row(job)["errors"] == [ERROR]


def test_snoozed():
    """Snoozing postpones the job without counting an attempt or recording an error."""
    job = create_and_claim(recoveries=1, attempts=1)
    before = row(job)
    settle(job, Snoozed(MINUTE))
    after = row(job)
    assert set(changed_columns(before, after)) == LEASE_COLUMNS | {
        "status",
        "run_at",
        "recoveries",
    }
    assert after["status"] == Status.PENDING
    assert after["run_at"] > job.claimed_at + MINUTE / 2


def test_cancelled():
    """Cancelling finishes the job without counting an attempt or recording an error."""
    job = create_and_claim()
    before = row(job)
    settle(job, Cancelled())
    after = row(job)
    assert set(changed_columns(before, after)) == LEASE_COLUMNS | {
        "status",
        "finished_at",
    }
    assert after["status"] == Status.CANCELLED


def test_released():
    """Releasing makes the job claimable again immediately and counts nothing."""
    job = create_and_claim(recoveries=1)
    before = row(job)
    settle(job, Released())
    after = row(job)
    assert set(changed_columns(before, after)) == LEASE_COLUMNS | {
        "status",
        "started_at",
    }
    assert (after["status"], after["started_at"]) == (Status.PENDING, None)
    assert [again.id for again in claim()] == [job.id]


def test_errors_are_capped(settings):
    """Only the newest MAX_ERRORS errors are kept."""
    settings.LEASEQUEUE = {"MAX_ERRORS": 3}
    job = create_and_claim(
        errors=[{**ERROR, "message": str(number)} for number in range(3)]
    )
    settle(job, Failed(ERROR))
    messages = [error["message"] for error in row(job)["errors"]]
    assert messages == ["1", "2", "as asked"]


def test_dedup_id_is_never_written():
    """The next dispatch that needs the id releases it, so settle() never waits on its index."""
    job = create_and_claim(keyed=True)
    with connection.execute_wrapper(_forbid_column("dedup_id", "UPDATE")):
        settle(job, Succeeded())
    assert row(job)["dedup_id"] is not None


def _forbid_column(column, statement_prefix):
    def wrapper(execute, sql, params, many, context):
        assert not (sql.startswith(statement_prefix) and column in sql), sql
        return execute(sql, params, many, context)

    return wrapper


def test_different_results_are_written_in_one_update():
    """Each job gets its own result, even with quotes, backslashes or placeholders in it."""
    texts = ['"a\'b %s"', "null", None, '{"a":[1]}', '"a\'b %s"', '"\\\\"']
    JobFactory.create_batch(len(texts))
    jobs = claim()
    with capture_statements() as sent:
        done = Job.objects.settle(
            [(job, Succeeded(text)) for job, text in zip(jobs, texts, strict=True)]
        )
    assert {settled.write_status for settled in done} == {SettleStatus.WRITTEN}
    changes = [sql for sql in sent if sql.startswith("UPDATE") and "result" in sql]
    assert len(changes) == 1
    for job, text in zip(jobs, texts, strict=True):
        expected = None if text is None else json.loads(text)
        assert row(job)["result"] == expected


def test_results_too_large_for_one_json_parameter(monkeypatch):
    """PostgreSQL would reject the results if they were sent as a single JSON object."""
    monkeypatch.setattr(settles, "MAX_TOTAL_RESULT_LENGTH", 5)
    texts = ['"one"', '"two"', '"three"']
    JobFactory.create_batch(len(texts))
    jobs = claim()
    with capture_statements() as sent:
        Job.objects.settle(
            [(job, Succeeded(text)) for job, text in zip(jobs, texts, strict=True)]
        )
    assert not any("jsonb" in sql for sql in sent)
    assert [row(job)["result"] for job in jobs] == ["one", "two", "three"]


@pytest.mark.parametrize("outcome", [Released(), Snoozed(MINUTE), Cancelled()])
def test_identical_outcomes_are_written_in_one_update(outcome):
    """For example, a stopping worker releases all its prefetched jobs together."""
    JobFactory.create_batch(5)
    with capture_statements() as sent:
        Job.objects.settle([(job, outcome) for job in claim()])
    changes = [sql for sql in sent if sql.startswith("UPDATE") and "last_token" in sql]
    assert len(changes) == 1
    assert not Job.objects.running().exists()


def test_sleeps_are_written_in_one_update_with_their_own_ends():
    JobFactory.create_batch(200)
    noon = dt.datetime(2099, 1, 1, 12, 0, 0, 123456, tzinfo=dt.UTC)
    ends = {job: noon + n * MINUTE for n, job in enumerate(claim(limit=200))}
    with capture_statements() as sent:
        Job.objects.settle([(job, Snoozed(MINUTE, end)) for job, end in ends.items()])
    changes = [sql for sql in sent if sql.startswith("UPDATE") and "last_token" in sql]
    assert (len(ends), len(changes)) == (200, 1)
    stored = dict(Job.objects.pending().values_list("pk", "run_at"))
    assert stored == {job.id: end for job, end in ends.items()}


@pytest.mark.parametrize(
    "request_columns",
    [{"rerun": True}, {"cancel_requested_at": DatabaseNow()}, {"superseded_by": 99}],
    ids=lambda columns: next(iter(columns)),
)
def test_request_ends_only_its_own_sleep(request_columns):
    JobFactory.create_batch(3)
    requested, sleeping, snoozed = claim()
    Job.objects.filter(pk=requested.id).update(**request_columns)
    end = dt.datetime(2099, 1, 1, tzinfo=dt.UTC)
    sleep = Snoozed(MINUTE, end)
    Job.objects.settle(
        [(requested, sleep), (sleeping, sleep), (snoozed, Snoozed(MINUTE))]
    )
    now = db.database_now("default")
    assert row(requested)["run_at"] <= now < row(snoozed)["run_at"] <= now + MINUTE
    assert row(sleeping)["run_at"] == end


@pytest.mark.parametrize("length", [10_000, 900_000])
def test_large_results(length):
    """A result within the size limit is stored without truncation."""
    job = create_and_claim()
    settle(job, Succeeded(f'"{"x" * length}"'))
    assert len(row(job)["result"]) == length


# --- Rerun and cancel requests made during the run


@each_outcome
def test_requested_rerun_overrides_the_outcome(outcome):
    """The job starts a new round with the arguments from `next_args` and `next_kwargs`."""
    job = create_and_claim(attempts=1, max_attempts=3, recoveries=1)
    Job.objects.filter(pk=job.id).update(
        rerun=True, next_args=[8, 9], next_kwargs={"c": 1}
    )
    settle(job, outcome)
    after = row(job)
    assert after["status"] == Status.PENDING
    assert (after["args"], after["kwargs"]) == ([8, 9], {"c": 1})
    assert (after["next_args"], after["next_kwargs"], after["rerun"]) == (
        None,
        None,
        False,
    )
    assert (after["round"], after["attempts"], after["recoveries"]) == (2, 0, 0)
    assert after["result"] is after["finished_at"] is None
    [again] = claim()
    assert again.args == "[8,9]"


def test_rerun_without_new_arguments():
    """The next round reuses the arguments of the previous round."""
    job = create_and_claim(args=[1, 2], kwargs={})
    Job.objects.filter(pk=job.id).update(rerun=True)
    settle(job, Failed(ERROR))
    after = row(job)
    assert (after["args"], after["kwargs"], after["round"]) == ([1, 2], {}, 2)
    assert after["errors"] == [ERROR]


@each_outcome
def test_cancel_request_that_the_task_ignored(outcome):
    """The job ends as cancelled, unless it has succeeded."""
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(cancel_requested_at=DatabaseNow())
    settled = settle(job, outcome)
    status = Status.SUCCEEDED if isinstance(outcome, Succeeded) else Status.CANCELLED
    assert row(job)["status"] == status
    assert settled.cancelled is (status == Status.CANCELLED)
    assert row(job)["finished_at"] is not None


# --- Batches


def test_batch_with_mixed_outcomes():
    """One call settles all the jobs and returns the verdicts in the same order."""
    JobFactory.create_batch(5)
    jobs = claim()
    outcomes = [
        Succeeded("1"),
        Failed(ERROR),
        Succeeded("2"),
        Succeeded("1"),
        Snoozed(MINUTE),
    ]
    results = Job.objects.settle(list(zip(jobs, outcomes, strict=True)))
    assert results == [SettleResult(SettleStatus.WRITTEN)] * 5
    rows = [row(job) for job in jobs]
    assert [values["result"] for values in rows] == [1, None, 2, 1, None]
    assert [values["status"] for values in rows] == [
        *("succeeded", "failed", "succeeded", "succeeded", "pending"),
    ]


def test_equal_outcomes_share_one_update():
    """Many jobs that succeed without a result need only one UPDATE."""
    JobFactory.create_batch(20)
    updates = []

    def wrapper(execute, sql, params, many, context):
        if sql.startswith("UPDATE") and "result" in sql:
            updates.append(sql)
        return execute(sql, params, many, context)

    pairs = [(job, Succeeded()) for job in claim()]
    with connection.execute_wrapper(wrapper):
        Job.objects.settle(pairs)
    assert len(updates) == 1
    assert Job.objects.filter(status=Status.SUCCEEDED).count() == 20


def test_lost_job_does_not_affect_the_rest_of_the_batch():
    """Each outcome in a batch gets its own verdict."""
    JobFactory.create_batch(3)
    first, stolen, last = claim()
    Job.objects.filter(pk=stolen.id).update(processing_token=uuid.uuid4(), claims=2)
    results = Job.objects.settle([(job, Succeeded()) for job in (first, stolen, last)])
    assert [settled.write_status for settled in results] == [
        *(SettleStatus.WRITTEN, SettleStatus.LOST, SettleStatus.WRITTEN),
    ]
    assert row(stolen)["status"] == Status.RUNNING


def test_each_job_in_a_batch_is_matched_with_its_own_token():
    """A stale run writes nothing after its worker has reclaimed the job together with another.

    This test fails if the UPDATE filters on `id IN (...) AND processing_token IN
    (...)`.
    """
    late = create_and_claim()
    Job.objects.filter(pk=late.id).update(processing_until=DatabaseNow(-1))
    JobFactory()
    again = {job.id: job for job in claim()}
    other = again.pop(max(again))
    results = Job.objects.settle([(late, Succeeded("1")), (other, Succeeded("2"))])
    assert [settled.write_status for settled in results] == [
        SettleStatus.LOST,
        SettleStatus.WRITTEN,
    ]
    assert row(late)["status"] == Status.RUNNING
    assert settle(again[late.id], Succeeded("3")).write_status is SettleStatus.WRITTEN
    assert row(late)["result"] == 3


def test_jobs_of_several_claims_and_queues(settings):
    """Each job is checked against its own token and the safety buffer of its own queue."""
    settings.LEASEQUEUE = {"QUEUES": {"bold": {"SAFETY_BUFFER": 0}}}
    usual, bold = create_and_claim(queue="x"), create_and_claim(queue="bold")
    Job.objects.update(processing_until=DatabaseNow(29))
    results = Job.objects.settle([(usual, Succeeded()), (bold, Succeeded())])
    assert [settled.write_status for settled in results] == [
        SettleStatus.LOST,
        SettleStatus.WRITTEN,
    ]


def test_empty_batch():
    assert Job.objects.settle([]) == []


# --- Without the lease


@each_outcome
@pytest.mark.parametrize("seconds_left", [-5, 29])
def test_lease_expired_or_within_safety_buffer(outcome, seconds_left):
    """The outcome is refused once the remaining lease is no longer than the safety buffer."""
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(seconds_left))
    before = row(job)
    settled = settle(job, outcome)
    assert (settled.write_status, settled.current_worker) == (
        SettleStatus.LOST,
        job.worker,
    )
    assert "lease expired" in settled.lease_loss_reason
    assert row(job) == before


@each_outcome
def test_job_claimed_by_another_worker(outcome):
    """The late worker changes nothing and learns who holds the job now."""
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(processing_until=DatabaseNow(-1))
    [again] = claim()
    Job.objects.filter(pk=job.id).update(worker="host:2")
    before = row(job)
    settled = settle(job, outcome)
    assert (settled.write_status, settled.current_worker) == (
        SettleStatus.LOST,
        "host:2",
    )
    assert "another worker has claimed it" in settled.lease_loss_reason
    assert row(job) == before
    assert settle(again, outcome).write_status is SettleStatus.WRITTEN


@pytest.mark.parametrize("status", ["succeeded", "failed", "cancelled"])
def test_job_finished_by_another_worker(status):
    """Only the first final outcome of a job's round is recorded."""
    job = create_and_claim()
    Job.objects.filter(pk=job.id).update(
        status=status,
        processing_token=None,
        processing_until=None,
        finished_at=DatabaseNow(),
        claims=2,
        worker="host:2",
    )
    before = row(job)
    assert settle(job, Failed(ERROR)).write_status is SettleStatus.LOST
    assert row(job) == before


def test_job_released_before_settle():
    """The supervisor has released the job, so the late outcome is refused."""
    job = create_and_claim()
    Job.objects.release(job.token)
    before = row(job)
    settled = settle(job, Succeeded())
    assert settled.write_status is SettleStatus.LOST
    assert "released and is now pending" in settled.lease_loss_reason
    assert row(job) == before


@each_outcome
def test_deleted_job_is_not_recreated(outcome):
    """A job that was deleted while running gets the verdict LOST, without an exception."""
    job = create_and_claim()
    Job.objects.all().delete()
    assert settle(job, outcome) == SettleResult(
        SettleStatus.LOST, None, "its row was removed"
    )
    assert table() == {}


def test_lease_ends_between_lock_and_update(monkeypatch):
    """If the UPDATE matches too few rows, the batch is rolled back and checked again."""
    outcome = Released()
    JobFactory.create_batch(2)
    late, kept = claim()
    real = db.lock_available_rows
    passes = []

    def take(rows):
        passes.append(1)
        taken = real(rows)
        if len(passes) == 1:
            Job.objects.filter(pk=late.id).update(processing_until=DatabaseNow(1))
        return taken

    monkeypatch.setattr(db, "lock_available_rows", take)
    results = Job.objects.settle([(late, outcome), (kept, outcome)])
    # The rollback of the first pass also undid the test's change to the lease.
    assert [settled.write_status for settled in results] == [SettleStatus.WRITTEN] * 2
    assert len(passes) == 2


@pytest.mark.skipif(
    "connection.vendor != 'mysql'",
    reason="Other databases lock and update in one statement",
)
def test_lease_of_a_success_ends_between_lock_and_update():
    """The batch is also checked again on MySQL, where a success is locked and then updated."""
    JobFactory.create_batch(2)
    late, kept = claim()
    locks = []

    def wrapper(execute, sql, params, many, context):
        answer = execute(sql, params, many, context)
        if "FOR UPDATE" in sql:
            locks.append(sql)
            if len(locks) == 1:
                Job.objects.filter(pk=late.id).update(processing_until=DatabaseNow(1))
        return answer

    with connection.execute_wrapper(wrapper):
        results = Job.objects.settle([(late, Succeeded()), (kept, Succeeded())])
    # The rollback of the first pass also undid the test's change to the lease.
    assert [settled.write_status for settled in results] == [SettleStatus.WRITTEN] * 2
    assert len(locks) == 2


# --- Retries and database errors


@each_outcome
def test_repeated_settle_is_idempotent(outcome):
    """A retry after a lost response reports WRITTEN and doesn't write again."""
    job = create_and_claim()
    settle(job, outcome)
    before = row(job)
    settled = settle(job, outcome)
    assert settled == SettleResult(
        SettleStatus.WRITTEN, cancelled=outcome == Cancelled()
    )
    assert row(job) == before


@pytest.mark.parametrize(
    "cancel_requested", [True, False], ids=["while it ran", "afterwards"]
)
@pytest.mark.parametrize("outcome", [RetryLater(MINUTE, ERROR), Snoozed(MINUTE)])
def test_repeated_settle_distinguishes_a_later_cancel(outcome, cancel_requested):
    job = create_and_claim()
    jobs = Job.objects.filter(pk=job.id)
    if cancel_requested:
        jobs.update(cancel_requested_at=DatabaseNow())
    settle(job, outcome)
    jobs.cancel()
    assert row(job)["status"] == Status.CANCELLED
    assert settle(job, outcome) == SettleResult(
        SettleStatus.WRITTEN, cancelled=cancel_requested
    )


@pytest.mark.parametrize("outcome", [RetryLater(dt.timedelta(0), ERROR), Released()])
def test_repeated_settle_is_recognized_after_another_claim(outcome):
    """The first settle made the job pending, and another worker has claimed it since."""
    job = create_and_claim()
    settle(job, outcome)
    [again] = claim()
    before = row(job)
    assert settle(job, outcome) == SettleResult(SettleStatus.WRITTEN)
    assert row(job) == before
    assert settle(again, Succeeded()).write_status is SettleStatus.WRITTEN


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("error", [deadlock_error, lock_timeout_error])
def test_settle_is_retried_after_lock_error(error):
    """Only the settle's transaction is retried; the task doesn't run again."""
    job = create_and_claim()
    Effect.objects.create(name="counted")
    with failing_statements(error(), times=2, match="finished_at") as refused:
        assert settle(job, Succeeded()).write_status is SettleStatus.WRITTEN
    assert len(refused) == 2
    after = row(job)
    assert (after["status"], after["attempts"]) == (Status.SUCCEEDED, 1)
    assert claim() == []
    assert Effect.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_persistent_error_is_raised(monkeypatch):
    """The caller gets the error and can retry later, because the worker still holds the job."""
    monkeypatch.setattr(settle_module, "RETRY_SECONDS", 0.3)
    job = create_and_claim()
    before = row(job)
    always = failing_statements(deadlock_error(), times=10**6, match="finished_at")
    with fake_retry_clock(), always as refused, pytest.raises(DatabaseError):
        settle(job, Succeeded())
    assert len(refused) > 1
    assert row(job) == before
    assert settle(job, Succeeded()).write_status is SettleStatus.WRITTEN


@pytest.mark.django_db(transaction=True)
def test_each_outcome_is_written_atomically():
    """A crash before any statement of a batch leaves each job either settled or unchanged.

    The next settle() writes the missing outcomes and doesn't write any twice.
    """
    JobFactory.create_batch(3)
    outcomes = [Succeeded("1"), Failed(ERROR), Snoozed(MINUTE)]
    pairs = list(zip(claim(), outcomes, strict=True))
    before = table()
    states = []
    for allowed_statements in range(100):
        try:
            with crash_after_statements(allowed_statements):
                results = Job.objects.settle(pairs)
            break
        except DatabaseError:
            states.append(
                {pk for pk, values in table().items() if values != before[pk]}
            )
    # The success is written first, and then the other outcomes in one transaction.
    valid_states = [set(), {pairs[0][0].id}, {job.id for job, _ in pairs}]
    assert all(written in valid_states for written in states)
    assert len(states) >= 4
    assert [settled.write_status for settled in results] == [SettleStatus.WRITTEN] * 3
    assert [row(job)["attempts"] for job, _ in pairs] == [1, 1, 0]


def test_inside_a_transaction():
    """The outcome rolls back with the enclosing transaction, as `atomic=True` requires."""
    job = create_and_claim()
    before = row(job)
    with pytest.raises(ZeroDivisionError), db.write_transaction(Job.objects.all()):
        assert settle(job, Succeeded()).write_status is SettleStatus.WRITTEN
        raise ZeroDivisionError
    assert row(job) == before


@pytest.mark.django_db(databases=["default", "other"])
def test_other_database():
    """`using(alias)` settles the job on that database."""
    JobFactory(using="other")
    [job] = claim(using="other")
    assert settle(job, Succeeded()).write_status is SettleStatus.LOST
    [settled] = Job.objects.using("other").settle([(job, Succeeded())])
    assert settled.write_status is SettleStatus.WRITTEN
    assert row(job, using="other")["status"] == Status.SUCCEEDED


@pytest.mark.parametrize("lost", [0, 1])
def test_large_batch_reports_which_successes_were_written(lost):
    Job.objects.dispatch_many(add.spec(number, 0) for number in range(60))
    jobs = claim(60)
    Job.objects.release(jobs[0].token, [job.id for job in jobs[:lost]])
    results = Job.objects.settle([(job, Succeeded()) for job in jobs])
    expected = [SettleStatus.LOST] * lost + [SettleStatus.WRITTEN] * (60 - lost)
    assert [result.write_status for result in results] == expected
    assert Job.objects.filter(status=Status.SUCCEEDED, attempts=1).count() == 60 - lost


def test_largest_batch_fits_in_one_statement():
    """A distinct result, progress and duration for each job gives the most query parameters."""
    count = outcome_writer._MAX_BATCH_SIZE
    Job.objects.dispatch_many(add.spec(number, 0) for number in range(count))
    jobs = claim(count)
    for number, job in enumerate(jobs):
        job.run_began_at, job.run_seconds = job.claim_received_at, number
        job.unsaved_progress = json.dumps({"done": job.id})
    results = Job.objects.settle([(job, Succeeded(str(job.id))) for job in jobs])
    assert [result.write_status for result in results] == [SettleStatus.WRITTEN] * count
    stored = Job.objects.values_list("id", "result", "run_seconds", "progress")
    assert list(stored.order_by("id")) == [
        (job.id, job.id, number, {"done": job.id}) for number, job in enumerate(jobs)
    ]


@pytest.mark.parametrize(
    ("change", "write_status", "status"),
    [
        ({"rerun": True}, SettleStatus.WRITTEN, Status.PENDING),
        ({"processing_until": DatabaseNow(29)}, SettleStatus.LOST, Status.RUNNING),
    ],
    ids=["rerun", "lease"],
)
def test_batch_of_successes_checks_each_job(change, write_status, status):
    """On PostgreSQL, a batch doesn't use the statement for a single success."""
    JobFactory.create_batch(2)
    changed, other = claim()
    Job.objects.filter(pk=changed.id).update(**change)
    results = Job.objects.settle([(changed, Succeeded()), (other, Succeeded())])
    assert [result.write_status for result in results] == [
        write_status,
        SettleStatus.WRITTEN,
    ]
    assert (row(changed)["status"], row(other)["status"]) == (status, Status.SUCCEEDED)
