"""Scheduler processes that are killed with SIGKILL while they create jobs for schedule ticks."""

import signal
import subprocess
import sys

from benchmarks.ticking.schedulers import SchedulerProcesses, check_ticks
from django_leasequeue import every
from django_leasequeue.models import Job, Schedule
from tests.support.helpers import DEADLINE, eventually, worker_environment
from tests.support.processes import ROOT
from tests.support.scheduling import (
    HALF_INTERVAL,
    INTERVAL,
    SECOND,
    create_schedule,
    fire_schedule,
)


def test_each_tick_creates_one_job_although_workers_are_killed():
    """This is a short version of `python -m benchmarks.ticking` (eight processes for a minute)."""
    # Start with overdue ticks, so that the schedulers already have work when the first
    # one is killed.
    rule = every(seconds=1, missed="all", overlap="allow", args=[1, 2])
    create_schedule(rule, ago=20 * SECOND)
    schedulers = SchedulerProcesses(3, worker_environment())
    try:
        schedulers.wait_until_ticking()
        schedulers.run(2, kill_every=0.3, replace_killed=False)
        eventually(lambda: Schedule.objects.get().fired > 22)
    finally:
        schedulers.close()
    wrong, _ = check_ticks(
        Schedule.objects.get(), Job.objects.values_list("tick", "created_at")
    )
    assert wrong == [] and schedulers.killed


KILL_DURING_BATCH_SCRIPT = """
import os, signal, django
django.setup()
import tests.tasks
from django_leasequeue import db
from django_leasequeue.worker.chores.scheduler import Scheduler
db.bulk_update_by_id = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
Scheduler("default")._poll_schedules()
"""


def test_kill_between_creating_jobs_and_updating_schedules_loses_no_tick():
    due = [create_schedule(name=name, ago=INTERVAL + HALF_INTERVAL) for name in "abc"]
    command = [sys.executable, "-c", KILL_DURING_BATCH_SCRIPT]
    code = subprocess.call(
        command, env=worker_environment(), cwd=ROOT, timeout=DEADLINE
    )
    assert code == -signal.SIGKILL and not Job.objects.exists()
    for schedule in due:
        assert (
            len(eventually(lambda schedule=schedule: fire_schedule(schedule)).jobs) == 1
        )
