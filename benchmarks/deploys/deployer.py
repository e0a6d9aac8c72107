"""Restarts the workers one at a time with other limits, and keeps a backlog of their jobs."""

from itertools import cycle
from pathlib import Path

from benchmarks.deploys import tasks
from benchmarks.deploys.verdict import FIRST_LIMIT, LAST_LIMIT, LOWER_LIMIT
from benchmarks.harness.stress import STOP_TIMEOUT_SECONDS
from django_leasequeue import clock
from django_leasequeue.models import Job, Worker

RESTART_INTERVAL_SECONDS = 3
# Each task's backlog is small at first, since it would hold up the test's newer jobs. It
# must then outlast the last deploy, also on a busy machine.
BACKLOG_SIZE, LAST_BACKLOG_SIZE = 15, 150
CUSTOMERS = 25


class Deployer:
    """Lowers the limits and rolls them back in turn, and raises them in the end.

    `get_settings(limit)` returns a worker's settings. The jobs are always dispatched with
    the first limit. Workers of another version keep that limit until the last deploy.
    """

    def __init__(self, workers, directory, get_settings):
        self._workers, self._directory = workers, directory
        self._get_settings = get_settings
        self._restarts = cycle(
            (worker, limit)
            for limit in (LOWER_LIMIT, FIRST_LIMIT)
            for worker in workers
            if worker.version is None
        )
        self._last_restarted, self._next_restart_at = workers[0], clock.now()

    def restart_worker_if_due(self):
        # On a busy machine, a fixed pace would leave no worker time to run a job.
        if self._next_restart_at <= clock.now() and self._last_restarted.is_ready:
            self._fill_backlogs(BACKLOG_SIZE)
            self._restart(*next(self._restarts))
            self._next_restart_at = clock.now() + RESTART_INTERVAL_SECONDS

    def raise_limits(self):
        """Give every worker this checkout's package and the last limit."""
        self._fill_backlogs(LAST_BACKLOG_SIZE)
        for worker in self._workers:
            worker.version = None
            self._restart(worker, LAST_LIMIT)
            worker.wait_until_started(STOP_TIMEOUT_SECONDS)

    def _fill_backlogs(self, size):
        for task in tasks.with_key, tasks.with_rate, tasks.in_limited_queue:
            pending = Job.objects.of_task(task).pending().count()
            Job.objects.dispatch_many(
                task.spec(str(self._directory), number % CUSTOMERS)
                for number in range(pending, size)
            )

    def _restart(self, worker, limit):
        _forget_killed_workers()
        worker.settings = self._get_settings(limit)
        worker.replace()
        self._last_restarted = worker


def _forget_killed_workers():
    """Delete the rows of killed workers, which would delay each raise by a minute."""
    pids = Worker.objects.values_list("pid", flat=True)
    killed = [pid for pid in pids if not Path(f"/proc/{pid}").exists()]
    Worker.objects.filter(pid__in=killed).delete()
