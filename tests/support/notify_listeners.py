"""Inspect the PostgreSQL sessions that wait for a NOTIFY. See django_leasequeue.db.notify."""

from django.db import connection

from django_leasequeue.db import notify


def listener_pids():
    """Return the pids of the sessions that hold the listeners' shared advisory lock."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted"
            " AND mode = 'ShareLock' AND database ="
            " (SELECT oid FROM pg_database WHERE datname = current_database())"
            " AND classid = %s AND objid = 'leasequeue_job'::regclass::oid",
            [notify._NOTIFY_LOCK_KEY],
        )
        return {pid for (pid,) in cursor.fetchall()}


def all_sessions_idle():
    """Return whether all other sessions have been idle for at least half a second."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = current_database()"
            " AND pid <> pg_backend_pid() AND (state <> 'idle'"
            " OR state_change > clock_timestamp() - INTERVAL '0.5 s')"
        )
        return cursor.fetchone() == (0,)
