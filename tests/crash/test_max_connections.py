"""Real workers on a database server that has reached its connection limit."""

import contextlib
import signal

import pytest
from django.db import OperationalError, connection

from django_leasequeue.states import Status
from tests import tasks
from tests.support.databases.proxy import proxied
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.workers import SETTINGS, status_counts, with_worker_tasks

pytestmark = pytest.mark.server


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


# Counts the connections other than this one, excluding the server's internal connections.
COUNT_OTHER_CONNECTIONS_SQL = {
    "postgresql": "SELECT COUNT(*) FROM pg_stat_activity "
    "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist "
    "WHERE user NOT IN ('system user', 'event_scheduler') AND id <> CONNECTION_ID()",
}


def is_only_connection():
    with connection.cursor() as cursor:
        cursor.execute(COUNT_OTHER_CONNECTIONS_SQL[connection.vendor])
        return cursor.fetchone()[0] == 0


@contextlib.contextmanager
def exhaust_connections():
    """Open and hold all of the server's remaining connections."""
    held = []
    # The server may not have noticed yet that the earlier connections were closed.
    eventually(is_only_connection)
    try:
        with contextlib.suppress(OperationalError):
            while True:
                held.append(connection.copy())
                held[-1].ensure_connection()
        yield
    finally:
        for held_connection in held:
            held_connection.close()


def test_worker_and_running_job_survive_connection_limit(
    worker_process, disposable_server, announcement
):
    """The worker claims nothing, keeps the outcome, and continues once it can connect again."""
    job = tasks.announce_then_wait.dispatch(announcement.path, "kept").job
    _, direct_env = disposable_server
    with proxied(direct_env) as (proxy, proxy_env):
        environment = {**direct_env, **proxy_env}
        process = worker_process("--threads=1", settings=SETTINGS, env=environment)
        announcement.wait()
        later = tasks.add.dispatch(1, 1).job
        # Close the worker's connections, and use up the limit before it can reconnect.
        proxy.refuse()
        with exhaust_connections():
            proxy.forward()
            announcement.release()
            process.wait_for("Cannot store the outcomes of jobs, retrying")
            process.wait_for("Cannot claim jobs, retrying")
            # The first of these errors may still come from a closed connection.
            eventually(lambda: "too many c" in process.output.lower())
            assert (row(job)["status"], row(later)["status"]) == ("running", "pending")
            assert process.is_running
        eventually(lambda: status_counts()[Status.SUCCEEDED] == 2)
        values = row(job)
        assert values["result"] == "kept"
        assert (values["claims"], values["attempts"], values["recoveries"]) == (1, 1, 0)
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    process.assert_few_retry_messages()
    assert "Traceback" not in process.output
