"""Tests for migrations that run beside a long transaction."""

import contextlib
from importlib import import_module
from types import SimpleNamespace

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection, connections, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState

from django_leasequeue.db.schema import migration_locks
from django_leasequeue.operations import LockRetryMigration
from tests.support.databases.scratch_database import scratch_database
from tests.support.helpers import eventually, in_thread, new_connection
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
VENDOR = connection.vendor
# A migration that waits without a limit of its own fails the test instead of hanging.
SET_TIMEOUT, SHOW_TIMEOUT, SESSION_ID = {
    "postgresql": (
        "SET statement_timeout = '20s'",
        "SHOW lock_timeout",
        "SELECT PG_BACKEND_PID()",
    ),
    "mysql": (
        "SET lock_wait_timeout = 20",
        "SELECT @@lock_wait_timeout",
        "SELECT CONNECTION_ID()",
    ),
    "sqlite": ("PRAGMA busy_timeout = 2000", "PRAGMA busy_timeout", "SELECT 0"),
}[VENDOR]


def only_on(*vendors):
    return pytest.mark.skipif(VENDOR not in vendors, reason=f"Only on {vendors}")


def execute(sql, session=None):
    with (session or connections["other"]).cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


def migrate(name):
    call_command("migrate", "leasequeue", name, database="other", verbosity=0)


def apply(*operations):
    migration = LockRetryMigration("trial", "leasequeue")
    migration.operations = operations
    with connections["other"].schema_editor() as editor:
        migration.apply(ProjectState(), editor)


def write(table, session):
    execute(f"DELETE FROM {table} WHERE id = -1", session)


