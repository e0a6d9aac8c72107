"""Tests for the number of statements that jobs with concurrency keys or rates need."""

import uuid
from unittest import mock

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_leasequeue import Concurrency, Rate, db
from django_leasequeue.db.queries import limits
from django_leasequeue.db.vendors import base, prepared
from django_leasequeue.limits import line_rows, slots
from django_leasequeue.models import Job, Slots, WaitingLine
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.worker.child import waiting
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.execution.outcome_writer import OutcomeWriter
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.helpers import in_thread
from tests.support.job_rows import (
    WORKER,
    capture_statements,
    claim,
    count_statements,
    ids,
)
from tests.tasks import add, record_effect_atomically

pytestmark = pytest.mark.server

RATE = Rate("api", 1000, per=60)
not_on_mysql = pytest.mark.skipif(
    connection.vendor == "mysql",
    reason="Claims on MySQL and MariaDB always read jobs first, and create no rows",
)


def dispatch(keys, **options):
    """Dispatch one job for each concurrency key (or None) in `keys`, and return their ids."""
    specs = [add.using(concurrency=key, **options).spec(1, 2) for key in keys]
    return [result.job.pk for result in Job.objects.dispatch_many(specs)]


def settle(jobs):
    Job.objects.settle([(job, Succeeded("3")) for job in jobs])


def claim_result(limit=10, **options):
    return Job.objects.claim(QueueSelection(), limit, uuid.uuid4(), WORKER, **options)


@pytest.mark.parametrize("keys", [["a"], ["a", "b", "c"], [Concurrency("a", 3)] * 3])
def test_passing_slots_on_takes_same_statements_for_any_number_of_jobs(keys):
    waiting = dispatch(keys * 3)[len(keys) :]
    running = claim()
    counts = {
        key: len(keys) // len(set(keys))
        for key in {job.concurrency_key for job in running}
    }
    with mock.patch.object(slots, "wake_waiting_jobs"):
        settle(running)
    _, count = count_statements(slots.wake_waiting_jobs, Job.objects.all(), counts)
    assert count == (1 if connection.vendor == "postgresql" else 2)
    # Poll, lock the jobs, lock the keys, read their holders, save them, start the jobs.
    started, count = count_statements(claim, expired=False)
    assert (ids(started), count) == (waiting[: len(keys)], 6)


@pytest.mark.parametrize(("keys", "expected"), [([None] * 3, 6), (["a", "b", "c"], 9)])
def test_claim_with_rate_saves_all_lines_together(keys, expected):
    dispatch(keys, rate=RATE)
    settle(claim())
    pks = dispatch(keys, rate=RATE)
    started, count = count_statements(claim, expired=False)
    assert (ids(started), count) == (pks, expected)


def test_worker_polls_once_per_claim_while_it_sees_jobs_with_rate():
    memory, claims = db.ClaimMemory(), []
    pks = dispatch([None] * 3, rate=RATE)
    claim(1)
    for _ in range(3):
        started, count = count_statements(claim, 1, expired=False, memory=memory)
        claims.append((ids(started), count))
    assert claims == [([pks[1]], 6), ([pks[2]], 5), ([], 1)]
    assert not memory.saw_limited_jobs


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("options", [{}, {"rate": RATE}])
@skip_with_psycopg2
def test_worker_reuses_plans_for_jobs_with_limits(options):
    pks = dispatch(["%s ü"] * 12, **options)
    dispatch([None] * 1500, delay=3600)

    def work():
        with StatementTimeout("default"), connection.cursor() as cursor:
            cursor.execute("ANALYZE leasequeue_job")
            for pk in pks:
                jobs = claim(1)
                assert ids(jobs) == [pk]
                settle(jobs)
            cursor.execute(
                "SELECT statement FROM pg_prepared_statements WHERE generic_plans > 0"
            )
            return str(cursor.fetchall())

    with in_thread(work) as thread:
        reused = thread.result()
    for part in ("UPDATE leasequeue_slots", "claims = claims + 1", "woken"):
        assert part in reused


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
@pytest.mark.django_db(transaction=True)
@skip_with_psycopg2
def test_failure_to_discard_plans_does_not_roll_claim_back_unnoticed(monkeypatch):
    """The COMMIT of an aborted transaction raises no error."""
    dispatch(["a"])
    monkeypatch.setattr(prepared, "_MAX_PLAN_USE_SECONDS", 0)

    def fail_after_start(driver, sql):
        if Job.objects.running().exists():
            driver.cursor().execute("SELECT 1 / 0")

    def work():
        with (
            StatementTimeout("default"),
            mock.patch("psycopg.Connection.execute", fail_after_start),
        ):
            return ids(claim())

    with in_thread(work) as thread:
        assert thread.result() == ids(Job.objects.running())


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("count", [2, prepared._MAX_UPDATE_PARAMETERS])
def test_worker_saves_the_holders_of_any_number_of_keys(count):
    keys = list(map(str, range(count)))

    def work():
        with StatementTimeout("default"):
            assert dispatch(keys) == ids(claim())
            dispatch(keys)
            return claim()

    with in_thread(work) as thread:
        assert thread.result() == []


