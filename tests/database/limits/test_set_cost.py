"""Tests for context.set_cost(), which corrects the cost of a job's start."""

import signal
from contextlib import contextmanager
from unittest import mock

import pytest
from django.db import Error, connection

from django_leasequeue import Rate, db
from django_leasequeue.concurrency import parse_limits
from django_leasequeue.limits import line_rows
from django_leasequeue.limits.costs import Charge, RateUsage, store_costs
from django_leasequeue.limits.window import datetime_to_micros
from django_leasequeue.models import Job, WaitingLine
from django_leasequeue.testing import moving_clock, run_jobs
from django_leasequeue.worker.run import progress_writer
from django_leasequeue.worker.run.progress_writer import ProgressWriter
from tests.support.executor import ExecutorHarness
from tests.support.helpers import eventually, new_connection, paused
from tests.support.job_rows import (
    claim,
    connection_lost_error,
    deadlock_error,
    expire,
    ids,
    temporary_task,
)
from tests.support.task_runs import make_context
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, with_worker_tasks
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

HOUR = 3600


@pytest.fixture
def clock(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "LEASE": 1000 * HOUR}
    with moving_clock() as clock:
        yield clock


@pytest.fixture
def writer(monkeypatch):
    # Costs must not wait for the next batch of progress reports.
    monkeypatch.setattr(progress_writer, "_WRITE_INTERVAL_SECONDS", HOUR)
    made = ProgressWriter("default")
    yield made
    made.close(60)


def tokens(cost, key="tokens", per=HOUR):
    return Rate(key, 1000, per=per, cost=cost)


def dispatch(cost, **options):
    return add.using(**{"rate": tokens(cost), **options}).dispatch(1, 2).job


def start(cost, **options):
    dispatch(cost, **options)
    [job] = claim()
    return job


def start_usage(cost):
    job = start(cost)
    [rate] = parse_limits(job.limits)
    return RateUsage(rate, [Charge(datetime_to_micros(job.claimed_at), cost)])


def store(usage, cost):
    store_costs(Job.objects.all(), {usage: cost})


def get_costs(key="tokens", per=HOUR):
    return [cost for _, cost in WaitingLine.objects.get(key=key, per=per).starts]


def get_total(key="tokens", per=HOUR):
    return sum(get_costs(key, per))


@contextmanager
def locked_lines():
    with new_connection() as other:
        other.set_autocommit(False)
        with other.cursor() as cursor:
            cursor.execute("UPDATE leasequeue_waitingline SET per = per")
        try:
            yield
        finally:
            other.rollback()
            other.set_autocommit(True)


@contextmanager
def failing_commit(error, *, is_committed):
    real = db.write_transaction

    @contextmanager
    def write_transaction(rows):
        with real(rows):
            yield
            if not is_committed:
                raise error
        raise error

    with (
        mock.patch.object(db, "write_transaction", write_transaction),
        pytest.raises(Error),
    ):
        yield


def test_refund_wakes_a_waiting_job():
    usage, waiting = start_usage(900), dispatch(500)
    assert claim() + claim() == []
    store(usage, 501)
    assert claim() + claim() == []
    store(usage, 500)
    assert ids(claim() + claim()) == [waiting.pk]


def test_refund_without_waiting_jobs_asks_for_no_check():
    store(start_usage(900), 0)
    assert WaitingLine.objects.values_list("starts", "wake_at").get() == ([], None)


def test_excess_counts_from_the_time_of_the_report(clock):
    usage = start_usage(100)
    clock.move(HOUR / 2)
    store(usage, 1100)
    waiting = dispatch(1)
    clock.move(HOUR * 3 / 4)
    assert claim() + claim() == []
    clock.move(HOUR / 4)
    assert ids(claim() + claim()) == [waiting.pk]


def test_later_report_refunds_the_excess_first(clock):
    usage = start_usage(100)
    clock.move(60)
    start(7)
    clock.move(60)
    for cost, expected in [
        (150, [100, 7, 50]),
        (120, [100, 7, 20]),
        (60, [60, 7]),
        (0, [7]),
        (5, [7, 5]),
    ]:
        store(usage, cost)
        assert (get_costs(), usage.cost) == (expected, cost)
        clock.move(60)


def test_refund_leaves_the_other_jobs_of_a_merged_start():
    Job.objects.dispatch_many([add.using(rate=tokens(300)).spec(1, 2)] * 3)
    job, *_ = claim()
    assert get_costs() == [900]
    [rate] = parse_limits(job.limits)
    usage = RateUsage(rate, [Charge(datetime_to_micros(job.claimed_at), 300)])
    for cost in (100, 0, 0):
        store(usage, cost)
    assert get_costs() == [600]


