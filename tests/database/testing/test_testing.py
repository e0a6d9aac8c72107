"""Tests for django_leasequeue.testing, mostly inside a transaction as in a TestCase."""

import contextlib
from datetime import timedelta
from itertools import pairwise
from unittest import mock

import pytest
from django.core import mail
from django.db import IntegrityError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_leasequeue import Dedup, every, task
from django_leasequeue.exceptions import JobFailed
from django_leasequeue.models import Job
from django_leasequeue.pytest_fixtures import capture_jobs as capture_jobs_fixture  # noqa: F401
from django_leasequeue.pytest_fixtures import jobs_clock  # noqa: F401
from django_leasequeue.pytest_fixtures import run_jobs as run_jobs_fixture  # noqa: F401
from django_leasequeue.signals import job_settled, job_started
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.testing import (
    assert_dispatched,
    assert_idempotent,
    capture_jobs,
    moving_clock,
    run_jobs,
    simulate_crash,
    simulate_lost_lease,
)
from tests.models import Effect
from tests.support.helpers import in_thread
from tests.support.job_rows import temporary_task
from tests.support.tasks import testing_tasks as tasks

# Unless its name says otherwise, each test runs inside a transaction, as in a TestCase.


@pytest.fixture(autouse=True)
def use_test_task_settings(settings):
    settings.LEASEQUEUE = tasks.SETTINGS
    tasks.CALLS.clear()


def outcome_labels(ran):
    return [run.word for run in ran]


# --- run_jobs


def test_jobs_run_in_priority_order():
    """This covers sync and async tasks, and the jobs that they dispatch."""
    tasks.note.dispatch("last")
    tasks.note_async.using(priority=5).dispatch("first")
    tasks.dispatch_more.using(priority=3).dispatch(1)
    ran = run_jobs()
    assert tasks.CALLS == ["first", 1, "last", 0]
    assert outcome_labels(ran) == ["succeeded"] * 4
    assert ran[0].job.result == "first"
    assert ran[0].job.attempts == 1
    assert run_jobs() == []


def test_run_jobs_outside_a_transaction(transactional_db):
    tasks.create_effect_atomically.dispatch("a")
    tasks.two_steps.dispatch("b")
    assert outcome_labels(run_jobs()) == ["succeeded"] * 2
    assert Effect.objects.count() == 3


@pytest.mark.parametrize(
    "mess",
    [
        tasks.break_transaction,
        tasks.break_transaction_with_raw_sql,
        tasks.break_atomic_transaction,
    ],
)
def test_callers_transaction_is_left_intact(mess):
    """The jobs run inside the caller's transaction, and one of them causes a database error."""
    Effect.objects.create(name="before")
    driver_connection, savepoints = (
        connection.connection,
        list(connection.savepoint_ids),
    )
    with transaction.atomic():
        Effect.objects.create(name="inside")
        mess.dispatch("broken")
        tasks.note.dispatch("after it")
        assert outcome_labels(run_jobs(raises=False)) == ["failed", "succeeded"]
        hooks = ["on commit"] if mess is tasks.break_transaction else []
        assert ["broken", *hooks, "after it"] == tasks.CALLS
        assert (
            connection.connection is driver_connection and not connection.needs_rollback
        )
        transaction.set_rollback(True)
    assert connection.savepoint_ids == savepoints
    assert [effect.name for effect in Effect.objects.all()] == ["before"]
    assert not Job.objects.exists()


def test_callback_is_isolated_and_its_on_commit_hooks_run():
    """Outside a TestCase, a callback runs in autocommit mode."""

    def end_badly(ended):
        transaction.on_commit(lambda: tasks.CALLS.append("at its commit"))
        tasks.break_transaction.options.func("of the callback")

    def end_well(ended):
        transaction.on_commit(lambda: tasks.note.dispatch("at its commit"))

    def run(callback):
        register_task(lambda: None, name="kit.ends", on_success=callback).dispatch()
        return outcome_labels(run_jobs())

    assert run(end_badly) == ["succeeded"]
    assert tasks.CALLS == ["of the callback", "at its commit", "on commit"]
    assert Effect.objects.count() == 1
    tasks.CALLS.clear()
    assert run(end_well) == ["succeeded"] * 2
    assert tasks.CALLS == ["at its commit"]


