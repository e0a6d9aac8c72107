"""On PostgreSQL, polls and claims are prepared, but only on a worker's own connection."""

from contextlib import nullcontext, suppress
from itertools import count
from unittest import mock

import pytest
from django.db import (
    NotSupportedError,
    OperationalError,
    connection,
    connections,
    transaction,
)

from django_leasequeue import chain, db
from django_leasequeue.db.vendors import prepared
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.states import Status
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from tests.support.databases.drivers import made_up_backend_pid, skip_with_psycopg2
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread
from tests.support.job_rows import claim, override_connection_options, prepend_statement
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only"),
    skip_with_psycopg2,
]


def poll_repeatedly(times, queues=None, block=StatementTimeout):
    """Poll `times` times in one session. Return the last result and the prepared SQL."""

    def poll():
        with block("default"):
            for _ in range(times):
                lanes = db.get_pending_lanes(Job.objects.using("default"), queues)
            with connections["default"].cursor() as cursor:
                cursor.execute("SELECT statement FROM pg_prepared_statements")
                return lanes, [sql for (sql,) in cursor.fetchall()]

    with in_thread(poll) as thread:
        return thread.result()


def test_worker_prepares_poll_query():
    JobFactory(queue="a%s", priority=-3)
    for queues in (None, ["b", "a%s"]):
        lanes, statements = poll_repeatedly(5, queues)
        assert [(lane.queue, lane.priority) for lane in lanes] == [("a%s", -3)]
        [statement] = statements
        assert "WITH RECURSIVE lanes" in statement


def test_poll_of_named_queues_uses_generic_plan():
    def poll():
        with StatementTimeout("default"), connection.cursor() as cursor:
            for _ in range(10):
                db.get_pending_lanes(Job.objects.all(), ["a"])
            cursor.execute("SELECT SUM(generic_plans) FROM pg_prepared_statements")
            return cursor.fetchone()[0]

    with in_thread(poll) as reused:
        assert reused.result() > 0


@pytest.mark.parametrize("limits", [[1], [2, 3], [9, 20]], ids=str)
def test_plans_for_claiming_and_settling_are_reused(limits):
    Job.objects.dispatch_many(add.spec(1, 2) for _ in range(2000))

    def work():
        with StatementTimeout("default"), connection.cursor() as cursor:
            cursor.execute(f"ANALYZE {Job._meta.db_table}")
            for limit in limits * 10:
                jobs = claim(limit)
                assert len(jobs) == limit
                Job.objects.settle(
                    [(job, Succeeded(f'"%s ü {job.id}"')) for job in jobs]
                )
            cursor.execute(
                "SELECT generic_plans > 0 FROM pg_prepared_statements "
                "WHERE statement LIKE 'UPDATE%'"
            )
            return cursor.fetchall()

    with in_thread(work) as thread:
        assert thread.result() == [(True,), (True,)]
    results = Job.objects.filter(status=Status.SUCCEEDED).values_list("pk", "result")
    assert len(results) == 10 * sum(limits)
    assert all(result == f"%s ü {pk}" for pk, result in results)


def test_link_of_a_chain_does_not_scan_the_other_links_waits():
    Job.objects.dispatch_many(chain(*(add.spec(1, 2) for _ in range(700))))
    scans = "SELECT PG_STAT_GET_XACT_NUMSCANS('leasequeue_groupwait'::regclass)"
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("ANALYZE leasequeue_job, leasequeue_groupwait")
        [job] = claim(1)
        before = cursor.execute(scans).fetchone()
        Job.objects.settle([(job, Succeeded(None))])
        assert cursor.execute(scans).fetchone() == before
    assert claim(1)


def test_claim_locks_no_more_jobs_than_its_limit():
    JobFactory.create_batch(8)
    with transaction.atomic():
        claim(2)
        with in_thread(lambda: claim(8)) as thread:
            assert len(thread.result()) == 6


def test_slow_plan_from_small_table_is_discarded(monkeypatch):
    """Otherwise the query would keep scanning the whole table until the next ANALYZE."""
    monkeypatch.setattr(prepared, "_MAX_PLAN_USE_SECONDS", 0)
    JobFactory()

    def poll():
        with StatementTimeout("default"), connections["default"].cursor() as cursor:

            def way():
                db.get_pending_lanes(Job.objects.using("default"))
                cursor.execute("SELECT name FROM pg_prepared_statements")
                ((name,),) = cursor.fetchall()
                cursor.execute(f"EXPLAIN EXECUTE {name}")
                return "\n".join(line for (line,) in cursor.fetchall())

            cursor.execute(f"VACUUM ANALYZE {Job._meta.db_table}")
            for _ in range(2):
                db.get_pending_lanes(Job.objects.using("default"))
            small = way()
            Job.objects.dispatch_many(add.spec(1, 2) for _ in range(1000))
            return small, way()

    with in_thread(poll) as thread:
        small, grown = thread.result()
    assert "Seq Scan on leasequeue_job" in small
    assert "Seq Scan on leasequeue_job" not in grown


