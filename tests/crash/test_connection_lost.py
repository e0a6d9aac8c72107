"""Real workers whose database connections are terminated by the server."""

import contextlib
import signal

import pytest
from django.db import OperationalError, connection

from django_leasequeue.models import Job
from django_leasequeue.states import Status
from tests import tasks
from tests.support.helpers import eventually
from tests.support.job_rows import row

LIST_SESSIONS_SQL = {
    "postgresql": "SELECT pid FROM pg_stat_activity WHERE datname = current_database() "
    "AND pid <> pg_backend_pid()",
    "mysql": "SELECT id FROM information_schema.processlist WHERE db = DATABASE() "
    "AND id <> CONNECTION_ID()",
}
TERMINATE_SESSION_SQL = {
    "postgresql": "SELECT pg_terminate_backend(%s)",
    "mysql": "KILL %s",
}


@pytest.fixture(autouse=True)
def skip_on_sqlite():
    if connection.vendor not in TERMINATE_SESSION_SQL:
        pytest.skip("SQLite has no connection to lose")


def terminate_other_sessions():
    """Terminate all other sessions on the test database, and return how many there were."""
    with connection.cursor() as cursor:
        cursor.execute(LIST_SESSIONS_SQL[connection.vendor])
        sessions = cursor.fetchall()
        for session in sessions:
            # The session may have ended in the meantime.
            with contextlib.suppress(OperationalError):
                cursor.execute(TERMINATE_SESSION_SQL[connection.vendor], session)
    return len(sessions)


@pytest.mark.parametrize("mode", ["--processes=2", "--in-process"])
def test_terminated_connections_cause_no_rerun_or_restart(
    worker_process, announcement, mode
):
    first = tasks.announce_then_wait.dispatch(announcement.path).job
    process = worker_process(mode, "--threads=2")
    announcement.wait()
    eventually(terminate_other_sessions)
    announcement.release()
    eventually(lambda: row(first)["status"] == Status.SUCCEEDED)
    # Terminate the connections again, this time while the worker is idle.
    eventually(terminate_other_sessions)
    second = tasks.record_effect.dispatch("second").job
    eventually(lambda: row(second)["status"] == Status.SUCCEEDED)
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    columns = ("attempts", "claims", "recoveries", "errors")
    assert list(Job.objects.values_list(*columns)) == [(1, 1, 0, [])] * 2
    assert "was lost" not in process.output
    assert "Traceback" not in process.output
    process.assert_few_retry_messages()