def suppress_integrity_error():
    """Cause a database error outside an atomic block and suppress it."""
    first = Effect.objects.create(name="of a hook")
    with contextlib.suppress(IntegrityError):
        Effect.objects.create(pk=first.pk, name="of a hook")


def test_database_error_in_on_commit_hook_is_isolated():
    def at_its_commit(*_):
        transaction.on_commit(suppress_integrity_error)

    for options in ({}, {"atomic": True, "timeout": 60}):
        register_task(at_its_commit, on_success=at_its_commit, **options).dispatch()
        assert outcome_labels(run_jobs()) == ["succeeded"]
    assert Effect.objects.count() == 4


@pytest.mark.parametrize("immediate", [False, "eager"])
def test_failed_statement_leaves_the_other_writes(immediate, settings):
    settings.LEASEQUEUE = {**tasks.SETTINGS, "IMMEDIATE": immediate}

    def work(context):
        suppress_integrity_error()
        with contextlib.suppress(ValueError):
            Effect.objects.create(pid="not a number")
        context.step("twice", suppress_integrity_error)
        tasks.note.dispatch("dispatched")
        with contextlib.suppress(IntegrityError), transaction.atomic():
            Effect.objects.create(pk=Effect.objects.create(name="undone").pk)
        with transaction.atomic():
            suppress_integrity_error()
            with pytest.raises(transaction.TransactionManagementError):
                Effect.objects.count()
        with CaptureQueriesContext(connection) as queries:
            assert len(list(Effect.objects.iterator())) == 2
        assert len(queries) == 1
        suppress_integrity_error()

    register_task(work, takes_context=True).dispatch()
    run_jobs()
    assert [effect.name for effect in Effect.objects.all()] == ["of a hook"] * 3
    assert tasks.CALLS == ["dispatched"]


def test_warning_if_writes_have_to_be_undone():
    def work():
        Effect.objects.create(name="earlier")
        with transaction.atomic(savepoint=False):
            suppress_integrity_error()

    register_task(work).dispatch()
    with pytest.warns(RuntimeWarning, match="TransactionTestCase") as caught:
        run_jobs()
    assert caught[0].filename == __file__
    assert not Effect.objects.exists()


@pytest.mark.django_db(databases=["default", "other"])
def test_on_commit_hooks_may_alternate_between_databases():
    def hop(*aliases):
        tasks.CALLS.append(len(aliases))
        if aliases:
            transaction.on_commit(lambda: hop(*aliases[1:]), using=aliases[0])

    register_task(hop).dispatch("default", "other", "default")
    run_jobs()
    assert tasks.CALLS == [3, 2, 1, 0]


@pytest.mark.parametrize("options", [{}, {"atomic": True, "timeout": 60}])
def test_database_error_in_job_started_receiver_is_isolated(options):
    def receive(**_):
        suppress_integrity_error()

    made = register_task(
        lambda: Effect.objects.create(name="of the task").name, **options
    )
    made.dispatch()
    job_started.connect(receive)
    try:
        assert outcome_labels(run_jobs()) == ["succeeded"]
    finally:
        job_started.disconnect(receive)
    assert {effect.name for effect in Effect.objects.all()} == {
        "of a hook",
        "of the task",
    }


def test_on_commit_hook_of_task_runs_once_inside_capture_jobs():
    """capture_jobs() also runs on_commit() hooks, but must not repeat those of the task."""
    with capture_jobs() as jobs:
        tasks.dispatch_at_commit.dispatch("x")
        assert outcome_labels(run_jobs()) == ["succeeded"] * 2
        transaction.on_commit(lambda: tasks.note.dispatch("of the test"))
    assert [job.args for job in jobs] == [["x"], ["x"], ["of the test"]]
    assert outcome_labels(run_jobs()) == ["succeeded"]


