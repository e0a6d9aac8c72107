"""Dispatch, start and finish jobs for the tests of pauses and overrides."""

from uuid import uuid4

from django_leasequeue import Concurrency, Rate, clock
from django_leasequeue.jobs.leases.claim import ClaimResult
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.tasks.queue_selection import QueueSelection
from django_leasequeue.worker.chores.limit_updater import LimitUpdater
from tests.support.job_rows import WORKER
from tests.support.workers import options as make_options
from tests.tasks import add

HOUR = 3600
# The ways in which a job can have a limit of 2 under the key "k".
KINDS = {
    "key": {"concurrency": Concurrency("k", 2)},
    "keys": {"concurrency": [Concurrency("all", 1000), Concurrency("k", 2)]},
    "rate": {"rate": Rate("k", 2, per=HOUR)},
}


def dispatch(count=1, task=add, **options):
    """Dispatch some jobs, and return their ids."""
    specs = [task.using(**options).spec(1, 2) for _ in range(count)]
    return [result.job.pk for result in Job.objects.dispatch_many(specs)]


def claim_once(queues="*", **options):
    selection = QueueSelection.parse(queues, "")
    return Job.objects.claim(selection, 100, uuid4(), WORKER, **options)


def start(queues="*", **options):
    """Claim until a worker would go to sleep, and return the jobs. Fail if it never would."""
    started = []
    for _ in range(100):
        result = claim_once(queues, **options)
        started += result.jobs
        if not result.jobs and (result.seconds_until_due or 1) > 0:
            return started
    raise AssertionError("The worker doesn't become idle.")


def update_limits(options=None):
    """Let a worker that has just started raise the limits of blocked jobs. Return its chore."""
    # A clock that stands still would make the jobs seem as young as the worker.
    options = options or make_options(started_at=clock.now() + 1)
    updater = LimitUpdater(options, WORKER)
    updater.record_claim(ClaimResult([], None), has_keys=True)
    run_pass(updater)
    return updater


def run_pass(updater):
    """Run the chore as if its pause had ended, until it pauses again."""
    updater.run_in(0)
    while updater.seconds_until_due == 0:
        updater.run()
        assert not updater.is_failing


def finish(jobs):
    Job.objects.settle([(job, Succeeded("3")) for job in jobs])
