"""Tests for the fillfactor and autovacuum settings on PostgreSQL."""

import pytest
from django.db import connection, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.writer import MigrationWriter

from django_leasequeue.models import Job
from django_leasequeue.operations import LeaveRoom, VacuumSooner
from tests.support.helpers import new_connection

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]


SCALE_FACTOR = "autovacuum_vacuum_scale_factor"
on_postgresql = pytest.mark.skipif(
    connection.vendor != "postgresql", reason="Only PostgreSQL has autovacuum"
)


def get_table_options(prefix="fillfactor", table=Job._meta.db_table):
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT reloptions FROM pg_class WHERE oid = %s::regclass",
            [table],
        )
        options = cursor.fetchone()[0] or []
    return [option for option in options if option.startswith(prefix)] or None


def run_operation(direction, operation=LeaveRoom):
    state = MigrationExecutor(connection).loader.project_state()
    with connection.schema_editor() as editor:
        getattr(operation(), direction)("leasequeue", editor, state, state)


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


@on_postgresql
def test_migration_sets_the_scale_factor():
    for name in ("job", "expiry", "groupwait", "waitingjob"):
        options = get_table_options(SCALE_FACTOR, f"leasequeue_{name}")
        assert options == [f"{SCALE_FACTOR}=0.02"]


@on_postgresql
def test_scale_factor_changes_beside_an_open_write():
    with new_connection() as worker, worker.cursor() as cursor, transaction.atomic():
        cursor.execute("BEGIN")
        cursor.execute("DELETE FROM leasequeue_job")
        connection.cursor().execute("SET LOCAL lock_timeout = '20s'")
        run_operation("database_backwards", VacuumSooner)
        assert get_table_options(SCALE_FACTOR) is None
        run_operation("database_forwards", VacuumSooner)
        assert get_table_options(SCALE_FACTOR) == [f"{SCALE_FACTOR}=0.02"]


@on_postgresql
@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        (
            f"ALTER TABLE leasequeue_job SET ({SCALE_FACTOR} = 0.5)",
            [f"{SCALE_FACTOR}=0.5"],
        ),
        # This predefined role doesn't own the table.
        ("SET LOCAL ROLE pg_read_all_data", None),
    ],
)
def test_scale_factor_is_left_alone(statement, expected):
    with transaction.atomic():
        run_operation("database_backwards", VacuumSooner)
        connection.cursor().execute(statement)
        for direction in ("database_forwards", "database_backwards"):
            run_operation(direction, VacuumSooner)
            assert get_table_options(SCALE_FACTOR) == expected
        transaction.set_rollback(True)


@pytest.mark.skipif(
    connection.vendor == "postgresql", reason="The operation runs SQL on PostgreSQL"
)
@pytest.mark.parametrize("operation", [LeaveRoom(), VacuumSooner()])
def test_no_sql_on_other_databases(operation):
    state = MigrationExecutor(connection).loader.project_state()
    editor = connection.schema_editor(collect_sql=True)
    for direction in (operation.database_forwards, operation.database_backwards):
        direction("leasequeue", editor, state, state)
    assert editor.collected_sql == []


def test_operation_is_serializable_for_squashed_migrations():
    text, imports = MigrationWriter.serialize(LeaveRoom())
    assert "".join(text.split()) == "django_leasequeue.operations.LeaveRoom()"
    assert imports == {"import django_leasequeue.operations"}
    assert LeaveRoom().describe() and LeaveRoom().migration_name_fragment
