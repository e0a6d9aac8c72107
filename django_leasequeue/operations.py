"""Operations for migrations of the job table."""

from array import array
from typing import Any

from django.db.migrations import AddIndex
from django.db.migrations.operations.base import Operation
from django.db.models import F, Window
from django.db.models.functions import RowNumber

from django_leasequeue import db

# Rows in one update, which is to be short.
ROWS = 500


class _OfJobs(Operation):
    """Base of these operations. What they do is not in Django's state of the models.

    `model`: the job model, as "app_label.name".
    """

    reversible = True
    _name: str

    def __init__(self, model: str = "leasequeue.job") -> None:
        self.model = model

    @property
    def migration_name_fragment(self) -> str:
        """Return what makemigrations calls a migration of this operation."""
        return self._name

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Do nothing: the columns stay as they are."""


class LatestKeepsDedupId(_OfJobs):
    """Let the latest job of each dedup id keep it, so that the unique constraint can be made.

    Where several jobs of one queue have one id, all but the one with the largest primary key
    lose the id, which moves to `released_dedup_id`. Nothing else changes and no row is
    removed, so that they are run as they would have been. Put it before the AddConstraint:

        class Migration(migrations.Migration):
            atomic = False  # each 500 rows are stored on their own
            operations = [
                LatestKeepsDedupId(),
                migrations.AddConstraint("job", models.UniqueConstraint(...)),
            ]

    It may be interrupted and run again, and run twice. A dispatch by code that does not know
    the constraint may add another job of an id meanwhile: then AddConstraint fails, and the
    migration is run again. It reads the table once, in the database, and keeps 8 bytes for
    each id that is lost.

    `model`: the job model, as "app_label.name". Reversing the migration does not restore the
    ids.
    """

    reduces_to_sql = False
    _name = "latest_keeps_dedup_id"

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Take the dedup ids from all jobs but the latest of each."""
        model = from_state.apps.get_model(self.model)
        alias = schema_editor.connection.alias
        if not self.allow_migrate_model(alias, model):
            return
        rows = model._base_manager.using(alias).filter(dedup_id__isnull=False)
        # Compared as the constraint will compare: the column may still have another collation.
        place = Window(
            RowNumber(),
            partition_by=[db.Exactly("queue"), db.Exactly("dedup_id")],
            order_by=F("pk").desc(),
        )
        earlier = rows.annotate(place=place).filter(place__gt=1).order_by("pk")
        found = array("q", earlier.values_list("pk", flat=True))
        for start in range(0, len(found), ROWS):
            # In this order: MySQL assigns from left to right and would copy the null.
            db.with_ids(rows, found[start : start + ROWS]).update(
                released_dedup_id=F("dedup_id"), dedup_id=None
            )

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Do nothing: without the constraint the ids may stay where they are."""

    def describe(self) -> str:
        return f"Keep each dedup id only on the latest {self.model} that has it"


class _Statements(_OfJobs):
    """Base of operations that run a few statements, or none where the database needs none."""

    reduces_to_sql = True
    # (connection, table) -> the statements, and those that undo them
    _doing: Any
    _undoing: Any

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Run the statements."""
        self._run(schema_editor, from_state, type(self)._doing)

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Undo what they did."""
        self._run(schema_editor, from_state, type(self)._undoing)

    def _run(self, schema_editor: Any, state: Any, statements: Any) -> None:
        model = state.apps.get_model(self.model)
        connection = schema_editor.connection
        if self.allow_migrate_model(connection.alias, model):
            for statement in statements(connection, model._meta.db_table):
                schema_editor.execute(statement)


class NotifyWorkers(_Statements):
    """Have PostgreSQL tell workers of new jobs, by triggers; on other databases do nothing.

    The triggers name the columns `status`, `run_at` and `blocked`. So a later migration that
    alters the type of one, or drops it, has to remove them before and make them again after it:

        operations = [ForgetWorkers(), migrations.AlterField(...), NotifyWorkers()]

    It may be run twice. `model`: the job model, as "app_label.name".
    """

    _doing, _undoing = db.notify_statements, db.no_notify_statements
    _name = "notify_workers"

    def describe(self) -> str:
        return f"Create the PostgreSQL NOTIFY trigger on {self.model}"


class ForgetWorkers(NotifyWorkers):
    """The opposite of NotifyWorkers: remove the triggers."""

    _doing, _undoing = db.no_notify_statements, db.notify_statements
    _name = "forget_workers"

    def describe(self) -> str:
        return f"Drop the PostgreSQL NOTIFY trigger on {self.model}"


class LeaveRoom(_Statements):
    """Have PostgreSQL leave room in each page for the new row versions of claims and settles.

    On other databases it does nothing. Existing rows stay as they are, and no query has to wait
    for it. If your project has set its own fillfactor, set it again afterwards. It may be run
    twice. `model`: the job model, as "app_label.name".
    """

    _doing, _undoing = db.storage_statements, db.usual_storage_statements
    _name = "leave_room"

    def describe(self) -> str:
        return f"Lower the PostgreSQL fillfactor of {self.model}"


class AddPartialIndex(AddIndex):
    """Add an index on databases that have partial ones, and none on MySQL and MariaDB.

    In a migration with `atomic = False`, PostgreSQL builds it while jobs are written.
    """

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Make the index."""
        model = to_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            db.add_partial_index(schema_editor, model, self.index)

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        """Drop the index."""
        model = from_state.apps.get_model(app_label, self.model_name)
        if self.allow_migrate_model(schema_editor.connection.alias, model):
            db.drop_partial_index(schema_editor, self.index)
