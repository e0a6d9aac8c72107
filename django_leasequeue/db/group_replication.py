"""Keep a transaction from committing in part on multi-primary MySQL Group Replication.

When a node applies another node's commit, InnoDB rolls back each local transaction that
has locked one of its rows. The next statement of that transaction normally fails. But
if that statement is a SAVEPOINT, or a COUNT(*) of a whole table, InnoDB silently starts
a new transaction, without the earlier locks and writes. COMMIT then succeeds. The node
keeps only the later writes, whereas the other nodes receive all of them. This was
observed on MySQL 8.4 and 9.7.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections, transaction

from django_leasequeue.db.errors import in_transaction
from django_leasequeue.utils.private_api.transactions import keep_commit_callbacks_flag

# Caches is_multi_primary() by alias, host and port.
_is_multi_primary_by_server: dict[tuple[str, str, str], bool] = {}


def get_group_settings(connection: Any) -> dict[str, str]:
    """Query the session's Group Replication settings, and return them without their prefix.

    The result is empty unless the server is configured as a member of a group.
    """
    if connection.vendor != "mysql" or connection.mysql_is_mariadb:
        return {}
    connection.cursor().close()  # Connect, or run the health check if it is due.
    # Use the driver's cursor, so that assertNumQueries() doesn't count this in whichever
    # of the project's tests dispatches first.
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        # Unlike SELECT @@name, SHOW doesn't fail if the plugin isn't loaded.
        cursor.execute("SHOW VARIABLES LIKE 'group_replication_%'")
        settings = {
            name.removeprefix("group_replication_"): value
            for name, value in cursor.fetchall()
        }
    return settings if settings.get("group_name") else {}


def is_multi_primary(connection: Any) -> bool:
    """Return whether the server is in a multi-primary group. Each process queries this once."""
    if connection.vendor != "mysql":
        return False
    entry = connection.settings_dict
    server = (connection.alias, entry["HOST"], entry["PORT"])
    if server not in _is_multi_primary_by_server:
        mode = get_group_settings(connection).get("single_primary_mode")
        _is_multi_primary_by_server[server] = mode == "OFF"
    return _is_multi_primary_by_server[server]


@contextmanager
def checked_atomic(using: str, *, first_sql: str | None = None) -> Iterator[None]:
    """Like atomic(), but raise a transient error if the server has silently rolled back.

    Only the outermost block is checked, and only in a multi-primary group. `first_sql`
    is run before the transaction's other statements.
    """
    connection = connections[using]
    must_check = (
        connection.vendor == "mysql"
        and not in_transaction(connection)
        and is_multi_primary(connection)
    )

    def execute(sql: str) -> None:
        with connection.cursor() as cursor:
            cursor.execute(sql)

    with keep_commit_callbacks_flag(connection), transaction.atomic(using=using):
        if first_sql:
            execute(first_sql)
        if must_check:
            # InnoDB only hears of a savepoint if its own transaction has started.
            execute("START TRANSACTION WITH CONSISTENT SNAPSHOT")
            execute("SAVEPOINT leasequeue_start")
        yield
        if must_check and not transaction.get_rollback(using):
            # A rollback discards the savepoint, so this fails after one.
            execute("RELEASE SAVEPOINT leasequeue_start")
