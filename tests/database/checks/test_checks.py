"""Tests for the system checks that query the database (`check --database`)."""

import sys
from contextlib import contextmanager
from io import StringIO
from unittest import mock

import pytest
from django.apps import apps
from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.db import connection, connections
from django.db.migrations.recorder import MigrationRecorder
from django.db.utils import ConnectionHandler

from django_leasequeue.checks import BlockingWarning, databases
from django_leasequeue.checks.databases import (
    check_column_collations,
    check_server_configuration,
)
from django_leasequeue.checks.servers import check_group_replication
from django_leasequeue.db import group_replication
from django_leasequeue.models import GroupWait, Queue
from django_leasequeue.states import NO_DEPENDENCY_STATES, Blocked
from django_leasequeue.tasks import registry
from tests.models import Effect
from tests.support.factories import JobFactory
from tests.support.helpers import new_connection
from tests.support.job_rows import temporary_task
from tests.support.processes import ROOT

pytestmark = pytest.mark.server

# The name of this app's last migration.
LAST_MIGRATION = max(f.stem for f in ROOT.glob("django_leasequeue/migrations/0*.py"))

mysql_only = pytest.mark.skipif(
    "connection.vendor != 'mysql'", reason="MySQL and MariaDB only"
)
requires_row_locks = pytest.mark.skipif(
    "not connection.features.has_select_for_update", reason="SQLite has no row locks"
)


@pytest.fixture(autouse=True)
def no_driver_warning(monkeypatch, settings):
    """Leave out W113, which psycopg2 always causes. A unit test covers that warning."""
    if settings.USES_PSYCOPG2:
        monkeypatch.setattr(databases, "can_listen", lambda connection: True)


@contextmanager
def reconnected(**options):
    """Temporarily replace the default connection with one that has these OPTIONS."""
    original, other = connections["default"], connections["default"].copy()
    other.settings_dict["OPTIONS"] = {**original.settings_dict["OPTIONS"], **options}
    connections["default"] = other
    try:
        yield other
    finally:
        other.close()
        connections["default"] = original


@contextmanager
def utf8mb3_database():
    """Yield a connection to an empty database with the utf8mb3 character set."""
    with new_connection() as connection:
        name = connection.settings_dict["NAME"] + "_old"
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE `{name}` CHARACTER SET utf8mb3")
            cursor.execute(f"USE `{name}`")
            try:
                yield connection
            finally:
                cursor.execute(f"DROP DATABASE `{name}`")


def message_ids(messages):
    return [message.id.removeprefix("leasequeue.") for message in messages]


def run_server_checks(*aliases):
    return databases.check_database_servers(databases=aliases or ["default"])


def server_check_ids(connection, *tables):
    return message_ids(check_server_configuration(connection, list(tables)))


@pytest.mark.django_db(databases=["default", "other"])
def test_test_databases_pass_checks():
    """The recommended settings pass, and Django's own checks accept the models."""
    messages = run_checks(databases=["default", "other"])
    assert [message for message in messages if message.obj is not Effect] == []
    output = StringIO()
    call_command("check", databases=["default"], stdout=output, stderr=output)
    assert "leasequeue" not in output.getvalue()


def test_checks_are_registered(settings):
    """run_checks() includes the database checks when it's given a database."""
    settings.LEASEQUEUE = {"THREADS": 0}
    MigrationRecorder(connection).record_unapplied("leasequeue", LAST_MIGRATION)
    check_ids = message_ids(run_checks(databases=["default"]))
    assert {"E004", "W111"} <= set(check_ids)


def test_w115_pending_jobs_of_unknown_task():
    first = JobFactory(task="shop.tasks.gone")
    for blocked in Blocked:
        has_limits = blocked >= Blocked.NOT_BLOCKED_WITH_LIMITS
        other = JobFactory(
            task="shop.tasks.gone",
            blocked=blocked,
            concurrency_key="k",
            concurrency_limit=1,
            limits=[{"key": "k", "limit": 1, "per": 1}] if has_limits else None,
        )
        if blocked not in NO_DEPENDENCY_STATES:
            GroupWait.objects.create(job=other, group="g")
    JobFactory(task="shop.tasks.ended", succeeded=True)
    [message] = run_server_checks()
    assert message_ids([message]) == ["W115"]
    assert "has 7 pending job(s) of the unknown task 'shop.tasks.gone'" in message.msg
    assert f"for example job {first.pk}." in message.msg
    assert "--task shop.tasks.gone --database default'" in message.hint
    call_command(*message.hint.split("'")[1].split()[1:], "--yes", stdout=StringIO())
    assert run_server_checks() == []


