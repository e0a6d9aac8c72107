"""Tests for the squashed migration, which a new database gets instead of 0001 to 0042."""

import re
import shutil
import sys
from importlib import import_module
from io import StringIO
from types import ModuleType

import pytest
from django.core.management import call_command
from django.db import connections, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from django_leasequeue.worker.connections.database_outage import (
    get_unapplied_migrations,
)
from tests.support.databases.catalog import read_catalog
from tests.support.databases.scratch_database import scratch_database
from tests.support.processes import ROOT

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
APP, SQUASHED = "leasequeue", "initial_squashed_0042"
NUMBERED = sorted(f.stem for f in ROOT.glob("django_leasequeue/migrations/0*.py"))
REPLACED, LATER = NUMBERED[:42], NUMBERED[42:]


def run(*args, **options):
    call_command(*args, **options, stdout=(output := StringIO()))
    return output.getvalue()


def migrate(*args):
    """Run migrate, and return the names of the migrations that it applied or reversed."""
    return re.findall(r"pplying \w+\.(\w+)", run("migrate", *args, database="other"))


def recorded_names():
    records = MigrationRecorder(connections["other"]).migration_qs.filter(app=APP)
    return sorted(record.name for record in records)


def catalog():
    return read_catalog(connections["other"])


@pytest.fixture
def empty_database():
    with scratch_database(migrated=False):
        yield


@pytest.fixture
def own_migration(empty_database, monkeypatch, settings, tmp_path):
    """Return the only migration of a project's app, which is named "own"."""
    app = ModuleType("accounts")
    app.__path__ = [str(tmp_path)]
    monkeypatch.setitem(sys.modules, "accounts", app)
    settings.INSTALLED_APPS = ["accounts", "django_leasequeue"]
    migration = migrations.Migration("own", "accounts")
    load_disk = MigrationLoader.load_disk

    def load_with_addition(loader):
        load_disk(loader)
        loader.unmigrated_apps.discard("accounts")
        loader.migrated_apps.add("accounts")
        loader.disk_migrations["accounts", "own"] = migration

    monkeypatch.setattr(MigrationLoader, "load_disk", load_with_addition)
    return migration


def test_both_ways_give_the_same_schema():
    # An unusual default reveals a column that lacks its own character set.
    charset = "latin1" if connections["other"].vendor == "mysql" else None
    with scratch_database(charset=charset, migrated=False):
        assert migrate(APP, "0001") + migrate(APP, "0042") == REPLACED
        expected, expected_names = catalog(), recorded_names()
    assert "leasequeue_claim" in str(expected)
    with scratch_database(charset=charset, migrated=False):
        assert migrate(APP, "0042") == [SQUASHED]
        assert catalog() == expected
        assert recorded_names() == expected_names == REPLACED


def test_both_ways_give_the_same_state():
    loader = MigrationLoader(None)
    old, new = loader.project_state((APP, REPLACED[-1])), ProjectState()
    replaced = [loader.get_migration(APP, name) for name in REPLACED]
    squashed = import_module(f"django_leasequeue.migrations._{SQUASHED}")
    for operation in squashed.Migration(replaced).operations:
        operation.state_forwards(APP, new)
    assert new.models == old.models
    for key, model in old.models.items():
        assert list(new.models[key].fields) == list(model.fields)


def test_new_database_can_be_downgraded_and_upgraded(empty_database):
    assert migrate(APP) == [SQUASHED, *LATER]
    expected = catalog()
    assert migrate(APP, "0024") == NUMBERED[:23:-1]
    assert recorded_names() == NUMBERED[:24]
    assert get_unapplied_migrations("other") == NUMBERED[24:]
    assert migrate(APP) == NUMBERED[24:]
    assert catalog() == expected
    migrate(APP, "zero")
    assert (catalog(), recorded_names()) == ({}, [])


def test_fake_records_every_migration(empty_database):
    migrate(APP, "--fake")
    assert (catalog(), recorded_names()) == ({}, NUMBERED)


def test_copied_migrations_keep_their_edits(
    empty_database, monkeypatch, settings, tmp_path
):
    copy = shutil.copytree(ROOT / "django_leasequeue/migrations", tmp_path / "copied")
    with (copy / "0001_initial.py").open("a") as file:
        file.write("Migration.operations = [migrations.RunPython(lambda *_: 1 / 0)]")
    monkeypatch.syspath_prepend(tmp_path)
    settings.MIGRATION_MODULES = {APP: "copied"}
    with pytest.raises(ZeroDivisionError):
        migrate(APP)


@pytest.mark.parametrize("dependency", ["__first__", "0015_tally"])
def test_history_is_consistent_before_an_upgrade(own_migration, settings, dependency):
    own_migration.dependencies = [(APP, dependency)]
    assert migrate("accounts", "--fake")[0] == "0001_initial"
    # Without a router, makemigrations checks only the default database.
    settings.DATABASE_ROUTERS = [object()]
    run("makemigrations", "--check")
    assert migrate("--fake")[-1] == NUMBERED[-1]


def test_project_migration_can_precede_the_squashed_one(own_migration):
    own_migration.run_before = [(APP, "0001_initial")]
    assert migrate() == ["own", SQUASHED, *LATER]


def test_project_migration_keeps_its_place_between_two(own_migration):
    own_migration.dependencies = [(APP, NUMBERED[14])]
    own_migration.run_before = [(APP, NUMBERED[15])]
    assert migrate() == [*NUMBERED[:15], "own", *NUMBERED[15:]]


def test_downgrade_reverses_dependent_migrations(own_migration):
    own_migration.dependencies = [(APP, REPLACED[-1])]
    assert migrate() == [SQUASHED, *LATER, "own"]
    assert {*migrate(APP, "0041", "--fake")} == {"own", *NUMBERED[41:]}


def test_next_migration_follows_the_last_numbered_one():
    printed = run("makemigrations", APP, "--empty", "--dry-run", name="x", verbosity=3)
    assert f"{len(NUMBERED) + 1:04}_x.py" in printed
    assert NUMBERED[-1] in printed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "statement"),
    [
        ("0001", "leasequeue_claim"),
        ("0042", "leasequeue_lease"),
        ("0042", "leasequeue_waitingline"),
        ("0042", "0020_dependency"),
    ],
)
def test_interrupted_first_migrate_can_be_repeated(target, statement):
    def interrupt(execute, sql, params, *args):
        if statement in f"{sql} {params}":
            raise KeyboardInterrupt
        return execute(sql, params, *args)

    with scratch_database():
        expected = catalog()
    with scratch_database(migrated=False):
        with (
            connections["other"].execute_wrapper(interrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            migrate(APP, target)
        migrate(APP)
        assert (catalog(), recorded_names()) == (expected, NUMBERED)
