"""An atomic task locks the rows that it takes."""

from contextlib import contextmanager

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.db import OperationalError, connection, transaction
from django.db.models import Model
from django.test.utils import CaptureQueriesContext

from django_leasequeue import run_job
from django_leasequeue.models import Job
from django_leasequeue.worker.run import atomic, runner
from tests.models import Effect
from tests.support.callers import caller
from tests.support.job_rows import temporary_task
from tests.support.task_runs import claim, make_context
from tests.support.typed_values import run_task

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases="__all__"),
    pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has no row locks"),
]


@pytest.fixture
def effect():
    return Effect.objects.create(name="placed")


def atomic_task(function, **options):
    return temporary_task(function, name="tests.own", atomic=True, **options)


@contextmanager
def open_request():
    with caller() as request:
        request.begin()
        yield request


def lock(row, **options):
    rows = type(row).objects.using(row._state.db).select_for_update(**options)
    return rows.get(pk=row.pk)


def is_locked(row):
    with caller() as other:
        try:
            other.do(transaction.atomic(row._state.db)(lock), row, nowait=True)
        except OperationalError:
            return True
    return False


def test_two_jobs_of_one_row_run_in_turn(effect):
    second_runs = []

    def book(effect: Effect):
        if not second_runs:
            second_runs.append(other.start(run, second))
            other.wait_until_sent("tests_effect")
        effect.pid += 1
        effect.save()

    def run(job):
        return runner.run_task(job, make_context(job))

    with atomic_task(book) as task, caller() as other:
        Job.objects.dispatch_many([task.spec(effect), task.spec(effect)])
        first, second = claim(2)
        run(first)
        other.do(second_runs[0].result)
    assert Effect.objects.get().pid == 2


@pytest.mark.parametrize("is_atomic", [True, False])
def test_only_rows_that_an_atomic_task_takes_are_locked(effect, is_atomic):
    unrelated = Effect.objects.create()
    elsewhere = Effect.objects.using("other").create()

    def function(rows: list[Effect], pk):
        return [*map(is_locked, [*rows, unrelated])]

    job = run_task(function, [effect, elsewhere], unrelated.pk, atomic=is_atomic)
    assert job.result == [is_atomic, False, False]


def test_task_does_not_wait_for_other_rows_of_the_table():
    rows = [Effect.objects.create() for _ in range(30)]
    unrelated = rows.pop(15)

    def function(rows: list[Effect]): ...

    with atomic_task(function) as task, caller() as worker, open_request() as request:
        request.do(lock, unrelated)
        worker.do(run_job, task.dispatch(rows).job.pk)
    assert Job.objects.get().status == "succeeded"


def test_rows_are_locked_in_a_fixed_order(effect):
    def function(rows: list[Model]): ...

    rows = [effect, Group.objects.create(), User.objects.create()]
    for arguments in (rows, rows[::-1]):
        with CaptureQueriesContext(connection) as queries:
            run_task(function, arguments, atomic=True)
        tables = [
            row._meta.db_table
            for query in queries
            for row in rows
            if f"ORDER BY {connection.ops.quote_name(row._meta.db_table)}."
            in query["sql"]
        ]
        assert tables == ["auth_group", "auth_user", "tests_effect"]


def test_rows_that_the_base_manager_joins_are_not_locked(monkeypatch):
    def function(row: Permission):
        return is_locked(row.content_type)

    joined = Permission.objects.select_related("content_type")
    monkeypatch.setattr(Permission._base_manager, "get_queryset", joined.all)
    assert run_task(function, joined.first(), atomic=True).result is False


@pytest.mark.skipif(connection.vendor != "postgresql", reason="InnoDB has no such lock")
def test_others_may_refer_to_a_locked_row():
    user, group = User.objects.create(), Group.objects.create()

    def function(user: User):
        with caller() as other:
            other.do(group.user_set.add, user)

    assert run_task(function, user, atomic=True).status == "succeeded"


def test_task_gives_way_to_a_request_that_holds_its_job(effect, monkeypatch):
    monkeypatch.setattr(atomic, "_MAX_WAIT_FOR_JOB_ROW_SECONDS", 0.1)
    commits = []

    def book(effect: Effect):
        effect.pid += 1
        effect.save()
        if not commits:
            request.do(lock, job)
            request.start(Effect.objects.filter(pk=effect.pk).update, name="changed")
            request.wait_until_blocked()
            commits.append(request.start_commit())

    with (
        atomic_task(book, max_attempts=1) as task,
        open_request() as request,
        caller() as worker,
    ):
        job = task.dispatch(effect).job
        worker.do(run_job, job.pk)
        request.do(commits[0].result)
        job.refresh_from_db()
        assert (job.status, job.attempts, job.recoveries) == ("pending", 0, 0)
        assert job.errors[-1]["exception_class"].endswith("JobRowLocked")
        assert Effect.objects.values_list("name", "pid").get() == ("changed", 0)
        Job.objects.all().run_now()
        run_job(job.pk)
    assert Job.objects.get().status == "succeeded"
    assert Effect.objects.values_list("name", "pid").get() == ("changed", 1)


def test_task_that_cannot_be_repeated_gives_way_if_it_takes_rows(effect, monkeypatch):
    monkeypatch.setattr(atomic, "_MAX_WAIT_FOR_JOB_ROW_SECONDS", 0)
    # The failure can be stored only once the request has let go of the job.
    build = atomic.failed_attempt_outcome
    monkeypatch.setattr(
        atomic, "failed_attempt_outcome", lambda *args: request.commit() or build(*args)
    )

    def function(effect: Effect):
        request.do(lock, job)

    with (
        atomic_task(function, max_recoveries=0, max_attempts=1) as task,
        open_request() as request,
    ):
        job = task.dispatch(effect).job
        run_job(job.pk)
    job.refresh_from_db()
    assert job.status == "failed"
    assert job.errors[-1]["exception_class"].endswith("JobRowLocked")


def test_task_that_cannot_be_repeated_keeps_waiting_for_its_job(monkeypatch):
    monkeypatch.setattr(atomic, "_MAX_WAIT_FOR_JOB_ROW_SECONDS", 0)
    # The pause between two polls is the only place that draws a random number.
    monkeypatch.setattr(atomic, "random", atomic.random.Random())
    monkeypatch.setattr(atomic.random, "uniform", lambda *_: request.commit() or 0)

    def function():
        request.do(lock, job)

    with atomic_task(function, max_recoveries=0) as task, open_request() as request:
        job = task.dispatch().job
        run_job(job.pk)
    assert Job.objects.get().status == "succeeded"