def test_w115_accepts_task_alias():
    def renamed(): ...

    JobFactory(task="tests.tasks.former", args=[], kwargs={})
    with temporary_task(renamed, aliases="tests.tasks.former"):
        assert run_server_checks() == []
    assert message_ids(run_server_checks()) == ["W115"]


def test_w116_arguments_that_no_longer_bind():
    """The warning gives one example job per task, however many are affected."""

    def narrower(order): ...

    with temporary_task(narrower) as narrower:
        narrower.dispatch(1)
        first = JobFactory(task=narrower.name, args=[1, 2], kwargs={})
        JobFactory(task=narrower.name, args=[], kwargs={"shop": 1})
        JobFactory(task=narrower.name, args=[], kwargs={}, failed=True)
        [message] = run_server_checks()
    assert message_ids([message]) == ["W116"]
    assert (
        f"2 pending job(s) with arguments that the task {narrower.name!r}"
        in message.msg
    )
    assert f"job {first.pk}: " in message.msg and "Arguments don't fit" in message.msg


def test_w116_malformed_args_column():
    def wrong(): ...

    with temporary_task(wrong) as wrong:
        JobFactory(task=wrong.name, args={"a": 1}, kwargs={})
        [message] = run_server_checks()
    assert message_ids([message]) == ["W116"] and "must be a JSON list" in message.msg


def test_unknown_tasks_are_not_reported_after_import_error():
    """The tasks may be defined in the modules that failed to import."""
    JobFactory(task="shop.tasks.gone")
    with mock.patch.object(registry, "autodiscover", side_effect=ImportError):
        assert run_server_checks() == []


def test_w105_sqlite_without_wal(tmp_path):
    """SQLite doesn't use WAL by default. Once enabled, it's stored in the file."""
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db.sqlite3"}
    connection = ConnectionHandler({"default": settings})["default"]
    try:
        [advice] = check_server_configuration(connection, [])
        assert advice.id == "leasequeue.W105"
        assert "journal mode DELETE" in advice.msg
        connection.cursor().execute("PRAGMA journal_mode=WAL")
        assert server_check_ids(connection) == []
    finally:
        connection.close()


def test_sqlite_in_memory_needs_no_wal():
    """An in-memory database has no journal that a connection could wait for."""
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    assert server_check_ids(ConnectionHandler({"default": settings})["default"]) == []


@requires_row_locks
def test_w106_server_default_isolation_level():
    """If OPTIONS sets no isolation level, the check queries the server for it."""
    options = {"options": "-c default_transaction_isolation=serializable"}
    if connection.vendor == "mysql":
        options = {"isolation_level": None}
    with reconnected(**options):
        [warning] = run_server_checks()
    assert message_ids([warning]) == ["W106"]
    assert "by the server's default" in warning.msg


def test_w107_old_server():
    """A server older than any tested version is reported with both version numbers."""
    with mock.patch.object(connection, "get_database_version", return_value=(3, 1)):
        [warning] = run_server_checks()
    assert message_ids([warning]) == ["W107"]
    assert f"is {connection.display_name} 3.1; nothing older than" in warning.msg


@requires_row_locks
def test_w108_server_without_skip_locked():
    """Without SKIP LOCKED, workers wait for each other, so the check warns."""
    features = connection.features
    with mock.patch.object(features, "has_select_for_update_skip_locked", False):
        assert message_ids(run_server_checks()) == ["W108"]


def reporting_version(version):
    """Return a context manager in which the server reports this version."""

    def wrapper(execute, sql, params, many, context):
        if sql in ("SELECT VERSION()", "SELECT VERSION(), @@version_comment"):
            sql, params = "SELECT %s", [version]
        return execute(sql, params, many, context)

    return connection.execute_wrapper(wrapper)


@requires_row_locks
@pytest.mark.parametrize(
    ("version", "name"),
    [
        ("8.0.11-TiDB-v8.5.6", "TiDB"),
        ("8.0.31 Dolt", "Dolt"),
        ("5.7.32 SingleStoreDB source distribution", "SingleStore"),
    ],
)
def test_e121_server_without_row_locks(version, name):
    with reporting_version(version):
        [error] = run_server_checks()
    assert message_ids([error]) == ["E121"]
    assert f"'default' is {name}, which speaks" in error.msg
    assert "lacks its row locks" in error.msg