def test_start_that_has_left_the_window_gets_no_refund(clock):
    usage = start_usage(400)
    clock.move(HOUR + 1)
    start(500)
    store(usage, 0)
    assert get_costs() == [500]


def test_excess_keeps_the_starts_in_order_if_the_clock_was_set_back():
    usage = start_usage(100)
    later = usage.charges[0].time + 600 * 10**6
    WaitingLine.objects.update(starts=[[later, 100]])
    store(usage, 110)
    assert WaitingLine.objects.get().starts == [[later, 110]]


@pytest.mark.parametrize("is_pruned", [False, True])
def test_excess_of_a_long_run_counts_for_a_whole_period(clock, is_pruned):
    usage = start_usage(100)
    clock.move(3 * HOUR)
    if is_pruned:
        assert line_rows.prune_unused_waiting_lines(Job.objects.all()) == 1
        store(usage, 150)
    store(usage, 150)
    clock.move(HOUR - 60)
    assert line_rows.prune_unused_waiting_lines(Job.objects.all()) == 0
    assert get_costs() == [50]


@pytest.mark.parametrize(
    ("error", "is_committed", "cost", "expected"),
    [
        (connection_lost_error, True, 100, 400),
        (connection_lost_error, False, 100, 600),
        (connection_lost_error, True, 350, 700),
        (connection_lost_error, False, 350, 650),
        (deadlock_error, False, 100, 400),
    ],
)
def test_uncertain_commit_never_frees_too_much(error, is_committed, cost, expected):
    usage, _ = start_usage(300), start(300)
    with failing_commit(error(), is_committed=is_committed):
        store(usage, cost)
    store(usage, cost)
    assert get_total() == expected


def test_report_reaches_each_rate_with_the_key_and_no_other(writer):
    rates = [tokens(100), tokens(200, per=2 * HOUR), tokens(300, "other")]
    job = start(1, rate=rates, concurrency="tokens")
    for key, cost in [("missing", 1), ("tokens", 500), ("tokens", 150)]:
        writer.put_cost(job, key, cost)
    writer.close(60)
    assert (get_total(), get_total(per=2 * HOUR), get_total("other")) == (150, 150, 300)


def test_key_that_the_job_lacks_starts_no_thread(writer):
    writer.put_cost(start(1, rate=None), "tokens", 5)
    writer.put_cost(start(1, concurrency="other"), "other", 5)
    assert writer._thread is None


def fail_to_compute(key):
    raise LookupError


@pytest.mark.parametrize(
    ("of_job", "of_task", "is_refused"),
    [
        (tokens(1, "tokens:7"), None, False),
        (tokens(1), None, True),
        ([], tokens(1), True),
        (tokens(1), lambda key: tokens(1, "other"), True),
        # The job is older than the rate.
        (tokens(1), tokens(1, "{key}"), False),
        (tokens(1), lambda key: tokens(1, key), False),
        (tokens(1), fail_to_compute, False),
        # There is no budget to exceed.
        (None, lambda key: None, False),
    ],
)
def test_key_that_neither_job_nor_task_has_is_refused(of_job, of_task, is_refused):
    def ask(context, key):
        try:
            context.set_cost(key, 5)
        except ValueError as error:
            return str(error)

    with temporary_task(ask, takes_context=True, rate=of_task) as task:
        job = task.using(rate=of_job).dispatch("tokens:7").job
        run_jobs()
    assert ("no rate with the key 'tokens:7'. Use" in str(job.wait(0))) == is_refused


def test_report_during_a_write_is_stored_next(writer):
    job = start(100)
    with paused(progress_writer, "store_costs", after=True) as pause:
        writer.put_cost(job, "tokens", 40)
        pause.wait()
        writer.put_cost(job, "tokens", 100)
    eventually(lambda: get_total() == 100)


def test_run_that_lost_its_lease_corrects_only_its_own_start(writer):
    job = start(100)
    expire(job)
    start(300)
    writer.put_cost(job, "tokens", 0)
    eventually(lambda: get_total() == 300)


@pytest.mark.parametrize("cost", [40, 400])
def test_cost_is_retried_while_the_rate_is_locked(writer, cost):
    job = start(100)
    spy = mock.Mock(wraps=store_costs)
    # On SQLite, the first try waits for the lock.
    tries = 2 if connection.features.has_select_for_update else 1
    with mock.patch.object(progress_writer, "store_costs", spy), locked_lines():
        writer.put_cost(job, "tokens", cost)
        eventually(lambda: spy.call_count >= tries)
    eventually(lambda: get_total() == cost)


