"""Statements that PostgreSQL prepares for a session that a connection has to itself."""

from contextlib import nullcontext
from unittest import mock

import pytest
from django.db import (
    NotSupportedError,
    ProgrammingError,
    connection,
    connections,
    transaction,
)

from django_leasequeue import db
from django_leasequeue.db import prepared
from django_leasequeue.models import Job
from django_leasequeue.worker.database import TimeLimit
from tests.factories import JobFactory
from tests.helpers import in_thread
from tests.job_rows import claim, statements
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
    monkeypatch.setattr(prepared, "_SLOW", 0)
    monkeypatch.setattr(prepared, "_ANEW_EVERY", 0)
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
    monkeypatch.setattr(prepared, "_SLOW", 0)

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


def kept():
    """Return the first words of what this test's session has prepared."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT statement FROM pg_prepared_statements")
        return sorted(sql.split()[0] for (sql,) in cursor.fetchall())


@pytest.fixture
def new_session():
    connection.close()
    yield
    connection.close()


def test_a_project_has_its_dispatches_prepared_and_nothing_else(new_session):
    for number in range(5):
        add.using(dedup=str(number)).dispatch(1, 2)
        add.using(dedup="same").dispatch(1, 2)
        assert Job.objects.filter(queue="default").exists()
    # The look for the id's holder, the job, and the count of a dispatch that it has answered.
    assert kept() == ["INSERT", "SELECT", "UPDATE"]
    assert Job.objects.get(dedup_id="same").suppressed == 4
    assert sorted(Job.objects.values_list("dedup_id", flat=True)) == [*"01234", "same"]


def test_behind_a_pooler_dispatches_are_not_prepared(new_session, monkeypatch):
    with mock.patch("psycopg.ConnectionInfo.backend_pid", 1):
        for _ in range(5):
            add.dispatch(1, 2)
    assert kept() == []
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "DISABLE_SERVER_SIDE_CURSORS", True)
    for _ in range(5):
        add.dispatch(1, 2)
    assert kept() == []


def test_nor_are_those_of_threads_that_share_a_connection(new_session):
    connection.inc_thread_sharing()
    try:
        for _ in range(5):
            add.dispatch(1, 2)
    finally:
        connection.dec_thread_sharing()
    assert kept() == []


def test_a_dispatch_in_a_transaction_goes_on_after_a_column_was_altered(
    new_session, altered
):
    for _ in range(5):
        job = add.using(dedup="a").dispatch(1, 2).job
    altered()
    with transaction.atomic():
        assert add.using(dedup="a").dispatch(1, 2).job == job
        assert add.using(dedup="b").dispatch(1, 2).added


def test_what_the_project_has_discarded_fails_one_dispatch(new_session):
    for _ in range(5):
        add.dispatch(1, 2)
    with connection.cursor() as cursor:
        cursor.execute("DISCARD ALL")
    with pytest.raises(ProgrammingError, match="does not exist"):
        add.dispatch(1, 2)
    for _ in range(5):
        add.dispatch(1, 2)
    assert kept() == []


def test_a_backend_of_the_projects_opens_each_cursor(new_session, monkeypatch):
    """That of django-tenants sets the schema then, in which the job is to be stored."""
    for _ in range(5):
        add.using(dedup="a").dispatch(1, 2)
    opened, usual = [], connection._cursor
    monkeypatch.setattr(
        connection, "_cursor", lambda name=None: opened.append(1) or usual(name)
    )
    with statements() as sent:
        add.using(dedup="a").dispatch(1, 2)
        add.dispatch(1, 2)
    assert len(opened) == len(sent) == 3


def test_a_dispatch_is_planned_anew_once_it_takes_long(new_session, monkeypatch):
    def plan():
        find = "SELECT name FROM pg_prepared_statements WHERE statement LIKE '%dedup_until%'"
        with connection.cursor() as cursor:
            cursor.execute(find)
            cursor.execute(f"EXPLAIN EXECUTE {cursor.fetchone()[0]}('default', 'a')")
            return cursor.fetchone()[0]

    add.using(dedup="a").dispatch(1, 2)
    with connection.cursor() as cursor:
        cursor.execute(f"VACUUM ANALYZE {Job._meta.db_table}")
    # From the sixth time on PostgreSQL may keep the plan.
    for _ in range(10):
        add.using(dedup="a").dispatch(1, 2)
    Job.objects.dispatch_many(add.spec(1, 2) for _ in range(1000))
    assert "Seq Scan" in plan()
    monkeypatch.setattr(prepared, "_SLOW", 0)
    add.using(dedup="a").dispatch(1, 2)
    assert "Index Scan" in plan()


def end_session(pid):
    """End a server process, and wait until it is gone."""
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s, 20000)", [pid])
        assert cursor.fetchone() == (True,)


def test_a_first_dispatch_of_a_request_gets_a_connection_that_is_checked(
    new_session, monkeypatch
):
    """The server has ended the session since the last request."""
    for _ in range(5):
        add.dispatch(1, 2)
    pid = connection.connection.info.backend_pid
    with in_thread(lambda: end_session(pid)):
        pass
    # As at the start of a request.
    monkeypatch.setitem(connection.settings_dict, "CONN_HEALTH_CHECKS", True)
    connection.health_check_enabled, connection.health_check_done = True, False
    add.dispatch(1, 2)
    assert Job.objects.count() == 6
