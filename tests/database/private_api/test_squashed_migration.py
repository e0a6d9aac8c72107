"""Tests for the hook in Django's migration executor."""

import pytest
from django.db import connections
from django.db.migrations.executor import MigrationExecutor

from tests.support.databases.scratch_database import scratch_database


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_squashed_migration_is_only_a_shortcut():
    def record(action, migration=None, fake=False):
        if action == "apply_start":
            started.append(str(migration))

    started = []
    with scratch_database(migrated=False):
        executor = MigrationExecutor(connections["other"], record)
        target = ("leasequeue", "0042_worker_idle_seconds")
        executor.migrate([target])
        assert started == ["leasequeue.initial_squashed_0042"]
        recorded = list(executor.recorder.applied_migrations())
        assert sorted(recorded) == executor.loader.graph.forwards_plan(target)