def test_cost_is_retried_after_an_error(writer, monkeypatch):
    monkeypatch.setattr(progress_writer, "_WRITE_INTERVAL_SECONDS", 0.01)
    job = start(100)
    spy = mock.Mock(wraps=store_costs)
    spy.side_effect = [connection_lost_error(), mock.DEFAULT]
    monkeypatch.setattr(progress_writer, "store_costs", spy)
    writer.put_cost(job, "tokens", 40)
    eventually(lambda: get_total() == 40)


def test_close_stores_many_costs_with_few_writes(writer, monkeypatch):
    monkeypatch.setattr(progress_writer, "_COST_INTERVAL_SECONDS", HOUR)
    Job.objects.dispatch_many([add.using(rate=tokens(5)).spec(1, 2)] * 200)
    jobs = []
    while claimed := claim():
        jobs += claimed
    spy = mock.Mock(wraps=store_costs)
    monkeypatch.setattr(progress_writer, "store_costs", spy)
    writer.put_cost(jobs[0], "tokens", 2)
    eventually(lambda: get_total() == 997)
    for job in jobs:
        writer.put_cost(job, "tokens", 2)
    writer.close(60)
    assert (get_total(), spy.call_count) == (400, 3)


def report(context):
    context.set_cost("tokens", 40)


async def areport(context):
    report(context)


def report_and_fail(context):
    report(context)
    raise ValueError


def report_in_a_step(context):
    context.atomic_step("report", report, context)


@pytest.mark.parametrize(
    ("function", "atomic"),
    [
        (report, False),
        (report, True),
        (areport, False),
        (report_and_fail, True),
        (report_in_a_step, False),
    ],
)
def test_task_does_not_wait_for_its_cost(function, atomic):
    options = {"takes_context": True, "atomic": atomic, "max_attempts": 1}
    with temporary_task(function, rate=tokens(100), **options) as task:
        task.dispatch()
        harness = ExecutorHarness()
        try:
            with paused(progress_writer, "store_costs") as pause:
                [job] = harness.start_all()
                outcome = harness.wait_for_outcome(job)
                pause.wait()
        finally:
            harness.executor.close(60, 0)
    assert outcome == ("failed" if function is report_and_fail else "succeeded")
    assert get_total() == 40


@pytest.mark.parametrize(("immediate", "expected"), [(True, 40), ("eager", 100)])
def test_immediate_run_stores_its_cost_unless_eager(settings, immediate, expected):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "IMMEDIATE": immediate}
    with temporary_task(report, takes_context=True, rate=tokens(100)) as task:
        task.dispatch().job.wait(0)
    assert get_total() == expected


def test_test_helpers_store_no_cost():
    with temporary_task(report, takes_context=True, rate=tokens(100)) as task:
        task.dispatch()
        assert [run.word for run in run_jobs()] == ["succeeded"]
    assert get_total() == 100


@pytest.mark.parametrize(
    ("key", "cost", "error"),
    [
        ("tokens", -1, ValueError),
        ("tokens", 2**31, ValueError),
        ("tokens", 1.5, TypeError),
        ("tokens", None, TypeError),
        ("tokens", True, TypeError),
        (tokens(1), 1, TypeError),
    ],
)
def test_invalid_arguments_are_refused_without_a_worker_too(key, cost, error):
    with pytest.raises(error):
        make_context(mock.Mock()).set_cost(key, cost)


@pytest.mark.linux
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_refund_of_a_stopping_worker_wakes_another_worker(worker_process, announcement):
    with with_worker_tasks():
        task = worker_tasks.report_cost.using(rate=tokens(900), queue="first")
        task.dispatch(announcement.path, 100)
    first = worker_process("--in-process", "--queues=first", settings=SETTINGS)
    announcement.wait()
    # With a cost of 1, the line isn't polled while it is full.
    start(100)
    waiting = dispatch(1)
    worker_process("--in-process", "--queues=default")
    soon = db.DatabaseNow(HOUR / 2)
    eventually(WaitingLine.objects.filter(wake_at__gt=soon).exists)
    first.send(signal.SIGTERM)
    announcement.release()
    assert first.wait() == 0
    assert waiting.wait(timeout=30) == 3
    assert get_total() == 201


def test_drain_waits_for_its_own_refunds(worker_process):
    with with_worker_tasks():
        task = worker_tasks.spend.using(rate=tokens(900))
        Job.objects.dispatch_many([task.spec(1)] * 12)
    assert worker_process("--in-process", "--drain", settings=SETTINGS).wait() == 0
    assert not Job.objects.pending().exists()


def test_idle_workers_are_notified_only_if_jobs_wait():
    usage = start_usage(1000)
    with mock.patch.object(db, "notify_workers") as notify:
        store(usage, 900)
        dispatch(500)
        assert claim() == []
        store(usage, 950)
        assert not notify.called
        store(usage, 0)
        assert notify.called
