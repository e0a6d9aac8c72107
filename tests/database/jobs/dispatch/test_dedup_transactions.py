"""Tests for each database error in docs/reference/dedup.md, inside and outside transactions.

The callers are threads with real transactions. Errors that can't be provoked reliably,
such as a three-way deadlock, are injected in place of a statement.
"""

import re
from concurrent.futures import FIRST_EXCEPTION, wait
from contextlib import contextmanager
from unittest import mock

import pytest
from django.conf import settings
from django.db import (
    Error,
    IntegrityError,
    OperationalError,
    connection,
    transaction,
)
from django.http import HttpResponse
from django.urls import path

from django_leasequeue import Dedup
from django_leasequeue.exceptions import DedupConflict, DispatchConflict
from django_leasequeue.jobs.dispatch import dispatch as dispatch_module
from django_leasequeue.jobs.dispatch import duplicates
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from tests.database.jobs.dispatch import test_conflicts
from tests.models import Effect
from tests.support import documents
from tests.support.callers import caller
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.factories import JobFactory
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    build_psycopg_error,
    capture_statements,
    claim,
    connection_lost_error,
    fake_retry_clock,
    override_connection_options,
    row,
    table,
)
from tests.tasks import add, record_run

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

DATABASE = settings.DATABASE
requires_row_locks = pytest.mark.skipif(
    DATABASE == "sqlite", reason="SQLite has no row locks"
)
postgres_only = pytest.mark.skipif(DATABASE != "postgres", reason="PostgreSQL only")
sqlite_only = pytest.mark.skipif(DATABASE != "sqlite", reason="SQLite only")


def dispatch_single(dedup="k", *args, task=add):
    return Job.objects.dispatch(task, args or (1, 2), dedup=dedup)


def dispatch_in_batch(dedup="k", *args, task=add):
    """Dispatch the job as part of a batch and return its result."""
    spec = task.using(dedup=dedup).spec(*(args or (1, 2)))
    return Job.objects.dispatch_many([add.spec(0, 0), spec])[1]


single_and_batch = pytest.mark.parametrize(
    "dispatch", [dispatch_single, dispatch_in_batch], ids=["one", "many"]
)


def finish(job):
    Job.objects.settle([(job, Succeeded("3"))])


@contextmanager
def time_limit(seconds):
    with mock.patch.object(dispatch_module, "DISPATCH_TIMEOUT_SECONDS", seconds):
        yield


@contextmanager
def miss_first_lookup():
    """Make the next holder lookup find nothing, as if a rival committed just after it."""
    lookups = []

    find_holders = duplicates.find_jobs_by_dedup_key

    def find_nothing_at_first(*args, **options):
        lookups.append(args)
        return {} if len(lookups) == 1 else find_holders(*args, **options)

    with mock.patch.object(duplicates, "find_jobs_by_dedup_key", find_nothing_at_first):
        yield lookups


# --- Losing the race to insert


@single_and_batch
def test_lost_insert_race_outside_transaction(dispatch):
    """The INSERT fails, and the next lookup finds the winning job."""
    winner = dispatch_single().job
    with miss_first_lookup() as lookups:
        result = dispatch()
    assert len(lookups) == 2
    assert (result.job.pk, result.outcome) == (winner.pk, "skipped")


@single_and_batch
@pytest.mark.parametrize("depth", [1, 2, 3])
def test_lost_insert_race_leaves_transaction_usable(dispatch, depth):
    """Even on PostgreSQL, the transaction commits its earlier and later writes."""
    winner = dispatch_single().job

    def work(left):
        with transaction.atomic():
            Effect.objects.create(name="before")
            if left > 1:
                return work(left - 1)
            with miss_first_lookup() as lookups:
                result = dispatch()
            assert len(lookups) == 2
            Effect.objects.create(name="after")
        return result

    result = work(depth)
    assert (result.job.pk, result.outcome) == (winner.pk, "skipped")
    assert Effect.objects.filter(name="before").count() == depth
    assert Effect.objects.filter(name="after").count() == 1
    assert Job.objects.filter(dedup_id="k").count() == 1