@pytest.mark.django_db(databases=["default", "other"])
def test_an_atomic_task_may_break_the_transaction_of_another_database():
    def write_elsewhere():
        first = Effect.objects.using("other").create(name="x")
        Effect.objects.using("other").create(pk=first.pk, name="x")

    register_task(write_elsewhere, atomic=True, timeout=60).dispatch()
    assert outcome_labels(run_jobs(raises=False)) == ["failed"]
    assert Effect.objects.using("other").count() == 1


@pytest.mark.django_db(databases=["default", "other"])
def test_transaction_broken_by_the_test_stays_broken():
    transaction.set_rollback(True, using="other")
    tasks.note.dispatch("x")
    assert outcome_labels(run_jobs()) == ["succeeded"]
    assert transaction.get_rollback(using="other")


def test_arguments_and_results_go_through_json():
    with pytest.raises(TypeError):
        tasks.note.dispatch({1, 2})
    tasks.note.dispatch(["a", {"b": 1}])
    [ran] = run_jobs()
    assert ran.job.result == [["a", {"b": 1}], "x"]


def test_failures_are_raised_with_their_traceback():
    tasks.fail.dispatch("as asked")
    tasks.note.dispatch("after it")
    with pytest.raises(JobFailed, match="as asked") as caught:
        run_jobs()
    assert "in fail" in caught.value.__notes__[0]
    assert tasks.CALLS == ["after it"]
    tasks.fail.dispatch("again")
    assert outcome_labels(run_jobs(raises=False)) == ["failed"]


@pytest.mark.parametrize("options", [{"max_attempts": 3}, {"retention": 0}], ids=str)
def test_error_is_raised_although_the_job_is_retried_or_deleted(options):
    with temporary_task(lambda: {}["name"], name="broken", **options) as broken:
        broken.dispatch()
        with pytest.raises(JobFailed, match="KeyError: 'name'") as caught:
            run_jobs()
        assert "in <lambda>" in caught.value.__notes__[0]
        broken.dispatch()
        assert run_jobs(raises=False)


def test_error_is_not_raised_if_a_retry_succeeds():
    flaky = mock.Mock(side_effect=[ConnectionError, None])
    with temporary_task(lambda: flaky(), name="flaky", max_attempts=2) as task:
        task.dispatch()
        assert outcome_labels(run_jobs(through=60)) == ["to be retried", "succeeded"]


def test_queues():
    tasks.note.using(queue="mail").dispatch("mail")
    tasks.note.using(queue="other").dispatch("other")
    run_jobs(queues="mail")
    run_jobs(exclude="other")
    assert tasks.CALLS == ["mail"]


@pytest.mark.parametrize("limit", [5, 0])
def test_run_jobs_raises_when_limit_is_exceeded(limit):
    tasks.dispatch_more.dispatch(9)
    with pytest.raises(AssertionError, match=f"after {limit} runs; .*dispatch_more"):
        run_jobs(limit=limit)


def test_callbacks_and_signals():
    settled_ids = []

    def receive(claimed, outcome, **kwargs):
        settled_ids.append(claimed.id)

    job_settled.connect(receive)
    try:
        job = tasks.note.dispatch("x").job
        run_jobs()
    finally:
        job_settled.disconnect(receive)
    assert settled_ids == [job.pk]


@pytest.mark.parametrize("atomic", [False, True])
def test_on_commit_hooks_of_a_task_are_run(atomic):
    """A TestCase never commits, so run_jobs() runs the hooks, except those the task rolled back."""
    task = register_task(
        tasks.dispatch_at_commit.options.func,
        atomic=atomic,
        timeout=60,
        name="kit.late",
    )
    task.dispatch("x")
    assert outcome_labels(run_jobs()) == ["succeeded"] * 2
    assert tasks.CALLS == ["x"]


def test_failed_atomic_task_is_rolled_back():
    def fail_after_all():
        tasks.make_effect("x")
        raise ValueError

    register_task(fail_after_all, atomic=True, timeout=60).dispatch()
    assert outcome_labels(run_jobs(raises=False)) == ["failed"]
    assert not Effect.objects.exists()


# --- The clock


