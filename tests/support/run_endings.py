"""The ways in which a claim can end. Each is a function that takes the ClaimedJob."""

from datetime import timedelta

from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.jobs.rows import events
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Failed, Released, RetryLater, Snoozed
from django_leasequeue.worker.run.outcome_rules import unknown_task_outcome
from django_leasequeue.worker.supervisor.lease_table import HeldClaim
from django_leasequeue.worker.supervisor.orphaned_jobs import OrphanedJobs
from tests.support.job_rows import claim
from tests.support.workers import expire_leases

NOW, ERROR = timedelta(0), {"exception_class": "Error"}


def settle(outcome):
    return lambda job: Job.objects.settle([(job, outcome)])


def exit_child(*, started, crash=None, stalled=None):
    """Return a function that releases a job as a supervisor does when a child has exited."""

    def release(job):
        started_jobs = {(job.token, job.id)} if started else set()
        claims = [HeldClaim(job.token, None, 0.0)]
        OrphanedJobs(None, claims, crash, (), started_jobs, stalled).release_jobs(
            "default"
        )

    return release


def lose_lease(job):
    expire_leases(Job.objects.all())


def meet_unknown_task(job):
    Job.objects.settle([(job, unknown_task_outcome(job, UnknownTask(job.task)))])
    Job.objects.all().run_now()


def fail_and_retry_manually(job):
    Job.objects.settle([(job, Failed(ERROR))])
    Job.objects.all().retry()


INTERRUPTIONS = {
    "crash": exit_child(started=True, crash="killed by SIGKILL"),
    "shutdown": exit_child(started=True),
    "stall": exit_child(started=True, stalled=set()),
    "expired lease": lose_lease,
    "aborted run": settle(Released(lost=True)),
    "shutdown without a supervisor": settle(Released(why=events.WORKER_SHUTDOWN)),
    "outage": settle(RetryLater(NOW, ERROR, counted=False)),
    "manual release": lambda job: Job.objects.all().force_release(),
}
ENDS_BEFORE_THE_TASK = {
    "release": settle(Released()),
    "crash": exit_child(started=False, crash="killed by SIGKILL"),
    "shutdown": exit_child(started=False),
    "unknown task": meet_unknown_task,
}
STORED_OUTCOMES = {
    "retry": settle(RetryLater(NOW, ERROR)),
    "snooze": settle(Snoozed(NOW)),
    "manual retry": fail_and_retry_manually,
}


def claim_next():
    [job] = claim() or claim(alone=True)
    return job