def _view(request, fails):
    for dispatch in (dispatch_single, dispatch_single, dispatch_in_batch):
        dispatch()
    with miss_first_lookup():
        dispatch_single()
    Effect.objects.create(name="of the request")
    if fails == "fails":
        raise ZeroDivisionError
    return HttpResponse(status=204)


urlpatterns = [path("<fails>", _view)]


@pytest.mark.urls(__name__)
@pytest.mark.parametrize("fails", ["fails", "succeeds"])
def test_atomic_requests(client, fails, monkeypatch):
    """With ATOMIC_REQUESTS, dispatches commit or roll back with the request."""
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    client.raise_request_exception = False
    response = client.get(f"/{fails}")
    kept = fails == "succeeds"
    assert response.status_code == (204 if kept else 500)
    assert Effect.objects.count() == kept
    assert Job.objects.filter(dedup_id="k").count() == kept


@single_and_batch
def test_autocommit_turned_off(dispatch):
    """A lost insert race doesn't break a manually managed transaction either."""
    winner = dispatch_single().job
    (running,) = claim()
    transaction.set_autocommit(False)
    try:
        Effect.objects.create(name="before")
        with miss_first_lookup():
            result = dispatch()
        assert (result.job.pk, result.outcome) == (winner.pk, "skipped")
        assert dispatch("j").added
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    assert Effect.objects.count() == 1
    finish(running)
    assert set(Job.objects.values_list("dedup_id", flat=True)) >= {"k", "j"}


# --- Injected transient errors

# How each database reports each error: a MySQL error number, an SQLSTATE, or a
# SQLite message.
TRANSIENT_ERRORS = {
    "deadlock": {"postgres": "40P01", "mysql": 1213, "mariadb": 1213},
    "lock wait": {"postgres": "55P03", "mysql": 1205, "mariadb": 1205},
    "serialization": {"postgres": "40001", "mariadb": 1020},
    "locked file": {"sqlite": "database is locked"},
}
# The exception raised inside the caller's transaction. Outside a transaction, the
# dispatch is retried.
RAISED_IN_TRANSACTION = {
    "deadlock": OperationalError,
    "lock wait": DispatchConflict,
    "serialization": OperationalError,
    "locked file": OperationalError,
}
for_each_transient_error = pytest.mark.parametrize(
    "error_name",
    [name for name in TRANSIENT_ERRORS if DATABASE in TRANSIENT_ERRORS[name]],
)
# Maps each dispatch path to (state of the holder, dedup options, statement that fails).
DISPATCH_PATHS = {
    "insert": (None, Dedup("k"), "INSERT"),
    "change of a holder": ("pending", Dedup("k", replace=True), "UPDATE {table}"),
    "take-over": ("finished", Dedup("k"), "UPDATE {table}"),
}
for_each_dispatch_path = pytest.mark.parametrize("way", DISPATCH_PATHS)


def build_error(error_name):
    code = TRANSIENT_ERRORS[error_name][DATABASE]
    if isinstance(code, int):
        return OperationalError(code, "as the test asked")
    error = OperationalError(code)
    if DATABASE == "postgres":
        error.__cause__ = build_psycopg_error(code)
    return error


def prepare(way):
    state, dedup, statement = DISPATCH_PATHS[way]
    if state is not None:
        JobFactory(
            queue="default",
            dedup_id="k",
            dedup_hold="finished",
            succeeded=state == "finished",
        )
    return dedup, statement.format(table=connection.ops.quote_name("leasequeue_job"))


def test_documented_transient_errors_match():
    """The transient errors that the manual lists match these tables for this database."""
    shown = {}
    for error_name, codes, inside in re.findall(
        r"^\| A ([\w ]+?)(?: failure)? \| ([^|`]+) \| `(\w+)`",
        documents.DEDUP_PAGE,
        re.M,
    ):
        code = re.search(rf'{DATABASE}[^;]*? ("[^"]+"|\d\w+)', codes, re.I)
        shown[error_name] = (code[1].strip('"') if code else "", inside)
    assert shown == {
        error_name: (
            str(TRANSIENT_ERRORS[error_name].get(DATABASE, "")),
            RAISED_IN_TRANSACTION[error_name].__name__,
        )
        for error_name in TRANSIENT_ERRORS
    }