def test_through_runs_retries_and_delayed_jobs_in_order():
    tasks.succeed_on_third_attempt.dispatch("again")
    tasks.note.using(delay=900).dispatch("between")
    tasks.note.using(delay=timedelta(days=1)).dispatch("never")
    assert outcome_labels(run_jobs(raises=False)) == ["to be retried"]
    ran = run_jobs(through=timedelta(hours=1))
    assert tasks.CALLS == ["again", "again", "between", "again"]
    assert outcome_labels(ran) == ["to be retried", "succeeded", "succeeded"]
    started = ran[0].job.started_at
    assert timedelta(0) <= ran[0].job.last_attempted_at - started
    assert ran[-1].job.finished_at - started >= timedelta(seconds=1200)
    # The clock is restored when run_jobs() returns.
    assert tasks.note.dispatch("now").job.created_at < ran[-1].job.finished_at


def test_moving_clock_context_manager():
    with moving_clock() as clock:
        tasks.snooze_once.dispatch("x")
        assert outcome_labels(run_jobs()) == ["snoozed"]
        clock.move(3000)
        assert run_jobs() == []
        clock.move(timedelta(seconds=601))
        assert outcome_labels(run_jobs(through=60)) == ["succeeded"]
        assert clock.ahead == timedelta(seconds=3661)
        with moving_clock() as same:
            assert same is clock

        def elsewhere():
            with moving_clock() as another:
                return another

        with in_thread(elsewhere) as thread:
            assert thread.result() is not clock


def test_moving_clock_expires_dedup_window(jobs_clock):  # noqa: F811
    once = tasks.note.using(dedup=Dedup("x", ttl=60))
    assert [once.dispatch("a").outcome for _ in range(2)] == ["added", "skipped"]
    jobs_clock.move(61)
    assert once.dispatch("a").outcome == "added"


def test_schedules():
    """Schedules fire only with `schedules=True`, because most tests don't need them."""

    def tick():
        tasks.CALLS.append("tick")

    register_task(tick, schedule=every(minutes=10))
    run_jobs(through=timedelta(hours=1))
    assert tasks.CALLS == []
    with moving_clock() as clock:
        run_jobs(schedules=True)
        ran = run_jobs(schedules=True, through=timedelta(minutes=35))
        assert tasks.CALLS == ["tick"] * 3
        ticks = [run.job.tick for run in ran]
        assert {b - a for a, b in pairwise(ticks)} == {timedelta(minutes=10)}
        clock.move(timedelta(minutes=9))
        assert len(run_jobs(schedules=True)) == 1


def test_jobs_after_a_group():
    tasks.note.using(after_group="g").dispatch("after")
    tasks.note.using(group="g", priority=-5).dispatch("in it")
    run_jobs()
    assert tasks.CALLS == ["in it", "after"]


# --- capture_jobs and assert_dispatched


def test_capture_jobs():
    """The jobs dispatched in the block are captured, including those from on_commit() hooks."""
    tasks.note.dispatch("before")
    with capture_jobs() as jobs:
        tasks.note.dispatch("in it")
        transaction.on_commit(lambda: tasks.note.dispatch("at its commit"))
    tasks.note.dispatch("after")
    assert [job.args for job in jobs] == [["in it"], ["at its commit"]]
    with capture_jobs(on_commit=False) as jobs:
        transaction.on_commit(lambda: tasks.note.dispatch("never"))
    assert jobs == []


def test_assert_dispatched():
    with capture_jobs() as jobs:
        first = tasks.note.using(queue="mail", dedup="n:1").dispatch("a").job
        tasks.note.dispatch("b", other="y")
    assert assert_dispatched(tasks.note, ["a"]).pk == first.pk
    assert assert_dispatched(tasks.note, kwargs={"label": "a", "other": "x"}) == first
    assert_dispatched(tasks.note.name, ["b", "y"], times=1, jobs=jobs)
    assert_dispatched(tasks.note, times=2)
    assert_dispatched(tasks.note, queue="mail", dedup_id="n:1")
    assert assert_dispatched(tasks.note, ["c"], times=0) is None
    assert_dispatched(tasks.fail, times=0)


