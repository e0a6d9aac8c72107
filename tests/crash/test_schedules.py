"""Processes that make ticks of one schedule, and are killed without a word."""

import signal
import subprocess
import sys

from benchmarks.ticking.schedulers import Schedulers, verdict
from django_leasequeue import every
from django_leasequeue.models import Job, Schedule
from tests.support.helpers import DEADLINE, eventually, worker_environment
from tests.support.processes import ROOT
from tests.support.scheduling import HALF, SECOND, STEP, a_schedule, tick


def test_130_one_job_of_each_tick_whichever_worker_is_killed():
    """Case 130; eight processes and a minute are `python -m benchmarks.ticking`'s."""
    # Some ticks are past, so that there is work from the first kill on.
    rule = every(seconds=1, missed="all", overlap="allow", args=[1, 2])
    a_schedule(rule, ago=20 * SECOND)
    schedulers = Schedulers(3, worker_environment())
    try:
        schedulers.wait_until_ticking()
        schedulers.run(2, kill_every=0.3, replaced=False)
        eventually(lambda: Schedule.objects.get().fired > 22)
    finally:
        schedulers.close()
    wrong, _ = verdict(
        Schedule.objects.get(), Job.objects.values_list("tick", "created_at")
    )
    assert wrong == [] and schedulers.killed


KILLED_IN_A_BATCH = """
import os, signal, django
django.setup()
import tests.tasks
from django_leasequeue import db
from django_leasequeue.schedules.scheduler import Scheduler
db.update_each = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
Scheduler("default")._look()
"""


def test_a_process_killed_between_the_jobs_of_a_batch_and_its_rows_loses_no_tick():
    due = [a_schedule(name=name, ago=STEP + HALF) for name in "abc"]
    command = [sys.executable, "-c", KILLED_IN_A_BATCH]
    code = subprocess.call(
        command, env=worker_environment(), cwd=ROOT, timeout=DEADLINE
    )
    assert code == -signal.SIGKILL and not Job.objects.exists()
    for one in due:
        assert len(eventually(lambda one=one: tick(one)).jobs) == 1