@requires_row_locks
def test_e121_server_without_snapshots():
    with reporting_version("CockroachDB CCL v25.2.0 (x86_64-pc-linux-gnu)"):
        [error] = run_server_checks()
    assert message_ids([error]) == ["E121"]
    assert "is CockroachDB" in error.msg
    assert "lacks its snapshots and LISTEN" in error.msg


YUGABYTE_VERSION = "PostgreSQL 15.12-YB-2025.2.6.0-b0 on x86_64-pc-linux-gnu"


@requires_row_locks
def test_w134_yugabyte_gets_the_other_checks_too():
    features = connection.features
    with (
        reporting_version(YUGABYTE_VERSION),
        mock.patch.object(features, "has_select_for_update_skip_locked", False),
    ):
        assert message_ids(run_server_checks()) == ["W134", "W108"]


@requires_row_locks
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("silenced", [[], ["leasequeue.W134"]])
def test_runjobs_warns_of_yugabyte_and_starts(settings, caplog, silenced):
    settings.SILENCED_SYSTEM_CHECKS = silenced
    with reporting_version(YUGABYTE_VERSION):
        call_command("runjobs", "--in-process", "--drain")
    assert ("is YugabyteDB" in caplog.text) is not bool(silenced)


@requires_row_locks
@pytest.mark.parametrize(
    "version",
    [
        "8.4.3-3 Percona Server (GPL), Release 3",
        "8.0.39 Source distribution",
        "8.0.30-Vitess",
        "PostgreSQL 16.4 on aarch64-unknown-linux-gnu, compiled by gcc",
    ],
)
def test_e121_accepts_servers_with_row_locks(version):
    with reporting_version(version):
        assert run_server_checks() == []


@requires_row_locks
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_runjobs_refuses_server_without_row_locks(settings):
    with reporting_version("8.0.11-TiDB-v8.5.6"):
        with pytest.raises(CommandError, match=r"is TiDB.*E121"):
            call_command("runjobs", "--job=1")
        settings.SILENCED_SYSTEM_CHECKS = ["leasequeue.E121"]
        call_command("runjobs", "--in-process", "--drain")


@mysql_only
def test_detecting_a_group_does_not_count_as_a_query(
    django_assert_num_queries, monkeypatch
):
    """Each process does it once, so a project's query counts would depend on test order."""
    monkeypatch.setattr(group_replication, "_is_multi_primary_by_server", {})
    with django_assert_num_queries(0):
        assert not group_replication.is_multi_primary(connection)


def group_check_ids(single_primary, consistency):
    group = {"single_primary_mode": single_primary, "consistency": consistency}
    with mock.patch(
        "django_leasequeue.checks.servers.get_group_settings", return_value=group
    ):
        return message_ids(check_group_replication(connection))


def test_w122_multi_primary_group():
    assert group_check_ids("OFF", "BEFORE") == ["W122"]
    assert group_check_ids("ON", "BEFORE") == []


def test_w123_outdated_reads_in_a_group():
    assert group_check_ids("ON", "EVENTUAL") == ["W123"]
    assert group_check_ids("ON", "BEFORE_ON_PRIMARY_FAILOVER") == []
    assert group_check_ids("OFF", "BEFORE_ON_PRIMARY_FAILOVER") == ["W122", "W123"]


@mysql_only
def test_w109_limited_connection_charset():
    with reconnected(charset="latin1"):
        [warning] = run_server_checks()
    assert message_ids([warning]) == ["W109"]
    assert "uses latin1" in warning.msg
    assert not isinstance(warning, BlockingWarning)  # Strict mode rejects such text.


@mysql_only
@pytest.mark.django_db(transaction=True)
def test_w110_limited_table_charset():
    """The check uses the tables' charset, or the database's if they don't exist yet."""
    with utf8mb3_database() as old, old.cursor() as cursor:
        assert server_check_ids(old, "queue") == ["W110"]
        cursor.execute("CREATE TABLE queue (a TEXT) CHARACTER SET utf8mb4")
        assert server_check_ids(old, "queue") == []
        cursor.execute("ALTER TABLE queue ADD b TEXT CHARACTER SET utf8mb3")
        [advice] = check_server_configuration(old, ["queue"])
    assert advice.id == "leasequeue.W110"
    assert "as utf8mb3, which" in advice.msg