def test_periodic_check_skips_keys_without_waiting_jobs():
    dispatch(["a", "b"])
    claim()
    # Read the keys, and look for waiting jobs.
    _, count = count_statements(slots.recover_missed_wakeups, Job.objects.all())
    assert count == 2


def test_each_rate_counts_its_own_starts():
    for name, count in (("a", 1), ("b", 2)):
        dispatch([None] * count, rate=Rate(name, 5, per=60))
    assert len(claim()) == 3
    stored = dict(WaitingLine.objects.values_list("key", "starts"))
    assert {key: starts[0][1] for key, starts in stored.items()} == {"a": 1, "b": 2}


@pytest.mark.parametrize("job_id", [True, 2**63])
def test_holder_with_invalid_job_id_is_ignored(job_id):
    pks = dispatch(["a"])
    Slots.objects.create(key="a", holders=[[job_id, 1]], used_at=db.DatabaseNow())
    assert ids(claim()) == pks


def test_line_of_concurrency_key_in_use_is_not_pruned():
    dispatch([["a", "b"]])
    settle(claim())
    WaitingLine.objects.update(
        used_at=db.DatabaseNow(-7200), kept_until=db.DatabaseNow(-3600)
    )
    dispatch([["a", "b"]])
    assert len(claim()) == 1
    assert line_rows.prune_unused_waiting_lines(Job.objects.all()) == 0


def test_jobs_of_more_keys_than_fit_in_one_statement_are_woken(monkeypatch):
    monkeypatch.setattr(limits, "_MAX_KEYS_PER_WAKE", 2)
    pks = dispatch(list("abcde") * 3)
    settle(claim())
    unblocked = Job.objects.pending().filter(blocked=Blocked.NO)
    assert sorted(unblocked.values_list("pk", flat=True)) == pks[5:10]


@pytest.mark.skipif(connection.vendor != "postgresql", reason="A PostgreSQL setting")
@pytest.mark.django_db(transaction=True)
def test_waking_jobs_keeps_other_commits_synchronous():
    def get_setting_after_settle():
        settle(claim())
        cursor.execute("SHOW synchronous_commit")
        return cursor.fetchone()[0]

    dispatch(["a"] * 3)
    with connection.cursor() as cursor:
        cursor.execute("SET synchronous_commit = on")
        try:
            assert get_setting_after_settle() == "on"
            with transaction.atomic():
                assert get_setting_after_settle() == "on"
        finally:
            cursor.execute("RESET synchronous_commit")


# --- New keys and rates


@not_on_mysql
@pytest.mark.parametrize(("options", "expected"), [({}, 6), ({"rate": RATE}, 10)])
def test_claim_creates_rows_without_starting_over(options, expected):
    pks = dispatch(["a", "b", "c"], **options)
    started, count = count_statements(claim, expired=False)
    assert (ids(started), count) == (pks, expected)
    dispatch(["a"], **options)
    assert claim() == []
    assert Job.objects.prune_slots() == 0


