"""Tests for finding the holder of an old snapshot, and for the warning "old_snapshot".

Other test processes hold snapshots too. On PostgreSQL, their writes hold back every
snapshot on the server, so these tests run a server of their own. On InnoDB, it is enough
to ignore the sessions of other databases.
"""

import contextlib
import io
import json
import os
from datetime import timedelta

import pytest
from django.contrib.contenttypes.models import ContentType
from django.core.management import call_command
from django.db import connection, transaction
from django.test import RequestFactory
from django.utils import translation

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.snapshots import snapshot_holders
from django_leasequeue.models import Job, RunCount, Tally
from django_leasequeue.monitoring import Limits, health
from django_leasequeue.monitoring.problems import old_snapshots
from django_leasequeue.monitoring.prometheus import render_metrics
from django_leasequeue.monitoring.runs import run_counts
from django_leasequeue.views import HealthView
from tests.support.databases import private_server
from tests.support.databases.drivers import skip_with_psycopg2
from tests.support.databases.pooler import Pooler
from tests.support.databases.scratch_database import scratch_database
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, new_connection
from tests.support.many_jobs import analyze, insert_copies

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

THRESHOLD = 10
DASHBOARD = "/admin/leasequeue/job/dashboard/?region"
IS_POSTGRESQL = connection.vendor == "postgresql"
on_postgresql = pytest.mark.skipif(not IS_POSTGRESQL, reason="Requires PostgreSQL")
on_innodb = pytest.mark.skipif(connection.vendor != "mysql", reason="Requires InnoDB")
on_sqlite = pytest.mark.skipif(connection.vendor != "sqlite", reason="Requires SQLite")
on_servers = pytest.mark.skipif(
    connection.vendor == "sqlite", reason="SQLite has no sessions"
)


@pytest.fixture(scope="module", autouse=True)
def private_postgresql(django_db_setup, django_db_blocker):
    with contextlib.ExitStack() as stack:
        if IS_POSTGRESQL:
            # Autovacuum's ANALYZE holds a snapshot.
            server = stack.enter_context(private_server.run_server(autovacuum="off"))
            stack.callback(ContentType.objects.clear_cache)
            stack.enter_context(django_db_blocker.unblock())
            stack.enter_context(private_server.use_as_default_database(server))
            call_command("migrate", run_syncdb=True, verbosity=0)
        yield


@pytest.fixture(autouse=True)
def own_snapshot_holders(monkeypatch):
    """Undo the fixture ignore_snapshot_holders for the sessions of this database."""
    get_holder = snapshot_holders.get_oldest_snapshot_holder
    monkeypatch.setattr(db, "get_oldest_snapshot_holder", get_holder)
    sql = snapshot_holders._INNODB_HOLDER_SQL.replace(
        "WHERE", "WHERE db = DATABASE() AND"
    )
    monkeypatch.setattr(snapshot_holders, "_INNODB_HOLDER_SQL", sql)


@pytest.fixture(autouse=True)
def low_thresholds(monkeypatch):
    monkeypatch.setattr(old_snapshots, "MIN_STANDBY_SECONDS", 0)
    monkeypatch.setattr(old_snapshots, "MIN_FINISHED_JOBS", THRESHOLD)
    monkeypatch.setattr(old_snapshots, "MIN_SNAPSHOT_SECONDS", 0)
    monkeypatch.setattr(old_snapshots, "MIN_WAL_BYTES", 2**15)


def execute(sql, session=connection):
    with session.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else None


def get_session_id(session):
    function = "PG_BACKEND_PID" if IS_POSTGRESQL else "CONNECTION_ID"
    return execute(f"SELECT {function}()", session)[0][0]


def get_holder_id():
    holder = db.get_oldest_snapshot_holder("default")
    return holder and holder.id


@contextlib.contextmanager
def held_snapshot(alias="default"):
    """Hold a snapshot on another connection, and yield the id of its session."""
    with new_connection(alias) as other:
        session = None if connection.vendor == "sqlite" else get_session_id(other)
        if connection.vendor == "mysql":
            execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", other)
        execute("BEGIN" + " ISOLATION LEVEL REPEATABLE READ" * IS_POSTGRESQL, other)
        source = "" if IS_POSTGRESQL else " FROM leasequeue_tally"
        execute(f"SELECT COUNT(*), 'a secret'{source}", other)
        if session and alias == "default":
            # InnoDB only updates its list of transactions if it isn't read for 0.1 seconds.
            eventually(lambda: get_holder_id() == session, interval=0.15)
        yield session


def finish_jobs(count=THRESHOLD, **values):
    # On InnoDB the time of a snapshot is only approximate, so finish well after it.
    finished_at = DatabaseNow(0 if IS_POSTGRESQL else 600)
    values = {"succeeded": True, "finished_at": finished_at, **values}
    insert_copies(JobFactory(**values), count - 1, using="default")


