"""Temporary databases for tests that alter the schema or need different settings."""

import contextlib
import os
from pathlib import Path

from django.core.management import call_command
from django.db import connections

from tests.support.helpers import new_connection


@contextlib.contextmanager
def scratch_database(alias="other", *, charset=None, migrated=True, **settings):
    """Point `alias` at a new, empty database on the test server and yield the alias.

    The test's django_db mark must list the alias in `databases`. It also needs
    `transaction=True`, unless a module-scoped fixture keeps the database for all its
    tests.

    `charset` is the database's default character set on MySQL and MariaDB. If
    `migrated` is true, the package's tables are created. `settings` override keys of
    the DATABASES entry.
    """
    original = dict(connections.settings[alias])
    name = _unique_name(original["NAME"], connections[alias].vendor)
    _discard_connection(alias)
    _create_database(name, charset)
    try:
        # Update the dictionary in place, so that other threads' connections see the change too.
        connections.settings[alias].update(settings, NAME=name)
        if migrated:
            call_command("migrate", "leasequeue", database=alias, verbosity=0)
        yield alias
    finally:
        _discard_connection(alias)
        connections.settings[alias].update(original)
        _drop_database(name)


def _discard_connection(alias):
    # Discard the connection object, because it caches information about its database.
    connections[alias].close()
    del connections[alias]


def _unique_name(base_name, vendor):
    suffix = os.urandom(4).hex()
    if vendor == "sqlite":
        return str(Path(base_name).with_name(f"scratch-{suffix}.sqlite3"))
    return f"{base_name}_{suffix}"


def _create_database(name, charset):
    with new_connection() as connection:
        if connection.vendor == "sqlite":
            return  # SQLite creates the file on the first write.
        clause = f" CHARACTER SET {charset}" if charset else ""
        with connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {connection.ops.quote_name(name)}{clause}")


def _drop_database(name):
    with new_connection() as connection:
        if connection.vendor == "sqlite":
            for file in Path(name).parent.glob(f"{Path(name).name}*"):
                file.unlink(missing_ok=True)
            return
        # A thread of the test may not have closed its connection yet.
        force = " WITH (FORCE)" if connection.vendor == "postgresql" else ""
        with connection.cursor() as cursor:
            cursor.execute(f"DROP DATABASE {connection.ops.quote_name(name)}{force}")
