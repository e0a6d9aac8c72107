"""Tests for the job table's fillfactor on PostgreSQL. Other databases are left unchanged."""

import pytest
from django.db import connection
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.writer import MigrationWriter

from django_leasequeue.models import Job
from django_leasequeue.operations import LeaveRoom

pytestmark = pytest.mark.django_db(transaction=True)


def get_table_options():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT reloptions FROM pg_class WHERE oid = %s::regclass",
            [Job._meta.db_table],
        )
        return cursor.fetchone()[0]


def run_operation(direction):
    state = MigrationExecutor(connection).loader.project_state()
    with connection.schema_editor() as editor:
        getattr(LeaveRoom(), direction)("leasequeue", editor, state, state)


@pytest.mark.skipif(
    connection.vendor != "postgresql", reason="Only PostgreSQL has a fillfactor"
)
def test_fillfactor_is_set_and_reversible():
    """Pages keep free space for the UPDATEs of a claim and a settle. The operation is
    idempotent.
    """
    assert get_table_options() == ["fillfactor=50"]
    for direction, expected in [
        ("database_forwards", ["fillfactor=50"]),
        ("database_backwards", None),
        ("database_backwards", None),
        ("database_forwards", ["fillfactor=50"]),
    ]:
        run_operation(direction)
        assert get_table_options() == expected


@pytest.mark.skipif(
    connection.vendor == "postgresql", reason="The operation runs SQL on PostgreSQL"
)
def test_no_sql_on_other_databases():
    state = MigrationExecutor(connection).loader.project_state()
    editor = connection.schema_editor(collect_sql=True)
    for direction in (LeaveRoom().database_forwards, LeaveRoom().database_backwards):
        direction("leasequeue", editor, state, state)
    assert editor.collected_sql == []


def test_operation_is_serializable_for_squashed_migrations():
    text, imports = MigrationWriter.serialize(LeaveRoom())
    assert "".join(text.split()) == "django_leasequeue.operations.LeaveRoom()"
    assert imports == {"import django_leasequeue.operations"}
    assert LeaveRoom().describe() and LeaveRoom().migration_name_fragment
