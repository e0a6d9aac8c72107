"""With a router that sends reads to a replica, the package still reads the primary."""

import subprocess
import sys

import pytest

from django_leasequeue.models import Job
from tests.support.helpers import DEADLINE, worker_environment
from tests.support.processes import ROOT
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def environment():
    return {
        **worker_environment(),
        "DJANGO_SETTINGS_MODULE": "tests.support.settings.replica",
        "LEASEQUEUE_TEST_ROUTED": "1",
    }


def run_python(environment, *args):
    return subprocess.run(
        [sys.executable, "-W", "error", *args],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=environment,
        timeout=2 * DEADLINE,
    )


def test_job_operations_read_from_primary(environment):
    process = run_python(environment, "-m", "tests.support.scripts.no_default_database")
    assert process.stdout == "done\n", process.stderr


def test_worker_reads_from_primary(environment, worker_process):
    Job.objects.using("other").dispatch_many([add.spec(1, 2), add.spec(3, 4)])
    worker = worker_process("--drain", env=environment)
    assert worker.wait() == 0
    results = Job.objects.using("other").order_by("id").values_list("result", flat=True)
    assert list(results) == [3, 7]
    assert "Traceback" not in worker.output


def test_admin_reads_from_primary(environment):
    process = run_python(environment, "-m", "tests.support.scripts.replica_admin")
    assert process.stdout == "done\n", process.stderr


COMMANDS_SCRIPT = """
import django
from django.core.management import CommandError, call_command
django.setup()
for words in (
    ["jobs", "list"],
    ["jobs", "stats"],
    ["jobs", "schedules"],
    ["jobs", "workers"],
    ["prunejobs"],
    ["syncschedules"],
    ["pausequeue", "mail"],
    ["resumequeue", "mail"],
    ["check", "--database", "other"],
):
    call_command(*words)
try:
    call_command("checkjobs")
except CommandError as ended:
    assert ended.returncode == 1  # there is no worker
print("done")
"""


def test_commands_read_from_primary(environment):
    add.using(database="other").dispatch(1, 2)
    process = run_python(environment, "-c", COMMANDS_SCRIPT)
    assert process.stdout.endswith("done\n"), process.stderr
