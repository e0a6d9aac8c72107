"""Tests for applying and reversing the migrations, and for the resulting schema."""

import subprocess
import sys
import uuid

import pytest
from django.apps import apps
from django.core.management import CommandError, call_command
from django.db import DatabaseError, connections
from django.db.migrations.executor import MigrationExecutor

from django_leasequeue.db import DatabaseNow, PartialIndex, PartialUnique
from django_leasequeue.models import Job
from django_leasequeue.states import FINAL, Status
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.databases.catalog import read_catalog
from tests.support.databases.scratch_database import scratch_database
from tests.support.helpers import (
    DEADLINE,
    REPEAT_FACTOR,
    failing_statements,
    worker_environment,
)
from tests.support.job_rows import connection_lost_error
from tests.support.many_jobs import insert_copies
from tests.support.processes import ROOT
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(databases=["default", "other"])]
changes_tables = pytest.mark.django_db(transaction=True, databases=["default", "other"])
APP = Job._meta.app_label


def query(using, sql, params=None):
    with connections[using].cursor() as cursor:
        cursor.execute(sql, params)
        return cursor.fetchall()


def run_django_command(*arguments, **environment):
    """Run a management command in a subprocess and return its stdout."""
    process = subprocess.run(
        [sys.executable, "-W", "error", "-m", "django", *arguments],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env={**worker_environment(), **environment},
        timeout=2 * DEADLINE,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


# --- Models and migrations


@changes_tables
@pytest.mark.parametrize("home", ["default", "other"])
def test_migrations_respect_database_router(settings, home):
    """No table, index or trigger is created on a database that the router excludes."""

    class Router:
        def allow_migrate(self, db, app_label, **hints):
            return db == home if app_label == APP else None

    settings.DATABASE_ROUTERS = [Router()]
    with scratch_database("other"):
        created_tables = set(connections["other"].introspection.table_names())
        assert "django_migrations" in created_tables
        tables = {
            model._meta.db_table for model in apps.get_app_config(APP).get_models()
        }
        assert tables & created_tables == (tables if home == "other" else set())


@changes_tables
def test_no_missing_migrations():
    """The migrations match the models on every Django version and database."""
    call_command("makemigrations", APP, check_changes=True, dry_run=True, verbosity=0)


@pytest.mark.slow
@changes_tables  # an open transaction would block the subprocess
@pytest.mark.parametrize("auto", ["AutoField", "SmallAutoField", "BigAutoField"])
def test_no_missing_migrations_with_other_project_settings(tmp_path, auto):
    """A project's DEFAULT_AUTO_FIELD doesn't affect this app."""
    if connections["default"].vendor != "sqlite":
        pytest.skip("Doesn't depend on the database, so it runs on SQLite only")
    settings = tmp_path / "project_of_other_keys.py"
    settings.write_text(
        "from tests.settings import *\n"
        f"DEFAULT_AUTO_FIELD = 'django.db.models.{auto}'\n"
        "TIME_ZONE, USE_TZ, LANGUAGE_CODE = 'Asia/Tokyo', False, 'de'\n"
    )
    printed = run_django_command(
        *["makemigrations", APP, "--check", "--dry-run"],
        DJANGO_SETTINGS_MODULE=settings.stem,
        PYTHONPATH=str(tmp_path),
    )
    assert "No changes detected" in printed


# --- Schema


def get_constraint(name, using="default"):
    with connections[using].cursor() as cursor:
        constraints = connections[using].introspection.get_constraints(
            cursor, Job._meta.db_table
        )
    return constraints[name]


INDEXES = {
    "leasequeue_claim": (
        ["suspect", "queue", "priority", "run_at", "id"],
        {"blocked": 0, "status": "pending"},
    ),
    "leasequeue_lease": (["processing_until", "id"], {"status": "running"}),
    "leasequeue_token": (["processing_token", "id"], {"status": "running"}),
}


@pytest.mark.parametrize("name", INDEXES)
def test_partial_indexes(name):
    """Without partial index support, the index starts with the condition's columns."""
    columns, where = INDEXES[name]
    partial = connections["default"].features.supports_partial_indexes
    expected = columns if partial else [*sorted(where), *columns]
    if name == "leasequeue_token" and not partial:
        expected[2:2] = ["share", "blocked", "queue", "priority", "run_at"]
    assert get_constraint(name)["columns"] == expected
    assert not get_constraint(name)["unique"]


def test_index_conditions_keep_their_sql():
    """SQLite only uses a partial index if the query spells the condition the same way."""
    if connections["default"].vendor != "sqlite":
        pytest.skip("Only SQLite compares index conditions as text")
    index_sql = dict(
        query("default", "SELECT name, sql FROM sqlite_master WHERE type = 'index'")
    )
    assert index_sql["leasequeue_claim"].endswith(
        """WHERE ("blocked" = 0 AND "status" = 'pending')"""
    )
    for name in ("leasequeue_lease", "leasequeue_token"):
        assert index_sql[name].endswith("""WHERE "status" = 'running'""")


def test_partial_index_deconstruct():
    [index] = [i for i in Job._meta.indexes if i.name == "leasequeue_claim"]
    path, args, kwargs = index.deconstruct()
    assert path == "django_leasequeue.db.PartialIndex"
    again = PartialIndex(*args, **kwargs)
    assert again == index.clone() == index
    assert again != PartialIndex(*args, **{**kwargs, "where": {"status": "running"}})


def test_tick_constraint_is_partial_where_supported():
    """Databases without partial indexes get an ordinary unique constraint."""
    tick_constraint = get_constraint("leasequeue_tick")
    assert (tick_constraint["columns"], tick_constraint["unique"]) == (
        ["schedule", "tick"],
        True,
    )
    if connections["default"].vendor == "postgresql":
        sql = "SELECT indexdef FROM pg_indexes WHERE indexname = 'leasequeue_tick'"
    elif connections["default"].vendor == "sqlite":
        sql = "SELECT sql FROM sqlite_master WHERE name = 'leasequeue_tick'"
    else:
        return
    [(definition,)] = query("default", sql)
    assert "WHERE" in definition


def test_partial_unique_deconstruct():
    [unique] = [c for c in Job._meta.constraints if c.name == "leasequeue_tick"]
    path, args, kwargs = unique.deconstruct()
    assert path == "django_leasequeue.db.PartialUnique"
    again = PartialUnique(*args, **kwargs)
    assert again == unique.clone() == unique
    assert again != PartialUnique(*args, **{**kwargs, "where": {"tick__isnull": False}})


def test_indexes_fit_innodb_key_length_limit():
    """InnoDB's default row format allows 3072 bytes per index, at 4 bytes per character."""
    if connections["default"].vendor != "mysql":
        pytest.skip("only MySQL and MariaDB have such a limit")
    rows = query(
        "default",
        "SELECT s.table_name, s.index_name, SUM(COALESCE(c.character_octet_length, 16) + 3) "
        "FROM information_schema.statistics s JOIN information_schema.columns c "
        "USING (table_schema, table_name, column_name) "
        "WHERE s.table_schema = DATABASE() AND s.table_name LIKE 'leasequeue%%' "
        "GROUP BY s.table_name, s.index_name",
    )
    sizes = {(table, index): int(size) for table, index, size in rows}
    assert sizes["leasequeue_job", "leasequeue_dedup"] > 4 * (100 + 510)
    assert all(size <= 3072 for size in sizes.values()), sizes
    formats = query(
        "default",
        "SELECT DISTINCT row_format, engine FROM information_schema.tables "
        "WHERE table_schema = DATABASE() AND table_name LIKE 'leasequeue%%'",
    )
    assert formats == (("Dynamic", "InnoDB"),)


def test_no_foreign_key_references_job_table():
    """On InnoDB, inserting a referencing row would lock the job and delay lease renewal."""
    for table in connections["default"].introspection.table_names():
        with connections["default"].cursor() as cursor:
            constraints = connections["default"].introspection.get_constraints(
                cursor, table
            )
        for name, facts in constraints.items():
            assert (facts["foreign_key"] or ("",))[0] != Job._meta.db_table, name


# --- Applying and reversing migrations

STATES = {
    "pending": {},
    "delayed": {"run_at": DatabaseNow(3600)},
    "keyed": {"dedup_id": "a", "dedup_hold": "finished", "meta": {"a": [1, None]}},
    "blocked": {"blocked": 1},
    "leased": {
        "status": Status.RUNNING,
        "processing_token": uuid.UUID(int=1),
        "processing_until": DatabaseNow(300),
        "rerun": True,
        "next_args": [2],
    },
    "expired": {
        "status": Status.RUNNING,
        "processing_token": uuid.UUID(int=2),
        "processing_until": DatabaseNow(-1),
    },
    **{
        status.value: {
            "status": status,
            "finished_at": DatabaseNow(),
            "dedup_id": status.value,
            "errors": [{"message": "\N{GRINNING FACE}"}],
            "result": 1e22,
        }
        for status in sorted(FINAL)
    },
}


def migration_names():
    """Return the names of this app's migrations, in order."""
    loader = MigrationExecutor(connections["default"]).loader
    leaf = loader.graph.leaf_nodes(APP)
    assert len(leaf) == 1
    return [name for label, name in loader.graph.forwards_plan(leaf[0]) if label == APP]


ROWS = 10_000 if REPEAT_FACTOR > 1 else 500


def create_jobs_in_all_states(using, name):
    """Create about ROWS jobs in all states, using the model as of the given migration."""
    state = MigrationExecutor(connections[using]).loader.project_state((APP, name))
    old = state.apps.get_model(APP, "Job")
    count = ROWS // len(STATES) + 1
    for columns in STATES.values():
        columns = {"run_at": DatabaseNow(), "created_at": DatabaseNow(), **columns}
        job = old(task="tests.tasks.add", queue="q", args=[1, 2], **columns)
        job.save(using=using)
        insert_copies(job, count - 1, using=using)


def read_job_rows(using):
    """Return all job rows, limited to columns that exist in every schema version."""
    return query(
        using,
        "SELECT id, queue, task, args, status, dedup_id, run_at, processing_until, result, "
        "errors FROM leasequeue_job ORDER BY id",
    )


def migrate(using, name):
    call_command("migrate", APP, name, database=using, verbosity=0)


@changes_tables
def test_each_migration_preserves_rows():
    """Each migration is applied, reversed and reapplied with jobs in all states."""
    first, *others = migration_names()
    with scratch_database(migrated=False) as using:
        migrate(using, first)
        create_jobs_in_all_states(using, first)
        before = read_job_rows(using)
        assert len(before) >= ROWS
        # Carry the state along, since the command would rebuild it for each of these steps.
        executor = MigrationExecutor(connections[using])
        state = executor.loader.project_state((APP, first))
        forwards, backwards = executor.apply_migration, executor.unapply_migration
        for name in others:
            migration, previous_state = executor.loader.get_migration(APP, name), state
            for run in (forwards, backwards, forwards):
                state = run(previous_state.clone(), migration)
                assert read_job_rows(using) == before
        # All migrations can be reversed while rows exist, and the recreated tables work.
        migrate(using, "zero")
        remaining_tables = connections[using].introspection.table_names()
        assert not [table for table in remaining_tables if table.startswith(APP)]
        migrate(using, others[-1])
        rows = Job.objects.using(using)
        job, _ = rows.dispatch(add, (1, 2), dedup="a")
        assert [
            held.id for held in rows.claim(QueueSelection(), 9, uuid.uuid4(), "w").jobs
        ] == [job.pk]


@pytest.mark.slow
@changes_tables
@pytest.mark.parametrize(
    "statement", ["leasequeue_claim", "leasequeue_waitingline", "0020_dependency"]
)
def test_interrupted_first_migrate_can_be_repeated(statement):
    def interrupt(execute, sql, params, *args):
        if statement in f"{sql} {params}":
            raise KeyboardInterrupt
        return execute(sql, params, *args)

    latest = migration_names()[-1]
    with scratch_database() as using:
        expected = read_catalog(connections[using])
    with scratch_database(migrated=False) as using:
        with (
            connections[using].execute_wrapper(interrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            migrate(using, latest)
        migrate(using, latest)
        assert read_catalog(connections[using]) == expected


@pytest.mark.slow
@changes_tables
def test_migrate_routed_database_without_default():
    """With an empty default database, the tables are created on the routed database."""
    with scratch_database(migrated=False) as using:
        for _ in range(2):
            run_django_command(
                *["migrate", APP, "--database", using],
                DJANGO_SETTINGS_MODULE="tests.support.settings.no_default",
                LEASEQUEUE_TEST_ROUTED="1",
            )
        assert Job.objects.using(using).count() == 0
        Job.objects.using(using).dispatch(add, (1, 2))


# --- Unapplied migrations

SCHEMA_BREAKING_SQL = {
    "no tables": ["DROP TABLE leasequeue_job"],
    "no column": ["ALTER TABLE leasequeue_job DROP COLUMN args"],
}


@changes_tables
@pytest.mark.parametrize(
    "damage", SCHEMA_BREAKING_SQL.values(), ids=SCHEMA_BREAKING_SQL
)
def test_dispatch_error_suggests_migrate(damage):
    """The database error carries a note with the migrate command to run."""
    with scratch_database() as using:
        for statement in damage:
            with connections[using].cursor() as cursor:
                cursor.execute(statement)
        for dispatch in (
            lambda rows: rows.dispatch(add, (1, 2)),
            lambda rows: rows.dispatch(add, (1, 2), dedup="a"),
            lambda rows: rows.dispatch_many([add.spec(1, 2)]),
        ):
            with pytest.raises(DatabaseError) as info:
                dispatch(Job.objects.using(using))
            [note] = info.value.__notes__
            assert "are missing or don't match this version" in note
            assert f"'manage.py migrate {APP} --database other'" in note


@changes_tables
def test_command_error_suggests_migrate_only_once():
    """The hint appears once, although both the manager method and the command add it."""
    with scratch_database() as using:
        with connections[using].cursor() as cursor:
            cursor.execute("DROP TABLE leasequeue_job")
        with pytest.raises(CommandError) as info:
            call_command("jobs", "why", "7", database=using)
    assert str(info.value).count("are missing or don't match this version") == 1


def test_unrelated_error_does_not_suggest_migrate():
    with (
        failing_statements(connection_lost_error(), match="INSERT"),
        pytest.raises(DatabaseError) as info,
    ):
        Job.objects.dispatch(add, (1, 2))
    assert not hasattr(info.value, "__notes__")