@pytest.fixture
def report(monkeypatch):
    """Yield a second session on an empty database. A pause of a migration commits it.

    Each pause first calls `report.on_pause()`, and is counted in `report.pauses`.
    """

    def pause(seconds):
        session.pauses += 1
        session.on_pause()
        execute("COMMIT", session)

    monkeypatch.setattr(migration_locks, "_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(migration_locks, "time", SimpleNamespace(sleep=pause))
    with scratch_database(migrated=False), new_connection("other") as session:
        session.pauses, session.on_pause = 0, lambda: None
        execute(SET_TIMEOUT)
        execute(SET_TIMEOUT, session)
        yield session


def hold(table, session):
    execute("BEGIN", session)
    write(table, session)


def test_every_migration_has_the_base_class():
    paths = [*(ROOT / "django_leasequeue").glob("**/migrations/[!_]*.py")]
    assert any("celery" in path.parts for path in paths)
    for path in paths:
        module = import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        assert issubclass(module.Migration, LockRetryMigration), path


def test_sqlmigrate_prints_only_the_changes():
    sql = call_command("sqlmigrate", "leasequeue", "0025")
    assert sql.count("ADD COLUMN") == sql.count("-- Add field") == 2
    assert "timeout" not in sql
    assert "nonce" in call_command("sqlmigrate", "leasequeue", "0025", backwards=True)


def test_migration_names_its_obstacle_and_tries_again(report, capsys, monkeypatch):
    monkeypatch.setattr(migration_locks, "_WAIT_SECONDS", 1)
    migrate("0005")
    timeout = execute(SHOW_TIMEOUT)
    for pauses, target in enumerate(["0006", "0005"], 1):
        hold("leasequeue_job", report)
        migrate(target)
        assert report.pauses == pauses
        assert execute(SHOW_TIMEOUT) == timeout
    printed = capsys.readouterr().err
    assert printed.count("Waiting to change") == 2
    if VENDOR != "sqlite":
        assert "leasequeue_job" in printed
        assert printed.count(f"session {execute(SESSION_ID, report)} ") == 2


@only_on("postgresql")
def test_request_that_ends_during_the_pause_is_not_blamed(report, capsys):
    execute("CREATE TABLE leasequeue_a (id int)")
    with new_connection("other") as dump:
        for session in (report, dump):
            hold("leasequeue_a", session)
        eventually(lambda: execute("SELECT CLOCK_TIMESTAMP() > NOW() + '1 s'", dump))
        report.on_pause = lambda: report.pauses == 2 and execute("COMMIT", dump)
        apply(migrations.RunSQL("ALTER TABLE leasequeue_a ADD x int"))
        printed = capsys.readouterr().err
        assert f"session {execute(SESSION_ID, dump)} " in printed
        assert f"session {execute(SESSION_ID, report)} " not in printed


@only_on("postgresql")
def test_busy_second_table_releases_the_first_and_is_then_locked_first(report):
    def record(run, sql, *args):
        statements.append(sql)
        return run(sql, *args)

    statements, tables = [], ["leasequeue_a", "leasequeue_b"]
    for table in tables:
        execute(f"CREATE TABLE {table} (id int)")
    hold("leasequeue_b", report)
    report.on_pause = lambda: execute("LOCK leasequeue_a NOWAIT", report)
    change = "ALTER TABLE {} ADD wait text DEFAULT CURRENT_SETTING('lock_timeout')"
    execute("INSERT INTO leasequeue_a VALUES (1)")
    with connections["other"].execute_wrapper(record):
        apply(
            migrations.CreateModel("New", [("x", models.IntegerField(db_index=True))]),
            *(migrations.RunSQL(change.format(table)) for table in tables),
        )
    assert report.pauses == 1
    assert 'LOCK TABLE "leasequeue_b"' in statements
    assert execute("SELECT wait FROM leasequeue_a") == "50ms"


@only_on("postgresql", "mysql")
def test_deferred_sql_is_retried(report):
    def defer(apps, editor):
        editor.deferred_sql.append("CREATE INDEX a_id ON leasequeue_a (id)")

    execute("CREATE TABLE leasequeue_a (id int PRIMARY KEY)")
    hold("leasequeue_a", report)
    apply(migrations.RunPython(defer))
    assert report.pauses == 1


@only_on("postgresql")
def test_serialization_failure_is_not_retried_with_the_same_snapshot(report):
    report.on_pause = pytest.fail
    with pytest.raises(OperationalError):
        apply(migrations.RunSQL("DO $$ BEGIN RAISE serialization_failure; END $$"))


@only_on("postgresql")
def test_concurrent_index_build_is_not_cut_short(report, capsys):
    is_old = "SELECT CLOCK_TIMESTAMP() > NOW() + '1 s'"
    has_waited = """SELECT COUNT(*) FROM pg_stat_activity WHERE datname = CURRENT_DATABASE()
        AND wait_event = 'virtualxid' AND query_start < NOW() - INTERVAL '0.3 s'"""
    migrate("0021")
    hold("leasequeue_job", report)
    eventually(lambda: execute(is_old, report))
    with in_thread(lambda: migrate("0022")):
        eventually(lambda: execute(has_waited))
        write("leasequeue_job", connections["other"])
        execute("COMMIT", report)
    assert report.pauses == 0
    assert f"session {execute(SESSION_ID, report)} " in capsys.readouterr().err


@only_on("postgresql")
def test_migration_without_a_transaction_retries_the_statement(report):
    migrate("0035")
    for target in ("0036", "0035"):
        # A reader of this table doesn't hold up the concurrent builds on the job table.
        execute("BEGIN; LOCK leasequeue_expiry IN ACCESS SHARE MODE", report)
        migrate(target)
    assert report.pauses == 2


def test_migration_can_be_repeated_after_ctrl_c(report):
    def interrupt():
        raise KeyboardInterrupt

    # 0009 creates a table before it changes the job table.
    migrate("0008")
    timeout, report.on_pause = execute(SHOW_TIMEOUT), interrupt
    execute("BEGIN", report)
    execute("DELETE FROM leasequeue_job", report)
    with pytest.raises(KeyboardInterrupt):
        migrate("0009")
    assert execute(SHOW_TIMEOUT) == timeout
    execute("COMMIT", report)
    migrate("0009")


@pytest.mark.slow
@only_on("mysql")
def test_every_migration_skips_the_changes_that_it_has_made(report, capsys):
    loader = MigrationExecutor(connections["other"]).loader
    [latest] = loader.graph.leaf_nodes("leasequeue")

    def run_twice(method, state):
        for _ in range(2):
            with connections["other"].schema_editor() as editor:
                new_state = method(state, editor)
        return new_state

    state = ProjectState()
    with contextlib.ExitStack() as reversals:
        for key in loader.graph.forwards_plan(latest):
            migration = loader.graph.nodes[key]
            reversals.callback(run_twice, migration.unapply, state)
            state = run_twice(migration.apply, state)
    assert connections["other"].introspection.table_names() == []
    assert "Skipping a change" in capsys.readouterr().err
