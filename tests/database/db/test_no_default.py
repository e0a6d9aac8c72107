"""The package never uses the default database in a project that leaves it empty."""

import subprocess
import sys

import pytest

from django_leasequeue.models import Job
from tests.support.helpers import DEADLINE, worker_environment
from tests.support.processes import ROOT
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
routed = pytest.mark.parametrize("routed", ["0", "1"], ids=["named", "routed"])


def environment(routed):
    return {
        **worker_environment(),
        "DJANGO_SETTINGS_MODULE": "tests.support.settings.no_default",
        "LEASEQUEUE_TEST_ROUTED": routed,
    }


@routed
def test_job_operations_without_default_database(routed):
    """Every operation works, with an explicit alias or with a router."""
    process = subprocess.run(
        [
            sys.executable,
            "-W",
            "error",
            "-m",
            "tests.support.scripts.no_default_database",
        ],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=environment(routed),
        timeout=2 * DEADLINE,
    )
    assert process.stdout == "done\n", process.stderr


@pytest.mark.slow
@routed
def test_worker_without_default_database(routed, worker_process):
    """The worker runs jobs, with the --database option or with a router."""
    Job.objects.using("other").dispatch_many([add.spec(1, 2), add.spec(3, 4)])
    options = [] if routed == "1" else ["--database", "other"]
    worker = worker_process("--drain", *options, env=environment(routed))
    assert worker.wait() == 0
    results = Job.objects.using("other").order_by("id").values_list("result", flat=True)
    assert list(results) == [3, 7]
