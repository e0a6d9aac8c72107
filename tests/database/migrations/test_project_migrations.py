"""Tests for a project's migrations that depend on the queue's."""

import sys
from types import ModuleType
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connections, migrations, models
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.signals import pre_migrate

from django_leasequeue import chain
from django_leasequeue.db import transactions
from django_leasequeue.models import Job
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]
EXPORT = ("accounts", "0001_export")
FUTURE = ("leasequeue", "9999_future")


def migrate(*args, database="other"):
    call_command("migrate", *args, database=database, verbosity=0)


def applied():
    return {EXPORT, FUTURE} & {
        *MigrationRecorder(connections["other"]).applied_migrations()
    }


def query(sql):
    with connections["other"].cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall()) if cursor.description else None


@pytest.fixture
def latest():
    [key] = MigrationLoader(None).graph.leaf_nodes("leasequeue")
    return key


@pytest.fixture
def project(latest, monkeypatch, settings, tmp_path):
    """Return a mutable {key: (dependency, operations)} of additional migrations.

    They belong to a future release, and to an app whose label sorts before the queue's.
    """
    app = ModuleType("accounts")
    app.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "accounts", app)
    settings.INSTALLED_APPS = ["accounts", "django_leasequeue"]
    settings.LEASEQUEUE = {"TASK_MODULES": ["tests.tasks"]}
    fields = [("id", models.IntegerField(primary_key=True))]
    added = {
        FUTURE: (latest, []),
        EXPORT: (FUTURE, [migrations.CreateModel("Export", fields)]),
    }
    load_disk = MigrationLoader.load_disk

    def load_with_additions(loader):
        load_disk(loader)
        loader.unmigrated_apps.discard("accounts")
        loader.migrated_apps.add("accounts")
        for (label, name), (dependency, operations) in added.items():
            migration = migrations.Migration(name, label)
            migration.dependencies, migration.operations = [dependency], operations
            loader.disk_migrations[label, name] = migration

    monkeypatch.setattr(MigrationLoader, "load_disk", load_with_additions)
    yield added
    query("DROP TABLE IF EXISTS accounts_export")
    for key in added:
        MigrationRecorder(connections["other"]).record_unapplied(*key)


def backfill(apps, schema_editor):
    jobs = Job.objects.using("other")
    assert jobs.dispatch(add, (1, 2), dedup="a", expires=60).added
    assert not jobs.dispatch(add, (1, 2), dedup="a").added
    jobs.dispatch_many(chain(add.spec(3, 4), add.spec(5, 6)))


BACKFILL = (("leasequeue", "0001_initial"), [migrations.RunPython(backfill)])


def test_data_migration_dispatches_with_a_column_of_a_later_release(project, latest):
    query("ALTER TABLE leasequeue_job RENAME COLUMN nonce TO absent")
    restore = "ALTER TABLE leasequeue_job RENAME COLUMN absent TO nonce"
    project[FUTURE], project[EXPORT] = (latest, [migrations.RunSQL(restore)]), BACKFILL
    try:
        migrate()
    finally:
        if FUTURE not in applied():
            query(restore)
    jobs = Job.objects.using("other").order_by("pk")
    assert [job.args for job in jobs] == [[1, 2], [3, 4], [5, 6]]


def test_later_release_applies_after_a_data_migration(project):
    project[EXPORT] = BACKFILL
    migrate("accounts")
    assert applied() == {EXPORT}
    migrate()
    assert applied() == {EXPORT, FUTURE}


