"""Run a database server for one test, which may stop or damage it."""

import contextlib
import json

from django.conf import settings
from django.core.management import call_command
from django.db import connections

from tests.support.databases import server_programs, servers

# The database user for workers on MySQL and MariaDB. The tests' own user has all
# privileges, so it could, for example, still write to a read-only server.
WORKER_USER = "app"


@contextlib.contextmanager
def run_server(**server_settings):
    """Start and yield a Server of the database that this test run uses.

    `server_settings` override the server's configuration variables.
    """
    program = server_programs.find(settings.DATABASE)
    with servers.run_servers([program], **server_settings) as (server,):
        yield server


@contextlib.contextmanager
def use_as_default_database(server):
    """Point the default alias at a new, migrated database on `server`.

    Yield the environment variables that make a worker process use the same database.
    """
    with override_default_database(
        HOST="127.0.0.1", PORT=str(server.port)
    ) as settings_dict:
        try:
            user = _create_database(connections["default"])
            call_command("migrate", "leasequeue", verbosity=0)
            names = dict.fromkeys(connections, settings_dict["NAME"])
            yield {
                server.variable: server.url.replace("leasequeue@", f"{user}@"),
                "LEASEQUEUE_TEST_NAMES": json.dumps(names),
            }
        finally:
            _drop_database(connections["default"])


@contextlib.contextmanager
def override_default_database(**changes):
    """Override the DATABASES entry of the default alias and yield the changed entry."""
    settings_dict = connections.settings["default"]
    original = dict(settings_dict)
    _discard_connection()
    # Update the dictionary in place, so that other threads' connections see the change too.
    settings_dict.update(changes)
    try:
        yield settings_dict
    finally:
        _discard_connection()
        settings_dict.clear()
        settings_dict.update(original)


def _discard_connection():
    # Discard the connection object, because it caches the server's version and features.
    connections["default"].close()
    del connections["default"]


def _create_database(connection):
    """Create the database and return the name of the user that workers connect as."""
    name, user = (
        connection.ops.quote_name(connection.settings_dict["NAME"]),
        WORKER_USER,
    )
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {name}")
        if connection.vendor == "postgresql":
            return connection.settings_dict["USER"]
        cursor.execute(f"CREATE USER IF NOT EXISTS {user}@'%'")
        cursor.execute(f"GRANT ALL ON {name}.* TO {user}@'%'")
    return user


def _drop_database(connection):
    connection.close()
    name = connection.ops.quote_name(connection.settings_dict["NAME"])
    # Workers may still be connected, because they are stopped after the test ends.
    force = " WITH (FORCE)" if connection.vendor == "postgresql" else ""
    with connection._nodb_cursor() as cursor:
        cursor.execute(f"DROP DATABASE {name}{force}")
