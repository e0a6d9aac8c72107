"""Real workers whose database is temporarily read-only, as after a failover.

On PostgreSQL, the server restarts as a standby and is promoted later. On MySQL and
MariaDB, it becomes read-only while its connections stay open.
"""

import re
import signal

import pytest
from django.db import Error, connection, connections

from django_leasequeue import db
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.connections import cancel_requests
from tests import tasks
from tests.support.helpers import DEADLINE, eventually, in_thread
from tests.support.job_rows import row
from tests.support.tasks import worker_tasks
from tests.support.workers import SETTINGS, status_counts, with_worker_tasks

pytestmark = pytest.mark.server

# When a run is notified that its lease can't be renewed, the safety buffer still remains.
SHORT_LEASE_SETTINGS = {**SETTINGS, "LEASE": 12, "SAFETY_BUFFER": 4}


@pytest.fixture(autouse=True)
def register_tasks():
    with with_worker_tasks():
        yield


class Failover:
    """A simulated failover that makes a server read-only, and later writable again."""

    def __init__(self, server):
        self._server = server
        self._is_over = True

    def begin(self):
        self._is_over = False
        if connection.vendor == "mysql":
            self._set_read_only(1)
            return
        connection.close()
        self._server.stop_process()
        (self._server.data / "standby.signal").touch()
        self._server.restart_after_crash()

    def end(self):
        if self._is_over:
            return
        if connection.vendor == "mysql":
            self._set_read_only(0)
        else:
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_promote()")
        self._is_over = True

    def _set_read_only(self, value):
        with connection.cursor() as cursor:
            cursor.execute("SET GLOBAL read_only = %s", [value])


@pytest.fixture
def failover(disposable_server):
    simulated_failover = Failover(disposable_server[0])
    yield simulated_failover
    simulated_failover.end()


@pytest.mark.spread
@pytest.mark.parametrize("mode", ["--processes=1", "--in-process"])
def test_an_outcome_is_kept_until_it_can_be_written(
    worker_process, disposable_server, failover, announcement, mode
):
    """In the meantime, the worker claims no jobs and doesn't exit."""
    job = tasks.announce_then_wait.dispatch(announcement.path, "kept").job
    process = worker_process(
        mode, "--threads=1", settings=SETTINGS, env=disposable_server[1]
    )
    announcement.wait()
    later = tasks.add.dispatch(1, 1).job
    failover.begin()
    announcement.release()
    process.wait_for("Cannot store the outcomes of jobs, retrying")
    process.wait_for("Cannot claim jobs, retrying")
    assert (row(job)["status"], row(later)["status"]) == ("running", "pending")
    assert process.is_running
    failover.end()
    eventually(lambda: status_counts()[Status.SUCCEEDED] == 2)
    values = row(job)
    assert values["result"] == "kept"
    assert (values["claims"], values["attempts"], values["recoveries"]) == (1, 1, 0)
    stop_worker(process)


@pytest.mark.slow
def test_run_is_aborted_and_repeated_if_lease_cannot_be_renewed(
    worker_process, disposable_server, failover, announcement
):
    job = worker_tasks.wait_until_lease_lost.dispatch(announcement.path).job
    process = worker_process(settings=SHORT_LEASE_SETTINGS, env=disposable_server[1])
    announcement.wait()
    failover.begin()
    assert announcement.wait() == "lost"
    assert process.is_running
    failover.end()
    # Once the lease has expired, the same worker claims the job again.
    assert announcement.wait().endswith(" started")
    values = row(job)
    assert values["claims"] > 1
    assert (values["attempts"], values["recoveries"]) == (0, values["claims"] - 1)
    Job.objects.filter(pk=job.pk).delete()
    stop_worker(process)


@pytest.mark.parametrize("scope", ["database", "new sessions"])
def test_job_waits_while_only_a_part_of_the_server_is_read_only(
    worker_process, disposable_server, announcement, scope
):
    """With a default for new sessions, the worker's open connections could still claim."""
    name = connection.ops.quote_name(connection.settings_dict["NAME"])
    switch = {
        "PostgreSQL": {
            "database": f"ALTER DATABASE {name} SET default_transaction_read_only = ",
            "new sessions": "ALTER ROLE ALL SET default_transaction_read_only = ",
        },
        "MySQL": {
            "database": f"ALTER DATABASE {name} READ ONLY = ",
            "new sessions": "SET GLOBAL transaction_read_only = ",
        },
        "MariaDB": {"new sessions": "SET GLOBAL tx_read_only = "},
    }[connection.display_name].get(scope)
    if switch is None:
        pytest.skip("MariaDB has no read-only databases")

    def new_session_accepts_writes():
        with in_thread(lambda: db.accepts_writes("default")) as call:
            return call.result()

    job = worker_tasks.write_on_new_connection.dispatch(announcement.path).job
    process = worker_process(settings=SETTINGS, env=disposable_server[1])
    announcement.wait()
    with connection.cursor() as cursor:
        cursor.execute(f"{switch}1")
        try:
            announcement.release(10)
            assert announcement.wait() == "tried"
            assert not new_session_accepts_writes()
            refusal = re.compile("Cannot (claim jobs|store the outcomes)")
            eventually(
                lambda: refusal.search(process.output) or row(job)["finished_at"]
            )
        finally:
            cursor.execute(f"{switch}0")
    eventually(lambda: row(job)["finished_at"])
    assert (row(job)["status"], row(job)["attempts"]) == ("succeeded", 1)
    assert new_session_accepts_writes()
    stop_worker(process)


def stop_worker(process):
    process.send(signal.SIGTERM)
    assert process.wait() == 0
    process.assert_few_retry_messages()
    assert "Traceback" not in process.output


@pytest.mark.slow
@pytest.mark.skipif(connection.vendor != "mysql", reason="MySQL and MariaDB only")
def test_restart_with_innodb_read_only(disposable_server):
    """Aurora's old writer comes back like this, with the same host name."""
    server = disposable_server[0]

    def restart(is_read_only):
        server.query("SHUTDOWN")
        server.process.wait(DEADLINE)
        connection.close()
        server.settings["innodb_read_only"] = is_read_only
        server.restart_after_crash()

    tasks.add.dispatch(1, 1)
    session = cancel_requests.identify_session(connection)
    restart(1)
    try:
        assert not db.accepts_writes("default")
        for write in (
            lambda: tasks.add.dispatch(1, 1),
            lambda: Job.objects.update(priority=1),
        ):
            with pytest.raises(Error) as raised:
                write()
            assert db.is_read_only_or_full(raised.value, connection)
        with pytest.raises(Error, match="another server"):
            cancel_requests.cancel_session_statement(connections["default"], session)
    finally:
        restart(0)