@pytest.fixture
def alter_queue_column():
    """Yield a function that alters the type of a column that prepared statements return."""

    def alter(length):
        with connections["default"].cursor() as cursor:
            sql = f"ALTER TABLE {Job._meta.db_table} ALTER queue TYPE varchar({length})"
            cursor.execute(sql)

    def elsewhere():
        with in_thread(lambda: alter(120)):
            pass

    yield elsewhere
    alter(100)


@pytest.mark.parametrize(
    "sql",
    ["SELECT 1", "DO 'BEGIN RAISE query_canceled; END'"],
    ids=["succeeds", "times out"],
)
def test_plans_are_discarded_each_time_statements_add_up_to_limit(monkeypatch, sql):
    monkeypatch.setattr(prepared, "_MAX_PLAN_USE_SECONDS", 3)
    # Each statement takes one second.
    monkeypatch.setattr(prepared, "clock", mock.Mock(now=count().__next__))

    def work():
        with StatementTimeout("default"):
            for _ in range(9):
                with suppress(OperationalError):
                    prepared.fetch_rows(connections["default"], sql, None)

    with mock.patch("psycopg.Connection.execute") as sent, in_thread(work) as thread:
        thread.result()
    assert sent.call_args_list == [mock.call("DISCARD PLANS")] * 2


def test_poll_works_after_column_type_change(alter_queue_column):
    JobFactory(queue="a")

    def poll():
        with StatementTimeout("default"):
            for _ in range(5):
                [_] = db.get_pending_lanes(Job.objects.using("default"))
            alter_queue_column()
            [_] = db.get_pending_lanes(Job.objects.using("default"))

    with in_thread(poll) as thread:
        thread.result()


def test_prepared_claim_fails_once_after_column_type_change(alter_queue_column):
    """The next claim succeeds, so the worker only has to retry."""
    JobFactory.create_batch(6)

    def work():
        with StatementTimeout("default"), connections["default"].cursor() as cursor:
            for _ in range(5):
                claim(1)
            cursor.execute("SELECT statement FROM pg_prepared_statements")
            prepared_sql = [sql for (sql,) in cursor.fetchall()]
            alter_queue_column()
            with pytest.raises(NotSupportedError):
                claim(1)
            return prepared_sql, claim(1)

    with in_thread(work) as thread:
        prepared_sql, jobs = thread.result()
    assert any(sql.startswith("UPDATE") for sql in prepared_sql)
    assert len(jobs) == 1


def test_poll_works_after_reconnect():
    """Prepared statements are lost when their session ends."""
    JobFactory()

    def poll():
        for _ in range(2):
            with StatementTimeout("default"):
                [_] = db.get_pending_lanes(Job.objects.using("default"))
            connections["default"].close()

    with in_thread(poll) as thread:
        thread.result()


def test_nothing_is_prepared_behind_pooler(settings, monkeypatch):
    """A pooler is detected from the backend PID or from the settings."""
    with made_up_backend_pid():
        assert poll_repeatedly(5) == ([], [])
    settings.LEASEQUEUE = {"POOL_MODE": "transaction"}
    assert poll_repeatedly(5) == ([], [])
    settings.LEASEQUEUE = {}
    shared = connections.settings["default"]
    monkeypatch.setitem(shared, "DISABLE_SERVER_SIDE_CURSORS", True)
    assert poll_repeatedly(5) == ([], [])
    settings.LEASEQUEUE = {"POOL_MODE": "session"}
    assert poll_repeatedly(5) != ([], [])


def test_nothing_is_prepared_on_project_connection():
    assert poll_repeatedly(5, block=nullcontext) == ([], [])


def test_prepare_threshold_does_not_change_project_cursor():
    """Django's default cursor prepares nothing, regardless of prepare_threshold."""
    with (
        override_connection_options(prepare_threshold=0),
        connection.cursor() as cursor,
    ):
        for _ in range(5):
            db.get_pending_lanes(Job.objects.all())
        cursor.execute("SELECT statement FROM pg_prepared_statements")
        assert [sql for (sql,) in cursor.fetchall() if "lanes" in sql] == []


def test_execute_wrapper_may_prepend_statement_on_worker_connection():
    """A project may install a wrapper on every connection, or call run_job() inside one."""
    job = JobFactory()

    def work():
        with connection.execute_wrapper(prepend_statement), StatementTimeout("default"):
            return claim(1)

    with in_thread(work) as thread:
        assert [one.id for one in thread.result()] == [job.pk]
