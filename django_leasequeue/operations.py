"""Migration operations for the job table, and the base class of the queue's migrations."""

from array import array
from typing import Any

from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import AddIndex, Migration
from django.db.migrations.operations.base import Operation
from django.db.models import F, Window
from django.db.models.functions import RowNumber

from django_leasequeue import db
from django_leasequeue.db.schema.definitions import keep_index_drops_in_schema
from django_leasequeue.db.schema.migration_locks import (
    MigrationLockWaiter,
    with_short_waits,
)

# Rows per UPDATE statement, kept small so that each statement finishes quickly.
_BATCH_SIZE = 500


class LockRetryMigration(Migration):
    """A migration that waits only briefly for a lock, lets other queries run, and tries again."""

    def apply(
        self, project_state: Any, schema_editor: Any, collect_sql: bool = False
    ) -> Any:
        if collect_sql:
            return super().apply(project_state, schema_editor, collect_sql)
        return self._run(super().apply, project_state, schema_editor, backwards=False)

    def unapply(
        self, project_state: Any, schema_editor: Any, collect_sql: bool = False
    ) -> Any:
        if collect_sql:
            return super().unapply(project_state, schema_editor, collect_sql)
        return self._run(super().unapply, project_state, schema_editor, backwards=True)

    def _run(self, method: Any, state: Any, editor: Any, backwards: bool) -> Any:
        keep_index_drops_in_schema(editor, "leasequeue_job")
        editor.leasequeue_has_waiter = True
        deferred_before = list(editor.deferred_sql)

        def migrate() -> Any:
            editor.deferred_sql = list(deferred_before)
            new_state = method(state.clone(), editor)
            # The editor would run these statements on exit, with no limit on their waits.
            while editor.deferred_sql:
                editor.execute(editor.deferred_sql.pop(0), None)
            return new_state

        return MigrationLockWaiter(editor.connection, backwards).run(migrate)


class _JobTableOperation(Operation):
    """Base class for operations on the job table that don't change Django's model state.

    `model` is the job model, as "app_label.name".
    """

    reversible = True
    # Subclasses replace Django's property with a string.
    migration_name_fragment: Any
    _description: str

    def __init__(self, model: str = "leasequeue.job") -> None:
        self.model = model

    def describe(self) -> str:
        return self._description.format(model=self.model)

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Do nothing, because the model's fields don't change."""


class LatestKeepsDedupId(_JobTableOperation):
    """Remove duplicate dedup ids, so that the unique constraint can be added.

    If several jobs in a queue have the same dedup id, the one with the highest primary
    key keeps it. For the others, the id moves to `released_dedup_id`. Nothing else
    changes and no rows are deleted, so all jobs still run. Put this operation before
    the AddConstraint::

        class Migration(migrations.Migration):
            atomic = False  # each batch of 500 rows is committed separately
            operations = [
                LatestKeepsDedupId(),
                migrations.AddConstraint("job", models.UniqueConstraint(...)),
            ]

    The operation is idempotent and safe to interrupt. If older code dispatches another
    duplicate in the meantime, AddConstraint fails; run the migration again. The
    operation scans the table once in the database, and uses 8 bytes of memory per
    released id.

    `model` is the job model, as "app_label.name". Reversing the migration doesn't
    restore the ids.
    """

    reduces_to_sql = False
    migration_name_fragment = "latest_keeps_dedup_id"
    _description = "Keep each dedup id only on the latest {model} that has it"

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Clear each duplicated dedup id on all jobs except the newest one that has it."""
        model = from_state.apps.get_model(self.model)
        alias = schema_editor.connection.alias
        if not self.allow_migrate_model(alias, model):
            return
        rows = model._base_manager.using(alias).filter(dedup_id__isnull=False)
        # Compare values exactly, as the constraint will. The columns may still have a
        # different collation at this point.
        row_number = Window(
            RowNumber(),
            partition_by=[
                db.BinaryCollatedText("queue"),
                db.BinaryCollatedText("dedup_id"),
            ],
            order_by=F("pk").desc(),
        )
        duplicates = rows.annotate(place=row_number).filter(place__gt=1).order_by("pk")
        duplicate_ids = array("q", duplicates.values_list("pk", flat=True))
        for start in range(0, len(duplicate_ids), _BATCH_SIZE):
            # The order of the arguments matters. MySQL evaluates assignments from left
            # to right, so clearing `dedup_id` first would copy a NULL.
            db.filter_by_ids(rows, duplicate_ids[start : start + _BATCH_SIZE]).update(
                released_dedup_id=F("dedup_id"), dedup_id=None
            )

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Do nothing, because the cleared dedup ids don't need to be restored."""


class _SQLOperation(_JobTableOperation):
    """Base class for operations that run database-specific SQL, which may be empty."""

    reduces_to_sql = True
    # Functions that take (connection, table) and return the SQL statements to run.
    _build_forwards_sql: Any
    _build_backwards_sql: Any

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        self._execute_sql(schema_editor, from_state, type(self)._build_forwards_sql)

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        self._execute_sql(schema_editor, from_state, type(self)._build_backwards_sql)

    def _execute_sql(
        self, schema_editor: Any, state: Any, build_statements: Any
    ) -> None:
        model = state.apps.get_model(self.model)
        connection = schema_editor.connection
        if not self.allow_migrate_model(connection.alias, model):
            return
        statements = build_statements(connection, model._meta.db_table)
        # A project's own migration and the output of sqlmigrate run without a waiter.
        has_waiter = hasattr(schema_editor, "leasequeue_has_waiter")
        if not has_waiter and not connection.in_atomic_block:
            statements = with_short_waits(connection, statements)
        for statement in statements:
            if ";" in statement:
                # django-multitenant's editor would split a PL/pgSQL body at each semicolon.
                BaseDatabaseSchemaEditor.execute(schema_editor, statement)
            else:
                schema_editor.execute(statement)