def get_warning():
    result = health("default", Limits(need_workers=False), session_details=True)
    assert result.is_well
    return next((one for one in result.warnings if one.kind == "old_snapshot"), None)


def wait_for_warning(holder_id):
    def get_matching_warning():
        warning = get_warning()
        return warning and warning.data["id"] == holder_id and warning

    return eventually(get_matching_warning, interval=0.15)


@contextlib.contextmanager
def unprivileged_role():
    """Connect the default alias as a role that may only read the queue's tables."""
    name = f"plain_{os.urandom(4).hex()}"
    database = connection.ops.quote_name(connection.settings_dict["NAME"])
    tables = "ALL TABLES IN SCHEMA public" if IS_POSTGRESQL else f"{database}.*"
    execute(f"CREATE USER {name}")
    execute(f"GRANT SELECT ON {tables} TO {name}")
    try:
        with private_server.override_default_database(USER=name):
            yield
    finally:
        if IS_POSTGRESQL:
            execute(f"DROP OWNED BY {name}")
        execute(f"DROP USER {name}")


def test_warning_lasts_as_long_as_the_snapshot():
    with held_snapshot() as session:
        finish_jobs(500)
        warning = wait_for_warning(session)
        assert "transaction" in warning.sentence
        assert "secret" not in json.dumps(warning.as_dict())
        assert b"\nleasequeue_old_snapshot 1.0" in render_metrics("default")
        with transaction.atomic():
            assert get_warning()
        with translation.override("de"):
            assert "ransaktion" in get_warning().sentence
        output = io.StringIO()
        call_command("checkjobs", stdout=output)
        assert "transaction" in output.getvalue()
    eventually(lambda: not get_warning(), interval=0.15)
    eventually(lambda: b"\nleasequeue_old_snapshot 0.0" in render_metrics("default"))


@on_servers
def test_only_jobs_since_the_snapshot_count(monkeypatch):
    finish_jobs(100, finished_at=DatabaseNow(-3600))
    with held_snapshot() as session:
        finish_jobs(THRESHOLD - 3)
        finish_jobs(1, succeeded=False, failed=True)
        finish_jobs(1, queue="mail")
        assert get_warning() is None
        finish_jobs(1, task="another")
        statement = "SELECT pg_terminate_backend({});" if IS_POSTGRESQL else "KILL {};"
        assert wait_for_warning(session).sentence.endswith(statement.format(session))
        monkeypatch.setattr(old_snapshots, "MIN_SNAPSHOT_SECONDS", 3600)
        assert get_warning() is None


@on_servers
def test_runs_of_removed_jobs_count():
    def report_runs(count, seconds):
        stats = run_counts.RunStats()
        for _ in range(count):
            stats.record_run("succeeded", 0, 0)
        run_counts.RunCountReport("default", {("default", "task"): stats}).save()
        RunCount.objects.filter(kind="report").update(start=DatabaseNow(seconds))

    report_runs(100, -7200)
    run_counts.merge_worker_reports("default")
    with held_snapshot() as session:
        report_runs(THRESHOLD - 1, 1200)
        run_counts.merge_worker_reports("default")
        assert get_warning() is None
        report_runs(1, 1200)
        wait_for_warning(session)


@on_servers
def test_job_that_began_with_the_transaction_is_named(admin_client):
    JobFactory(leased=True, last_attempted_at=DatabaseNow(-3600))
    with held_snapshot() as session:
        finish_jobs()
        assert wait_for_warning(session).data["job"] is None
        job = JobFactory(leased=True)

        def is_job_linked():
            seconds = db.get_oldest_snapshot_holder("default").seconds
            claimed_at = DatabaseNow(-seconds - 1)
            Job.objects.filter(pk=job.pk).update(last_attempted_at=claimed_at)
            return f"Show job {job.pk}" in admin_client.get(DASHBOARD).text

        eventually(is_job_linked)


@on_servers
def test_only_superusers_and_checkjobs_see_the_sessions_user(
    client, admin_user, django_user_model
):
    viewer = django_user_model.objects.create_user("ann", is_staff=True)
    viewer.user_permissions.set(
        viewer.user_permissions.model.objects.filter(codename="view_job")
    )
    view = HealthView.as_view(token="t" * 16)
    request = RequestFactory().get("/", headers={"Authorization": "Bearer " + "t" * 16})
    database = connection.settings_dict["NAME"]
    with held_snapshot() as session:
        finish_jobs()
        wait_for_warning(session)
        for user in (admin_user, viewer):
            client.force_login(user)
            html = client.get(DASHBOARD).text
            assert "It belongs to session" in html
            assert (database in html) == user.is_superuser
        response = view(request)
        assert response.status_code == 200
        assert b"old_snapshot" in response.content
        assert database.encode() not in response.content
        output = io.StringIO()
        call_command("checkjobs", "--json", stdout=output)
    data = json.loads(output.getvalue())["warnings"][-1]["data"]
    assert data["user"] == connection.settings_dict["USER"]