@mysql_only
@pytest.mark.django_db(transaction=True)
def test_w119_inexact_collation():
    """CONVERT TO makes collations inexact. The statement in the hint restores them."""
    original = f"{connection.settings_dict['NAME']}.{Queue._meta.db_table}"
    with utf8mb3_database() as old, old.cursor() as cursor:
        cursor.execute(f"CREATE TABLE leasequeue_queue LIKE {original}")
        assert list(check_column_collations(old, [Queue])) == []
        cursor.execute("ALTER TABLE leasequeue_queue CONVERT TO CHARACTER SET utf8mb4")
        [advice] = check_column_collations(old, [Queue])
        assert advice.id == "leasequeue.W119" and "'mail', in name, " in advice.msg
        assert isinstance(advice, BlockingWarning)
        cursor.execute(advice.hint)
        assert list(check_column_collations(old, [Queue])) == []


@mysql_only
@pytest.mark.django_db(transaction=True)
def test_e102_tables_without_transactions():
    """With MyISAM, jobs dispatched in a rolled-back transaction would still run."""
    with utf8mb3_database() as old, old.cursor() as cursor:
        cursor.execute("CREATE TABLE queue (a INT) ENGINE=MyISAM CHARACTER SET utf8mb4")
        cursor.execute("ALTER DATABASE CHARACTER SET utf8mb4")
        [advice] = check_server_configuration(old, ["queue"])
    assert advice.id == "leasequeue.E102"
    assert "are MyISAM, which" in advice.msg


def test_w111_unapplied_migrations():
    """The check warns if the database is behind the installed release."""
    MigrationRecorder(connection).record_unapplied("leasequeue", LAST_MIGRATION)
    [warning] = run_server_checks()
    assert message_ids([warning]) == ["W111"]
    assert f"lacks {LAST_MIGRATION}" in warning.msg
    assert warning.hint == "Run 'manage.py migrate --database default'."


def test_w111_is_suppressed_during_migrate(monkeypatch):
    """The migrate command runs checks before migrating, so they must not warn or stop it."""
    MigrationRecorder(connection).record_unapplied("leasequeue", LAST_MIGRATION)
    monkeypatch.setattr(sys, "argv", ["manage.py", "migrate"])
    assert run_server_checks() == []


def test_w112_missing_table():
    """The migrations are recorded as applied, but a table is missing."""
    others = {
        model._meta.db_table for model in apps.get_app_config("leasequeue").get_models()
    }
    tables = [*(others - {"leasequeue_job"}), "django_migrations"]
    with mock.patch.object(
        connection.introspection, "table_names", return_value=tables
    ):
        [warning] = run_server_checks()
    assert message_ids([warning]) == ["W112"]
    assert "has no table leasequeue_job, though" in warning.msg


@pytest.mark.django_db(databases=["default", "other"])
def test_each_alias_is_checked_separately(settings):
    """Only the given aliases are checked, and only if the router allows jobs there."""
    MigrationRecorder(connections["other"]).record_unapplied(
        "leasequeue", LAST_MIGRATION
    )
    assert run_server_checks() == []
    [warning] = run_server_checks("default", "other")
    assert "'other' lacks" in warning.msg
    settings.DATABASE_ROUTERS = [ExcludeOtherRouter()]
    assert run_server_checks("default", "other") == []


class ExcludeOtherRouter:
    def allow_migrate(self, db, app_label, **hints):
        return False if db == "other" else None


@pytest.mark.django_db(databases=["default", "other"])
def test_options_of_secondary_alias_are_checked():
    """check_database_settings() inspects only the alias where jobs are normally stored."""
    other = connections["other"]
    # 3 means REPEATABLE READ in psycopg 3, and SERIALIZABLE in psycopg2.
    level = "serializable" if connection.vendor == "mysql" else 3
    options = {"isolation_level": level, "transaction_mode": "DEFERRED"}
    expected = "W106" if connection.features.has_select_for_update else "W103"
    with mock.patch.dict(other.settings_dict["OPTIONS"], options):
        assert message_ids(run_server_checks("other")) == [expected]


def test_unsupported_vendor_is_not_queried():
    """An unsupported database isn't queried, since check_database_settings() reports it."""
    with mock.patch.object(connection, "vendor", "oracle"):
        assert run_server_checks() == []
