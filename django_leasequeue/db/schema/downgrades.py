"""Keep a downgrade of the queue's tables from destroying the data of other apps."""

from collections.abc import Sequence
from typing import Any

from django.apps import AppConfig
from django.core.management import CommandError
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation

from django_leasequeue.db.transactions import is_same_database_in_subprocess


def guard_other_apps(
    sender: AppConfig,
    using: str,
    plan: Sequence[tuple[Migration, bool]] | None = None,
    **kwargs: Any,
) -> None:
    """Receive pre_migrate, and guard a downgrade that would unapply other apps' migrations."""
    unapplied = [migration for migration, backwards in plan or () if backwards]
    # The app that the user asked to reverse comes last.
    if not unapplied or unapplied[-1].app_label != sender.label:
        return
    others = [each for each in unapplied if each.app_label != sender.label]
    is_test_database = not is_same_database_in_subprocess(connections[using])
    if others and not is_test_database:
        # The signal doesn't reveal --fake, which is harmless and skips all operations.
        # Operations are reversed from last to first, so this one precedes any change.
        guard = _RefuseIfAppsHaveRows(others, kwargs["apps"])
        first: Any = unapplied[0]
        first.operations = [*first.operations, guard]


class _RefuseIfAppsHaveRows(Operation):
    """An operation that can't be reversed while the apps of `migrations` have data."""

    def __init__(self, migrations: list[Migration], apps: Any) -> None:
        self.migrations, self.apps = migrations, apps

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Do nothing, because no model changes."""

    def database_backwards(
        self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any
    ) -> None:
        labels = {migration.app_label for migration in self.migrations}
        using = schema_editor.connection.alias
        if any(
            model._base_manager.using(using).exists()
            for model in self.apps.get_models()
            if model._meta.app_label in labels
            and self.allow_migrate_model(using, model)
        ):
            raise CommandError(
                "Nothing was unapplied. These migrations depend on the queue's, so Django "
                "would reverse them too, and drop the tables and columns that they added: "
                f"{', '.join(map(str, reversed(self.migrations)))}. To keep your data, make "
                "their `dependencies` name a migration of 'leasequeue' that stays applied; "
                "'0001_initial' is enough for a foreign key to Job. To reverse them on "
                "purpose, first run 'manage.py migrate APP MIGRATION' for their own app. "
                "To remove the queue and keep your data, see 'Removing the app' on the "
                "manual's page 'Upgrading'."
            )
