"""The connections of a real worker that uses every feature at once."""

import re
import signal
from collections import Counter
from itertools import filterfalse

import pytest
from django.db import connection

from django_leasequeue import every
from django_leasequeue.checks.connection_limit import (
    count_max_connections,
    read_live_processes,
)
from django_leasequeue.models import Job, RunCount, Schedule, Tally
from tests import tasks
from tests.settings import USES_PSYCOPG2
from tests.support.helpers import eventually
from tests.support.tasks import connection_tasks
from tests.support.workers import gate

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(
        connection.vendor == "sqlite", reason="SQLite has no limit on connections"
    ),
]
SETTINGS = {"TASK_MODULES": [connection_tasks.__name__]}
COUNT_SQL = {
    "postgresql": "SELECT COUNT(*) - 1 FROM pg_stat_activity "
    "WHERE backend_type = 'client backend' AND datname = CURRENT_DATABASE()",
    "mysql": "SELECT COUNT(*) - 1 FROM information_schema.processlist "
    "WHERE db = DATABASE()",
}
# The names in the log that stand for connections of tasks and callbacks.
JOB_THREADS = re.compile(r"leasequeue-(\d|callbacks|async-db)|asyncio")


def count_server_connections():
    with connection.cursor() as cursor:
        cursor.execute(COUNT_SQL[connection.vendor])
        return cursor.fetchone()[0]


@pytest.mark.parametrize(
    "mode", ["--processes=1", pytest.param("--in-process", marks=pytest.mark.slow)]
)
def test_busy_worker_stays_within_its_computed_maximum(
    worker_process, tmp_path, settings, mode
):
    settings.LEASEQUEUE = SETTINGS
    log = tmp_path / "connections"
    Schedule.objects.put(
        "often", tasks.add, every(seconds=1, overlap="allow"), args=[1, 2]
    )
    with gate(tmp_path) as held:
        process = worker_process(
            mode,
            "--threads=2",
            "--async-tasks=2",
            settings={**SETTINGS, "PREFETCH": True},
            env={"LEASEQUEUE_TEST_CONNECTION_LOG": str(log)},
        )
        eventually(Job.objects.filter(status="succeeded").exists)
        # A process claims only while it has both a free thread and a free coroutine.
        # So one async task stays unused.
        for count, task in enumerate(
            [
                connection_tasks.hold_in_callback,
                connection_tasks.hold_in_callback,
                connection_tasks.hold_in_coroutine,
                connection_tasks.hold_after_step,
                connection_tasks.hold_in_transaction,
            ],
            start=1,
        ):
            task.dispatch(held.path)
            eventually(lambda count=count: len(held.runs()) == count)
        eventually(Job.objects.filter(progress__isnull=False).exists)
        eventually(lambda: Tally.objects.exists() and RunCount.objects.exists())
        counts = count_max_connections(connection, read_live_processes("default"))
        own = 3 if connection.vendor == "postgresql" and not USES_PSYCOPG2 else 2
        assert counts == {
            "threads": 2,
            "callbacks": 2,
            "async tasks": 2,
            "asyncio's executor": 2,
            "the processes' own work": own,
            "supervisors": 1,
            "maintenance": 1,
        }
        # Six connections for jobs, the supervisor's, and at least one shared one.
        eventually(lambda: count_server_connections() >= 8)
        eventually(lambda: count_server_connections() <= 6 + 1 + own)
        held.open()
        process.send(signal.SIGTERM)
        assert process.wait() == 0
    lines = log.read_text().splitlines()
    assert any("shared" in line for line in lines)
    allowed = Counter(
        [
            "shared",
            "shared",
            "leasequeue-listener",
            "leasequeue-keeper",
            "leasequeue-pruner",
        ]
    )
    # The command's main thread checks the database before any other thread starts.
    for names in (line.split() for line in lines if line != "MainThread"):
        assert len(names) <= counts.total(), names
        assert Counter(filterfalse(JOB_THREADS.match, names)) <= allowed, names
    assert "Traceback" not in process.output