class TestOrder:
    """Django's order is changed only while `migrate` runs."""

    @pytest.fixture(autouse=True)
    def steps(self, project, latest, monkeypatch):
        """Return the keys of the two migrations, in the order in which they are applied."""
        # Don't let a failed test leave a replacement behind.
        monkeypatch.setattr(MigrationGraph, "leaf_nodes", MigrationGraph.leaf_nodes)
        steps = []

        def record(key):
            return migrations.RunPython(
                lambda *_: steps.append(key), migrations.RunPython.noop
            )

        project[FUTURE] = (latest, [record(FUTURE)])
        project[EXPORT] = (("leasequeue", "0001_initial"), [record(EXPORT)])
        return steps

    @staticmethod
    def is_unchanged():
        return MigrationGraph.leaf_nodes.__module__ == MigrationGraph.__module__

    @staticmethod
    def patch_like_another_library(*args):
        inner = MigrationGraph.leaf_nodes
        MigrationGraph.leaf_nodes = mock.create_autospec(inner, side_effect=inner)
        return MigrationGraph.leaf_nodes

    @pytest.mark.parametrize("options", [[], ["--fake"], ["--plan"]])
    def test_order_is_restored(self, options):
        migrate(*options)
        assert self.is_unchanged()

    def test_reversed_migration_gets_the_same_models(self, project):
        seen = []

        def look(apps, schema_editor):
            seen.append({*apps.all_models["leasequeue"]})

        project[EXPORT][1].append(migrations.RunPython(look, look))
        migrate()
        migrate("accounts", "zero")
        forwards, backwards = seen
        assert "schedule" in forwards
        assert backwards == forwards
        assert self.is_unchanged()

    def test_earlier_patch_of_another_library_is_used_and_kept(self, project, steps):
        patch = self.patch_like_another_library()
        call = migrations.RunPython(
            lambda *_: (patch.reset_mock(), MigrationGraph().leaf_nodes("probe"))
        )
        project[EXPORT][1].append(call)
        migrate()
        patch.assert_any_call(mock.ANY, "probe")
        assert steps == [FUTURE, EXPORT]
        assert MigrationGraph.leaf_nodes is patch

    def test_later_patch_of_another_library_is_kept(self, project):
        patches = []
        patch = migrations.RunPython(
            lambda *_: patches.append(self.patch_like_another_library())
        )
        project[EXPORT][1].append(patch)
        migrate()
        assert patches == [MigrationGraph.leaf_nodes]

    def test_flush_keeps_the_patch_of_another_library(self):
        migrate()
        patch = self.patch_like_another_library()
        call_command("flush", database="other", interactive=False)
        assert MigrationGraph.leaf_nodes is patch

    def test_order_is_restored_after_failures(self, project, steps):
        project[FUTURE][1].insert(0, migrations.RunPython(lambda *_: 1 / 0))
        for _ in range(2):
            with pytest.raises(ZeroDivisionError):
                migrate()
        del project[FUTURE][1][0]
        migrate()
        assert steps == [FUTURE, EXPORT]
        assert self.is_unchanged()

    def test_order_survives_a_nested_migrate(self, steps, latest):
        def migrate_default(using, **kwargs):
            if using == "other":
                migrate(*latest, database="default")

        pre_migrate.connect(migrate_default)
        try:
            migrate()
        finally:
            pre_migrate.disconnect(migrate_default)
        assert steps == [FUTURE, EXPORT]
        assert self.is_unchanged()

    def test_run_before_takes_precedence(self, steps, monkeypatch):
        load_disk = MigrationLoader.load_disk

        def load_with_run_before(loader):
            load_disk(loader)
            loader.disk_migrations[EXPORT].run_before = [FUTURE]

        monkeypatch.setattr(MigrationLoader, "load_disk", load_with_run_before)
        migrate()
        assert steps == [EXPORT, FUTURE]


def test_downgrade_keeps_the_rows_of_other_apps(project, latest):
    migrate()
    query("INSERT INTO accounts_export VALUES (7)")
    with pytest.raises(CommandError, match=r"accounts\.0001_export\. To keep"):
        migrate(*latest)
    assert applied() == {EXPORT, FUTURE}
    # Follow the error's advice.
    project[EXPORT] = (("leasequeue", "0001_initial"), project[EXPORT][1])
    migrate(*latest)
    assert applied() == {EXPORT}
    assert query("SELECT id FROM accounts_export") == [(7,)]


@pytest.mark.parametrize("case", ["own app", "fake", "no rows", "test database"])
def test_harmless_or_deliberate_reversal_is_allowed(project, latest, case, monkeypatch):
    migrate()
    if case == "test database":
        # Unlike a project's test runner, this suite keeps the configured name.
        monkeypatch.setitem(transactions._database_names_at_startup, "other", "real")
        transactions.save_original_database_settings()  # as overriding INSTALLED_APPS does
    if case != "no rows":
        query("INSERT INTO accounts_export VALUES (7)")
    arguments = {"own app": ["accounts", "zero"], "fake": [*latest, "--fake"]}
    migrate(*arguments.get(case, latest))
    assert EXPORT not in applied()
