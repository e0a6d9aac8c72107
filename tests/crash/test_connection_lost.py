"""Real workers whose database connections are terminated by the server."""

import contextlib
import signal

import pytest
from django.db import OperationalError, connection, connections
from django.db.models.signals import pre_delete

from django_leasequeue import every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Duty, Job
from django_leasequeue.states import Status
from django_leasequeue.worker.chores import pruner
from tests import tasks
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.scheduling import create_schedule

pytestmark = pytest.mark.server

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


def terminate_other_sessions(alias="default"):
    """Terminate all other sessions on the test database, and return how many there were."""
    with connections[alias].cursor() as cursor:
        cursor.execute(LIST_SESSIONS_SQL[connection.vendor])
        sessions = cursor.fetchall()
        for session in sessions:
            # The session may have ended in the meantime.
            with contextlib.suppress(OperationalError):
                cursor.execute(TERMINATE_SESSION_SQL[connection.vendor], session)
    return len(sessions)


@pytest.mark.spread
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


@pytest.mark.parametrize(
    "caller",
    [
        "before_schedule",
        *(
            pytest.param(caller, marks=pytest.mark.slow)
            for caller in (
                "open_transaction",
                "poller",
                "job_dispatched",
                "job_started",
                "job_settled",
                "log_handler",
            )
        ),
    ],
)
def test_each_thread_reconnects_to_another_database(worker_process, tmp_path, caller):
    log = tmp_path / "queries"
    log.touch()
    create_schedule(every(seconds=1, args=[1, 2], overlap="allow"))
    worker_process(
        "--processes=1",
        "--threads=1",
        settings={"TASK_MODULES": ["tests.support.tasks.other_database"]},
        env={"LEASEQUEUE_TEST_CALLER": caller, "LEASEQUEUE_TEST_QUERY_LOG": str(log)},
    )

    def count_queries():
        return len(log.read_text().splitlines())

    eventually(count_queries)
    terminate_other_sessions("other")
    # One query may have been answered just before its session ended.
    expected = count_queries() + 2
    eventually(lambda: count_queries() >= expected)


def test_pruner_reconnects_to_another_database(monkeypatch, request):
    def query(**kwargs):
        with connections["other"].cursor() as cursor:
            cursor.execute("SELECT 1")

    monkeypatch.setattr(pruner, "_PRUNE_INTERVAL_SECONDS", 0.02)
    pre_delete.connect(query, Job)
    request.addfinalizer(lambda: pre_delete.disconnect(query, Job))
    instance = pruner.Pruner("default", "host:1")
    instance.start()
    request.addfinalizer(instance.close)
    for _ in range(2):
        JobFactory(succeeded=True, finished_at=DatabaseNow(-7 * 24 * 3600))
        Duty.objects.update(due_at=DatabaseNow(-1))
        eventually(lambda: not Job.objects.exists())
        terminate_other_sessions("other")
