"""The operations work with a schema editor that splits SQL, as django-multitenant's does."""

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader

from django_leasequeue import operations

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL"),
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


@pytest.mark.parametrize("atomic", [True, False])
def test_plpgsql_is_not_split_at_semicolons(atomic):
    class SplittingEditor(connection.SchemaEditorClass):
        def execute(self, sql, params=()):
            for piece in str(sql).split(";"):
                super().execute(piece, params)

    state = MigrationLoader(connection).project_state()

    def collect_sql(editor_class):
        with editor_class(connection, collect_sql=True, atomic=atomic) as editor:
            for operation in operations._SQLOperation.__subclasses__():
                operation().database_forwards("leasequeue", editor, state, state)
                operation().database_backwards("leasequeue", editor, state, state)
        return editor.collected_sql

    assert collect_sql(SplittingEditor) == collect_sql(connection.SchemaEditorClass)