@single_and_batch
@for_each_transient_error
@for_each_dispatch_path
def test_transient_error_outside_transaction_is_retried(error_name, way, dispatch):
    """Three consecutive failures are retried without the caller noticing."""
    dedup, statement = prepare(way)
    with failing_statements(
        build_error(error_name), times=3, match=statement
    ) as refused:
        result = dispatch(dedup, 3, 4)
    assert len(refused) == 3
    assert result.outcome == ("replaced" if way.startswith("change") else "added")
    assert Job.objects.filter(dedup_id="k").count() == 1
    assert row(result.job)["args"] == [3, 4]


@single_and_batch
@for_each_transient_error
@for_each_dispatch_path
def test_persistent_error_outside_transaction_raises_conflict(
    error_name, way, dispatch
):
    """After its time limit, the dispatch raises DispatchConflict and stores nothing."""
    dedup, statement = prepare(way)
    before = table()
    always = failing_statements(build_error(error_name), times=10**6, match=statement)
    with (
        time_limit(0.3),
        fake_retry_clock(),
        always as refused,
        pytest.raises(DispatchConflict, match="timed out waiting for a lock") as caught,
    ):
        dispatch(dedup, 3, 4)
    # This caller has no transaction, so the advice must not assume one.
    advice, _, _ = str(caught.value).partition(
        " If the dispatch is inside a transaction"
    )
    assert advice.endswith("Nothing was stored. Try again.")
    assert len(refused) > 1
    assert isinstance(caught.value.__cause__, OperationalError)
    assert (caught.value.dedup_id, caught.value.queue) == ("k", "default")
    assert table() == before


@single_and_batch
@for_each_transient_error
@for_each_dispatch_path
def test_transient_error_inside_transaction_is_not_retried(error_name, way, dispatch):
    """The error is raised immediately, and the caller's transaction is rolled back."""
    dedup, statement = prepare(way)
    before = table()
    always = failing_statements(build_error(error_name), times=10**6, match=statement)
    with (
        pytest.raises(RAISED_IN_TRANSACTION[error_name]),
        transaction.atomic(),
        always as refused,
    ):
        dispatch(dedup, 3, 4)
    assert len(refused) == 1
    assert table() == before


@single_and_batch
@pytest.mark.parametrize("inside", [False, True], ids=["outside", "inside"])
def test_lost_connection_is_not_retried(dispatch, inside):
    """The dispatch isn't retried, because the statement's outcome is unknown."""
    always = failing_statements(connection_lost_error(), times=10**6, match="INSERT")
    with pytest.raises(Error), always as refused:
        if inside:
            with transaction.atomic():
                dispatch()
        else:
            dispatch()
    assert len(refused) == 1


@single_and_batch
@pytest.mark.parametrize("inside", [False, True], ids=["outside", "inside"])
def test_dedup_id_of_other_task_raises_conflict(dispatch, inside):
    """DedupConflict names both tasks, writes nothing and leaves the transaction usable."""
    holder = dispatch_single().job
    before = table()
    if inside:
        with transaction.atomic():
            with pytest.raises(DedupConflict) as caught:
                dispatch(task=record_run)
            Effect.objects.create(name="after")
        assert Effect.objects.count() == 1
    else:
        with pytest.raises(DedupConflict) as caught:
            dispatch(task=record_run)
    assert caught.value.owner_id == holder.pk
    assert (caught.value.owner_task, caught.value.wanted) == (add.name, record_run.name)
    assert table() == before