@on_servers
def test_count_of_jobs_stops_at_the_threshold(monkeypatch):
    count_up_to_limit, counted = db.count_up_to_limit, []

    def record_counts(*args):
        counts = count_up_to_limit(*args)
        counted.extend(counts)
        return counts

    monkeypatch.setattr(db, "count_up_to_limit", record_counts)
    with held_snapshot():
        for task in "abcde":
            finish_jobs(10 * THRESHOLD, task=task)
        assert old_snapshots.find_old_snapshot("default")
    assert sum(counted) == THRESHOLD


@on_sqlite
def test_large_wal_without_a_reader_is_not_reported():
    finish_jobs(500)
    assert os.path.getsize(f"{connection.settings_dict['NAME']}-wal") > 2**15
    assert get_warning() is None


@on_innodb
def test_age_does_not_depend_on_the_time_zone():
    with held_snapshot():
        for zone in ("-11:00", "+11:00"):
            execute(f"SET time_zone = '{zone}'")
            assert 0 <= db.get_oldest_snapshot_holder("default").seconds < 1800
        connection.close()


@on_innodb
def test_idle_read_committed_transaction_holds_no_snapshot():
    with new_connection() as other:
        execute("BEGIN", other)
        execute("SELECT COUNT(*) FROM leasequeue_tally", other)
        # This waits until the later transaction is reported as the oldest holder.
        with held_snapshot() as session:
            assert session != get_session_id(other)


@on_innodb
def test_warning_without_process_privilege(monkeypatch):
    monkeypatch.setattr(old_snapshots, "MIN_FINISHED_JOBS", 200)
    with held_snapshot():
        insert_copies(JobFactory(leased=True), 500, using="default")
        analyze("default")
        with unprivileged_role():
            assert get_warning() is None
        Job.objects.update(
            status="succeeded",
            finished_at=DatabaseNow(3600),
            processing_token=None,
            processing_until=None,
        )
        with unprivileged_role():
            # The entries of jobs that have only just finished may await the next purge.
            assert get_warning() is None
        Job.objects.update(finished_at=DatabaseNow(-3600))
        with unprivileged_role(), transaction.atomic():
            warning = get_warning()
    assert warning.data["holder"] == "unknown"
    assert "transaction" in warning.sentence and "PROCESS" in warning.sentence
    analyze("default")
    with unprivileged_role():
        eventually(lambda: not get_warning(), interval=0.15)


@on_postgresql
def test_age_of_another_roles_session_is_estimated():
    finish_jobs(100, finished_at=DatabaseNow(-9000))
    with held_snapshot() as session:
        finish_jobs(THRESHOLD - 1, finished_at=DatabaseNow(-3600))
        with unprivileged_role():
            assert get_warning() is None
        finish_jobs(1, task="another")
        with unprivileged_role():
            data = get_warning().data
        assert (data["id"], data["state"]) == (session, None)
        assert 3599 <= data["seconds"] < 5400
        minute = db.database_now("default") - timedelta(hours=2)
        Tally.objects.create(minute=minute, succeeded=0, failed=0, cancelled=0)
        with unprivileged_role():
            assert 7000 < get_warning().data["seconds"] < 8900


@on_postgresql
def test_only_writers_in_other_databases_hold_rows():
    port = connection.settings_dict["PORT"]
    with scratch_database(migrated=False, PORT=port), held_snapshot("other"):
        with held_snapshot() as later_session:
            assert get_holder_id() == later_session
        with new_connection("other") as writer:
            execute("BEGIN", writer)
            execute("SELECT PG_CURRENT_XACT_ID()", writer)
            finish_jobs()
            wait_for_warning(get_session_id(writer))


@on_postgresql
def test_writer_is_preferred_to_the_snapshots_that_it_holds_back():
    with new_connection() as reader, new_connection() as writer:
        execute("BEGIN ISOLATION LEVEL REPEATABLE READ", reader)
        session = get_session_id(writer)
        execute("BEGIN", writer)
        execute("SELECT PG_CURRENT_XACT_ID()", writer)
        execute("SELECT 1", reader)
        eventually(lambda: get_holder_id() == session)


