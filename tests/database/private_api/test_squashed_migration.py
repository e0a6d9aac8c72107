"""Tests for the hooks in Django's migration graph and executor."""

import pytest
from django.db import connections
from django.db.migrations.executor import MigrationExecutor

from tests.support.databases.scratch_database import scratch_database


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_squashed_migration_is_only_a_shortcut():
    def migrate(name):
        executor = MigrationExecutor(connections["other"], record)
        assert squashed not in executor.loader.graph.nodes
        executor.migrate([("leasequeue", name)], fake=True)
        return executor.recorder.applied_migrations()

    def record(action, migration=None, fake=False):
        if action == "apply_start":
            started.append((migration.app_label, migration.name))

    squashed, started = ("leasequeue", "initial_squashed_0042"), []
    with scratch_database(migrated=False):
        assert squashed in migrate("0042_worker_idle_seconds")
        assert started == [squashed]
        assert squashed not in migrate("0041_step_details")