def _create_triggers_sql(connection: Any, table: str) -> list[str]:
    return [
        *db.create_notify_triggers_sql(connection, table),
        *db.recompile_stamp_function_sql(connection, table),
    ]


class NotifyWorkers(_SQLOperation):
    """Create the PostgreSQL triggers that notify workers of new jobs.

    This does nothing on other databases. The triggers refer to the columns `status`,
    `run_at` and `blocked`, so a later migration that drops one of them or changes its
    type must remove the triggers first and recreate them afterwards::

        operations = [ForgetWorkers(), migrations.AlterField(...), NotifyWorkers()]

    The operation is idempotent. `model` is the job model, as "app_label.name".
    """

    _build_forwards_sql = _create_triggers_sql
    _build_backwards_sql = db.drop_notify_triggers_sql
    migration_name_fragment = "notify_workers"
    _description = "Create the PostgreSQL NOTIFY trigger on {model}"


class ForgetWorkers(NotifyWorkers):
    """Drop the triggers that NotifyWorkers creates."""

    _build_forwards_sql = db.drop_notify_triggers_sql
    _build_backwards_sql = _create_triggers_sql
    migration_name_fragment = "forget_workers"
    _description = "Drop the PostgreSQL NOTIFY trigger on {model}"


class UpdateNotifyTriggers(_SQLOperation):
    """Replace the PostgreSQL NOTIFY triggers with their current version.

    Reversing the operation keeps them, since every release understands their notifications.
    """

    _build_forwards_sql = _build_backwards_sql = db.create_notify_triggers_sql
    migration_name_fragment = "update_notify_triggers"
    _description = "Update the PostgreSQL NOTIFY trigger on {model}"


class StampChanges(_SQLOperation):
    """Make PostgreSQL record which transaction last moved each job.

    See db/snapshots/stamps.py.

    This does nothing on other databases. In a migration with `atomic = False`, the
    indexes are built without blocking writes. The operation is idempotent. `model` is
    the job model, as "app_label.name".
    """

    _build_forwards_sql = db.create_stamps_sql
    _build_backwards_sql = db.drop_stamps_sql
    migration_name_fragment = "stamp_changes"
    _description = "Create the PostgreSQL trigger that stamps changes to {model}"


class IndexTokens(_SQLOperation):
    """Rebuild PostgreSQL's index on the claim token.

    See db/schema/token_index.py.

    This does nothing on other databases. In a migration with `atomic = False`, no writes
    are blocked. The operation is idempotent.
    """

    _build_forwards_sql = db.index_tokens_sql
    _build_backwards_sql = db.restore_token_index_sql
    migration_name_fragment = "index_tokens"
    _description = "Rebuild the PostgreSQL index on the claim token of {model}"


class IndexShares(_SQLOperation):
    """Add the shares to the index on the claim token on MySQL and MariaDB.

    This does nothing on other databases. Jobs can be written while the index is built.
    See db/queries/shares.py. The operation is idempotent.
    """

    _build_forwards_sql = db.index_shares_sql
    _build_backwards_sql = db.unindex_shares_sql
    migration_name_fragment = "index_shares"
    _description = "Add the shares to the MySQL index on the claim token of {model}"


class LeaveRoom(_SQLOperation):
    """Lower the job table's fillfactor on PostgreSQL, and do nothing on other databases.

    This leaves free space in each page for the new row versions that workers write.
    Existing rows aren't rewritten, and no queries are blocked. If your project has set
    its own fillfactor, set it again afterwards. The operation is idempotent. `model` is
    the job model, as "app_label.name".
    """

    _build_forwards_sql = db.set_storage_parameters_sql
    _build_backwards_sql = db.reset_storage_parameters_sql
    migration_name_fragment = "leave_room"
    _description = "Lower the PostgreSQL fillfactor of {model}"


class VacuumSooner(_SQLOperation):
    """Lower a table's autovacuum scale factor on PostgreSQL, and do nothing elsewhere.

    A value that your project has set on the table is kept, and no queries are blocked.
    The operation is idempotent. `model` is the table's model, as "app_label.name".
    """

    _build_forwards_sql = db.set_autovacuum_sql
    _build_backwards_sql = db.reset_autovacuum_sql
    migration_name_fragment = "vacuum_sooner"
    _description = "Lower the PostgreSQL autovacuum scale factor of {model}"


class AddPartialIndex(AddIndex):
    """Add an index only on databases that support partial indexes (not MySQL or MariaDB).

    In a migration with `atomic = False`, PostgreSQL builds the index without blocking
    writes.
    """

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        model = to_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            db.add_partial_index(schema_editor, model, self.index)

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        model = from_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            db.drop_partial_index(schema_editor, model, self.index)
