"""Check that databases are as the queue needs them: settings, version, isolation, charset.

`check_options` judges by the settings alone; `check_servers` asks the databases.
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Tags, register
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, models, router, transaction

from django_leasequeue.checks import new_message
from django_leasequeue.checks.tables import schema_problems
from django_leasequeue.conf import conf
from django_leasequeue.db.locks import reads_are_fresh
from django_leasequeue.db.notify import driver_can_listen
from django_leasequeue.db.prepared import is_own_session
from django_leasequeue.models import Job

SUPPORTED = frozenset({"postgresql", "mysql", "sqlite"})
# Seconds that Python's sqlite3 waits for the write lock unless told otherwise. Workers hold it for
# milliseconds; it is for web requests that are slow inside a transaction.
SHORTEST_TIMEOUT = 5.0
# What psycopg_pool has unless told otherwise.
POOL_SIZE = 4
# The oldest that the test matrix runs, by Django's display_name.
OLDEST = {
    "PostgreSQL": (15,),
    "MySQL": (8, 4),
    "MariaDB": (10, 11),
    "SQLite": (3, 37),
}
# Finds columns of text whose collation is none of the two exact ones: these end so in every
# character set.
_INEXACT = """
SELECT table_name, column_name FROM information_schema.columns
WHERE table_schema = DATABASE() AND table_name IN %s AND collation_name <> ''
AND collation_name NOT LIKE '%%\\_nopad\\_bin' AND collation_name NOT LIKE '%%\\_0900\\_bin'
"""


@register("leasequeue")
def check_options(databases: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Return what is wrong in DATABASES with the database in which jobs are stored."""
    home = router.db_for_write(Job)
    if databases is not None and home not in databases:
        return []
    return [
        message
        for alias in _with_jobs([home])
        for message in from_options(connections[alias])
    ]


