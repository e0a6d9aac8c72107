"""Tests that migrations spare other schemas, and that the check restores what is missing."""

import re

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection, connections
from django.db.migrations.recorder import MigrationRecorder

from django_leasequeue.checks.tables import check_tables
from tests.support.databases.scratch_database import scratch_database
from tests.support.helpers import eventually, in_thread, new_connection

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
postgresql_only = pytest.mark.skipif(
    connection.vendor != "postgresql", reason="PostgreSQL only"
)

# Selects the statement that drops each object, and the object's definition.
OBJECTS_SQL = {
    "postgresql": """
        SELECT COALESCE('ALTER TABLE ' || tablename || ' DROP CONSTRAINT ' || conname,
            'DROP INDEX ' || indexname), indexdef
        FROM pg_indexes LEFT JOIN pg_constraint ON conname = indexname
        WHERE schemaname = CURRENT_SCHEMA() AND indexname NOT LIKE '%pkey'
        UNION SELECT 'DROP TRIGGER ' || tgname || ' ON ' || tgrelid::regclass,
            CONCAT(PG_GET_TRIGGERDEF(oid), tgenabled) FROM pg_trigger
        UNION SELECT 'DROP FUNCTION ' || proname || ' CASCADE', prosrc FROM pg_proc
        WHERE proname LIKE 'leasequeue%'
    """,
    "mysql": """
        SELECT CONCAT('DROP INDEX ', index_name, ' ON ', table_name),
            GROUP_CONCAT(column_name, collation, non_unique ORDER BY seq_in_index)
        FROM information_schema.statistics
        WHERE table_schema = DATABASE() AND index_name <> 'PRIMARY' GROUP BY table_name, index_name
    """,
    "sqlite": "SELECT 'DROP INDEX ' || name, sql FROM sqlite_master WHERE sql LIKE '% INDEX %'",
}[connection.vendor]
# Any change to an object gives its catalog row a new xmin.
PUBLIC_VERSIONS_SQL = """
    SELECT relname, xmin::text FROM pg_class WHERE relnamespace = 'public'::regnamespace
    UNION SELECT proname, xmin::text FROM pg_proc WHERE pronamespace = 'public'::regnamespace
    UNION SELECT tgname, t.xmin::text FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid
    WHERE relnamespace = 'public'::regnamespace
"""


@pytest.fixture
def scratch():
    with scratch_database():
        yield


def execute(sql):
    with connections["other"].cursor() as cursor:
        cursor.execute(sql)
        return set(cursor.fetchall()) if cursor.description else None


def check():
    return list(check_tables("other", []))


def repair():
    """Run the SQL of all warnings, and return their number."""
    warnings = check()
    for warning in warnings:
        assert warning.id == "leasequeue.W129"
        assert not warning.is_serious()
        statement = ""
        for line in warning.hint.splitlines(keepends=True):
            statement += line
            unquoted = re.sub(r"(?s)(\$\w*\$).*?\1", "", statement)
            if line.rstrip().endswith(";") and "$" not in unquoted:
                execute(statement)
                statement = ""
    return len(warnings)


def migrate(*target):
    call_command("migrate", "leasequeue", *target, database="other", verbosity=0)


def test_w129_all_objects_are_restored_together(scratch):
    assert check() == []
    before = execute(OBJECTS_SQL)
    assert len(before) > 20
    for drop, _ in sorted(before, reverse=True):
        execute(drop)
    repair()
    assert execute(OBJECTS_SQL) == before
    if connection.vendor == "postgresql":
        execute("ALTER TABLE leasequeue_job DISABLE TRIGGER USER")
        execute(
            "UPDATE pg_index SET indisvalid = FALSE "
            "WHERE indexrelid::regclass::text ~ '^leasequeue_(claim|token|tick)'"
        )
        assert repair() == 7
        assert execute(OBJECTS_SQL) == before
    assert check() == []

    migrate("0039")
    assert [warning.id for warning in check()] == ["leasequeue.W111"]


def test_check_works_with_a_custom_schema_editor(monkeypatch):
    # The templates of django-pg-zero-downtime-migrations aren't strings either.
    class Editor(connection.SchemaEditorClass):
        sql_create_index = object()

    monkeypatch.setattr(connections["other"], "SchemaEditorClass", Editor)
    assert check() == []


@postgresql_only
def test_trigger_is_restored_beside_a_long_transaction_if_needed(
    scratch, settings, monkeypatch
):
    is_pausing = """SELECT pid FROM pg_stat_activity
        WHERE datname = CURRENT_DATABASE() AND wait_event = 'PgSleep'"""
    monkeypatch.setattr(
        "django_leasequeue.db.schema.migration_locks._WAIT_SECONDS", 0.1
    )
    execute("DROP FUNCTION leasequeue_notify CASCADE")
    settings.LEASEQUEUE = {"NOTIFY": False}
    assert check() == []
    settings.LEASEQUEUE = {}
    with new_connection("other") as session, session.cursor() as report:
        report.execute("BEGIN; DELETE FROM leasequeue_job")
        with in_thread(repair):
            try:
                eventually(lambda: execute(is_pausing))
                execute("DELETE FROM leasequeue_job")
            finally:
                report.execute("COMMIT")
    assert check() == []


@pytest.mark.slow
@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB only")
def test_repair_gives_up_behind_a_long_transaction(scratch):
    execute("DROP INDEX leasequeue_token ON leasequeue_job")
    [warning] = check()
    *settings, first_change, _ = warning.hint.splitlines()
    for sql in ["SET lock_wait_timeout = 5", *settings]:
        execute(sql)
    with new_connection("other") as session, session.cursor() as report:
        report.execute("BEGIN")
        report.execute("SELECT 1 FROM leasequeue_job")
        with pytest.raises(OperationalError, match="Lock wait timeout"):
            execute(first_change)
    assert execute("SELECT @@lock_wait_timeout") == {(2,)}


@pytest.mark.slow
def test_each_object_is_restored_alone(scratch):
    before = execute(OBJECTS_SQL)
    for drop, _ in before:
        execute(drop)
        assert repair() == (2 if "leasequeue_notify" in drop else 1), drop
        assert execute(OBJECTS_SQL) == before


@postgresql_only
@pytest.mark.slow
def test_database_without_migrations_needs_no_triggers(scratch):
    execute("DROP FUNCTION leasequeue_notify CASCADE")
    MigrationRecorder(connections["other"]).flush()
    assert check() == []


@postgresql_only
def test_migrations_spare_another_schema_on_the_search_path(scratch):
    before = execute(PUBLIC_VERSIONS_SQL)
    drops = [
        drop
        for drop, _ in execute(OBJECTS_SQL)
        if drop.startswith(("DROP INDEX", "DROP FUNCTION"))
    ]
    execute('CREATE SCHEMA "Tenant-2"')
    name = connections["other"].settings_dict["NAME"]
    execute(f'ALTER DATABASE "{name}" SET search_path = "Tenant-2", public')
    connections["other"].close()
    execute(
        "CREATE TABLE django_migrations (LIKE public.django_migrations INCLUDING ALL)"
    )
    migrate()
    assert execute(PUBLIC_VERSIONS_SQL) == before
    assert check() == []
    # Without the schema's own objects, their names refer to those in "public".
    for drop in drops:
        execute(drop)
    assert repair() == len(drops) + 1
    for drop in drops:
        execute(drop)
    migrate("zero")
    assert execute(PUBLIC_VERSIONS_SQL) == before
