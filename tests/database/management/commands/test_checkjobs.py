"""Tests for the output and exit codes of `manage.py checkjobs`."""

import json
import os
import socket
from functools import partial

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection
from django.utils import translation

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Schedule
from django_leasequeue.monitoring import figures
from django_leasequeue.tasks import registry
from django_leasequeue.worker.connections import statement_timeout
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements

pytestmark = pytest.mark.django_db(databases=["default", "other"])

NO_WORKER = "Warning: No worker is running. Start one with manage.py runjobs."


@pytest.fixture
def check(capsys):
    """Return a function that runs the command and returns (exit code, stdout)."""

    def run(*arguments, **options):
        code = 0
        try:
            call_command("checkjobs", *arguments, **options)
        except CommandError as error:
            code = error.returncode
        return code, capsys.readouterr().out

    return run


def test_healthy(check):
    assert check() == (0, f"{NO_WORKER}\n")
    make_worker()
    assert check() == (0, "No problems found.\n")
    assert check(verbosity=0) == (0, "")


def test_closed_pipe_does_not_change_exit_code(check):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w", buffering=1) as stream:
        assert check("--json", stdout=stream)[0] == 0


def test_unhealthy(check):
    JobFactory(queue="mail", run_at=DatabaseNow(-361))
    with translation.override("de"):  # the output is never translated
        code, out = check()
    assert code == 1
    assert out == (
        "Queue 'mail': the oldest ready job has waited for 6 minutes; the limit is 5 "
        "minutes.\nQueue 'mail' has ready jobs, but no live worker serves it. Start one with "
        "manage.py runjobs.\n"
    )
    assert check("--queue=video")[0] == 0
    assert check("--queue=video", "--queue=mail")[0] == 1
    assert check("--max-age=1h")[1].startswith("Queue 'mail' has ready jobs")
    assert check("--max-age=none", "--no-worker-needed")[0] == 0


def test_failures_and_vanished_workers(check):
    JobFactory(failed=True)
    make_worker(last_seen_at=DatabaseNow(-100))
    assert check()[0] == 0
    code, out = check("--max-failures=0", "--window=2h", "--max-silent=0")
    assert code == 1
    assert out.splitlines() == [
        "1 job failed within 2 hours; the limit is 0.",
        "1 worker vanished without shutting down (the limit is 0): host:7:abc.",
        NO_WORKER,
    ]


def test_overdue_schedules(check):
    """Overdue schedules are found even if no worker is checking them."""
    schedules = Schedule.objects
    columns = {"task": "unknown.task", "expression": "* * * * *"}
    times = {"created_at": DatabaseNow(-900), "since": DatabaseNow(-900)}
    make = partial(schedules.create, **columns, **times)
    make(name="soon", next_tick=DatabaseNow(-100))
    make(name="paused", next_tick=None)
    assert check() == (0, f"{NO_WORKER}\n")
    make_worker()
    make(name="late", next_tick=DatabaseNow(-610))
    assert check() == (
        1,
        "Schedule 'late': its tick is overdue by 10 minutes (the limit is 5 minutes).\n",
    )
    assert check("--max-late=none")[0] == check("--max-late=1h")[0] == 0
    assert check("--queue=mail")[0] == 0
    schedules.filter(name="late").update(problem="No worker knows its task.")
    assert "5 minutes): No worker knows its task.\n" in check()[1]


def test_warns_about_misspelled_queue(capsys):
    JobFactory(queue="mail")
    call_command("checkjobs", "--queue=mail", "--queue=mial", "--no-worker-needed")
    out, err = capsys.readouterr()
    assert out == "No problems found.\n"
    assert (
        "uses the queue 'mial'. Check the spelling." in err and "'mail'. Mis" not in err
    )


def test_tasks_are_imported_outside_statement_timeout(check, monkeypatch):
    calls = []

    class Noted(StatementTimeout):
        def __enter__(self):
            calls.append("limit")
            return super().__enter__()

    monkeypatch.setattr(statement_timeout, "StatementTimeout", Noted)
    monkeypatch.setattr(registry, "autodiscover", lambda: calls.append("import"))
    assert check("--queue=mial", "--no-worker-needed")[0] == 0
    assert calls[:3] == ["limit", "import", "limit"]


def test_database_none_uses_routed_database(check):
    """A project's command may forward its own unset --database option."""
    make_worker()
    assert check(database=None) == (0, "No problems found.\n")


def test_host_option(check):
    """--host is meant for a health probe in a worker's container."""
    assert check("--host")[0] == 1
    make_worker(host=socket.gethostname())
    assert check("--host")[0] == 0
    assert check("--host=another")[0] == 1


def test_json(check):
    code, out = check("--json")
    report = json.loads(out)
    assert code == 0 and report["status"] == "ok"
    JobFactory(queue="mail\x1b[2J")
    code, out = check("--json")
    report = json.loads(out)
    assert code == 1 and report["status"] == "failing"
    assert report["problems"][0]["kind"] == "workers"
    assert report["figures"]["queues"][0]["name"] == "mail\x1b[2J"
    assert "\x1b" not in check()[1]


def test_unreachable_database(check):
    with failing_statements(OperationalError("gone"), times=9):
        assert check() == (2, "")
    unmigrated = failing_statements(
        OperationalError("no such table: leasequeue_job"), times=9
    )
    if connection.vendor == "sqlite":
        with unmigrated, pytest.raises(CommandError, match=r"_job\. .* migrate"):
            call_command("checkjobs")
    JobFactory(queue="mail")
    assert check("--database=other")[0] == 0
    assert check("--database=default")[0] == 1


def test_single_queue_string_is_not_split_into_characters():
    JobFactory(queue="mail", run_at=DatabaseNow(-3600))
    assert [queue.name for queue in figures("default", only="mail").queues] == ["mail"]
    with pytest.raises(CommandError, match="1 problem"):
        call_command("checkjobs", queue="mail", no_worker_needed=True, verbosity=0)
