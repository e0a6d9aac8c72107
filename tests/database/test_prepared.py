"""PostgreSQL prepares polls and claims, on a worker's own connection only."""

from contextlib import nullcontext
from unittest import mock

import pytest
from django.db import NotSupportedError, connection, connections

from django_leasequeue import db
from django_leasequeue.db import prepared
from django_leasequeue.models import Job
from django_leasequeue.worker.statement_timeout import TimeLimit
from tests.support.factories import JobFactory
from tests.support.helpers import in_thread
from tests.support.job_rows import claim, connected_with, prepend_statement
from tests.tasks import add

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.skipif(
        connection.vendor != "postgresql", reason="kept by PostgreSQL alone"
    ),
]


def looked(times, queues=None, block=TimeLimit):
    """Look for jobs so often in a session; return the last lanes and what it keeps."""

    def look():
        with block("default"):
            for _ in range(times):
                found = db.lanes(Job.objects.using("default"), queues)
            with connections["default"].cursor() as cursor:
                cursor.execute("SELECT statement FROM pg_prepared_statements")
                return found, [sql for (sql,) in cursor.fetchall()]

    with in_thread(look) as looks:
        return looks.result()


def test_a_worker_has_its_look_kept():
    JobFactory(queue="a%s", priority=-3)
    for queues in (None, ["b", "a%s"]):
        found, statements = looked(5, queues)
        assert [(lane.queue, lane.priority) for lane in found] == [("a%s", -3)]
        [statement] = statements
        assert "WITH RECURSIVE lanes" in statement


def test_a_look_at_named_queues_is_not_planned_each_time():
    def look():
        with TimeLimit("default"), connection.cursor() as cursor:
            for _ in range(10):
                db.lanes(Job.objects.all(), ["a"])
            cursor.execute("SELECT SUM(generic_plans) FROM pg_prepared_statements")
            return cursor.fetchone()[0]

    with in_thread(look) as reused:
        assert reused.result() > 0


def test_a_plan_for_a_small_table_is_made_anew_once_it_takes_long(monkeypatch):
    """It would go on reading every row until the table is analyzed, by autovacuum or by hand."""
    monkeypatch.setattr(prepared, "_SLOW_SECONDS", 0)
    monkeypatch.setattr(prepared, "_DISCARD_INTERVAL", 0)
    JobFactory()

    def look():
        with TimeLimit("default"), connections["default"].cursor() as cursor:

            def way():
                db.lanes(Job.objects.using("default"))
                cursor.execute("SELECT name FROM pg_prepared_statements")
                ((name,),) = cursor.fetchall()
                cursor.execute(f"EXPLAIN EXECUTE {name}")
                return "\n".join(line for (line,) in cursor.fetchall())

            cursor.execute(f"VACUUM ANALYZE {Job._meta.db_table}")
            for _ in range(2):
                db.lanes(Job.objects.using("default"))
            small = way()
            Job.objects.dispatch_many(add.spec(1, 2) for _ in range(1000))
            return small, way()

    with in_thread(look) as looks:
        small, grown = looks.result()
    assert "Seq Scan on leasequeue_job" in small
    assert "Seq Scan on leasequeue_job" not in grown


@pytest.fixture
def altered():
    """Returns what has a migration alter the type of a column that statements return."""

    def alter(length):
        with connections["default"].cursor() as cursor:
            sql = f"ALTER TABLE {Job._meta.db_table} ALTER queue TYPE varchar({length})"
            cursor.execute(sql)

    def elsewhere():
        with in_thread(lambda: alter(120)):
            pass

    yield elsewhere
    alter(100)


def test_over_a_slow_line_no_more_is_sent(monkeypatch):
    """What always takes long is not planned anew each time."""
    monkeypatch.setattr(prepared, "_SLOW_SECONDS", 0)

    def look():
        with TimeLimit("default"):
            for _ in range(5):
                db.lanes(Job.objects.using("default"))

    with mock.patch("psycopg.Connection.execute") as sent, in_thread(look):
        pass
    sent.assert_called_once_with("DISCARD PLANS")


def test_a_look_goes_on_after_a_column_was_altered(altered):
    JobFactory(queue="a")

    def look():
        with TimeLimit("default"):
            for _ in range(5):
                [_] = db.lanes(Job.objects.using("default"))
            altered()
            [_] = db.lanes(Job.objects.using("default"))

    with in_thread(look) as looks:
        looks.result()


def test_a_claim_is_kept_until_a_column_is_altered(altered):
    """Then it fails once; the worker tries again."""
    JobFactory.create_batch(6)

    def work():
        with TimeLimit("default"), connections["default"].cursor() as cursor:
            for _ in range(5):
                claim(1)
            cursor.execute("SELECT statement FROM pg_prepared_statements")
            kept = [sql for (sql,) in cursor.fetchall()]
            altered()
            with pytest.raises(NotSupportedError):
                claim(1)
            return kept, claim(1)

    with in_thread(work) as works:
        kept, jobs = works.result()
    assert any(sql.startswith("UPDATE") for sql in kept)
    assert len(jobs) == 1


def test_a_look_goes_on_in_a_new_session():
    """What was kept in the last one went with it."""
    JobFactory()

    def look():
        for _ in range(2):
            with TimeLimit("default"):
                [_] = db.lanes(Job.objects.using("default"))
            connections["default"].close()

    with in_thread(look) as looks:
        looks.result()


def test_a_shared_session_keeps_nothing(monkeypatch):
    """Behind a pooler, of which Django's own setting tells or its process ids do."""
    with mock.patch("psycopg.ConnectionInfo.backend_pid", 1):
        assert looked(5) == ([], [])
    shared = connections.settings["default"]
    monkeypatch.setitem(shared, "DISABLE_SERVER_SIDE_CURSORS", True)
    assert looked(5) == ([], [])


def test_a_projects_own_session_keeps_nothing():
    assert looked(5, block=nullcontext) == ([], [])


def test_project_with_prepare_threshold_keeps_its_own_cursor():
    """Django's default cursor prepares nothing, whatever the threshold is."""
    with connected_with(prepare_threshold=0), connection.cursor() as cursor:
        for _ in range(5):
            db.lanes(Job.objects.all())
        cursor.execute("SELECT statement FROM pg_prepared_statements")
        assert [sql for (sql,) in cursor.fetchall() if "lanes" in sql] == []


def test_wrapper_may_prepend_a_statement_on_a_workers_connection():
    """A project may install its wrapper on every connection, or call run_job() under one."""
    job = JobFactory()

    def work():
        with connection.execute_wrapper(prepend_statement), TimeLimit("default"):
            return claim(1)

    with in_thread(work) as works:
        assert [one.id for one in works.result()] == [job.pk]