def test_row_matches_its_primary_key():
    def by_row(one: Effect, many: list[Effect]): ...

    def by_id(one, many): ...

    first, second = Effect.objects.create(), Effect.objects.create()
    with (
        temporary_task(by_row, name="by_row") as by_row,
        temporary_task(by_id, name="by_id") as by_id,
    ):
        by_row.dispatch(first, [first, second])
        by_id.dispatch(str(first.pk), [first.pk, second.pk])
        assert_dispatched(by_row, [first.pk, [first, second.pk]], times=1)
        assert_dispatched(by_row, [mock.ANY, [first.pk, mock.ANY]], times=1)
        assert_dispatched(by_id, [first, [first, second]], times=1)
        for each in by_row, by_id:
            assert_dispatched(each, [second, mock.ANY], times=0)
            assert_dispatched(each, [mock.ANY, [second.pk, first.pk]], times=0)


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ({"args": ["c"]}, r"not dispatched with args=\['c'\]"),
        ({"times": 2}, "not dispatched 2 times but 1"),
        ({"queue": "mail"}, "queue='mail'"),
        ({"jobs": []}, "Its jobs are:\nnone"),
    ],
    ids=str,
)
def test_assert_dispatched_failure_message(arguments, why):
    """The message lists the jobs that were dispatched."""
    job = tasks.note.dispatch("a").job
    with pytest.raises(AssertionError, match=why) as caught:
        assert_dispatched(tasks.note, **arguments)
    assert ("jobs" in arguments) or f"job {job.pk}: args=['a']" in str(caught.value)


def test_assert_dispatched_rejects_invalid_arguments():
    tasks.note.dispatch("a")
    with pytest.raises(TypeError, match="fit"):
        assert_dispatched(tasks.note, ["a", "b", "c"])
    with pytest.raises(TypeError, match=r"'queu'\. Did you mean 'queue'"):
        assert_dispatched(tasks.note, times=0, queu="mail")


def test_run_jobs_with_misspelled_queue():
    tasks.note.using(queue="mail").dispatch("a")
    with pytest.raises(ValueError, match=r"the queue 'mial'\. Check the"):
        run_jobs(queues="mial")
    assert [run.word for run in run_jobs(queues=["mial", "mail"])] == ["succeeded"]


# --- Faults


@pytest.mark.parametrize(
    ("after", "made"),
    [
        ("start", ["x-1", "x-2"]),
        ("first", ["x-1", "x-2"]),
        ("second", ["x-1", "x-2"]),
        ("run", ["x-1", "x-2"]),
    ],
)
@pytest.mark.parametrize("steps", [tasks.two_steps, tasks.two_steps_async])
def test_a_crash_between_steps(steps, after, made):
    """Each step runs once, and the crashed run doesn't count as an attempt."""
    job = steps.dispatch("x").job
    with simulate_crash(after=after) as crash:
        ran = run_jobs()
    assert outcome_labels(ran) == ["crashed", "succeeded"]
    assert crash.happened == 1
    assert list(Effect.objects.order_by("pk").values_list("name", flat=True)) == made
    job.refresh_from_db()
    assert (job.attempts, job.claims) == (1, 2)
    assert "as the test asked" in job.errors[0]["message"]


def test_crashed_atomic_task_is_rolled_back():
    tasks.create_effect_atomically.dispatch("x")
    with simulate_crash():
        ran = run_jobs()
    assert outcome_labels(ran) == ["crashed", "succeeded"]
    assert Effect.objects.count() == 1


def test_too_many_crashes(settings):
    settings.LEASEQUEUE = {**tasks.SETTINGS, "MAX_RECOVERIES": 2}
    tasks.note.dispatch("x")
    with simulate_crash(times=3):
        ran = run_jobs(raises=False)
    assert outcome_labels(ran) == ["crashed"] * 3 + ["failed"]
    assert ran[-1].job.errors[-1]["exception_class"].endswith("WorkersLost")


def test_crash_can_be_limited_to_one_task():
    tasks.note.dispatch("x")
    tasks.note_async.dispatch("y")
    with simulate_crash(task=tasks.note_async):
        ran = run_jobs()
    assert [run.task for run in ran if run.word == "crashed"] == [tasks.note_async.name]


