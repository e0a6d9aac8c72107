"""Create the schema of migrations 0001 to 0042 in one step, for a new database.

The underscore hides this module from Django's loader. See private_api/squashed_migration.py.
"""

from typing import Any

from django.db import migrations
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from django_leasequeue.operations import LockRetryMigration

# These migrations stay outside CreateModel, which would build their partial indexes on
# MySQL and MariaDB too. The columns of shares follow the one that 0036 adds, as
# in an upgraded database.
_OUTSIDE_CREATE_MODEL = ("0022_limited_index", "0039_shares", "0040_share_index")


class Migration(LockRetryMigration):
    """A stand-in for the `replaced` migrations, which leaves their rows in django_migrations."""

    def __init__(self, replaced: list[migrations.Migration]) -> None:
        # Django records the last migration by this name, and apply() records the others.
        *self.earlier, last = replaced
        super().__init__(last.name, last.app_label)
        self.operations = _squash_operations(replaced)

    def __str__(self) -> str:
        return "leasequeue.initial_squashed_0042"

    def apply(
        self, project_state: Any, schema_editor: Any, collect_sql: bool = False
    ) -> Any:
        state = super().apply(project_state, schema_editor, collect_sql)
        recorder = MigrationRecorder(schema_editor.connection)
        for migration in self.earlier:
            recorder.record_applied(migration.app_label, migration.name)
        return state


def _squash_operations(replaced: list[migrations.Migration]) -> list[Operation]:
    """Return one CreateModel for each model, and the operations that it can't express."""
    operations_of = {migration.name: migration.operations for migration in replaced}
    # This is cheap, because the state's models are never rendered.
    state = ProjectState()
    for name, operations in operations_of.items():
        if name not in _OUTSIDE_CREATE_MODEL:
            for operation in operations:
                operation.state_forwards("leasequeue", state)
    tables = {model.name: _CreateWholeModel(model) for model in state.models.values()}
    return [
        # Finish Job first, since each change to it renders all related models again.
        tables.pop("Job"),
        tables.pop("Expiry"),  # 0036 also changes this table.
        *operations_of["0002_notify"],
        *operations_of["0004_leave_room"],
        *operations_of["0019_cheaper_checks"],
        *operations_of["0022_limited_index"],
        *operations_of["0036_stamp_changes"],
        *operations_of["0039_shares"],
        *operations_of["0040_share_index"],
        *tables.values(),
        *operations_of["0034_vacuum_sooner"],
    ]


class _CreateWholeModel(migrations.CreateModel):
    """Create a table without deferring its indexes, so that later operations can change them."""

    def __init__(self, model: Any) -> None:
        fields = list(model.fields.items())
        super().__init__(model.name, fields, model.options, model.bases, model.managers)

    def database_forwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        super().database_forwards(app_label, schema_editor, from_state, to_state)
        Migration._run_deferred_sql(schema_editor)