@postgres_only
@single_and_batch
@pytest.mark.parametrize("inside", [False, True], ids=["outside", "inside"])
@pytest.mark.parametrize("dedup", [None, "k"])
def test_stale_id_sequence_after_restore(dispatch, inside, dedup):
    """The IntegrityError is raised after one try, with a note that explains the fix."""
    kept = JobFactory(queue="default")
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT setval(pg_get_serial_sequence('leasequeue_job', 'id'), %s, false)",
            [kept.pk],
        )
    with capture_statements() as sent, pytest.raises(IntegrityError) as caught:
        if inside:
            with transaction.atomic():
                dispatch(dedup)
        else:
            dispatch(dedup)
    assert len([sql for sql in sent if sql.startswith("INSERT")]) == 1
    assert "sqlsequencereset leasequeue" in caught.value.__notes__[0]
    assert set(table()) == {kept.pk}


# --- A concurrent transaction that doesn't commit


@single_and_batch
@requires_row_locks
@pytest.mark.parametrize("inside", [False, True], ids=["outside", "inside"])
@pytest.mark.parametrize("kind", ["new", "pending", "finished"])
def test_lock_wait_is_bounded(dispatch, inside, kind):
    """The wait ends in DispatchConflict, and the caller's transaction stays usable."""
    if kind != "new":
        finished = kind == "finished"
        holder = {"queue": "default", "dedup_hold": "finished", "succeeded": finished}
        JobFactory(dedup_id="k", **holder)
    before = table()
    requested = Dedup("k", replace=kind == "pending")
    # On MySQL and MariaDB, each wait is ended by the session's lock timeout, in whole seconds.
    session = {} if DATABASE == "postgres" else {"innodb_lock_wait_timeout": 1}
    with caller() as rival, caller(**session) as other, time_limit(0.5):
        rival.begin()
        rival.do(dispatch_single, requested)
        if inside:
            other.begin()
            other.do(Effect.objects.create, name="before")
        with pytest.raises(DispatchConflict) as caught:
            other.do(dispatch, requested, 3, 4)
        if inside:
            other.do(Effect.objects.create, name="after")
            other.commit()
        rival.rollback()
    assert isinstance(caught.value.__cause__, OperationalError)
    assert Effect.objects.count() == 2 * inside
    assert table() == before


@sqlite_only
@single_and_batch
@pytest.mark.parametrize("inside", [False, True], ids=["outside", "inside"])
def test_sqlite_file_lock_wait_is_bounded(dispatch, inside):
    """The wait ends in DispatchConflict, or in SQLite's own error inside a transaction."""
    with caller() as rival, caller() as other, time_limit(0.5):
        rival.begin()
        rival.do(dispatch_single, "j")
        other.do(lambda: connection.cursor().execute("PRAGMA busy_timeout = 50"))
        with pytest.raises(OperationalError if inside else DispatchConflict):
            other.do(in_an_atomic_block, dispatch) if inside else other.do(dispatch)
        rival.rollback()
    assert table() == {}


def in_an_atomic_block(function):
    with transaction.atomic():
        return function()


@single_and_batch
@requires_row_locks
def test_taking_ids_in_opposite_order_deadlocks_one_caller(dispatch):
    """The server resolves the deadlock: one caller gets the error and the other continues."""
    for key in ("a", "b"):
        dispatch_single(key)
    with caller() as first, caller() as second:
        for who, key in ((first, "a"), (second, "b")):
            who.begin()
            who.do(dispatch, key)
        waits = {first.start(dispatch, "b"): first, second.start(dispatch, "a"): second}
        result, _ = wait(waits, timeout=60, return_when=FIRST_EXCEPTION)
        (loser,) = [future for future in result if future.exception() is not None]
        usable = waits[loser].start(Effect.objects.create, name="after").exception(60)
        # MySQL and MariaDB roll back the whole transaction, and Django marks it as broken.
        assert (usable is None) == (DATABASE == "postgres")
        waits[loser].rollback()
        (other,) = set(waits) - {loser}
        assert not other.result(60).added
        waits[other].commit()
    assert isinstance(loser.exception(), OperationalError)
    assert Effect.objects.count() == 0
    assert Job.objects.filter(dedup_id__in=["a", "b"]).count() == 2


# --- The docs