def test_claim_creates_more_rows_than_its_transaction_may(monkeypatch):
    monkeypatch.setattr(limits, "_MAX_ROWS_CREATED_IN_CLAIM", 2)
    assert dispatch(["a", "b", "c"], rate=RATE) == ids(claim())


def test_claim_creates_rows_for_several_lanes():
    pks = dispatch(["b"], priority=1) + dispatch(["a"])
    assert ids(claim()) == pks
    assert Slots.objects.count() == 2


# --- Plain jobs beside keyed ones


@not_on_mysql
@pytest.mark.parametrize(
    ("keyed_count", "plain_count"),
    [(1, 1), (1, 2 * base.KEYED_JOB_SAMPLE_SIZE), (2 * base.KEYED_JOB_SAMPLE_SIZE, 1)],
)
def test_delayed_keyed_jobs_add_no_statement(keyed_count, plain_count):
    dispatch(["later"] * keyed_count, delay=3600)
    pks = dispatch([None] * plain_count)
    started, count = count_statements(claim, expired=False)
    assert (ids(started), count) == (pks, 2)


@pytest.mark.parametrize("others", [0, 2 * base.KEYED_JOB_SAMPLE_SIZE])
def test_due_keyed_job_is_claimed_in_order_among_other_jobs(others):
    dispatch(["later"] * others, delay=3600)
    pks = dispatch([None] * others + ["now", None])
    assert ids(claim()) == pks


# --- Hints for the worker's next claim


def test_claim_without_free_thread_only_polls():
    dispatch([None], rate=RATE)
    with capture_statements() as seen:
        result = claim_result(at_once=0, expired=False)
    assert result.needs_free_threads
    assert len(seen) == 2


@pytest.mark.parametrize(("threads", "expected"), [(2, True), (3, False)])
def test_claim_reports_that_rate_limited_jobs_took_all_threads(threads, expected):
    dispatch([None] * 2, rate=RATE)
    result = claim_result(at_once=threads)
    assert result.needs_free_threads == result.has_stopped_early == expected


def test_claim_reports_jobs_that_wait_for_its_slots():
    dispatch(["a"] * 3)
    hints = []
    for _ in range(3):
        result = claim_result()
        hints.append((result.has_stopped_early, result.has_jobs_waiting_for_slots))
        settle(result.jobs)
    assert hints == [(False, True), (False, True), (False, False)]


def test_claim_reports_that_it_gave_up_behind_waiting_jobs():
    dispatch(["a", "a", "b"])
    with mock.patch("django_leasequeue.jobs.leases.claim._MAX_READS_PER_LANE", 1):
        result = claim_result(2)
    assert (len(result.jobs), result.has_stopped_early) == (1, True)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("arguments", "expected"), [([], [2, 2]), (["--no-prefetch"], [])]
)
def test_worker_expects_outcomes_of_claim_that_took_all_threads(
    monkeypatch, arguments, expected
):
    monkeypatch.setattr(waiting, "_MIN_BATCH_WAIT_SECONDS", 600)
    monkeypatch.setattr(waiting, "_MAX_BATCH_WAIT_SECONDS", 600)
    dispatch([None] * 4, rate=RATE)
    with mock.patch.object(OutcomeWriter, "expect_outcomes") as expect:
        call_command("runjobs", "--drain", "--in-process", "--threads=2", *arguments)
    assert [call.args[0] for call in expect.call_args_list] == expected


@pytest.mark.django_db(transaction=True)
def test_worker_does_not_expect_outcomes_of_atomic_tasks():
    """An atomic task stores its own success, so the other outcomes would wait in vain."""
    dispatch([None] * 2, rate=RATE)
    record_effect_atomically.using(rate=RATE).dispatch("a")
    with mock.patch.object(OutcomeWriter, "expect_outcomes") as expect:
        call_command("runjobs", "--drain", "--in-process", "--threads=3")
    assert [call.args[0] for call in expect.call_args_list] == [2]
