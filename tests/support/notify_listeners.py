"""Inspect the PostgreSQL sessions that wait for a NOTIFY. See django_leasequeue.db.notify."""

import contextlib
from unittest import mock

from django.db import connection

from django_leasequeue import db
from django_leasequeue.db import notify
from django_leasequeue.models import Job
from django_leasequeue.worker.wakeups.peers import get_peer_group
from tests.support.helpers import new_connection
from tests.support.workers import options


@contextlib.contextmanager
def open_listening_session(idle_seconds=600):
    """Yield a NotifyListener on a new connection. It is a peer of workers that serve all queues."""
    group = get_peer_group(options())
    with new_connection() as own:
        with mock.patch.object(notify, "connections", {"default": own}):
            session = db.NotifyListener(
                "default", Job._meta.db_table, idle_seconds, group
            )
        yield session


def read_payloads(session, *, announcements=False):
    """Return the payloads of the new notifications about jobs, or of the new announcements."""
    # Run a query first: notifications arrive in commit order, before the result of any
    # later statement.
    session.ping()
    return [
        received.payload
        for received in session.drain_notifications()
        if received.is_announcement == announcements
    ]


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