@on_postgresql
@skip_with_psycopg2
def test_parallel_vacuum_holds_no_snapshot():
    execute("CREATE TABLE big AS SELECT GENERATE_SERIES(1, 20000) n")
    # Sparse indexes keep the workers busy until the test ends them.
    for _ in range(3):
        execute("CREATE INDEX ON big (n) WITH (fillfactor = 10)")
    execute("DELETE FROM big WHERE n % 2 = 0")
    workers = "SELECT 1 FROM pg_stat_activity WHERE leader_pid > 0 AND backend_xmin IS NOT NULL"
    with new_connection() as other:
        session = get_session_id(other)
        execute(
            "SET min_parallel_index_scan_size = 0; SET vacuum_cost_delay = 10", other
        )
        execute("SET vacuum_cost_limit = 1", other)
        other.connection.pgconn.send_query(b"VACUUM (PARALLEL 2) big")
        try:
            eventually(lambda: execute(workers))
            assert get_holder_id() is None
        finally:
            execute(f"SELECT PG_TERMINATE_BACKEND({session})")
            execute("DROP TABLE big")


@on_postgresql
def test_standbys_usual_delay_is_neither_reported_nor_searched(
    monkeypatch, django_assert_max_num_queries
):
    monkeypatch.setattr(old_snapshots, "MIN_STANDBY_SECONDS", 600)
    [(xid,)] = execute("SELECT PG_CURRENT_XACT_ID()::xid::text")
    standby = db.SnapshotHolder("standby", 1, xid=xid)
    monkeypatch.setattr(db, "get_oldest_snapshot_holder", lambda using: standby)
    finish_jobs(finished_at=DatabaseNow(-10))
    with django_assert_max_num_queries(6):
        assert old_snapshots.find_old_snapshot("default") is None
    finish_jobs(1, finished_at=DatabaseNow(-700))
    assert old_snapshots.find_old_snapshot("default").seconds >= 699


@on_postgresql
def test_caller_in_a_transaction_sees_current_sessions():
    with transaction.atomic(), new_connection() as other:
        assert get_holder_id() != get_session_id(connection)
        execute("BEGIN ISOLATION LEVEL REPEATABLE READ", other)
        session = get_session_id(other)
        eventually(lambda: get_holder_id() == session)


@on_postgresql
@pytest.mark.parametrize(
    ("view", "kind"),
    [("pg_replication_slots", "session"), ("pg_stat_activity", "unknown")],
)
def test_hidden_view_does_not_break_the_callers_transaction(view, kind):
    execute(f"REVOKE SELECT ON {view} FROM PUBLIC")
    try:
        with new_connection() as writer:
            execute("BEGIN", writer)
            execute("SELECT PG_CURRENT_XACT_ID()", writer)
            finish_jobs()
            with unprivileged_role(), transaction.atomic():
                assert get_warning().data["holder"] == kind
                assert Job.objects.count() == THRESHOLD
    finally:
        execute(f"GRANT SELECT ON {view} TO PUBLIC")


@on_postgresql
@pytest.mark.slow
def test_warning_behind_pgbouncer():
    pooler = Pooler(connection.settings_dict["HOST"], connection.settings_dict["PORT"])
    try:
        pooler.start()
        with (
            held_snapshot() as session,
            private_server.override_default_database(
                PORT=str(pooler.port), DISABLE_SERVER_SIDE_CURSORS=True
            ),
        ):
            finish_jobs()
            wait_for_warning(session)
    finally:
        pooler.stop()


@on_postgresql
@pytest.mark.slow
def test_prepared_transaction_standby_and_slot():
    from tests.support.databases.replication import Standby

    with (
        private_server.run_server(max_prepared_transactions="1") as server,
        private_server.use_as_default_database(server),
    ):
        with new_connection() as other:
            execute("BEGIN", other)
            execute("PREPARE TRANSACTION 'it''s 100%'", other)
        finish_jobs()
        execute(wait_for_warning("it's 100%").sentence.rpartition(": ")[2])
        for kind, slot in (("standby", ""), ("slot", "reports")):
            Job.objects.all().delete()
            if slot:
                execute(f"SELECT PG_CREATE_PHYSICAL_REPLICATION_SLOT('{slot}', true)")
            standby = Standby(
                server.program,
                server.port,
                server.port,
                hot_standby_feedback="on",
                max_prepared_transactions="1",
                primary_slot_name=slot,
                wal_receiver_status_interval="1",
            )
            try:
                standby.start()
                with new_connection() as reader:
                    reader.settings_dict["PORT"] = str(standby.port)
                    execute("BEGIN ISOLATION LEVEL REPEATABLE READ", reader)
                    execute("SELECT 1", reader)
                    finish_jobs()
                    warning = eventually(get_warning)
                    assert warning.data["holder"] == kind
                    standby.stop_process()
            finally:
                standby.stop()
        eventually(lambda: not execute("SELECT active FROM pg_replication_slots")[0][0])
        execute(get_warning().sentence.rpartition(": ")[2])
        assert get_warning() is None