# Maps each error listed in docs/reference/dedup.md to the tests that cover it.
TESTS_BY_DOCUMENTED_ERROR = {
    "A deadlock": [test_transient_error_inside_transaction_is_not_retried],
    "A serialization failure": [test_transient_error_inside_transaction_is_not_retried],
    "A locked file": [test_sqlite_file_lock_wait_is_bounded],
    "A lock wait": [test_lock_wait_is_bounded],
    "A job of another task holds the dedup id": [
        test_dedup_id_of_other_task_raises_conflict
    ],
    "The holder can't do the duplicate's work, as in the cases above": [
        test_conflicts.TestPredecessors,
        test_conflicts.TestGroups,
        test_conflicts.TestOwnDispatch,
    ],
    "A lost connection": [test_lost_connection_is_not_retried],
    "The job table's id sequence is out of date after a restore": [
        test_stale_id_sequence_after_restore
    ],
}


def test_each_documented_error_has_tests():
    assert [
        row[0]
        for heading in ("transient error", "other error")
        for row in documents.table(heading, documents.DEDUP_PAGE)
    ] == list(TESTS_BY_DOCUMENTED_ERROR)


# --- Query counts and session settings


@requires_row_locks
def test_query_counts_of_common_cases():
    """A new id and a duplicate take two statements each, plus a savepoint in a transaction."""

    def sent(function):
        with capture_statements() as seen:
            function()
        return [sql.split()[0] for sql in seen]

    connection.ensure_connection()
    assert sent(dispatch_single) == ["SELECT", "INSERT"]
    assert sent(dispatch_single) == ["SELECT", "UPDATE"]
    with transaction.atomic():
        # PostgreSQL's lock timeout is set before the insert, and restored after it.
        insert = (
            ["SELECT", "INSERT", "SELECT"] if DATABASE == "postgres" else ["INSERT"]
        )
        assert sent(lambda: dispatch_single("j")) == [
            "SELECT",
            "SAVEPOINT",
            *insert,
            "RELEASE",
        ]
        Job.objects.filter(dedup_id="k").update(
            status="succeeded", finished_at="2026-01-01T00:00Z", dedup_hold="removed"
        )
        # One query reads the holder, and another checks that the row read is current.
        assert len(sent(dispatch_single)) == 2


@postgres_only
@single_and_batch
@pytest.mark.parametrize("usual", ["0", "7s", "1234ms"])
def test_caller_lock_timeout_is_restored(dispatch, usual):
    """The timeout is restored whether the dispatch adds a job, finds a holder or fails."""

    def shown():
        with connection.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            return cursor.fetchone()[0]

    dispatch_single("held")
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute(f"SET LOCAL lock_timeout = '{usual}'")
        dispatch()
        assert shown() == usual
        dispatch("held")
        assert shown() == usual
        with pytest.raises(DedupConflict):
            dispatch("held", task=record_run)
        with miss_first_lookup():
            dispatch()
        assert shown() == usual
    assert shown() == "0"
    dispatch("outside")
    dispatch(Dedup("outside", replace=True))
    assert shown() == "0"


@postgres_only
def test_shorter_project_lock_timeout_is_respected():
    """A dispatch only shortens the lock timeout, and never lengthens the project's."""
    with caller() as rival, caller(lock_timeout="'100ms'") as other:
        rival.begin()
        rival.do(dispatch_single)
        other.begin()
        with pytest.raises(DispatchConflict):
            other.do(dispatch_single)


@postgres_only
@pytest.mark.parametrize(
    "options", [{}, {"prepare_threshold": 1}, {"prepare_threshold": 0}]
)
@single_and_batch
@skip_with_psycopg2
def test_server_side_binding(dispatch, options):
    """Dedup works with OPTIONS["server_side_binding"], including prepared statements."""
    with override_connection_options(server_side_binding=True, **options):
        assert dispatch().added
        assert not dispatch().added
        assert dispatch(Dedup("k", replace=True)).outcome == "replaced"
        with transaction.atomic():
            assert dispatch("j").added
            assert dispatch(Dedup("j", replace=True)).outcome == "replaced"
            with miss_first_lookup():
                assert not dispatch("j").added
        Job.objects.filter(dedup_id="k").cancel()
        assert dispatch().added
