"""Build workflows whose jobs have given outcomes, without running any task."""

from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job
from django_leasequeue.states import Blocked
from tests.tasks import add


def spec(**options):
    return add.using(**options).spec(1, 2)


def dispatch(*specs):
    return [job for job, _ in Job.objects.dispatch_many(specs)]


def select(*jobs):
    return Job.objects.filter(pk__in=pks(*jobs))


def pks(*jobs):
    return {job.pk for job in jobs}


def finish(status, *jobs, check=True):
    """Give the jobs a final status. With `check`, then start or cancel their followers."""
    select(*jobs).update(
        status=status, finished_at=DatabaseNow(), claims=1, blocked=Blocked.NO
    )
    if check:
        Job.objects.start_after_groups()


def states(*jobs):
    """Return each job's status, or "waiting" if it waits for its predecessors."""
    rows = select(*jobs).values_list("pk", "status", "blocked")
    by_id = {
        pk: "waiting" if blocked == Blocked.AWAITS_JOBS else status
        for pk, status, blocked in rows
    }
    return [by_id[job.pk] for job in jobs]
