"""A system check for Pgpool-II, which by default sends some reads to standbys."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage
from django.db import Error, router

from django_leasequeue.checks import make_check_message
from django_leasequeue.checks.servers import fetch_rows
from django_leasequeue.db import routing
from django_leasequeue.db.derived_connections import open_derived_cursor
from django_leasequeue.models import Job

# Pgpool-II picks a random server for each session's reads.
_SAMPLE_SIZE = 10
# Aurora's readers share the writer's storage, so pg_stat_replication doesn't list them.
_MAY_HAVE_STANDBY_SQL = (
    "SELECT 1 FROM pg_stat_replication "
    "UNION ALL SELECT 1 FROM pg_proc WHERE proname = 'aurora_version'"
)


def check_pgpool(connection: Any) -> Iterator[CheckMessage]:
    """Warn if Pgpool-II sends a database's reads to a standby."""
    # A failed statement would break the caller's transaction.
    if connection.vendor != "postgresql" or not connection.get_autocommit():
        return
    if connection.alias != router.db_for_write(Job) and not routing.has_queue_router():
        return  # The alias may be meant for replicas.
    with suppress(Error, connection.Database.Error):
        if not fetch_rows(connection, _MAY_HAVE_STANDBY_SQL):
            return
        # Without Pgpool-II, this raises an error, which the server logs.
        fetch_rows(connection, "SHOW pool_version")
        if any(_new_session_reads_standby(connection) for _ in range(_SAMPLE_SIZE)):
            yield make_check_message(
                "W133",
                f"Pgpool-II sends reads of database {connection.alias!r} to a standby. "
                "While the standby lags, cancellations are missed and jobs are held up.",
                "Turn off load_balance_mode, or send the project's application_name to "
                "the primary with app_name_redirect_preference_list.",
                stops_worker=True,
            )


def _new_session_reads_standby(connection: Any) -> bool:
    with open_derived_cursor(connection, timeout=5) as cursor:
        # Pgpool-II would send the volatile PG_IS_IN_RECOVERY() to the primary.
        cursor.execute("SELECT CURRENT_SETTING('in_hot_standby')")
        return cursor.fetchone()[0] == "on"