# Not under the tag of the others: with a tag and no alias, Django hands over them all.
@register(Tags.database)
def check_servers(databases: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Return what is wrong with the databases themselves; asks those that Django names."""
    return [
        message
        for alias in _with_jobs(databases or [])
        for message in _server_problems(alias)
    ]


def _server_problems(alias: str) -> Iterator[CheckMessage]:
    connection = connections[alias]
    if connection.vendor not in SUPPORTED:
        return  # check_options says so if jobs are stored there
    if alias != router.db_for_write(Job):
        yield from from_options(connection)
    app = apps.get_app_config(Job._meta.app_label)
    models = [model for model in app.get_models() if not model._meta.proxy]
    tables = [model._meta.db_table for model in models]
    yield from from_server(connection, tables)
    yield from from_columns(connection, models)
    # Django checks before it migrates: then there is no need to say that migrations are missing.
    if sys.argv[1:2] != ["migrate"]:
        yield from schema_problems(alias, tables)


def _with_jobs(aliases: Iterable[str]) -> list[str]:
    """Return the aliases of databases that may have the job table."""
    return [
        alias
        for alias in aliases
        if connections[alias].vendor != "unknown"
        and router.allow_migrate_model(alias, Job)
    ]


def isolation_advice(alias: str, level: str) -> CheckMessage:
    """Return the advice about transactions that don't see the newest committed rows."""
    return new_message(
        "W106",
        f"Transactions on database {alias!r} are {level}, so a dispatch inside one may not see "
        "which job holds its dedup id. It then raises DispatchConflict.",
        f"Use READ COMMITTED: DATABASES[{alias!r}]['OPTIONS']['isolation_level'].",
    )


# --- Advice by the settings in DATABASES; nothing is asked of the database


def from_options(connection: Any) -> Iterator[CheckMessage]:
    """Yield what the settings of a connection's database should be."""
    alias, options = connection.alias, connection.settings_dict["OPTIONS"]
    if connection.vendor not in SUPPORTED:
        yield new_message(
            "E101",
            f"Database {alias!r} is {connection.display_name}, on which leases and dedup ids "
            "do not work.",
            "Keep the jobs on PostgreSQL, MySQL, MariaDB or SQLite, with a database router "
            "if the project's own tables stay where they are.",
        )
        return
    if not connection.settings_dict["AUTOCOMMIT"]:
        yield new_message(
            "E118",
            f"Database {alias!r} has AUTOCOMMIT off, so a worker's writes are never committed "
            "and jobs would run again and again.",
            f"Leave DATABASES[{alias!r}]['AUTOCOMMIT'] at True; transaction.atomic() begins "
            "transactions.",
        )
    if connection.vendor != "sqlite":
        level = named_isolation(connection)
        if level not in (None, "READ COMMITTED"):
            yield isolation_advice(alias, level)
        yield from _driver(connection)
        yield from _pool(alias, options.get("pool"))
    # A database in memory has no other users, so there is nothing to wait for.
    elif not connection.is_in_memory_db():
        yield from _sqlite(alias, options)


def named_isolation(connection: Any) -> str | None:
    """Return the isolation level that OPTIONS names, None if the server is to decide."""
    options = connection.settings_dict["OPTIONS"]
    if connection.vendor == "mysql":
        # Django's default is not the server's.
        return (options.get("isolation_level", "read committed") or "").upper() or None
    if "isolation_level" not in options:
        return None
    # Here, since it needs a driver for PostgreSQL.
    from django.db.backends.postgresql.psycopg_any import IsolationLevel

    with suppress(ValueError):  # Django says so itself when it connects
        level = IsolationLevel(options["isolation_level"]).name.replace("_", " ")
        # PostgreSQL has no dirty reads.
        return "READ COMMITTED" if level == "READ UNCOMMITTED" else level
    return None


def _driver(connection: Any) -> Iterator[CheckMessage]:
    if connection.vendor == "postgresql" and not driver_can_listen():
        yield new_message(
            "W113",
            f"Database {connection.alias!r} uses psycopg2. Workers can't wait for notifications "
            "with this driver, so they poll for jobs.",
            "Install psycopg 3, or silence this check.",
        )


def _pool(alias: str, pool: Any) -> Iterator[CheckMessage]:
    """Advise on the pool that Django 5.1 and newer keep for PostgreSQL, one for each process."""
    if not pool:
        return
    options = pool if isinstance(pool, dict) else {}
    most = options.get("max_size") or options.get("min_size", POOL_SIZE)
    with suppress(ImproperlyConfigured):  # which the checks of the settings tell
        if isinstance(most, int) and most < conf.threads:
            yield new_message(
                "W117",
                f"The pool of database {alias!r} has {most} connections, but a worker runs "
                f"{conf.threads} jobs concurrently (LEASEQUEUE['THREADS']). Some jobs will wait "
                "for a connection and may fail.",
                f"Set DATABASES[{alias!r}]['OPTIONS']['pool']['max_size'] to "
                f"{conf.threads} or more.",
            )


def _sqlite(alias: str, options: dict[str, Any]) -> Iterator[CheckMessage]:
    where = f"DATABASES[{alias!r}]['OPTIONS']"
    mode = options.get("transaction_mode") or "DEFERRED"
    if mode.upper() not in ("IMMEDIATE", "EXCLUSIVE"):
        yield new_message(
            "W103",
            f"SQLite database {alias!r} begins its transactions without the write lock. A "
            "transaction that reads first and then writes fails with 'database is locked' if "
            "another connection wrote in between.",
            f"Set {where}['transaction_mode'] = 'IMMEDIATE'.",
        )
    timeout = options.get("timeout", SHORTEST_TIMEOUT)
    if isinstance(timeout, int | float) and timeout < SHORTEST_TIMEOUT:
        yield new_message(
            "W104",
            f"SQLite database {alias!r} waits only {timeout:g} seconds for the write lock, so "
            "web requests and workers may fail with 'database is locked'.",
            f"Set {where}['timeout'] to {SHORTEST_TIMEOUT:g} seconds or more, or leave it "
            "out.",
        )


# --- Advice by what the server answers


def from_server(connection: Any, tables: list[str]) -> Iterator[CheckMessage]:
    """Yield what should be different about one of the SUPPORTED databases; asks it.

    `tables`: the names of this app's tables, whether they exist yet or not.
    """
    yield from _version(connection)
    yield from _skip_locked(connection)
    if connection.vendor == "sqlite":
        yield from _journal(connection)
        return
    yield from _isolation(connection)
    if connection.vendor == "postgresql":
        yield from _pooler(connection)
    if connection.vendor == "mysql":
        yield from _charset_of_connection(connection)
        yield from _charset_of_tables(connection, tables)
        yield from _engine(connection, tables)


def _version(connection: Any) -> Iterator[CheckMessage]:
    name = connection.display_name
    found, oldest = connection.get_database_version(), OLDEST.get(name)
    if oldest and found < oldest:
        wanted, has = (".".join(map(str, version)) for version in (oldest, found))
        yield new_message(
            "W107",
            f"Database {connection.alias!r} is {name} {has}; nothing older than {wanted} "
            "is tested.",
            f"Upgrade to {name} {wanted} or newer.",
        )


def _skip_locked(connection: Any) -> Iterator[CheckMessage]:
    features = connection.features
    if (
        features.has_select_for_update
        and not features.has_select_for_update_skip_locked
    ):
        yield new_message(
            "W108",
            f"The server of database {connection.alias!r} has no SKIP LOCKED, so workers "
            "wait for each other at every claim.",
            "Run one worker process, or upgrade the server.",
        )


def _journal(connection: Any) -> Iterator[CheckMessage]:
    if connection.is_in_memory_db():
        return
    [mode] = _row(connection, "PRAGMA journal_mode")
    if mode != "wal":
        yield new_message(
            "W105",
            f"SQLite database {connection.alias!r} is in journal mode {mode.upper()}, in which "
            "readers block workers from writing.",
            f"Set DATABASES[{connection.alias!r}]['OPTIONS']['init_command'] = "
            "'PRAGMA journal_mode=WAL'.",
        )


def _isolation(connection: Any) -> Iterator[CheckMessage]:
    if named_isolation(connection) is not None:
        return  # from_options() judges that by the settings
    # Only inside a transaction does every driver say what the server really does.
    with transaction.atomic(using=connection.alias):
        fresh = reads_are_fresh(connection)
    if not fresh:
        yield isolation_advice(
            connection.alias, "not READ COMMITTED by the server's default"
        )


def _pooler(connection: Any) -> Iterator[CheckMessage]:
    if connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS"):
        return
    [pid] = _row(connection, "SELECT PG_BACKEND_PID()")
    if not is_own_session(connection, pid):
        yield new_message(
            "W120",
            f"Database {connection.alias!r} is behind a connection pooler, but is not "
            "configured for one.",
            f"Set DATABASES[{connection.alias!r}]['DISABLE_SERVER_SIDE_CURSORS'] = True, "
            "because server-side cursors fail in transaction mode. In session mode, silence "
            "this check.",
        )


def _charset_of_connection(connection: Any) -> Iterator[CheckMessage]:
    found = _row(
        connection, "SELECT @@character_set_client, @@character_set_connection"
    )
    if set(found) != {"utf8mb4"}:
        yield new_message(
            "W109",
            f"The connection to database {connection.alias!r} uses {found[0]}, which can't "
            "encode all characters. Unsupported characters are rejected or stored as question "
            "marks.",
            f"Set DATABASES[{connection.alias!r}]['OPTIONS']['charset'] = 'utf8mb4'.",
        )


def _charset_of_tables(connection: Any, tables: list[str]) -> Iterator[CheckMessage]:
    # JSON is utf8mb4 by itself, and BINARY where MariaDB keeps it compressed.
    charsets = _column(
        connection,
        "SELECT DISTINCT character_set_name FROM information_schema.columns "
        "WHERE table_schema = DATABASE() AND table_name IN %s AND character_set_name <> ''",
        tables,
    ) or _row(connection, "SELECT @@character_set_database")
    lacking = sorted({*charsets} - {"utf8mb4"})
    if lacking:
        yield new_message(
            "W110",
            f"Database {connection.alias!r} stores the queue's text columns as "
            f"{' and '.join(lacking)}, which can't encode all characters.",
            "Run ALTER DATABASE … CHARACTER SET utf8mb4 before the first migrate. For existing "
            "tables, run ALTER TABLE … MODIFY on each affected column. Avoid CONVERT TO: it "
            "also changes the binary collations of other columns.",
        )


def _engine(connection: Any, tables: list[str]) -> Iterator[CheckMessage]:
    engines = _column(
        connection,
        "SELECT DISTINCT engine FROM information_schema.tables "
        "WHERE table_schema = DATABASE() AND table_name IN %s",
        tables,
    )
    others = sorted(set(engines) - {"InnoDB"})
    if others:
        yield new_message(
            "E102",
            f"Tables of the queue in database {connection.alias!r} are {' and '.join(others)}"
            ", which has no transactions: jobs of a rolled-back transaction would be run.",
            "Run ALTER TABLE … ENGINE=InnoDB on each of these tables.",
        )


def _row(connection: Any, statement: str) -> tuple[Any, ...]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()


def _column(connection: Any, statement: str, tables: list[str]) -> list[str]:
    with connection.cursor() as cursor:
        cursor.execute(statement, [tables])
        return [row[0] for row in cursor.fetchall()]


# --- Advice about columns that are not as this app's migrations make them


def from_columns(
    connection: Any, tables: Iterable[type[models.Model]]
) -> Iterator[CheckMessage]:
    """Yield what is wrong with columns of these models' tables; asks the database."""
    if connection.vendor != "mysql":
        return
    by_name = {model._meta.db_table: model for model in tables}
    with connection.cursor() as cursor:
        cursor.execute(_INEXACT, [list(by_name)])
        found = set(cursor.fetchall())
    for table, model in by_name.items():
        fields: list[Any] = [
            field
            for field in model._meta.concrete_fields
            if (table, field.column) in found
            and field.db_parameters(connection).get("collation")
        ]
        if fields:
            names = ", ".join(field.column for field in fields)
            yield new_message(
                "W119",
                f"Table {table} in database {connection.alias!r} treats different strings as "
                f"equal, such as 'Mail' and 'mail', in {names}: dedup ids, queues or tasks get "
                "mixed up.",
                _mended(connection, model, fields),
            )


def _mended(connection: Any, model: type[models.Model], fields: list[Any]) -> str:
    """Return the statement that makes the columns as a migration would."""
    quote, parts = connection.ops.quote_name, []
    for field in fields:
        made = field.db_parameters(connection)
        null = "NULL" if field.null else "NOT NULL"
        parts.append(
            f"MODIFY {quote(field.column)} {made['type']} COLLATE {made['collation']} {null}"
        )
    return f"ALTER TABLE {quote(model._meta.db_table)} {', '.join(parts)};"