@pytest.mark.parametrize("simulate", [simulate_crash, simulate_lost_lease])
def test_simulation_fails_if_its_trigger_is_never_reached(simulate):
    tasks.note.dispatch("x")
    why = "did not reach .* The runs reached 'start', 'run'"
    with pytest.raises(AssertionError, match=why), simulate(after="no such step"):
        run_jobs()
    tasks.note.dispatch("y")
    assert outcome_labels(run_jobs()) == ["succeeded"]


@pytest.mark.parametrize("after", ["start", "run"])
def test_a_lost_lease(after):
    """The task sees the lost lease, its outcome is refused, and the job runs again."""
    job = tasks.create_effect_after_check.dispatch("x").job
    with simulate_lost_lease(after=after):
        ran = run_jobs()
    assert outcome_labels(ran) == ["lost", "succeeded"]
    assert [("x", after == "start"), ("x", False)] == tasks.CALLS
    assert Effect.objects.count() == (1 if after == "start" else 2)
    job.refresh_from_db()
    assert (job.status, job.attempts, job.recoveries) == (Status.SUCCEEDED, 1, 1)


def test_a_lease_that_is_lost_at_a_step():
    tasks.two_steps.dispatch("x")
    with simulate_lost_lease(after="first"):
        ran = run_jobs()
    assert outcome_labels(ran) == ["lost", "succeeded"]
    assert Effect.objects.count() == 2


# --- assert_idempotent


@pytest.mark.parametrize(
    "task",
    [
        tasks.create_effect_once,
        tasks.create_effect_atomically,
        tasks.two_steps,
        tasks.note,
    ],
    ids=str,
)
def test_idempotent_tasks(task):
    """The tasks are idempotent by checking first, being atomic, using steps, or not writing."""
    job = assert_idempotent(task, ["x"])
    assert (job.status, job.claims) == (Status.SUCCEEDED, 2)


def test_assert_idempotent_detects_duplicate_rows():
    with pytest.raises(AssertionError, match=r"tests\.Effect \d+ was created"):
        assert_idempotent(tasks.create_effect_on_every_run, ["x"])
    assert_idempotent(tasks.create_effect_on_every_run, ["x"], ignore=["tests.Effect"])


def test_assert_idempotent_detects_updates_and_emails():
    Effect.objects.create(name="x", pid=1)

    @register_task
    def count_up():
        effect = Effect.objects.get()
        effect.pid += 1
        effect.save()

    @register_task
    def send():
        mail.outbox.append("a mail")

    with pytest.raises(AssertionError, match="pid was 2, is 3"):
        assert_idempotent(count_up)
    assert_idempotent(count_up, ignore=["tests.Effect.pid"])
    assert_idempotent(count_up, ignore="tests.Effect.pid")
    with pytest.raises(AssertionError, match="mail 1 was created"):
        assert_idempotent(send)


def register_task(function, **options):
    function.__module__ = "tests.support.tasks.testing_tasks"
    return task(**{"name": f"kit.{function.__name__}", **options})(function)


@pytest.fixture(autouse=True)
def isolated_registry(monkeypatch):
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))


def test_assert_idempotent_reports_failing_task():
    with pytest.raises(JobFailed):
        assert_idempotent(tasks.fail, ["x"])
    with pytest.raises(AssertionError, match="to be retried"):
        assert_idempotent(tasks.retry, ["x"])


# --- Fixtures


def test_pytest_fixtures(run_jobs_fixture, capture_jobs_fixture):  # noqa: F811
    with capture_jobs_fixture() as jobs:
        tasks.note.dispatch("x")
    assert outcome_labels(run_jobs_fixture()) == ["succeeded"]
    assert len(jobs) == Job.objects.count() == 1


def test_run_jobs_lets_shares_take_turns():
    def import_row(tenant):
        return tenant

    with temporary_task(import_row, share="tenant:{tenant}") as task:
        for tenant in "aaabb":
            task.dispatch(tenant)
        assert [run.job.result for run in run_jobs()] == [*"ababa"]
