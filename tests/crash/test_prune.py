"""Another worker takes over pruning after the pruning process is killed."""

import contextlib
import signal
import subprocess
import sys

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Duty, Job
from django_leasequeue.worker.chores.pruner import Pruner
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, worker_environment
from tests.support.job_rows import table
from tests.support.processes import ROOT

DAY = 24 * 3600


@contextlib.contextmanager
def pruning_process():
    """Yield a process that has pruned one batch and is hanging in the second."""
    process = subprocess.Popen(
        [
            sys.executable,
            "-W",
            "error",
            "-m",
            "tests.support.scripts.interrupted_prune",
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env=worker_environment(),
    )
    with process:
        try:
            assert process.stdout.readline() == "deleted\n"
            yield process
        finally:
            process.kill()


def create_old_jobs(count):
    for _ in range(count):
        JobFactory(succeeded=True, finished_at=DatabaseNow(-2 * DAY))


def test_killed_pruner_leaves_no_partial_batch():
    """Each batch is atomic, and the next pruner continues where the killed one stopped.

    The next pruner can't take over until the lease on the pruning duty has expired.
    """
    create_old_jobs(12)
    with pruning_process() as process:
        process.send_signal(signal.SIGKILL)
        process.wait()
    # The first batch of five is committed. The second is rolled back once the server
    # notices the closed connection.
    eventually(lambda: Job.objects.count() == 7)
    remaining_rows = table()
    other = Pruner("default", "host:1")
    other._prune_if_due()
    assert table() == remaining_rows
    assert Duty.objects.filter(name="prune").update(held_until=DatabaseNow(-1)) == 1

    def taken_over():
        # The rows are skipped until the server has released the killed process's locks.
        Duty.objects.update(due_at=DatabaseNow(-1))
        other._prune_if_due()
        return not table()

    eventually(taken_over)
